"""Registers actor classes and actor methods with a session. registration.py explains the common arguments."""

from collections.abc import Hashable
from typing import TYPE_CHECKING, Any

from zmesh._api.actor_description import Description
from zmesh._api.cluster import resolve_addresses
from zmesh._api.registration import in_environment
from zmesh._base.own_work import OWN, is_own_work
from zmesh._core.actors.last_state import FINISH, MOVE
from zmesh._core.shapes import host_of
from zmesh._options import actors as actor_options
from zmesh._options import tasks as task_options
from zmesh._options.actors import ASYNC_CONCURRENCY, ActorOptions, MethodOptions
from zmesh._options.limits import STREAMING
from zmesh._runtime.session.settings import Settings
from zmesh._wire.constraints import UNIT
from zmesh._wire.specs import ActorPlan, SpecOptions

if TYPE_CHECKING:
    from zmesh._core.records import Spec
    from zmesh._runtime.session.session import Session
    from zmesh._runtime.values.change_detection import CapturedGlobals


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
    worker_options: SpecOptions = {"max_calls": 1}
    if is_own_work(cls):
        worker_options[OWN] = True
    group = task_options.group_of(task, parent_group)
    if group is not None:
        worker_options["group"] = group
    if environment is not None:
        worker_options["env"] = environment
        shapes = in_environment(shapes, environment)
    plan: ActorPlan = {
        "places": {"": concurrency, **(options.concurrency_groups or {})},
        "async": is_async,
        "lent": startup_only,
        "name": options.name or "",
    }
    if is_own_work(cls.__init__):
        plan[OWN] = True
    if not cls.__module__.startswith("zmesh.") or cls.__module__ == "zmesh.util.queue":  # libraries move their own work
        plan["drain"] = MOVE if options.max_restarts and not all(map(host_of, shapes)) else FINISH
    worker_options["actor"] = plan
    return session.tasks.register(
        (cls, description, actor_options.checkpoint_plan(options, cls, session.actors.namespace)),
        description.name,
        shapes[0],
        STREAMING,
        Settings(worker_options, shapes[1:], max_retries=options.max_restarts, priority=options.priority),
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
    worker_options: SpecOptions = {"method": name}
    if description.is_internal:
        worker_options["internal"] = True
    if name in description.own_work:
        worker_options[OWN] = True
    if options.concurrency_group:
        worker_options["concurrency_group"] = options.concurrency_group
    if options.generator_backpressure and options.generator_backpressure > 0:
        worker_options["backpressure"] = options.generator_backpressure
    if retry:
        worker_options["retry"] = True
    spec, _ = session.tasks.register(
        None,
        options.name or f"{description.name}.{name}",
        {},
        returns,
        Settings(worker_options, max_retries=retries, retry_classes=() if isinstance(retry, bool) else retry),
        key,
    )
    return spec
