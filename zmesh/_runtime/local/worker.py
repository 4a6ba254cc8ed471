"""A worker in the thread of the program. It runs its tasks in pieces, each when the mesh calls it.

Tasks that its code submits and objects that it puts belong to the program, as both share one process.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._core import effects as fx
from zmesh._core.records import Entry
from zmesh._core.roles.blocking import BLOCK_AFTER_S
from zmesh._core.tasks.execution import Running, WorkSpec
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.worker.actor import ActorProcess, Outcome, Selector, stream_ended
from zmesh._runtime.worker.actor_loop import ActorLoop
from zmesh._runtime.worker.forkserver import WorkerStart
from zmesh._runtime.worker.loaded_functions import Loaded
from zmesh._runtime.worker.main import Worker, items_of
from zmesh._wire.ids import NODE_ID_BYTES, node_peer
from zmesh._wire.messages import CANCELLED, END, Attach, Hello

if TYPE_CHECKING:
    from zmesh._runtime.local.mesh import LocalLinks, LocalMesh
    from zmesh._runtime.local.session import LocalSession

LATER: Outcome = (END, None, [], 0)  # the outcome of a piece that does not end its task or call


class LocalWorker(Worker):
    """One worker.

    Args:
        program: the session that user code uses.
    """

    has_terminal = True

    def __init__(self, program: "LocalSession", mesh: "LocalMesh", start: WorkerStart, links: "LocalLinks") -> None:
        super().__init__(node_peer(start.peer[:NODE_ID_BYTES]), RunDir(""), links)
        self.begin(start)
        self.session = self._program = program
        self.slot = start.slot
        self.task: Running | None = None  # the task that runs, or that has made the actor
        self._mesh = mesh
        self._streams: list[tuple[Running, Iterator[Any]]] = []  # generators that have yielded
        self._given: list[Entry] = []  # refs inside results that the program has not read yet
        self._stop: BaseException | None = None
        self.core.effects.append(fx.Send(self.core.node, Hello("worker", self.pid)))

    def lend(self) -> None:
        """Lend the CPUs of a task that waits, and give back the tasks queued behind it."""
        if not self.core.thief.blocked:
            now = monotonic()
            with self.reactor.lock:
                self.core.blocking.begin(now)
                self.core.timers.tick(now + BLOCK_AFTER_S)

    def take(self) -> Callable[[], None] | None:
        """Return a piece of user code that can run now, or None."""
        core, now = self.core, monotonic()
        stream = next((stream for stream in self._streams if stream[0].may_yield()), None)
        if stream is not None:
            self._streams.remove(stream)
            return lambda: self._piece(stream[0], lambda: self._next_item(*stream))
        if self.task is None:
            task = self.task = core.next(now)
            return None if task is None else lambda: self._piece(task, lambda: self._run(task))
        actor = self.actor
        found = actor.take(now) if isinstance(actor, LocalActor) else None  # else what runs is below us on the stack
        return None if found is None else lambda: self._piece(*found)

    def _piece(self, running: Running, code: Callable[[], Outcome]) -> None:
        """Run a piece of a task or call as a worker process would, and report the outcome."""
        program, mesh, task = self._program, self._mesh, self.task
        assert task is not None
        before, running_before = (program.depth, program.group), self.running
        self.running = running
        mesh.entered.append(self)
        try:
            with _no_loop(), program.environments.inside(task.spec.options.get("env") or program.environments.here):
                outcome = code()
        finally:
            mesh.entered.remove(self)
            self.running = running_before
            program.enter(*before)
        if outcome is LATER and running is task:
            self._enter(task.victim, task.seq, task.attempt, task.spec.job, task.started)  # it is not over
        self._tell(running, outcome)
        mesh.run_until_idle()
        program.dropped.extend(self._given)
        self._given.clear()
        if self._stop is not None:
            stop, self._stop = self._stop, None
            raise stop

    def _tell(self, running: Running, outcome: Outcome) -> None:
        core, now = self.core, monotonic()
        with self.reactor.lock:
            if outcome is LATER:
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
                values.close()  # raises GeneratorExit in it, where it yielded
        except StopIteration:
            pass
        except BaseException as error:
            return self.failure(error, running.spec)
        return stream_ended(running)

    def is_stuck(self) -> bool:
        """Whether only a message can let it continue."""
        loop = self.actor.loop if isinstance(self.actor, LocalActor) else None
        return not isinstance(loop, LocalLoop) or loop.is_stuck()

    def close(self) -> None:
        """Close the actor and the reactor."""
        if isinstance(self.actor, LocalActor):
            self.actor.close()
        self.reactor.close(0)

    # What differs from a process.

    def stream(self, running: Running, values: Iterator[Any]) -> Outcome:
        """Queue a generator: each item is a piece of its own."""
        self._streams.append((running, items_of(running, values)))
        return LATER

    def _load(self, spec: WorkSpec) -> Loaded:
        return (*self._program.tasks.loaded[spec.digest], None)

    def _give(self, running: Running, inside: list[Any]) -> list[bytes]:
        """Keep the refs inside a result until the program has read it. They are refs of the program itself."""
        for entry in inside:
            entry.refs += 1
        self._given += inside
        return [self._program.object_id(entry) for entry in inside]

    def failure(self, error: BaseException, spec: WorkSpec, *, started: bool = True) -> Outcome:
        """See Worker.failure. KeyboardInterrupt, pytest.skip() and the like are raised in the program instead."""
        if isinstance(error, Exception | SystemExit):
            self._functions.of(spec)  # a method has no function, but classes to retry
            trace = error.__traceback__
            outcome = super().failure(error, spec, started=started)
            self._program.values.failed(outcome[1], trace)
            return outcome
        self._stop = error
        return CANCELLED, None, [], 0

    def _exit(self, effect: fx.Exit) -> None:
        self._mesh.end(self.core.me, 0)

    def _interrupt_task(self, effect: fx.Interrupt) -> None:
        for running, _ in self._streams:
            if (running.victim, running.seq) == (effect.owner, effect.seq):
                running.stopped = CANCELLED
        if self.actor is not None:
            self.actor.interrupt(effect.owner, effect.seq)

    def _attached(self, message: Attach) -> None:
        """Do nothing: this is the program's own process."""

    def _enter_environment(self, spec: WorkSpec) -> None:
        """Do nothing: `_piece` sets up the environment."""


