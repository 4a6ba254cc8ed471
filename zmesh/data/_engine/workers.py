"""The two ways to run a chain: `TaskPool` for functions and `ActorPool` for classes. Both have the same methods."""

import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.actor import kill
from zmesh.data._engine import allocators
from zmesh.data._engine.aliases import Table
from zmesh.data._engine.chain import count_live_hosts, run_chain
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.pieces import (
    load_pieces,
)
from zmesh.data._engine.settings import (
    TASKS_IN_FLIGHT,
    RunSettings,
)
from zmesh.data._engine.steps import Step
from zmesh.data._engine.task_context import TaskContext
from zmesh.remote_function import remote

ACTOR_TASK_RETRIES = 3  # of a call whose actor died, as of a task: there may be a batch at which each actor dies
STARTUP_GRACE_S = 5.0  # how long the first actor waits for the others, for which the mesh may have no room


class ChainActor:
    """Runs the steps of a class. It instantiates the class in its first call, so a failure is that call's error.

    Args:
        keeps: Replicate each block on two hosts, because lineage cannot recompute the output of an actor.
    """

    def __init__(self, steps: tuple[Step, ...], rows_max: int | None, keeps: bool) -> None:
        self._steps, self._rows_max, self._keeps = steps, rows_max, keeps
        self._is_instantiated = False
        self._lock = threading.Lock()
        allocators.reset()

    def work(self, parts: Any, task: TaskContext, *tables: Table) -> Any:
        """Run the steps over pieces, and return the block and its `TaskResult`."""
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
    has_run: bool = False  # in this worker, which keeps the function for later runs

    def __call__(self, parts: Any, task: TaskContext, *tables: Table) -> Any:
        """Run the steps over pieces, and return the block and its `TaskResult`."""
        if not self.has_run:
            self.has_run = True
            allocators.reset()
        return run_chain(self.steps, load_pieces(parts, tables), task, self.rows_max)


class TaskPool:
    """Runs a chain in tasks."""

    def __init__(self, chain: Chain, settings: RunSettings, rows_max: int | None) -> None:
        options = settings.options_for(dict(chain.resources.options))
        decorator = remote(**{"name": chain.name, **options, "num_returns": 2})
        function = decorator(ChainFunction(chain.steps, rows_max, settings.modules))
        self._function = partial(settings.placed, function, options)
        self._resources, self._settings = chain.resources, settings

    @property
    def slots(self) -> int:
        """The number of tasks to keep in flight, which grows with the mesh."""
        settings = self._settings
        return self._resources.limit or settings.ahead * self._resources.parallelism(settings.task_cpus_max())

    def submit(self, parts: Any, task: TaskContext, refs: list[Any]) -> Any:
        """Submit a task, and return the refs of its block and its `TaskResult`."""
        return self._function().remote(parts, task, *refs)

    def done(self, result: Any) -> None:
        """Record that a task has finished."""

    def grow(self, is_short: bool) -> list[Any]:
        """Return refs that are ready when there are more slots."""
        return []

    def end(self) -> None:
        """Release the resources of the pool."""


_reserved_cpus: "weakref.WeakKeyDictionary[ActorPool, float]" = (
    weakref.WeakKeyDictionary()
)  # CPUs, of all runs of this process
_reservation_lock = threading.RLock()  # a run that is dropped ends wherever garbage is collected


class ActorPool:
    """Runs a chain in actors, each with a few calls in flight. The pool grows while blocks are queued."""

    def __init__(self, chain: Chain, settings: RunSettings, rows_max: int | None) -> None:
        assert chain.resources.pool is not None
        self._least, self._most = chain.resources.pool[0], chain.resources.parallelism(settings.cpus)
        options = dict(chain.resources.options)
        self._ahead = chain.resources.ahead or max(TASKS_IN_FLIGHT, options.get("max_concurrency", 1))
        cpus = options.pop("num_cpus", None)
        with _reservation_lock:  # else they might leave too few to the tasks that feed them
            if cpus and sum(_reserved_cpus.values()) + self._most * cpus + settings.task_cpus <= settings.cpus:
                options["num_cpus"], _reserved_cpus[self] = cpus, self._most * cpus
        options = {"max_restarts": -1, "max_task_retries": ACTOR_TASK_RETRIES} | settings.options_for(options)
        made: Any = remote(type(chain.name, (ChainActor,), {"__preload__": settings.modules})).options(**options)
        facts = chain.steps, rows_max, count_live_hosts() > 1
        self._create_actor: Callable[[], Any] = lambda: settings.placed(made, options).remote(*facts)
        self._starting: dict[Any, Any] = {}  # {ref that is ready when the actor is: actor}
        self._busy: dict[Any, int] = {}  # {actor: its calls}
        self._calls: dict[Any, Any] = {}  # {ref of a TaskResult: the actor that makes it}
        self._first_ready_at: float | None = None
        self.slots = 0

    def grow(self, is_short: bool) -> list[Any]:
        """Create missing actors, add those that have started, and return the readiness refs of the others.

        Args:
            is_short: Blocks are queued, and all actors are busy.
        """
        size = len(self._busy) + len(self._starting)
        wanted = self._least if size < self._least else size + (is_short and not self._starting and size < self._most)
        for _ in range(wanted - size):
            actor = self._create_actor()
            self._starting[actor.__zmesh_ready__.remote()] = actor
        if self._starting:
            for ref in api.wait(list(self._starting), num_returns=len(self._starting), timeout=0)[0]:
                api.get(ref)
                self._busy[self._starting.pop(ref)] = 0
        if self._busy:
            self._first_ready_at = self._first_ready_at or time.monotonic()
            if len(self._busy) >= self._least or time.monotonic() > self._first_ready_at + STARTUP_GRACE_S:
                self.slots = self._ahead * len(self._busy)
        return list(self._starting)

    def submit(self, parts: Any, task: TaskContext, refs: list[Any]) -> Any:
        """Call the least busy actor, or among those the one that was called longest ago.

        Those on the host of the input come first, unless they already have twice their share of calls.
        """
        host = internal.node_of_object(refs[0]) if refs else ""
        free = (one for one, calls in self._busy.items() if calls < 2 * self._ahead)
        local = [one for one in free if internal.node_of_actor(one) == host] if host else []
        actor = min(local or self._busy, key=lambda one: self._busy[one])
        self._busy[actor] = self._busy.pop(actor) + 1
        block, result = actor.work.options(num_returns=2).remote(parts, task, *refs)
        self._calls[result] = actor
        return block, result

    def done(self, result: Any) -> None:
        """Record that a call has finished."""
        self._busy[self._calls.pop(result)] -= 1

    def end(self) -> None:
        """Release the actors, and kill those that are still working."""
        for actor, calls in self._busy.items():
            if calls:
                kill(actor)
        self._busy.clear()
        self._starting.clear()
        with _reservation_lock:
            _reserved_cpus.pop(self, None)
