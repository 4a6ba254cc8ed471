"""The two ways to run a chain: `TaskPool` for functions and `ActorPool` for classes. Both have the same methods."""

import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._api.failing_hosts import STARTING_S, UNKNOWN_HOST, HostHealth
from zmesh._base.own_work import own_work
from zmesh.actor import kill
from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.execution.chain import TaskResult, count_live_hosts, run_chain
from zmesh.data._engine.execution.dependencies import libraries_of
from zmesh.data._engine.execution.settings import (
    TASKS_IN_FLIGHT,
    RunSettings,
)
from zmesh.data._engine.operators.steps import Step
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.tables.pieces import (
    load_pieces,
)
from zmesh.remote_function import remote

TASK_RETRIES = 3  # also for actors, because one batch may crash every actor that processes it
STARTUP_GRACE_S = 5.0  # how long the first actor waits for the others, which may never get resources


class ChainActor:
    """Runs the steps of a class. It instantiates the class in its first call, so a failure is that call's error.

    Args:
        keeps: Replicate each block on two hosts, because lineage cannot recompute the output of an actor.
    """

    @own_work
    def __init__(self, steps: tuple[Step, ...], rows_max: int | None, keeps: bool) -> None:
        self._steps, self._rows_max, self._keeps = steps, rows_max, keeps
        self._is_instantiated = False
        self._lock = threading.Lock()
        allocators.reset()

    def work(self, parts: Any, task: TaskContext, *tables: Table) -> Any:
        """Like `ChainFunction`."""
        with self._lock:
            if not self._is_instantiated:
                self._steps = tuple(step.instantiate() for step in self._steps)
                self._is_instantiated = True
        return run_chain(self._steps, load_pieces(parts, tables), task, self._rows_max, keeps=self._keeps)


@dataclass(slots=True, eq=False)
class ChainFunction:
    """The function of a chain's tasks. An instance of a class is pickled faster than a closure."""

    steps: tuple[Step, ...]
    rows_max: int | None
    __preload__: tuple[str, ...]
    has_run: bool = False  # set in the worker, which caches the function for later tasks

    def __call__(self, parts: Any, task: TaskContext, *tables: Table) -> Any:
        """Run the steps over pieces, and return the block and its `TaskResult`."""
        if not self.has_run:
            self.has_run = True
            allocators.reset()
        if task.cutoff_s is not None and not internal.is_first_attempt():
            task = replace(task, cutoff_s=None)  # a lost block must be recomputed whole, however long that takes
        return run_chain(self.steps, load_pieces(parts, tables), task, self.rows_max)


class TaskPool:
    """Runs a chain in tasks. What its functions use is captured once, for the first task."""

    def __init__(self, chain: Chain, settings: RunSettings, rows_max: int | None) -> None:
        libraries = libraries_of(chain)
        options = settings.options_for(dict(chain.resources.options), has_libraries=bool(libraries))
        decorator = remote(**{"name": chain.name, **options, "num_returns": 2})
        self._function = decorator(ChainFunction(chain.steps, rows_max, settings.modules + libraries))
        self._resources, self._settings = chain.resources, settings

    @property
    def slots(self) -> int:
        """The number of tasks to keep in flight, which grows with the mesh."""
        settings = self._settings
        return self._resources.limit or settings.ahead * self._resources.parallelism(settings.task_cpus_max())

    def submit(self, parts: Any, task: TaskContext, refs: list[Any]) -> Any:
        """Submit a task, and return the refs of its block and its `TaskResult`."""
        return internal.submit_unchanged(self._function, parts, task, *refs)

    def done(self, ref: Any, result: TaskResult) -> None:
        """Record that a task has finished."""

    def grow(self, is_saturated: bool) -> list[Any]:
        """Return refs that are ready when there are more slots."""
        return []

    def end(self) -> None:
        """Release the resources of the pool."""


# The CPUs that each actor pool reserves, across all executions in this process.
_reserved_cpus: "weakref.WeakKeyDictionary[ActorPool, float]" = weakref.WeakKeyDictionary()
# Reentrant, because the garbage collector may end an abandoned execution while this thread holds the lock.
_reservation_lock = threading.RLock()


