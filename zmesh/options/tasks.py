"""The options of a remote function: names, defaults and limits. They are checked when they are set."""

import operator
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zmesh._dataclass import dataclass
from zmesh.exceptions import ConfigError
from zmesh.options import environments as envs
from zmesh.options import labels as label_selectors
from zmesh.options.limits import (
    AMOUNT_MAX,
    MEMO_VARIABLE,
    WHOLE_MAX,
    check_whole,
    is_amount,
    is_text,
    is_whole,
    memo_folder,
)
from zmesh.wire.constraints import SPREAD, UNIT, is_constraint

ACCELERATOR = "accelerator_type:"  # with the name of its GPUs behind it: a resource of which such a node has 1
SHARE_OF_ACCELERATOR = 0.001  # so that 1,000 tasks may run side by side, as in Ray
# Of the 1,000 shares of a bundle: some 60 tasks without resources may run in it at once, as many as outside of groups.
_SHARE_WITHOUT_RESOURCES = 16

_STRATEGIES = ("DEFAULT", "SPREAD")
_IN_GROUP = "use scheduling_strategy=PlacementGroupSchedulingStrategy(group, index, capture)"
_INSTEAD = {  # {option of Ray that zmesh does not have: what to do instead}
    "allow_out_of_order_execution": "leave it out; calls of async and threaded actors are not ordered",
    "enable_task_events": "leave it out; zmesh keeps no events of tasks",
    "enable_tensor_transport": "leave it out; arrays travel through shared memory",
    "object_store_memory": "leave it out; all tasks share one store, whose size zmesh.init() sets",
    "placement_group": _IN_GROUP,
    "placement_group_bundle_index": _IN_GROUP,
    "placement_group_capture_child_tasks": _IN_GROUP,
    "tensor_transport": "leave it out; arrays travel through shared memory",
    "_actor_generator_backpressure_num_objects": "use @zmesh.method(generator_backpressure=...) on each method",
    "_labels": "leave it out; zmesh keeps no events of tasks",
    "_num_objects_per_yield": "yield a list of values",
}


@dataclass(slots=True)
class TaskOptions:
    """The options of a task, for `@zmesh.remote(...)` and `.options(...)`. Names are Ray's, but for the last four.

    Attributes:
        num_returns: number of refs that `.remote()` returns: 0 (it returns None), 1 (a ref), n (a list of refs), or
            "streaming" (a generator of refs). None: "streaming" for a generator function, else 1.
        num_cpus: CPUs that the task books while it runs, in steps of 1/10,000.
        num_gpus: GPUs that it books; CUDA_VISIBLE_DEVICES names them. A whole number if above 1.
        memory: bytes that it books. If memory runs out, tasks that use more than they booked are killed first.
        resources: {name: amount}, custom resources that it books.
        max_retries: how often it runs again if its worker dies; -1: without limit.
        oom_retries: how often it runs again if it was killed because memory ran out; -1: without limit. With
            max_retries=0 it does not run again.
        retry_exceptions: True, or a list of exception classes: a task that raises one of them runs again.
        max_calls: the worker ends after this number of calls of the function; 0: never.
        name: its name in logs and errors; "": the name of the function.
        scheduling_strategy: "DEFAULT", "SPREAD" (over many nodes), or a strategy of zmesh.util.scheduling_strategies.
            None: "DEFAULT", or in the placement group of the task that submits this one, if that captures its children.
        label_selector: {label: "a", "!a", "in(a,b)" or "!in(a,b)"}, conditions for the labels of the node.
        fallback_strategy: [{"label_selector": {...}}, ...], other conditions, tried in this order if no node fits.
        accelerator_type: GPUs that the node must have, e.g. "A100".
        generator_backpressure: number of values that a generator may be ahead of its reader; None: without limit.
        runtime_env: variables, files and packages that the task finds; see docs/runtime-env.md.
        timeout: seconds that the task may run. Then its worker is killed, which counts as a death: see max_retries.
        priority: tasks with a higher number start first.
        memo: a folder or URL where results are kept, so that an equal call returns the kept one, also in another run of
            the program; True: the folder that `init(memo=...)` names. See docs/lasting.md.
        memo_version: a text or number that counts as a part of the function: a new one makes its results anew.
    """

    num_returns: int | str | None = None
    num_cpus: float = 1
    num_gpus: float = 0
    memory: int = 0
    resources: Mapping[str, float] | None = None
    max_retries: int = 3
    oom_retries: int = 1
    retry_exceptions: bool | list[type[BaseException]] | tuple[type[BaseException], ...] = False
    max_calls: int = 0
    name: str = ""
    scheduling_strategy: Any = None
    label_selector: Mapping[str, str] | None = None
    fallback_strategy: Sequence[Mapping[str, Mapping[str, str]]] | None = None
    accelerator_type: str | None = None
    generator_backpressure: int | None = None
    runtime_env: Mapping[str, Any] | None = None
    timeout: float | None = None
    priority: int = 0
    memo: bool | str | None = None
    memo_version: str | int = ""