@contextlib.contextmanager
def _no_loop() -> Iterator[None]:
    """Allow code to run an event loop of its own, even if one of the program or of another actor has called it."""
    outer = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(outer)


class LocalActor(ActorProcess):
    """An actor in a LocalWorker."""

    @property
    def in_main_thread(self) -> Running:
        """The task or call whose piece runs."""
        return self._worker.running or self.creation

    def live(self, made_of: tuple[type[Any], Any, Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Outcome:
        """Make the instance. `take` runs the calls later."""
        # The public function is deprecated since Python 3.14, where the private one was added.
        policy: Any = getattr(asyncio.events, "_get_event_loop_policy", asyncio.get_event_loop_policy)()
        before = getattr(policy._local, "_loop", None)  # get_event_loop() would make one
        try:
            return self.make(made_of, args, kwargs) or LATER
        finally:
            if self.loop is not None:
                asyncio.set_event_loop(before)

    def take(self, now: float) -> tuple[Running, Callable[[], Outcome]] | None:
        """Return (task or call, a piece of its code that can run now), or None."""
        loop = self.loop
        if not self.serving or (isinstance(loop, LocalLoop) and loop.runs):
            return None
        if self.failure is not None or self._core.server.over:
            return self.creation, self.end
        if isinstance(loop, LocalLoop):
            return (self.creation, loop.go_on) if loop.is_due() else None
        call = self._core.next_call(now)
        return None if call is None else (call, lambda: self.run(call))

    def crash(self, code: Any) -> None:
        """Leave the process alone, as it is the program: the actor just ends."""

    def _new_loop(self) -> "LocalLoop":
        return LocalLoop(self, self._worker)

    def close(self) -> None:
        """Close the event loop, unless it runs."""
        if isinstance(self.loop, LocalLoop) and not self.loop.runs:
            self.loop.close()


class LocalLoop(ActorLoop):
    """An event loop that returns to the mesh where it would sleep."""

    runs = False  # whether it runs or is about to
    _until = inf  # when its next timer is due, in monotonic seconds

    def is_due(self) -> bool:
        """Whether there is something to do, which the caller then does."""
        due = self._take() or monotonic() >= self._until
        self.runs = due or bool(Selector.select(self._selector, 0))
        return self.runs

    def is_stuck(self) -> bool:
        """Whether it waits neither for a time nor for a descriptor, except the pipe that wakes it for messages."""
        return self._until == inf and len(self._selector.get_map()) == 1

    def go_on(self) -> Outcome:
        """Run until it would sleep."""
        self._serving = True
        self._until = 0.0  # `_sleep` sets the real time
        try:
            self._loop.run_forever()
        except SystemExit as error:  # raised by a callback, or by a task that belongs to no call
            self._actor.exit(error)
        finally:
            self._serving = self.runs = False
        self._tell()
        return LATER

    def _tell(self) -> None:
        self._done = [(call, outcome) for call, outcome in self._done if outcome is not LATER]
        super()._tell()

    def close(self) -> None:
        """Cancel the remaining coroutines, as Python would warn of them."""
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        with _no_loop():
            self.go_on()
        self._loop.close()

    def _sleep(self, timeout: float | None, now: float) -> bool:
        if not self._take() and not Selector.select(self._selector, 0):
            self._until = inf if timeout is None else now + timeout
            self._loop.stop()
        return True


LocalWorker.actor_class = LocalActor
