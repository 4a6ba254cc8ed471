"""The event loop of an actor with `async def` methods.

The loop runs in the worker's main thread, which also handles the sockets. While the loop is idle, it blocks in the
reactor (zmesh's socket poller), which also polls the loop's file descriptors. A single thread therefore receives a
call, runs it and replies, just as in a synchronous actor. Running the loop in a separate thread would make calls
several times slower.

The results and outgoing calls from one loop iteration are combined into one message per recipient. Calls that belong to
a concurrency group run in that group's own loop (group_loops.py).
"""

import asyncio
import contextlib
import functools
import inspect
import os
import threading
import traceback
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from time import monotonic, thread_time
from types import CoroutineType, SimpleNamespace
from typing import Any

from zmesh._core.effects import Warn
from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.reactor import POLL_INTERVAL_S
from zmesh._runtime.reactor.waiter import IDLE_S, Waiter
from zmesh._runtime.session.futures import settle
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.worker.group_loops import SharedLoop, run_until, start_loop
from zmesh._runtime.worker.init_loop import as_if_running
from zmesh._runtime.worker.interface import (
    LEAVE,
    ActorInterface,
    Outcome,
    Selector,
    WorkerInterface,
    current_call,
    stream_ended,
)
from zmesh._wire.messages import CALLS_SETTLED, CANCELLED, STORED
from zmesh.exceptions import MeshError

# A loop iteration is reported if it uses more CPU time than this, because such an iteration delays other calls.
SLOW_ITERATION_S = 0.3
CPU_SAMPLE_INTERVAL_S = 0.1  # how often the thread's CPU time is sampled, to detect slow iterations
BUSY_POLL_INTERVAL_S = 0.0001  # how often the loop polls its descriptors while it has callbacks to run
BACKPRESSURE_POLL_INTERVAL_S = 0.001  # how often a paused generator checks whether its consumer has caught up
SETTLE_POLL_INTERVAL_S = 0.005
BLOCKED_CHECK_S = 0.1  # how often a `get` that blocks the event loop checks whether other calls have arrived


class _Selector(Selector):
    """The event loop's selector, which waits for zmesh's sockets as well as the loop's own file descriptors.

    Args:
        sleep: A function that sleeps for at most the given timeout. It returns the timeout for the following poll of
            the loop's descriptors, or -1 if no descriptor is ready.
        has_work: A function that returns whether results or calls are waiting to be processed. If so, the call to
            `sleep` must not be skipped.
    """

    def __init__(self, sleep: Callable[[float | None], float | None], has_work: Callable[[], object]) -> None:
        super().__init__()
        self._sleep, self._has_work = sleep, has_work
        self._polled_s = 0.0  # when the descriptors were last polled while the loop had ready callbacks

    def select(self, timeout: float | None = None) -> Any:
        """Return the ready descriptors, waiting for up to `timeout` seconds, or indefinitely if `timeout` is None."""
        if timeout == 0:
            if monotonic() - self._polled_s < BUSY_POLL_INTERVAL_S and not self._has_work():
                return ()
            self._sleep(0.0)
            self._polled_s = monotonic()
            return super().select(0.0)
        # A busy server usually has a request waiting, so polling first avoids a sleep and an immediate wake-up. Skip
        # the poll if the only registered descriptor is the loop's own wake-up descriptor.
        ready = super().select(0.0) if len(self.get_map()) > 1 else ()
        wait_s = self._sleep(0.0 if ready else timeout)
        return ready if ready or wait_s == -1 else super().select(wait_s)


class _Call(asyncio.Task[None]):
    """The asyncio task of an actor call.

    A task can be cancelled before it starts, for example by a method that cancels all tasks. A plain asyncio task would
    then never run its coroutine, and the caller would get no reply. This subclass only marks the call as cancelled, and
    the coroutine reports the cancellation when it starts.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, None], call: Running, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(coroutine, loop=loop)
        self._coroutine = coroutine
        self._running = call

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the call; see asyncio.Task.cancel."""
        if inspect.getcoroutinestate(self._coroutine) != inspect.CORO_CREATED:
            return super().cancel(msg)
        self._running.cancelled = True
        return True


