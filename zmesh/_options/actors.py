"""The options of actors and actor methods: names, defaults and limits. They are validated when they are set."""

from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass, defaults_of
from zmesh._base.validation import INT32_MAX, check_integer, is_integer
from zmesh._options import environments as envs
from zmesh._options import tasks as opts
from zmesh._options.limits import STREAMING, check_retries, is_amount, is_text, lasting_namespace
from zmesh._options.tasks import TaskOptions
from zmesh.exceptions import ConfigError

ASYNC_CONCURRENCY = 1000  # default of `max_concurrency` for an actor with async methods


@dataclass(slots=True)
class ActorOptions:
    """The options of an actor. `ActorClass.options` documents them."""

    num_cpus: float | None = None
    num_gpus: float = 0
    memory: int = 0
    resources: Mapping[str, float] | None = None
    max_restarts: int = 0
    max_task_retries: int = 0
    max_concurrency: int | None = None
    concurrency_groups: Mapping[str, int] | None = None
    max_pending_calls: int = -1
    scheduling_strategy: Any = None
    label_selector: Mapping[str, str] | None = None
    fallback_strategy: Sequence[Mapping[str, Mapping[str, str]]] | None = None
    accelerator_type: str | None = None
    runtime_env: Mapping[str, Any] | None = None
    priority: int = 0
    name: str | None = None
    namespace: str | None = None
    get_if_exists: bool = False
    lifetime: str | None = None
    checkpoint: Any = None
    checkpoint_s: float = 60.0


@dataclass(slots=True, frozen=True)
class MethodOptions:
    """The options of an actor method. `zmesh.method` documents them."""

    num_returns: int | str | None = None
    concurrency_group: str | None = None
    max_task_retries: int | None = None
    retry_exceptions: bool | tuple[type[BaseException], ...] = False
    generator_backpressure: int | None = None
    name: str = ""

    def returns(self, *, streams: bool) -> int:
        """Return the number of refs per call, or STREAMING. `streams` says whether the method is a generator."""
        if self.num_returns == "streaming" or (self.num_returns is None and streams):
            return STREAMING
        return 1 if self.num_returns is None else int(self.num_returns)


DEFAULTS = defaults_of(ActorOptions)
VALID = tuple(DEFAULTS)
VALID_METHOD_OPTIONS = tuple(defaults_of(MethodOptions))
_SHARED_WITH_TASKS = (
    "num_gpus",
    "memory",
    "resources",
    "accelerator_type",
    "scheduling_strategy",
    "label_selector",
    "fallback_strategy",
    "priority",
    "runtime_env",
)


def parse(given: Mapping[str, Any], base: ActorOptions | None = None) -> ActorOptions:
    """Return actor options in which `given` overrides `base`.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
    """
    values = {name: getattr(base, name) for name in VALID} if base is not None else {}
    for name, value in opts.translate_ray_options(given).items():
        if name == "allow_out_of_order_execution" or (name == "enable_tensor_transport" and not value):
            continue  # calls to async and threaded actors are never ordered, and those to other actors always are
        if name not in VALID:
            raise opts.unknown_option(name, " for an actor", VALID)
        values[name] = DEFAULTS[name] if value is None else value
    values["runtime_env"] = envs.check(values.get("runtime_env"))
    options = ActorOptions(**values)
    _check_calls(options)
    _check_lifetime(options)
    as_task(options)
    return options


def _check_calls(options: ActorOptions) -> None:
    check_retries("max_task_retries", options.max_task_retries)
    if options.max_pending_calls != -1:
        check_integer("max_pending_calls", options.max_pending_calls, 1, INT32_MAX, special={-1: "no limit"})
    if options.max_concurrency is not None:
        check_integer("max_concurrency", options.max_concurrency, 1, INT32_MAX)
    for name, count in (options.concurrency_groups or {}).items():
        if not isinstance(name, str) or not name or not is_integer(count, 1, INT32_MAX):
            raise ConfigError(f"concurrency_groups must map names to positive integers; got {name!r}: {count!r}")


def _check_lifetime(options: ActorOptions) -> None:
    """Check the options that say how an actor is found, how long it lives and what survives it."""
    check_retries("max_restarts", options.max_restarts, "restarts")
    for name in ("name", "namespace"):
        text = getattr(options, name)
        if text is not None and (not is_text(text) or not text):
            raise ConfigError(f"{name} must be a non-empty string; got {text!r}")
    if options.get_if_exists and options.name is None:
        raise ConfigError(
            'get_if_exists=True requires a name, for example .options(name="counter", get_if_exists=True)'
        )
    if options.lifetime not in (None, "non_detached", "detached"):
        raise ConfigError(f"lifetime must be None, 'non_detached' or 'detached'; got {options.lifetime!r}")
    if options.checkpoint is not None and not callable(getattr(options.checkpoint, "save", None)):
        raise ConfigError(f"checkpoint must be a zmesh.util.checkpoint.Store; got {options.checkpoint!r}")
    if not is_amount(options.checkpoint_s) or not options.checkpoint_s:
        raise ConfigError(f"checkpoint_s must be a positive number of seconds; got {options.checkpoint_s!r}")


def checkpoint_plan(options: ActorOptions, cls: type[Any], namespace: str) -> tuple[Any, str, float] | None:
    """Return how an actor saves its state, as (store, name in the store or "", interval in seconds), or None.

    Raises:
        ConfigError: The class lacks the methods that save and restore its state.
    """
    if options.checkpoint is None:
        return None
    for needed in ("__zmesh_save__", "__zmesh_restore__"):
        if not callable(getattr(cls, needed, None)):
            raise ConfigError(f"checkpoint= requires {cls.__qualname__} to define {needed}; see docs/guides/caching.md")
    name = f"{lasting_namespace(options.namespace or namespace)}/{options.name}" if options.name else ""
    return options.checkpoint, name, options.checkpoint_s


def as_task(options: ActorOptions) -> TaskOptions:
    """Return the options of the task that creates the actor."""
    given = {name: getattr(options, name) for name in _SHARED_WITH_TASKS}
    return opts.parse({**given, "num_cpus": 1 if options.num_cpus is None else options.num_cpus})


def parse_method(given: Mapping[str, Any], base: MethodOptions | None = None) -> MethodOptions:
    """Return method options in which `given` overrides `base`.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
    """
    values = {name: getattr(base, name) for name in VALID_METHOD_OPTIONS} if base is not None else {}
    for given_name, value in given.items():
        name = opts.ALIASES.get(given_name, given_name)
        if name == "enable_task_events":
            continue
        if name not in VALID_METHOD_OPTIONS:
            raise opts.unknown_option(given_name, " for a method", VALID_METHOD_OPTIONS)
        values[name] = tuple(value) if isinstance(value, list) else opts.to_builtin(value)
    options = MethodOptions(**values)
    if options.max_task_retries is not None:
        check_retries("max_task_retries", options.max_task_retries)
    group = options.concurrency_group
    if group is not None and not isinstance(group, str):
        raise ConfigError(f"concurrency_group must be a string; got {group!r}")
    shared = ("num_returns", "retry_exceptions", "generator_backpressure", "name")
    opts.parse({name: getattr(options, name) for name in shared})
    return options
