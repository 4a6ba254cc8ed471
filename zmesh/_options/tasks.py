"""The options of remote functions: names, defaults and limits. They are validated when they are set."""

import operator
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass, defaults_of
from zmesh._base.validation import INT32_MAX, check_integer, is_integer
from zmesh._options import labels as label_selectors
from zmesh._options.limits import (
    AMOUNT_MAX,
    MEMO_VARIABLE,
    check_retries,
    is_address_resource,
    is_amount,
    is_text,
    memo_folder,
)
from zmesh._wire.constraints import SPREAD, UNIT, is_constraint
from zmesh.exceptions import ConfigError

ACCELERATOR = "accelerator_type:"  # followed by a GPU model; a node with that model has 1 unit of this resource
SHARE_OF_ACCELERATOR = 0.001  # so that 1,000 tasks may run side by side, as in Ray
# Of the 1,000 shares of a bundle: some 60 tasks without resources may run in it at once, as many as outside of groups.
_SHARE_WITHOUT_RESOURCES = 16

_STRATEGIES = ("DEFAULT", "SPREAD")
_WITHOUT_EFFECT = ("enable_task_events", "_labels", "_metadata")  # they concern the task events that Ray records
_ALTERNATIVES = {  # {option of Ray that zmesh does not have: what to do instead}
    "enable_tensor_transport": "omit it; arrays are passed through shared memory",
    "object_store_memory": "omit it; all tasks share one store, whose size zmesh.init() sets",
    "tensor_transport": "omit it; arrays are passed through shared memory",
    "_actor_generator_backpressure_num_objects": "use @zmesh.method(generator_backpressure=...) on each method",
    "_num_objects_per_yield": "yield a list of values",
}

RETURNS_MAX = 10**7  # each result has a ref, and takes time and memory at submission


@dataclass(slots=True)
class TaskOptions:
    """The options of a task. `zmesh.remote` documents them."""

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
DEFAULTS = defaults_of(TaskOptions)
VALID = tuple(DEFAULTS)
_HASHABLE = frozenset((type(None), bool, int, float, str))
_all_fields = operator.attrgetter(*VALID)
_key_fields = operator.attrgetter(*(name for name in VALID if name != "runtime_env"))


def parse(given: Mapping[str, Any], base: TaskOptions | None = None) -> TaskOptions:
    """Return task options in which `given` overrides `base`.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
    """
    if base is not None and (options := _with_simple_changes(base, given)) is not None:
        return options
    values = dict(zip(VALID, _all_fields(base), strict=True)) if base is not None else {}
    for given_name, value in translate_ray_options(given).items():
        name = ALIASES.get(given_name, given_name)
        if name not in VALID:
            raise unknown_option(given_name, "", VALID)
        values[name] = DEFAULTS[name] if value is None else value
    values["runtime_env"] = _checked_environment(values.get("runtime_env"))
    values["memo"] = memo_folder(values.get("memo"))
    options = TaskOptions(**values)
    _check(options)
    return options


def _with_simple_changes(base: TaskOptions, given: Mapping[str, Any]) -> TaskOptions | None:
    """Apply the options that programs often set for each single task. Return None if a full check is needed."""
    options = TaskOptions(*_all_fields(base))
    for name, value in given.items():
        if name in ("num_cpus", "memory"):  # in a placement group, they would have to fit the bundle
            is_valid = base.scheduling_strategy is None and type(value) in (int, float) and is_amount(value)
        else:
            is_valid = name == "name" and is_text(value)
        if not is_valid:
            return None
        setattr(options, name, value)
    return options


def _checked_environment(given: Any) -> dict[str, Any]:
    if given is None or (type(given) is dict and not given):
        return {}
    from zmesh._options import environments

    return environments.check(given)


def translate_ray_options(given: Mapping[str, Any]) -> dict[str, Any]:
    """Turn Ray's older `placement_group` options into a scheduling strategy, and drop its options without effect.

    NumPy scalars become Python's, because messages cannot carry them.

    Raises:
        ConfigError: The placement group is invalid, or is given beside a scheduling strategy.
    """
    options = {name: to_builtin(value) for name, value in given.items() if name not in _WITHOUT_EFFECT}
    if type(options.get("resources")) is dict:
        options["resources"] = {name: to_builtin(amount) for name, amount in options["resources"].items()}
    group = options.pop("placement_group", "default")
    index = options.pop("placement_group_bundle_index", -1)
    captures = options.pop("placement_group_capture_child_tasks", None)
    if group == "default" or group is None:
        if index not in (-1, None):
            raise ConfigError("placement_group_bundle_index requires placement_group")
        return {"scheduling_strategy": "DEFAULT"} | options if group is None else options
    if not hasattr(group, "_strategy") or options.get("scheduling_strategy") is not None:
        raise ConfigError(f"placement_group must be a PlacementGroup, without a scheduling_strategy; got {group!r}")
    return options | {"scheduling_strategy": group._strategy(-1 if index is None else index, captures)}