ALIASES = {"_generator_backpressure_num_objects": "generator_backpressure"}
VALID = tuple(TaskOptions.__dataclass_fields__)
DEFAULTS: dict[str, Any] = {name: field.default for name, field in TaskOptions.__dataclass_fields__.items()}
_HASHABLE = frozenset((type(None), bool, int, float, str))
_keyed = operator.attrgetter(*(name for name in VALID if name != "runtime_env"))


def parse(given: Mapping[str, Any], base: TaskOptions | None = None) -> TaskOptions:
    """Return options with `given` laid over `base`.

    Raises:
        ConfigError: an option is unknown or has an invalid value; the text says what is valid.
    """
    values = {name: getattr(base, name) for name in VALID} if base is not None else {}
    for given_name, value in given.items():
        name = ALIASES.get(given_name, given_name)
        if name not in VALID:
            raise unknown_option(given_name, "", VALID)
        values[name] = DEFAULTS[name] if value is None else value
    values["runtime_env"] = envs.check(values.get("runtime_env"))
    values["memo"] = memo_folder(values.get("memo"))
    options = TaskOptions(**values)
    _check(options)
    return options


def folder_of(options: TaskOptions) -> str:
    """Return the folder of the option `memo`, which is set.

    Raises:
        ConfigError: it is True, and the program has named no folder.
    """
    folder = options.memo if isinstance(options.memo, str) else os.environ.get(MEMO_VARIABLE)
    if not folder:
        raise ConfigError("memo=True needs a folder for the results: call zmesh.init(memo=FOLDER) first")
    return folder


def unknown_option(name: str, of: str, valid: Iterable[str]) -> ConfigError:
    """Return the error for an option that does not exist. It says what to do instead, if that is known."""
    instead = _INSTEAD.get(name)
    if instead is not None:
        return ConfigError(f"there is no option {name!r}: {instead}")
    return ConfigError(f"unknown option {name!r}{of}; valid options are: {', '.join(valid)}")


