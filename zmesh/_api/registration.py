"""Registers remote functions, actor classes and actor methods with a session.

Registering pickles the code and translates its options into a *spec*, which all later calls share. In this module,
`parent_group` is the placement group of the calling task if that group captures child tasks, and `previous_globals` is
the record of captured globals that the last registration returned, or None.
"""

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any

from zmesh._api.actor_description import Description
from zmesh._api.cluster import resolve_addresses
from zmesh._core.actors.last_state import FINISH, MOVE
from zmesh._core.shapes import host_of
from zmesh._options import actors as actor_options
from zmesh._options import tasks as task_options
from zmesh._options.actors import ASYNC_CONCURRENCY, ActorOptions, MethodOptions
from zmesh._options.limits import STREAMING
from zmesh._options.tasks import TaskOptions
from zmesh._wire.constraints import ENVIRONMENT, UNIT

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
    worker_options: dict[str, Any] = {}
    if options.generator_backpressure and options.generator_backpressure > 0:
        worker_options["backpressure"] = options.generator_backpressure
    if options.max_calls:
        worker_options["max_calls"] = options.max_calls
    if retry:
        worker_options["retry"] = True
    group = task_options.group_of(options, parent_group)
    if group is not None:
        worker_options["group"] = group
    if not options.max_retries or not options.oom_retries:
        worker_options["once"] = True
    if environment is not None:
        worker_options["env"] = environment
        shapes = _in_environment(shapes, environment)
    return session.tasks.register(
        function,
        name,
        shapes[0],
        returns,
        {
            "fallbacks": shapes[1:],
            "options": worker_options,
            "max_retries": options.max_retries,
            "oom_retries": options.oom_retries,
            "timeout_s": options.timeout,
            "priority": options.priority,
            "retry_classes": () if isinstance(retry, bool) else tuple(retry),
        },
        (task_options.cache_key(options), parent_group and parent_group["id"], environment and environment["id"]),
        previous_globals,
        cache,
    )


def register_actor_class(
    session: "Session",
    cls: type[Any],
    options: ActorOptions,
    description: Description,
    parent_group: dict[str, Any] | None,
    previous_globals: "CapturedGlobals | None",
    *,
    is_async: bool,
) -> "tuple[Spec, CapturedGlobals | None]":
    """Register the creation task of an actor class. Return its spec and the record of the globals pickled with it."""
    task = actor_options.as_task(options)
    shapes = resolve_addresses(task_options.candidate_shapes(task, parent_group))
    concurrency = options.max_concurrency or (ASYNC_CONCURRENCY if is_async else 1)
    cpu = [name for name in shapes[0] if name.partition("@")[0] == "CPU"]  # a placement group calls it "CPU@..."
    startup_only = dict.fromkeys(cpu, UNIT) if options.num_cpus is None else {}
    environment = session.environments.of_task(options.runtime_env)
    worker_options: dict[str, Any] = {"max_calls": 1}
    group = task_options.group_of(task, parent_group)
    if group is not None:
        worker_options["group"] = group
    if environment is not None:
        worker_options["env"] = environment
        shapes = _in_environment(shapes, environment)
    plan = {
        "places": {"": concurrency, **(options.concurrency_groups or {})},
        "async": is_async,
        "lent": startup_only,
        "name": options.name or "",
    }
    if not cls.__module__.startswith("zmesh.") or cls.__module__ == "zmesh.util.queue":  # libraries move their own work
        plan["drain"] = MOVE if options.max_restarts and not all(map(host_of, shapes)) else FINISH
    return session.tasks.register(
        (cls, description, actor_options.checkpoint_plan(options, cls, session.actors.namespace)),
        description.name,
        shapes[0],
        STREAMING,
        {
            "fallbacks": shapes[1:],
            "options": worker_options | {"actor": plan},
            "max_retries": options.max_restarts,
            "retry_classes": (),
            "priority": options.priority,
        },
        (
            "actor",
            task_options.cache_key(task),
            options.max_restarts,
            str(plan),
            options.checkpoint_s,
            parent_group and parent_group["id"],
            environment and environment["id"],
        ),
        previous_globals,
    )


def register_method(
    session: "Session", description: Description, name: str, options: MethodOptions, returns: int, key: Hashable
) -> "Spec":
    """Register an actor method under a cache key, and return its spec."""
    retries = description.max_task_retries if options.max_task_retries is None else options.max_task_retries
    retry = options.retry_exceptions
    worker_options: dict[str, Any] = {"method": name}
    if options.concurrency_group:
        worker_options["group"] = options.concurrency_group
    if options.generator_backpressure and options.generator_backpressure > 0:
        worker_options["backpressure"] = options.generator_backpressure
    if retry:
        worker_options["retry"] = True
    spec, _ = session.tasks.register(
        None,
        options.name or f"{description.name}.{name}",
        {},
        returns,
        {"options": worker_options, "max_retries": retries, "retry_classes": () if isinstance(retry, bool) else retry},
        key,
    )
    return spec


def _in_environment(shapes: list[dict[str, int]], environment: dict[str, Any]) -> list[dict[str, int]]:
    """Constrain the shapes to workers of a runtime environment. A worker serves only one environment."""
    constraint = {f"{ENVIRONMENT}{environment['id']}": 1}
    return [shape | constraint for shape in shapes]
