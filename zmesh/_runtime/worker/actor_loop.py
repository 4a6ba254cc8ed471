"""The event loop of an actor with `async def` methods. It runs in the main thread of the worker, with the sockets.

The loop sleeps in the reactor, which also watches the descriptors of the loop. So one thread reads a call, runs it and
answers it, as for a plain actor, and the results and the calls of one round of the loop leave in one message for each
process that gets some. With a loop in a thread of its own, calls took three times as long. Calls of
concurrency groups run in other loops (group_loops.py).
"""

import asyncio
import contextlib
import functools
import inspect
import os
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Coroutine
from time import monotonic, thread_time
from types import CoroutineType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.reactor import LOOK_S
from zmesh._runtime.reactor.waiter import IDLE_S, Waiter
from zmesh._runtime.session.futures import settle
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.worker.actor import LEAVE, Outcome, Selector, entered, stream_ended
from zmesh._runtime.worker.group_loops import SharedLoop, run_until, start_loop
from zmesh._runtime.worker.init_loop import as_if_running
from zmesh._wire.messages import CANCELLED, STORED
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.worker.actor import ActorProcess
    from zmesh._runtime.worker.main import Worker

HELD_S = 0.3  # a round that computes for so long holds up other calls
SAMPLE_S = 0.1  # how old the CPU time may be with which that of a round is compared
BUSY_S = 0.0001  # how often a loop that has something to run asks which of its descriptors are ready
YIELD_S = 0.001  # how often a stream looks whether its reader has taken what it was sent


class _Selector(Selector):
    """What an event loop asks once a round which descriptors are ready.

    Args:
        sleep: sleeps instead, for so many seconds at most, and returns how long to wait for the descriptors then; -1:
            none is ready.
        has_news: returns whether `sleep` has something to do besides.
    """

    def __init__(self, sleep: Callable[[float | None], float | None], has_news: Callable[[], object]) -> None:
        super().__init__()
        self._sleep, self._has_news = sleep, has_news
        self._asked_s = 0.0  # when the kernel last told a loop that had something to run what is ready

    def select(self, timeout: float | None = None) -> Any:
        """Return the ready descriptors, waiting for up to `timeout` seconds; None waits without a limit."""
        if timeout == 0:
            if monotonic() - self._asked_s < BUSY_S and not self._has_news():
                return ()
            self._sleep(0.0)
            self._asked_s = monotonic()
            return super().select(0.0)
        # A busy server usually has a request waiting. Sleeping only to wake at once took a tenth of a request's time.
        ready = super().select(0.0) if len(self.get_map()) > 1 else ()  # the loop itself has one descriptor
        left = self._sleep(0.0 if ready else timeout)
        return ready if ready or left == -1 else super().select(left)