def _check(options: TaskOptions) -> None:
    returns = options.num_returns
    if returns is not None and returns != "streaming" and not is_whole(returns, 0):
        raise ConfigError(f"num_returns must be a whole number from 0, or 'streaming', not {returns!r}")
    for name in ("num_cpus", "num_gpus", "memory"):
        amount = getattr(options, name)
        if not is_amount(amount):
            raise ConfigError(f"{name} must be a number from 0 to {AMOUNT_MAX:.0e}, not {amount!r}")
    if options.num_gpus > 1 and options.num_gpus != int(options.num_gpus):
        raise ConfigError(f"num_gpus above 1 must be a whole number, not {options.num_gpus!r}")
    if options.resources is not None and not isinstance(options.resources, Mapping):
        raise ConfigError(f'resources must be a dict such as {{"disk": 1}}, not {options.resources!r}')
    for name, amount in (options.resources or {}).items():
        if isinstance(name, str) and is_constraint(name):
            raise ConfigError(
                f"{name!r} cannot be the name of a resource: to choose a node, use scheduling_strategy= or "
                "label_selector="
            )
        if isinstance(name, str) and "@" in name:
            raise ConfigError(f"the name of a resource must not contain '@', as {name!r} does")
        if name in ("CPU", "GPU", "memory"):
            option = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}[name]
            raise ConfigError(f"resources must not contain {name!r}: use {option}={amount!r}")
        if not is_text(name) or not is_amount(amount):
            raise ConfigError(f"resources must map names to numbers from 0, not {name!r} to {amount!r}")
    if not is_whole(options.max_retries, -1):
        raise ConfigError(f"max_retries must be a whole number from -1 (without end), not {options.max_retries!r}")
    if not is_whole(options.oom_retries, -1):
        raise ConfigError(f"oom_retries must be a whole number from -1 (without end), not {options.oom_retries!r}")
    check_whole("max_calls", options.max_calls, 0)
    if not is_whole(options.priority, -WHOLE_MAX):
        raise ConfigError(f"priority must be a whole number, not {options.priority!r}")
    if options.timeout is not None and not (isinstance(options.timeout, int | float) and options.timeout > 0):
        raise ConfigError(f"timeout must be a number of seconds above 0, or None, not {options.timeout!r}")
    ahead = options.generator_backpressure
    if ahead is not None and (not is_whole(ahead, 1) and ahead != -1):
        raise ConfigError(f"generator_backpressure must be a whole number from 1, or None, not {ahead!r}")
    if options.memo and options.num_returns not in (None, 1):
        raise ConfigError(f"memo= keeps one result, not num_returns={options.num_returns!r}: return a tuple")
    if type(options.memo_version) is not int and not is_text(options.memo_version):
        raise ConfigError(f"memo_version must be a text or a whole number, not {options.memo_version!r}")
    _check_types(options)


def _check_types(options: TaskOptions) -> None:
    if not isinstance(options.retry_exceptions, bool):
        classes = options.retry_exceptions
        if not isinstance(classes, list | tuple) or not all(
            isinstance(cls, type) and issubclass(cls, BaseException) for cls in classes
        ):
            raise ConfigError(f"retry_exceptions must be True, False or a list of exception classes, not {classes!r}")
    kind = options.accelerator_type
    if kind is not None and (not is_text(kind) or not kind or "@" in kind):
        raise ConfigError(f'accelerator_type must be a name such as "A100", not {kind!r}')
    if not is_text(options.name):
        raise ConfigError(f"name must be a string, not {options.name!r}")
    strategy = options.scheduling_strategy
    if isinstance(strategy, str):
        if strategy not in _STRATEGIES:
            raise ConfigError(
                f"scheduling_strategy must be one of {', '.join(_STRATEGIES)}, or an object of "
                f"zmesh.util.scheduling_strategies, not {strategy!r}"
            )
    elif strategy is not None and (isinstance(strategy, type) or not hasattr(strategy, "hard_constraints")):
        raise ConfigError(
            f"scheduling_strategy must be one of {', '.join(_STRATEGIES)}, or an object of "
            f"zmesh.util.scheduling_strategies, not {strategy!r}"
        )
    _check_labels(options)
    placed(options)  # raises if the task does not fit into its bundle


def _check_labels(options: TaskOptions) -> None:
    label_selectors.constraints(options.label_selector)
    label_selectors.fallbacks(options.fallback_strategy)
    if getattr(options.scheduling_strategy, "group", None) is not None and _wants_labels(options):
        raise ConfigError(
            "a task in a placement group cannot have label_selector= or fallback_strategy=: its node is that of its "
            "bundle"
        )