class ActorLoop:
    """The event loop of one actor. Main thread only, unless noted otherwise.

    Args:
        actor: The actor whose methods the loop runs.
        worker: The worker that hosts the actor.

    Attributes:
        held_up: A callback for loop iterations that use more than SLOW_ITERATION_S of CPU time. It receives the
            iteration's duration.
        may_wait: If true, a `get` that blocks the loop is considered intentional and causes no warning.
    """

    def __init__(self, actor: ActorInterface, worker: WorkerInterface) -> None:
        self._actor = actor
        self._leaving: asyncio.Task[None] | None = None
        self._worker = worker
        self._core = worker.core
        self._reactor = worker.reactor
        self._selector = _Selector(self._between_iterations, self._has_work)
        self._loop = (SharedLoop if actor.groups else asyncio.SelectorEventLoop)(self._selector)
        self._group_loops: dict[str, asyncio.AbstractEventLoop] = {}
        asyncio.set_event_loop(self._loop)
        self._serving = self.may_wait = False
        self.held_up: Callable[[float], None] | None = None
        self._iteration_start_s = 0.0
        # The monotonic time at which this thread's CPU time was last sampled, and the CPU time that was read then.
        self._sampled_s = self._cpu_s = 0.0
        self._idle = Waiter(1, condition=self._take, idle=True)
        self._idle.gate = SimpleNamespace(release=functools.partial(self._loop.call_soon_threadsafe, lambda: None))
        self._fd = self._selector.fileno()
        self._polled_s = 0.0  # when the sockets were last polled for calls
        self._checkpoint_timer: asyncio.TimerHandle | None = None
        self._taken: deque[Running] = deque()  # received calls that have no asyncio task yet
        self._done: list[tuple[Running, Outcome]] = []  # finished calls whose results are not sent yet
        self._resolved: deque[tuple[asyncio.Future[Any], ObjectRef[Any]]] = deque()  # awaited refs that are ready
        self._tasks: dict[tuple[bytes, int], asyncio.Task[None]] = {}  # running calls, by (caller, seq)

    def constructing(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that lets the actor's `__init__` use the event loop before the loop starts."""
        return as_if_running(self._loop)

    def complete(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine, such as an async shutdown method, after the actor has stopped serving calls."""
        self._loop.run_until_complete(coroutine)

    def serve(self) -> None:
        """Run calls until the actor exits."""
        if self._actor.groups:
            self._start_groups()
        self._worker.session.actors.batch_calls_per_iteration(enabled=True)
        self._serving = True
        self._schedule_checkpoint()
        try:
            run_until(self._loop, lambda: self._ended)
        except SystemExit as error:
            self._actor.exit(error)
        finally:
            self._serving = False
            self._worker.session.actors.batch_calls_per_iteration(enabled=False)
        self._send_results()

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
        """Create the asyncio task for an actor call. Must be called in the thread that runs `loop`."""
        self._tasks[call.victim, call.seq] = _Call(self._run(call), call, loop)

    def _schedule_checkpoint(self) -> None:
        """Set the timer for the next checkpoint. The checkpoint is saved in an event loop callback."""
        checkpoints = self._actor.checkpoints
        if checkpoints is not None:

            def save() -> None:
                checkpoints.save()
                self._schedule_checkpoint()

            if self._checkpoint_timer is not None:
                self._checkpoint_timer.cancel()
            self._checkpoint_timer = self._loop.call_later(max(0.0, checkpoints.due - monotonic()), save)

    def _has_work(self) -> object:
        return self._done or self._core.actors.outgoing.in_round or self._resolved

    def _between_iterations(self, timeout: float | None) -> float | None:
        """Send results, sleep if the loop is idle, and start new calls. This is _Selector's `sleep` callback."""
        # Before and after the actor serves calls, as when `__init__` runs the loop, there is nothing to send or start.
        if not self._serving:
            return timeout
        core = self._core
        if self._done or core.actors.outgoing.in_round:
            self._send_results()
        now = monotonic()
        if now - self._iteration_start_s > SLOW_ITERATION_S:
            self._report_slow_iteration(now)
        wait_s = 0.0
        if timeout != 0:
            if not self._sleep(timeout, now):
                wait_s = -1.0
            self._polled_s = now = monotonic()
        elif now - self._polled_s >= POLL_INTERVAL_S:
            self._polled_s, reactor = now, self._reactor
            with reactor.lock:
                reactor.pump(now, everything=False)
                self._take()
        if core.last_state.due:
            core.last_state.begin()
            if self._leaving is None:
                self._leaving = self._loop.create_task(self._leave())
            elif self._leaving.done():
                self._loop.call_soon(self._actor.save_before_leaving)
        if self._resolved:
            self._settle()
        while self._taken:
            self._start(self._taken.popleft(), self._loop)
        if self._actor.failure is not None or core.server.can_exit:
            self._loop.stop()
        self._iteration_start_s = now
        if now - self._sampled_s > CPU_SAMPLE_INTERVAL_S:
            self._sampled_s, self._cpu_s = now, thread_time()
        return wait_s

    def _report_slow_iteration(self, now: float) -> None:
        """Report a slow loop iteration to the `held_up` callback, unless the iteration used little CPU time."""
        if self.held_up is not None and not self.may_wait and thread_time() - self._cpu_s > SLOW_ITERATION_S:
            self.held_up(now - self._iteration_start_s)

    async def _leave(self) -> None:
        """Run the actor's `__zmesh_leave__` method and save a checkpoint, because this host is leaving the mesh."""
        leave = getattr(self._actor.instance, LEAVE, None)
        if leave is not None:
            try:
                await leave()
            except Exception:
                traceback.print_exc()
        self._actor.save_before_leaving()
        self._schedule_checkpoint()

    def _sleep(self, timeout: float | None, now: float) -> bool:
        """Wait until a message arrives, one of the loop's descriptors is ready, or the timeout expires.

        Return whether a descriptor may be ready.
        """
        return self._reactor.sleep_for_event_loop(self._idle, self._fd, now + (IDLE_S if timeout is None else timeout))

    @property
    def _ended(self) -> bool:
        return self._actor.failure is not None or self._core.server.can_exit

    def _take(self) -> bool:
        """Queue each runnable call for its event loop, and return whether the main loop should wake up.

        This method is called with the reactor's lock held, by the thread that has just polled the sockets.
        """
        if self._actor.failure is not None:
            return True
        core = self._core
        while core.server.may_have_calls and (call := self._actor.next_call(monotonic())) is not None:
            loop = self._group_loop(call)
            if loop is None:
                self._taken.append(call)
            else:
                loop.call_soon_threadsafe(self._start, call, loop)
        if self._taken or self._resolved:
            return True
        return core.server.can_exit or core.last_state.due

    def _group_loop(self, call: Running) -> asyncio.AbstractEventLoop | None:
        """Return the event loop of a call's concurrency group, or None for the default group. Thread-safe."""
        return self._group_loops.get(call.spec.options.get("concurrency_group", "")) if self._group_loops else None

    def _send_results(self) -> None:
        """Send the results and outgoing actor calls from the last event loop iteration."""
        done, self._done = self._done, []
        reactor, core = self._reactor, self._core
        with reactor.lock.raw:
            reactor.lock.holder = threading.get_ident()
            now = monotonic()
            for call, outcome in done:
                core.call_finished(call, *outcome, now)
            if done:
                core.server.flush()
            if core.actors.outgoing.in_round:
                core.actors.outgoing.end_round()
            if core.effects:
                reactor.send_out(now)
            reactor.lock.holder = 0

    def future(self, ref: ObjectRef[Any]) -> "asyncio.Future[Any] | None":
        """Return an asyncio future for a ref's value, or None if called outside this event loop.

        The loop completes the future itself, so no helper thread has to wait for the ref.
        """
        if not self._serving or asyncio._get_running_loop() is not self._loop:
            return None
        future = self._loop.create_future()
        self.give(ref, future)
        return future

    async def settle_calls(self) -> None:
        """See `internal.ActorLoop.settle_calls`."""
        core, reactor = self._worker.core, self._worker.reactor
        with reactor.lock:
            running = [(caller, seq) for caller, seq in core.server.running if caller != core.thief.victim]
        while any(call in core.server.running for call in running):
            await asyncio.sleep(SETTLE_POLL_INTERVAL_S)
        with reactor.turn():
            core.shutdown.ask_for_receipts()
        while core.shutdown.awaited:
            await asyncio.sleep(SETTLE_POLL_INTERVAL_S)
        with reactor.lock:
            core.server.is_settled = True
            self._worker.begin_call(core.me, CALLS_SETTLED)
            self._worker.begin_call = lambda caller, seq: None  # later calls must not overwrite that record

    def give(self, ref: ObjectRef[Any], future: "asyncio.Future[Any]") -> None:
        """Complete `future` with a ref's value or error once the ref is ready. The future must belong to this loop."""
        futures = self._worker.session.futures
        futures.call_when_ready(
            ref._entry, lambda _: self._resolved.append((future, ref)), closely=False, future=future
        )

    def _settle(self) -> None:
        """Complete the futures whose refs are ready.

        Large values are read in a separate thread, because they may have to be fetched from another host.
        """
        session = self._worker.session
        while self._resolved:
            future, ref = self._resolved.popleft()
            if future.cancelled():
                continue
            if ref._entry.status == STORED:
                read = asyncio.wrap_future(session.futures.of(ref), loop=self._loop)
                read.add_done_callback(functools.partial(_copy_result, future))
            else:
                settle(future, functools.partial(session.values.read, ref._entry))

    async def _run(self, call: Running) -> None:
        current_call.set(call)
        worker, spec = self._worker, call.spec
        try:
            if call.cancelled:
                raise asyncio.CancelledError
            args, kwargs = worker.arguments(call)
            value = self._actor.call_method(spec.options["method"], args, kwargs)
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
            os._exit(0)  # user code has forked, and the child must not continue as this actor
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
                await asyncio.sleep(BACKPRESSURE_POLL_INTERVAL_S)
            if call.stopped is not None:
                await values.aclose()
                break
        self._worker.check_files(call.started)
        return stream_ended(call)

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Warn if the `zmesh.get` in this block holds up other calls. May be called from any thread.

        Such a `get` deadlocks if its result depends on another call to this actor.
        """
        if self.may_wait or not self._loop.is_running() or threading.current_thread() is not threading.main_thread():
            yield
            return
        server, timers, timer = self._core.server, self._core.timers, 0
        text = "zmesh.get() in the event loop blocks all other calls: use `await ref`, or get() in asyncio.to_thread()"

        def check(now: float) -> None:
            nonlocal timer
            if len(server.running) > 1 or any(one.queue and one.busy < one.limit for one in server.groups.values()):
                self._core.effects.append(Warn("actors.blocked_loop", f"actor {self._actor.name}: {text}"))
            else:
                timer = timers.set(now + BLOCKED_CHECK_S, check)

        with self._reactor.turn(poll=False) as now:
            check(now)
        try:
            yield
        finally:
            with self._reactor.lock:
                timers.cancel(timer)

    def cancel(self, caller: bytes, seq: int, *, again: bool) -> None:
        """Cancel a call's asyncio task. May be called from any thread.

        If the task is already being cancelled, do nothing unless `again` is true.
        """
        task = self._tasks.get((caller, seq))
        if task is not None and (again or not task.cancelling()):
            with contextlib.suppress(RuntimeError):  # the loop is closed
                task.get_loop().call_soon_threadsafe(task.cancel)


def _copy_result(future: "asyncio.Future[Any]", source: "asyncio.Future[Any]") -> None:
    """Complete `future` with the result or exception of `source`."""
    if not source.cancelled():
        settle(future, source.result)