def to_builtin(value: Any) -> Any:
    """Return a NumPy scalar as a Python scalar, and any other value unchanged."""
    return value.item() if type(value).__module__ == "numpy" and getattr(value, "ndim", None) == 0 else value


def memo_folder_of(options: TaskOptions) -> str:
    """Return the cache folder of options in which `memo` is set.

    Raises:
        ConfigError: `memo` is True, but the program has not configured a folder.
    """
    folder = options.memo if isinstance(options.memo, str) else os.environ.get(MEMO_VARIABLE)
    if not folder:
        raise ConfigError("memo=True requires a cache folder: call zmesh.init(memo=FOLDER) first")
    return folder


def unknown_option(name: str, of: str, valid: Iterable[str]) -> ConfigError:
    """Return the error for an unknown option, with an alternative if it is an option of Ray."""
    instead = _ALTERNATIVES.get(name)
    if instead is not None:
        return ConfigError(f"option {name!r} is not supported: {instead}")
    return ConfigError(f"unknown option {name!r}{of}; valid options are: {', '.join(valid)}")


def _check(options: TaskOptions) -> None:
    returns = options.num_returns
    if returns is not None and returns != "streaming":
        check_integer("num_returns", returns, 0, RETURNS_MAX, special={"streaming": ""})
    _check_resources(options)
    check_retries("max_retries", options.max_retries)
    check_retries("oom_retries", options.oom_retries)
    check_integer("max_calls", options.max_calls, 0, INT32_MAX)
    if not is_integer(options.priority, -INT32_MAX, INT32_MAX):
        raise ConfigError(f"priority must be an integer between {-INT32_MAX} and {INT32_MAX}; got {options.priority!r}")
    if options.timeout is not None and not (isinstance(options.timeout, int | float) and options.timeout > 0):
        raise ConfigError(f"timeout must be a positive number of seconds, or None; got {options.timeout!r}")
    backpressure = options.generator_backpressure
    if backpressure is not None and backpressure != -1:
        check_integer("generator_backpressure", backpressure, 1, INT32_MAX, special={None: "no limit"})
    if options.memo and options.num_returns not in (None, 1):
        raise ConfigError(
            f"memo= caches a single result and cannot be used with num_returns={options.num_returns!r}: "
            "return a tuple instead"
        )
    if not is_integer(options.memo_version) and not is_text(options.memo_version):
        raise ConfigError(f"memo_version must be a string or an integer; got {options.memo_version!r}")
    _check_types(options)


def check_accelerator_type(kind: object) -> None:
    """Raise ConfigError unless `kind` is None or could be the name of a GPU model."""
    if kind is not None and not (isinstance(kind, str) and is_text(kind) and kind and not {"@", " "} & set(kind)):
        raise ConfigError(f'accelerator_type must be a name without spaces, such as "RTX-A6000"; got {kind!r}')


def _check_resources(options: TaskOptions) -> None:
    for name in ("num_cpus", "num_gpus", "memory"):
        amount = getattr(options, name)
        if not is_amount(amount):
            raise ConfigError(f"{name} must be a number between 0 and {AMOUNT_MAX:.0e}; got {amount!r}")
    if options.num_gpus > 1 and options.num_gpus != int(options.num_gpus):
        raise ConfigError(f"num_gpus must be an integer if it is greater than 1; got {options.num_gpus!r}")
    if options.resources is not None and not isinstance(options.resources, Mapping):
        raise ConfigError(f'resources must be a dict such as {{"disk": 1}}; got {options.resources!r}')
    for name, amount in (options.resources or {}).items():
        if isinstance(name, str) and is_constraint(name) and not is_address_resource(name):
            raise ConfigError(
                f"{name!r} is a reserved resource name: to choose a node, use scheduling_strategy= or label_selector="
            )
        if isinstance(name, str) and "@" in name:
            raise ConfigError(f"a resource name must not contain '@'; got {name!r}")
        if name in ("CPU", "GPU", "memory"):
            option = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}[name]
            raise ConfigError(f"resources must not contain {name!r}: use {option}={amount!r}")
        if not is_text(name) or not is_amount(amount):
            raise ConfigError(f"resources must map names to non-negative numbers; got {name!r}: {amount!r}")


def _check_types(options: TaskOptions) -> None:
    if not isinstance(options.retry_exceptions, bool):
        classes = options.retry_exceptions
        if not isinstance(classes, list | tuple) or not all(
            isinstance(cls, type) and issubclass(cls, BaseException) for cls in classes
        ):
            raise ConfigError(f"retry_exceptions must be True, False or a list of exception classes; got {classes!r}")
    check_accelerator_type(options.accelerator_type)
    if not is_text(options.name):
        raise ConfigError(f"name must be a string; got {options.name!r}")
    strategy = options.scheduling_strategy
    is_object = not isinstance(strategy, type) and hasattr(strategy, "hard_constraints")
    if not (strategy in _STRATEGIES if isinstance(strategy, str) else strategy is None or is_object):
        raise ConfigError(
            f"scheduling_strategy must be {', '.join(map(repr, _STRATEGIES))} or an instance of a class in "
            f"zmesh.util.scheduling_strategies; got {strategy!r}"
        )
    _check_labels(options)
    candidate_shapes(options)  # raises if the task does not fit into its bundle


