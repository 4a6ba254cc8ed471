"""A local-mode worker, which runs in the driver's thread one step at a time, as `LocalMesh` schedules it.

The worker and the driver share one process, so the driver owns any tasks and objects that are created inside a task.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from time import monotonic
from typing import Any, NamedTuple

from zmesh._core import effects as fx
from zmesh._core.records import Entry
from zmesh._core.roles.blocking import CALL_WAIT_S
from zmesh._core.tasks.execution import Running, WorkSpec
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.local.environments import LocalEnvironments
from zmesh._runtime.local.mesh import LocalLinks, LocalMesh
from zmesh._runtime.session.session import Session
from zmesh._runtime.worker.actor import ActorDefinition, ActorProcess
from zmesh._runtime.worker.actor_loop import ActorLoop
from zmesh._runtime.worker.forkserver import WorkerStart
from zmesh._runtime.worker.interface import Outcome, Selector, stream_ended
from zmesh._runtime.worker.loaded_functions import Loaded
from zmesh._runtime.worker.main import Worker, items_of
from zmesh._wire.ids import NODE_ID_BYTES, node_peer
from zmesh._wire.messages import CANCELLED, END, Attach, Hello

UNFINISHED: Outcome = (END, None, [], 0)  # the outcome of a step that does not finish its task or call


class Program(NamedTuple):
    """The parts of the driver that its workers share."""

    session: Session  # the one that user code uses
    environments: LocalEnvironments
    functions: dict[bytes, tuple[Any, Any]]  # each function and the exception classes to retry, by digest
    note_failure: Callable[[Any, Any], None]  # takes a task's pickled exception and its traceback


class LocalWorker(Worker):
    """A worker in local mode: an object in the driver's process."""

    has_terminal = True

    def __init__(self, program: Program, start: WorkerStart, links: LocalLinks) -> None:
        super().__init__(node_peer(start.peer[:NODE_ID_BYTES]), RunDir(""), links)
        self.begin(start)
        self.session, self._program = program.session, program
        self.slot = start.slot
        self.task: Running | None = None  # the running task, or the actor's creation task
        self._mesh: LocalMesh[LocalWorker] = links.mesh
        self._streams: list[tuple[Running, Iterator[Any]]] = []  # generator tasks that are suspended between items
        self._held_refs: list[Entry] = []  # refs inside results that the driver has not read yet
        self._stop: BaseException | None = None
        self.core.effects.append(fx.Send(self.core.node, Hello("worker", self.pid)))

    def lend(self) -> None:
        """Release the CPUs of a blocked task, and return the tasks queued behind it to their owner."""
        if not self.core.thief.blocked:
            now = monotonic()
            with self.reactor.lock:
                self.core.blocking.begin(now)
                self.core.timers.tick(now + CALL_WAIT_S)

    def take(self) -> Callable[[], None] | None:
        """Return a callable that runs the next task, actor call or generator step, or None if nothing is ready."""
        core, now = self.core, monotonic()
        for stream in self._streams:
            running, values = stream
            if running.may_yield():
                self._streams.remove(stream)
                return partial(self._run_step, running, partial(self._next_item, running, values))
        with self.reactor.lock:  # another thread may be reporting the previous task
            if self.task is None:
                task = self.task = core.next(now)
                return None if task is None else lambda: self._run_step(task, lambda: self._run(task))
        actor = self.actor
        # The worker already has a task. If that task created an actor, the actor may have a call to run. Otherwise the
        # task is still executing further up the call stack, and there is nothing to start.
        step = actor.take(now) if isinstance(actor, LocalActor) else None
        return None if step is None else lambda: self._run_step(*step)

    def _run_step(self, running: Running, code: Callable[[], Outcome]) -> None:
        """Run a step of a task or call as a worker process would, and report the outcome."""
        session, environments, mesh, task = self.session, self._program.environments, self._mesh, self.task
        assert task is not None
        before, running_before = (session.depth, session.group), self.running
        self.running = running
        mesh.entered.append(self)
        try:
            with (
                _without_running_loop(),
                environments.inside(task.spec.options.get("env") or environments.here),
            ):
                outcome = code()
        finally:
            mesh.entered.remove(self)
            self.running = running_before
            session.enter(*before)
        if outcome is UNFINISHED and running is task:
            # The task has more steps, so mark it as running again in the worker's status record.
            self._enter(task.victim, task.seq, task.attempt, task.spec.job, task.started)
        self._report(running, outcome)
        mesh.run_until_idle()
        session.dropped.extend(self._held_refs)
        self._held_refs.clear()
        if self._stop is not None:
            stop, self._stop = self._stop, None
            raise stop

    def _report(self, running: Running, outcome: Outcome) -> None:
        core, now = self.core, monotonic()
        with self.reactor.lock:
            if outcome is UNFINISHED:
                pass
            elif running is self.task:
                self.task = None
                core.finished(*outcome, now)
                core.thief.flush()
            else:
                core.call_finished(running, *outcome, now)
                core.server.flush()
            if self not in self._mesh.entered:
                core.blocking.end()

    def _next_item(self, running: Running, values: Iterator[Any]) -> Outcome:
        try:
            if running.stopped is None:
                self.send_item(running, next(values))
                return self.stream(running, values)
            if hasattr(values, "close"):
                values.close()  # raises GeneratorExit at the generator's current `yield`
        except StopIteration:
            pass
        except BaseException as error:
            return self.failure(error, running.spec)
        return stream_ended(running)

    def is_stuck(self) -> bool:
        """Return whether this worker can make no progress until it receives a message."""
        loop = self.actor.loop if isinstance(self.actor, LocalActor) else None
        return not isinstance(loop, LocalLoop) or loop.is_stuck()

    def close(self) -> None:
        """Close the actor and the reactor."""
        if isinstance(self.actor, LocalActor):
            self.actor.close()
        self.reactor.close(0)

    # Overrides of behaviour that assumes a separate worker process.

    def stream(self, running: Running, values: Iterator[Any]) -> Outcome:
        """Queue a generator task, so that the mesh advances it one item at a time between other tasks."""
        self._streams.append((running, items_of(running, values)))
        return UNFINISHED

    def _load(self, spec: WorkSpec) -> Loaded:
        function, retry_classes = self._program.functions[spec.digest]
        return Loaded(function, retry_classes, None)

    def _hold_refs(self, running: Running, nested_refs: list[Entry]) -> list[bytes]:
        """Keep the refs inside a result alive until the driver has read the result.

        In local mode, the driver's session keeps the reference counts.
        """
        for entry in nested_refs:
            entry.refs += 1
        self._held_refs += nested_refs
        return [self.session.object_id(entry) for entry in nested_refs]

    def failure(self, error: BaseException, spec: WorkSpec, *, started: bool = True) -> Outcome:
        """See Worker.failure. KeyboardInterrupt, pytest.skip() and the like are raised in the driver instead."""
        if isinstance(error, Exception | SystemExit):
            # Load the exception classes that trigger a retry. For an actor method, they have not been loaded yet.
            self._functions.of(spec)
            trace = error.__traceback__
            outcome = super().failure(error, spec, started=started)
            _, pickled_error, _, _ = outcome
            self._program.note_failure(pickled_error, trace)
            return outcome
        self._stop = error
        return CANCELLED, None, [], 0

    def _exit(self, effect: fx.Exit) -> None:
        self._mesh.remove_worker(self.core.me, 0)

    def _interrupt_task(self, effect: fx.Interrupt) -> None:
        for running, _ in self._streams:
            if (running.victim, running.seq) == (effect.owner, effect.seq):
                running.stopped = CANCELLED
        if self.actor is not None:
            self.actor.interrupt(effect.owner, effect.seq)

    def _attached(self, message: Attach) -> None:
        """Do nothing: this worker shares the driver's process, so it already has the job's settings."""

    def _enter_environment(self, spec: WorkSpec) -> None:
        """Do nothing: `_run_step` sets up the environment."""