class _Call(asyncio.Task[None]):
    """A call in the event loop. Cancelled before its first step, as by a method that cancels all tasks, it would end
    without that step, and its caller would never hear of it: so it is told, and ends there."""

    def __init__(self, steps: Coroutine[Any, Any, None], call: Running, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(steps, loop=loop)
        self._steps = steps
        self._running = call

    def cancel(self, msg: Any = None) -> bool:
        """Cancel it; see asyncio.Task.cancel."""
        if inspect.getcoroutinestate(self._steps) != inspect.CORO_CREATED:
            return super().cancel(msg)
        self._running.cancelled = True
        return True


class ActorLoop:
    """The event loop of one actor. Main thread only, unless said otherwise.

    Args:
        actor: runs methods and says what becomes of them.
        worker: the process.

    Attributes:
        held_up: called with the seconds for which one round has computed, if that is above HELD_S.
        may_wait: a get() in the loop does no harm, as the actor has no other calls yet.
    """

    def __init__(self, actor: "ActorProcess", worker: "Worker") -> None:
        self._actor = actor
        self._leaving: asyncio.Task[None] | None = None
        self._worker = worker
        self._core = worker.core
        self._reactor = worker.reactor
        self._selector = _Selector(self._between_rounds, self._has_news)
        self._loop = (SharedLoop if actor.groups else asyncio.SelectorEventLoop)(self._selector)
        self._group_loops: dict[str, asyncio.AbstractEventLoop] = {}
        asyncio.set_event_loop(self._loop)
        self._serving = self._warned = self.may_wait = False
        self.held_up: Callable[[float], None] | None = None
        self._round_s = 0.0  # when the round began
        self._sampled_s = self._cpu_s = 0.0  # when this thread had used so much CPU
        self._idle = Waiter(1, condition=self._take, idle=True)
        self._idle.gate = SimpleNamespace(release=functools.partial(self._loop.call_soon_threadsafe, lambda: None))
        self._fd = self._selector.fileno()
        self._looked_s = 0.0  # when we last looked for calls
        self._save: asyncio.TimerHandle | None = None  # the next one of the state
        self._taken: deque[Running] = deque()  # calls to start
        self._done: list[tuple[Running, Outcome]] = []  # not told yet
        self._there: deque[tuple[asyncio.Future[Any], ObjectRef[Any]]] = deque()  # awaited refs that have a value
        self._tasks: dict[tuple[bytes, int], asyncio.Task[None]] = {}  # {(caller, seq): call under way}

    def constructing(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which `__init__` runs."""
        return as_if_running(self._loop)

    def complete(self, steps: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine to its end, after the last call."""
        self._loop.run_until_complete(steps)

    def serve(self) -> None:
        """Run calls until the actor ends."""
        if self._actor.groups:
            self._start_groups()
        self._worker.session.actors.send_by_rounds(yes=True)
        self._serving = True
        self._save_later()
        try:
            run_until(self._loop, lambda: self._ended)
        except SystemExit as error:
            self._actor.exit(error)
        finally:
            self._serving = False
            self._worker.session.actors.send_by_rounds(yes=False)
        self._tell()

    def _start_groups(self) -> None:
        """Start the loops of the concurrency groups, and a thread that receives calls while this loop is blocked."""

        def on_exit(error: SystemExit) -> None:
            self._actor.exit(error)
            self._loop.call_soon_threadsafe(self._loop.stop)

        def receive() -> None:
            with contextlib.suppress(MeshError):  # the session was closed
                self._reactor.wait_until(Waiter(1, idle=True), lambda: self._take() and self._ended)

        self._group_loops = {name: start_loop(name, lambda: self._ended, on_exit) for name in self._actor.groups}
        threading.Thread(target=receive, name="zmesh-calls", daemon=True).start()

    def _start(self, call: Running, loop: asyncio.AbstractEventLoop) -> None:
        """Start a call. In the thread of its loop."""
        self._tasks[call.victim, call.seq] = _Call(self._run(call), call, loop)

    def _save_later(self) -> None:
        """Save the state of the actor whenever that is due, between two rounds."""
        checkpoints = self._actor.checkpoints
        if checkpoints is not None:

            def save() -> None:
                checkpoints.save()
                self._save_later()

            if self._save is not None:
                self._save.cancel()
            self._save = self._loop.call_later(max(0.0, checkpoints.due - monotonic()), save)

    def _has_news(self) -> object:
        return self._done or self._core.actors.outgoing.in_round or self._there

    def _between_rounds(self, timeout: float | None) -> float | None:
        """Answer what ended, start what came, and sleep while there is nothing to do."""
        if not self._serving:  # `__init__` runs something in the loop
            return timeout
        core = self._core
        if self._done or core.actors.outgoing.in_round:
            self._tell()
        now = monotonic()
        if now - self._round_s > HELD_S:
            self._look_if_held_up(now)
        left = 0.0
        if timeout != 0:
            if not self._sleep(timeout, now):
                left = -1.0
            self._looked_s = now = monotonic()
        elif now - self._looked_s >= LOOK_S:
            self._looked_s, reactor = now, self._reactor
            with reactor.lock:
                reactor.holder = threading.get_ident()
                reactor.pump(now, everything=False)
                self._take()
                reactor.holder = 0
        if core.last_state.due:
            core.last_state.begin()
            if self._leaving is None:
                self._leaving = self._loop.create_task(self._leave())
            elif self._leaving.done():
                self._loop.call_soon(self._actor.save_before_leaving)
        if self._there:
            self._settle()
        while self._taken:
            self._start(self._taken.popleft(), self._loop)
        if self._actor.failure is not None or core.server.over:
            self._loop.stop()
        self._round_s = now
        if now - self._sampled_s > SAMPLE_S:
            self._sampled_s, self._cpu_s = now, thread_time()
        return left

    def _look_if_held_up(self, now: float) -> None:
        """Tell of a round that took long, unless other processes had the CPU."""
        if self.held_up is not None and not self.may_wait and thread_time() - self._cpu_s > HELD_S:
            self.held_up(now - self._round_s)

    async def _leave(self) -> None:
        """Let the actor end its work here and save its state, as this host leaves the mesh."""
        leave = getattr(self._actor.instance, LEAVE, None)
        if leave is not None:
            try:
                await leave()
            except Exception:
                traceback.print_exc()
        self._actor.save_before_leaving()
        self._save_later()

    def _sleep(self, timeout: float | None, now: float) -> bool:
        """Wait for the mesh, for a descriptor of the loop, or for a time. Return whether one may be ready."""
        return self._reactor.rest(self._idle, self._fd, now + (IDLE_S if timeout is None else timeout))

    @property
    def _ended(self) -> bool:
        return self._actor.failure is not None or self._core.server.over

    def _take(self) -> bool:
        """Take all calls that may start: asked under the lock after each look at the sockets, by any thread."""
        if self._actor.failure is not None:
            return True
        core = self._core
        while core.server.may_have_calls and (call := self._actor.next_call(monotonic())) is not None:
            loop = self._group_loop(call)
            if loop is None:
                self._taken.append(call)
            else:
                loop.call_soon_threadsafe(self._start, call, loop)
        if self._taken or self._there:
            return True
        return core.server.over or core.last_state.due

    def _group_loop(self, call: Running) -> asyncio.AbstractEventLoop | None:
        """Return the loop of a call's concurrency group; None if it runs in this one. Any thread."""
        return self._group_loops.get(call.spec.options.get("group", "")) if self._group_loops else None

    def _tell(self) -> None:
        """Send the results and the calls of a round."""
        done, self._done = self._done, []
        reactor, core = self._reactor, self._core
        with reactor.lock:
            reactor.holder = threading.get_ident()
            now = monotonic()
            for call, outcome in done:
                core.call_finished(call, *outcome, now)
            if done:
                core.server.flush()
            if core.actors.outgoing.in_round:
                core.actors.outgoing.end_round()
            if core.effects:
                reactor.send_out(now)
            reactor.holder = 0

    def future(self, ref: ObjectRef[Any]) -> "asyncio.Future[Any] | None":
        """Return a future for the value of a ref, without a thread. None if the caller is not in this event loop."""
        if not self._serving or asyncio._get_running_loop() is not self._loop:
            return None
        future = self._loop.create_future()
        self.give(ref, future)
        return future

    def give(self, ref: ObjectRef[Any], future: "asyncio.Future[Any]") -> None:
        """Give a future of this loop the value or error of a ref, when that is there."""
        futures = self._worker.session.futures
        futures.call_when_there(ref._entry, lambda _: self._there.append((future, ref)), closely=False, future=future)

    def _settle(self) -> None:
        """Give awaited refs their values. Large ones are read in a thread, as their bytes may be on another host."""
        session = self._worker.session
        while self._there:
            future, ref = self._there.popleft()
            if future.cancelled():
                continue
            if ref._entry.status == STORED:
                read = asyncio.wrap_future(session.futures.of(ref), loop=self._loop)
                read.add_done_callback(functools.partial(_pass_on, future))
            else:
                settle(future, functools.partial(session.values.read, ref._entry))

    async def _run(self, call: Running) -> None:
        entered(call)
        worker, spec = self._worker, call.spec
        try:
            if call.cancelled:
                raise asyncio.CancelledError
            args, kwargs = worker.arguments(call)
            value = self._actor.value_of(spec.options["method"], args, kwargs)
            del args, kwargs
            if type(value) is CoroutineType or isinstance(value, Coroutine):
                value = await value
            if spec.num_returns == -1:
                outcome = await self._stream(call, value)
            else:
                outcome = worker.packed(call, spec, value)
        except asyncio.CancelledError:
            outcome = (CANCELLED, None, [], 0)
        except SystemExit as error:
            outcome = self._actor.exit(error)
        except BaseException as error:
            outcome = worker.failure(error, spec)
        if os.getpid() != worker.pid:
            os._exit(0)  # user code forked and its child came back here: it is not this actor
        if worker.output.unfinished:
            worker.output.finish_lines()
        del self._tasks[call.victim, call.seq]
        if self._group_loop(call) is None:
            self._done.append((call, outcome))
            return
        with contextlib.suppress(MeshError), self._reactor.turn() as now:  # the actor may have ended
            self._core.call_finished(call, *outcome, now)
            self._core.server.flush()
            self._take()

    async def _stream(self, call: Running, values: Any) -> Outcome:
        if not hasattr(values, "__aiter__"):
            outcome: Outcome = self._worker.stream(call, values)
            return outcome
        async for value in values:
            self._worker.send_item(call, value)
            while not call.may_yield():
                await asyncio.sleep(YIELD_S)
            if call.stopped is not None:
                await values.aclose()
                break
        return stream_ended(call)

    def about_to_wait(self) -> None:
        """Warn, once, of a get() that holds up the loop, and waits for ever if it is for another call. Any thread."""
        if self._warned or self.may_wait or not self._loop.is_running():
            return
        if threading.current_thread() is not threading.main_thread():
            return
        self._warned = True
        text = "zmesh.get() in the event loop blocks all other calls: use `await ref`, or get() in asyncio.to_thread()"
        print(f"zmesh worker: actor {self._actor.name}: {text}", file=sys.stderr)

    def cancel(self, caller: bytes, seq: int, *, again: bool) -> None:
        """Cancel a call, also one that was cancelled before if `again`; others run on. Any thread."""
        task = self._tasks.get((caller, seq))
        if task is not None and (again or not task.cancelling()):
            with contextlib.suppress(RuntimeError):  # the loop has ended
                task.get_loop().call_soon_threadsafe(task.cancel)


def _pass_on(future: "asyncio.Future[Any]", read: "asyncio.Future[Any]") -> None:
    """Give a future what another one has."""
    if not read.cancelled():
        settle(future, read.result)