class ActorPool:
    """Runs a chain in actors, each with a few calls in flight. The pool grows while blocks are queued."""

    def __init__(self, chain: Chain, settings: RunSettings, rows_max: int | None) -> None:
        assert chain.resources.pool is not None
        self._min_size, self._max_size = chain.resources.pool[0], chain.resources.parallelism(settings.cpus)
        options = dict(chain.resources.options)
        self._calls_per_actor = chain.resources.ahead or max(TASKS_IN_FLIGHT, options.get("max_concurrency", 1))
        cpus = options.pop("num_cpus", None)
        with _reservation_lock:  # reserve CPUs only if enough remain for the tasks that feed the actors
            if cpus and sum(_reserved_cpus.values()) + self._max_size * cpus + settings.task_cpus <= settings.cpus:
                options["num_cpus"], _reserved_cpus[self] = cpus, self._max_size * cpus
        libraries = libraries_of(chain)
        options = {"max_restarts": -1, "max_task_retries": TASK_RETRIES} | options
        options = settings.options_for(options, has_libraries=bool(libraries))
        subclass = type(chain.name, (ChainActor,), {"__preload__": settings.modules + libraries})
        actor_class: Any = remote(subclass).options(**options)
        arguments = chain.steps, rows_max, count_live_hosts() > 1
        self._create_actor: Callable[[], Any] = partial(actor_class.remote, *arguments)
        self._name = chain.name
        self._starting: dict[Any, Any] = {}  # {readiness ref: actor}
        self._calls_in_flight: dict[Any, int] = {}  # {actor: number of calls}, least recently called first
        self._calls: dict[Any, Any] = {}  # {ref of a TaskResult: the actor that computes it}
        self._first_ready_at: float | None = None
        self._hosts: dict[Any, str] = {}  # {actor: the node on which it was last seen}
        self._health = HostHealth(chain.name, lambda: self._hosts.copy().values(), self._running_hosts)
        self.slots = 0

    def grow(self, is_saturated: bool) -> list[Any]:
        """Create missing actors, add those that have started, and return the readiness refs of the others.

        Args:
            is_saturated: Blocks are queued, and all actors are busy.
        """
        size = len(self._calls_in_flight) + len(self._starting)
        target_size = (
            self._min_size
            if size < self._min_size
            else size + (is_saturated and not self._starting and size < self._max_size)
        )
        for _ in range(target_size - size):
            self.add_actor()
        if self._starting:
            for ref in api.wait(list(self._starting), num_returns=len(self._starting), timeout=0)[0]:
                api.get(ref)
                actor = self._starting.pop(ref)
                self._calls_in_flight[actor], self._hosts[actor] = 0, internal.node_of_actor(actor)
        if self._calls_in_flight:
            self._first_ready_at = self._first_ready_at or time.monotonic()
            if (
                len(self._calls_in_flight) >= self._min_size
                or time.monotonic() > self._first_ready_at + STARTUP_GRACE_S
            ):
                self.slots = self._calls_per_actor * len(self._usable())
        return list(self._starting)

    def add_actor(self) -> None:
        """Start another actor."""
        actor = self._create_actor()
        self._starting[actor.__zmesh_ready__.remote()] = actor
        self._hosts[actor] = UNKNOWN_HOST

    def _running_hosts(self) -> list[str]:
        hosts = [self._hosts.get(actor, "") for actor in self._calls.copy().values()]
        is_starting = self._starting and time.monotonic() < (self._first_ready_at or 0.0) + STARTING_S
        return [*hosts, UNKNOWN_HOST] if is_starting else hosts

    def _usable(self) -> dict[Any, int]:
        """Return the calls in flight of each actor whose host is not being avoided."""
        avoided = self._health.avoided()
        return {actor: calls for actor, calls in self._calls_in_flight.items() if self._hosts[actor] not in avoided}

    def submit(self, parts: Any, task: TaskContext, refs: list[Any]) -> Any:
        """Call the least busy actor, or among those the one that was called longest ago.

        Actors on the host of the input are preferred, unless they already have twice their share of calls.
        """
        host = internal.node_of_object(refs[0]) if refs else ""
        usable = self._usable() or self._calls_in_flight
        free = (candidate for candidate, calls in usable.items() if calls < 2 * self._calls_per_actor)
        local = [candidate for candidate in free if internal.node_of_actor(candidate) == host] if host else []
        actor = min(local or usable, key=lambda candidate: self._calls_in_flight[candidate])
        self._calls_in_flight[actor] = self._calls_in_flight.pop(actor) + 1
        block, result = actor.work.options(num_returns=2, name=self._name).remote(parts, task, *refs)
        self._calls[result] = actor
        return block, result

    def done(self, ref: Any, result: TaskResult) -> None:
        """Record that a call has finished."""
        actor = self._calls.pop(ref)
        self._calls_in_flight[actor] -= 1
        host = self._hosts[actor] = internal.node_of_actor(actor) or self._hosts[actor]  # it may have been restarted
        if result.skipped and not any(block.rows for block in result.blocks):
            self._health.failed(host, "all rows of a block were skipped because of errors")
        else:
            self._health.succeeded(host)

    def end(self) -> None:
        """Release the actors, and kill those that are still working."""
        for actor, calls in self._calls_in_flight.items():
            if calls:
                kill(actor)
        self._calls_in_flight.clear()
        self._starting.clear()
        self._hosts.clear()
        self._calls.clear()
        self._health = HostHealth("", list, list)  # a cycle would keep the arguments of the actors alive
        with _reservation_lock:
            _reserved_cpus.pop(self, None)