def _check_labels(options: TaskOptions) -> None:
    label_selectors.constraints(options.label_selector)
    label_selectors.fallbacks(options.fallback_strategy)
    if getattr(options.scheduling_strategy, "group", None) is not None and _has_label_selector(options):
        raise ConfigError(
            "a task in a placement group cannot have label_selector= or fallback_strategy=: it runs on the node "
            "of its bundle"
        )


def shape(options: TaskOptions) -> dict[str, int]:
    """Return the resources that a task with these options reserves, in units of 1/10,000."""
    amounts: dict[str, float] = {"CPU": options.num_cpus, "GPU": options.num_gpus, "memory": options.memory}
    amounts.update(options.resources or {})
    if options.accelerator_type is not None:
        amounts[f"{ACCELERATOR}{options.accelerator_type}"] = SHARE_OF_ACCELERATOR
    return {name: max(1, round(amount * UNIT)) for name, amount in amounts.items() if amount}


def candidate_shapes(options: TaskOptions, captured: Mapping[str, Any] | None = None) -> list[dict[str, int]]:
    """Return the resource shapes that a task can run with: the preferred one first, then its fallbacks.

    A shape holds the resources that the task reserves and the constraints on where it runs. A constraint is a
    pseudo-resource that every suitable node has in unlimited supply: "node:<id>", "label:<key>=<value>" or "spread".
    The resources of a bundle have their own names: "CPU@<group>:<index>" and "CPU@<group>".

    Args:
        captured: The placement group of the submitting task, if that captures child tasks.

    Raises:
        ConfigError: The task does not fit in its bundle.
    """
    plain = shape(options)
    strategy = options.scheduling_strategy
    if is_captured(options):
        return [plain if captured is None else in_bundle(plain, captured["id"], captured["bundles"], -1)]
    if hasattr(strategy, "within"):
        plain = strategy.within(plain)
    shapes = []
    labels = label_selectors.constraints(options.label_selector), *label_selectors.fallbacks(options.fallback_strategy)
    for constraints in labels:
        constrained = plain | dict.fromkeys(constraints, 1)
        if strategy == "SPREAD":
            constrained[SPREAD] = 1
        elif strategy is not None and not isinstance(strategy, str):
            constrained |= dict.fromkeys(strategy.hard_constraints(), 1)
            shapes.append(constrained | dict.fromkeys(strategy.soft_constraints(), 1))
        shapes.append(constrained)
    return [one for index, one in enumerate(shapes) if one not in shapes[:index]]


def is_captured(options: TaskOptions) -> bool:
    """Return whether a task would inherit a placement group that captures child tasks."""
    return options.scheduling_strategy is None and not _has_label_selector(options)


def _has_label_selector(options: TaskOptions) -> bool:
    return options.label_selector is not None or options.fallback_strategy is not None


def group_of(options: TaskOptions, captured: Mapping[str, Any] | None) -> Any:
    """Return a task's placement group as {"id", "bundles", "capture"}, or None."""
    return captured if is_captured(options) else getattr(options.scheduling_strategy, "group", None)


def in_bundle(plain: dict[str, int], group: str, bundles: Any, index: int) -> dict[str, int]:
    """Return the shape of a task that reserves from bundle `index` of a placement group, or from any bundle for -1.

    Raises:
        ConfigError: The task does not fit in that bundle, or for -1 in any bundle.
    """
    plain = {name: amount for name, amount in plain.items() if not is_address_resource(name)}  # the bundle decides
    candidates = bundles if index < 0 else [bundles[index]]
    if not any(all(amount <= round(one.get(name, 0) * UNIT) for name, amount in plain.items()) for one in candidates):
        needs = ", ".join(f"{name} {amount / UNIT:g}" for name, amount in plain.items())
        has = f"bundle {index}, which has {bundles[index]}" if index >= 0 else f"any of the bundles {list(bundles)}"
        raise ConfigError(
            f"a task that needs {needs} does not fit in {has}: request fewer resources, or enlarge the bundle"
        )
    bundle = group if index < 0 else f"{group}:{index}"
    share = 1 if plain else _SHARE_WITHOUT_RESOURCES
    return {f"{name}@{bundle}": amount for name, amount in plain.items()} | {f"bundle@{bundle}": share}


def cache_key(options: TaskOptions) -> Any:
    """Return a hashable key that is equal for equal options, ignoring `runtime_env`."""
    return tuple([one if type(one) in _HASHABLE else _frozen(one) for one in _key_fields(options)])


def _frozen(value: Any) -> Any:
    if isinstance(value, Mapping):
        return tuple((name, _frozen(value[name])) for name in sorted(value))
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