def shape(options: TaskOptions) -> dict[str, int]:
    """Return the resources that a task with these options books, in units of 1/10,000."""
    amounts: dict[str, float] = {"CPU": options.num_cpus, "GPU": options.num_gpus, "memory": options.memory}
    amounts.update(options.resources or {})
    if options.accelerator_type is not None:
        amounts[f"{ACCELERATOR}{options.accelerator_type}"] = SHARE_OF_ACCELERATOR
    return {name: max(1, round(amount * UNIT)) for name, amount in amounts.items() if amount}


def placed(options: TaskOptions, captured: Mapping[str, Any] | None = None) -> list[dict[str, int]]:
    """Return the shapes of a task: the preferred one first, then its fallbacks.

    A shape holds the resources that the task books, and constraints for where it should run. A constraint is a
    resource that each suitable node has in plenty: "node:<id>", "label:<key>=<value>", "spread". Resources of a bundle
    have names of their own: "CPU@<group>:<index>", "CPU@<group>".

    Args:
        captured: the placement group of the task that submits this one, if that captures its children.

    Raises:
        ConfigError: the task does not fit into its bundle.
    """
    plain = shape(options)
    strategy = options.scheduling_strategy
    if captured is not None and is_captured(options):
        return [in_bundle(plain, captured["id"], captured["bundles"], -1)]
    if hasattr(strategy, "within"):
        plain = strategy.within(plain)
    shapes = []
    labels = label_selectors.constraints(options.label_selector), *label_selectors.fallbacks(options.fallback_strategy)
    for constraints in labels:
        wished = plain | dict.fromkeys(constraints, 1)
        if strategy == "SPREAD":
            wished[SPREAD] = 1
        elif strategy is not None and not isinstance(strategy, str):
            wished |= dict.fromkeys(strategy.hard_constraints(), 1)
            shapes.append(wished | dict.fromkeys(strategy.soft_constraints(), 1))
        shapes.append(wished)
    return [one for index, one in enumerate(shapes) if one not in shapes[:index]]


def is_captured(options: TaskOptions) -> bool:
    """Return whether a task runs in the placement group of the task that submits it, if that captures its children."""
    return options.scheduling_strategy is None and not _wants_labels(options)


def _wants_labels(options: TaskOptions) -> bool:
    return options.label_selector is not None or options.fallback_strategy is not None


def group_of(options: TaskOptions, captured: Mapping[str, Any] | None) -> Any:
    """Return the placement group in which a task runs, as {"id", "bundles", "capture"}; None if there is none."""
    return captured if is_captured(options) else getattr(options.scheduling_strategy, "group", None)


def in_bundle(plain: dict[str, int], group: str, bundles: Any, index: int) -> dict[str, int]:
    """Return the shape of a task in a placement group: it books from bundle `index`, or from any bundle for -1.

    Raises:
        ConfigError: the task does not fit into that bundle, or for -1 into any.
    """
    candidates = bundles if index < 0 else [bundles[index]]
    if not any(all(amount <= round(one.get(name, 0) * UNIT) for name, amount in plain.items()) for one in candidates):
        wants = ", ".join(f"{name} {amount / UNIT:g}" for name, amount in plain.items())
        has = f"bundle {index}, which has {bundles[index]}" if index >= 0 else f"any of the bundles {list(bundles)}"
        raise ConfigError(f"a task that needs {wants} does not fit into {has}: lower num_cpus=, or enlarge the bundle")
    place = group if index < 0 else f"{group}:{index}"
    share = 1 if plain else _SHARE_WITHOUT_RESOURCES
    return {f"{name}@{place}": amount for name, amount in plain.items()} | {f"bundle@{place}": share}


def key(options: TaskOptions) -> Any:
    """Return a hashable key, the same for equal options. The runtime_env is left out."""
    return tuple([one if type(one) in _HASHABLE else _frozen(one) for one in _keyed(options)])


def _frozen(value: Any) -> Any:
    if isinstance(value, Mapping):
        return tuple((name, _frozen(value[name])) for name in sorted(value))
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
