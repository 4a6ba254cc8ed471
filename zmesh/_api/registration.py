"""Registers remote functions with a session.

Registering pickles the code and translates its options into a *spec*, which all later calls share. In this module,
`parent_group` is the placement group of the calling task if that group captures child tasks, and `previous_globals` is
the record of captured globals that the last registration returned, or None.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh._api.cluster import resolve_addresses
from zmesh._base.own_work import OWN, is_own_work
from zmesh._options import tasks as task_options
from zmesh._options.tasks import TaskOptions
from zmesh._runtime.session.settings import Settings
from zmesh._wire.constraints import ENVIRONMENT
from zmesh._wire.specs import SpecOptions

if TYPE_CHECKING:
    from zmesh._core.records import Spec
    from zmesh._runtime.session.function_cache import FunctionCache
    from zmesh._runtime.session.session import Session
    from zmesh._runtime.values.change_detection import CapturedGlobals


def register_function(
    session: "Session",
    function: Callable[..., Any],
    options: TaskOptions,
    returns: int,
    parent_group: dict[str, Any] | None,
    previous_globals: "CapturedGlobals | None",
    cache: "FunctionCache",
) -> "tuple[Spec, CapturedGlobals | None]":
    """Register a remote function. Return its spec and the record of the globals pickled with it."""
    shapes = resolve_addresses(task_options.candidate_shapes(options, parent_group))
    environment = session.environments.of_task(options.runtime_env)
    name = options.name or getattr(function, "__qualname__", None) or repr(function)
    retry = options.retry_exceptions
    worker_options: SpecOptions = {}
    if options.generator_backpressure and options.generator_backpressure > 0:
        worker_options["backpressure"] = options.generator_backpressure
    if options.max_calls:
        worker_options["max_calls"] = options.max_calls
        named = function if hasattr(function, "__qualname__") else type(function)
        line = getattr(getattr(named, "__code__", None), "co_firstlineno", 0)  # distinguishes lambdas
        worker_options["function"] = f"{getattr(named, '__module__', '')}.{named.__qualname__}:{line}"
    if retry:
        worker_options["retry"] = True
    if is_own_work(function):
        worker_options[OWN] = True
    group = task_options.group_of(options, parent_group)
    if group is not None:
        worker_options["group"] = group
    if not options.max_retries or not options.oom_retries:
        worker_options["once"] = True
    if environment is not None:
        worker_options["env"] = environment
        shapes = in_environment(shapes, environment)
    return session.tasks.register(
        function,
        name,
        shapes[0],
        returns,
        Settings(
            worker_options,
            fallbacks=shapes[1:],
            max_retries=options.max_retries,
            oom_retries=options.oom_retries,
            timeout_s=options.timeout,
            priority=options.priority,
            retry_classes=() if isinstance(retry, bool) else tuple(retry),
        ),
        (task_options.cache_key(options), parent_group and parent_group["id"], environment and environment["id"]),
        previous_globals,
        cache,
    )


def in_environment(shapes: list[dict[str, int]], environment: dict[str, Any]) -> list[dict[str, int]]:
    """Constrain the shapes to workers of a runtime environment. A worker serves only one environment."""
    constraint = {f"{ENVIRONMENT}{environment['id']}": 1}
    return [shape | constraint for shape in shapes]