@contextlib.contextmanager
def _without_running_loop() -> Iterator[None]:
    """Hide the running event loop of the driver or another actor, so that user code can run a loop of its own."""
    outer = asyncio._get_running_loop()
    task = asyncio.current_task() if outer else None  # it belongs to the thread, not to the loop
    if outer and task:
        asyncio._leave_task(outer, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(outer)
        if outer and task:
            asyncio._enter_task(outer, task)


class LocalActor(ActorProcess):
    """An actor in a LocalWorker."""

    @property
    def in_main_thread(self) -> Running:
        """The task or call whose step is running."""
        return self._worker.running or self.creation

    def run_until_exit(self, definition: ActorDefinition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Outcome:
        """Construct the actor and return at once. The mesh runs its method calls later, through `take`."""
        policy = vars(asyncio.events)["_get_event_loop_policy"]()  # the public function is deprecated
        before = getattr(policy._local, "_loop", None)  # `get_event_loop()` would create a loop if none is set
        try:
            return self.construct(definition, args, kwargs) or UNFINISHED
        finally:
            if self.loop is not None:
                asyncio.set_event_loop(before)

    def take(self, now: float) -> tuple[Running, Callable[[], Outcome]] | None:
        """Return (task or call, its next step) if a step is ready, or else None."""
        loop = self.loop
        if not self.serving or (isinstance(loop, LocalLoop) and loop.is_running):
            return None
        if self.failure is not None or self._core.server.can_exit:
            return self.creation, self.shut_down
        if isinstance(loop, LocalLoop):
            return (self.creation, loop.step) if loop.is_due() else None
        with self._worker.reactor.lock:
            call = self._core.next_call(now)
        return None if call is None else (call, lambda: self.run(call))

    def crash(self, code: Any) -> None:
        """Do nothing: only the actor should exit, and ending this process would end the driver too."""

    def _new_loop(self) -> "LocalLoop":
        return LocalLoop(self, self._worker)

    def close(self) -> None:
        """Close the actor's event loop, unless the loop is currently running."""
        if isinstance(self.loop, LocalLoop) and not self.loop.is_running:
            self.loop.close()


class LocalLoop(ActorLoop):
    """An actor's event loop in local mode. Instead of sleeping, it returns control so that other tasks can run."""

    is_running = False  # whether the loop is running or about to run
    _next_timer_s = inf  # when the loop's next timer is due, in monotonic time

    def is_due(self) -> bool:
        """Return whether the loop has work. If so, the caller must run `step`."""
        due = self._take() or monotonic() >= self._next_timer_s
        self.is_running = due or bool(Selector.select(self._selector, 0))
        return self.is_running

    def is_stuck(self) -> bool:
        """Return whether the loop has no timer, and no descriptor other than its own wakeup pipe."""
        return self._next_timer_s == inf and len(self._selector.get_map()) == 1

    def step(self) -> Outcome:
        """Run the event loop until it has nothing ready to run."""
        self._serving = True
        # Makes the loop due again at once, unless `_sleep` stores the deadline of its next timer.
        self._next_timer_s = 0.0
        try:
            self._loop.run_forever()
        except SystemExit as error:  # raised by a callback or a background asyncio task, outside any actor call
            self._actor.exit(error)
        finally:
            self._serving = self.is_running = False
        self._send_results()
        return UNFINISHED

    def _send_results(self) -> None:
        self._done = [(call, outcome) for call, outcome in self._done if outcome is not UNFINISHED]
        super()._send_results()

    def close(self) -> None:
        """Close the event loop. Pending asyncio tasks are cancelled first, so that Python does not warn about them."""
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        with _without_running_loop():
            self.step()
        self._loop.close()

    def _sleep(self, timeout: float | None, now: float) -> bool:
        if not self._take() and not Selector.select(self._selector, 0):
            self._next_timer_s = inf if timeout is None else now + timeout
            self._loop.stop()
        return True


LocalWorker.actor_class = LocalActor
