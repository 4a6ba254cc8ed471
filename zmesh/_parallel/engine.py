"""Carries out the decisions of a pool's dispatcher (_core/pools/dispatch.py).

While the pool has calls, one thread sends them, waits for all workers and resolves the futures, so callbacks run one at
a time. Other threads only add calls to the queue, or cancel them.
"""

import contextlib
import math
import random
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from threading import get_ident
from time import monotonic, sleep

from zmesh._base.tracebacks import AwaitedThread
from zmesh._core.pools.dispatch import Dispatcher
from zmesh._parallel.calls import Call, Report, Settings, Worker, Workers, broken_pool
from zmesh._parallel.latch import Latch
from zmesh._parallel.slices import record_overhead
from zmesh._runtime.host.interrupts import GuardedRLock

HANDOVER_POLL_S = 0.005


class Engine:
    """Runs calls in one set of workers. Thread-safe.

    Args:
        previous: An engine of the same pool, whose calls must start first, and leave a worker free.

    Attributes:
        lock: Guards the dispatcher. No user code runs under it.
    """

    def __init__(
        self, workers: Workers, settings: Settings, max_workers: int | None, previous: "Engine | None" = None
    ) -> None:
        self.workers, self._previous = workers, previous
        self.dispatcher: Dispatcher[Call] = Dispatcher(
            workers.hosts, max_workers, settings.calls_max, random.Random(), places_workers=workers.places_workers
        )
        self.lock = GuardedRLock()
        self.is_closed = False
        self._settings = settings
        # It starts its thread when that is needed, and lets it finish its work before the program ends.
        self._thread = ThreadPoolExecutor(1, "zmesh-executor")
        self._is_running = False
        self._is_woken = False  # whether the thread will look at the queue before it waits
        self._finished = Latch()  # set when the last call has ended after `close`

    def add(self, calls: list[Call]) -> None:
        """Queue calls.

        Raises:
            RuntimeError: The engine has been closed, or the program is exiting.
            BrokenProcessPool: The initializer failed.
        """
        with self.lock:
            if self._settings.broken:
                raise BrokenProcessPool(self._settings.broken)
            if self.is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if not self._is_running:
                self._start_thread()
                self._is_running = self._is_woken = True
            self.dispatcher.queue.extend(calls)
            if self._is_woken or not self.dispatcher.has_room:
                return
            self._is_woken = True
        self.workers.wake()

    def _start_thread(self) -> None:
        if self._settings.awaits_calls:
            self._thread.submit(self._run)
        else:
            AwaitedThread(target=self._run, name="zmesh-process", daemon=True).start()

    def requeue(self, call: Call) -> None:
        """In the engine's thread, put a call at the front of the queue."""
        with self.lock:
            self.dispatcher.requeue([call])

    def close(self, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and end the workers once the queued calls have finished."""
        dispatcher = self.dispatcher
        with self.lock:
            self.is_closed = True
            dropped, assigned = [], []
            if cancel_futures:
                dropped = [call for call in dispatcher.queue if not call.is_running]
                dispatcher.queue = deque(call for call in dispatcher.queue if call.is_running)
                assigned = [assignment.call for assignment in dispatcher.waiting if not assignment.call.is_running]
            if not self._is_running:
                self._finish()
        for call in assigned:
            call.future.cancel()
        for call in dropped:
            call.future.cancel()
            call.begin()  # notifies the threads that wait for it
        self.workers.wake()

    def kill(self) -> None:
        """Cancel the queued calls, and kill the workers of the others."""
        self.close(cancel_futures=True)
        self.workers.kill()

    def wait_until_finished(self, deadline: float) -> None:
        """After `close`, wait until the calls have finished, but not beyond a deadline."""
        self._finished.wait(deadline - monotonic())

    def join(self) -> None:
        """After `close`, wait until the calls have finished and the workers have exited."""
        self._finished.wait()
        self.workers.join()
        self._thread.shutdown()

    def end_idle_workers(self) -> None:
        """Have the workers exit, unless there are calls."""
        with self.lock:
            if not self._is_running:
                self.dispatcher.end_idle_workers()
                self._end_workers()

    def _finish(self) -> None:
        """The caller holds the lock."""
        if not self._finished.is_set():
            self.end_idle_workers()
            self.workers.close()
            self._thread.shutdown(wait=False)
            self._finished.set()

    def _end_workers(self) -> None:
        while self.dispatcher.ending:
            self.workers.end(self.dispatcher.ending.pop())

    # In the engine's thread.

    def _run(self) -> None:
        """Send calls and resolve their futures, until there are none."""
        self._settings.refusals.threads.add(get_ident())
        try:
            if (previous := self._previous) is not None:
                while previous._is_running and (previous.dispatcher.queue or not previous.dispatcher.has_room):
                    sleep(HANDOVER_POLL_S)
                previous.end_idle_workers()
                self._previous = previous = None
            while (deadline := self._dispatch()) is not None:
                self._apply(self.workers.wait(deadline))
        except BaseException as error:  # a callback has raised SystemExit, for example
            self._abandon(error)
        finally:
            self._settings.refusals.threads.discard(get_ident())

    def _dispatch(self) -> float | None:
        """Send and withdraw calls. Return until when to wait, or None if the thread has finished."""
        dispatcher = self.dispatcher
        self.workers.prepare(dispatcher)
        with self.lock:
            now = monotonic()
            ready, stalled = dispatcher.assign(now), dispatcher.stalled(now)
            if self.is_closed and not dispatcher.may_need_idle_workers():
                dispatcher.end_idle_workers()
            self._end_workers()
            self._is_woken = False
            if dispatcher.is_finished:
                self._is_running = False
                if self.is_closed:
                    self._finish()
                return None
            deadline = dispatcher.deadline()
        for worker in ready:
            if not self._send(worker):
                deadline = -math.inf
        for worker in stalled:
            self.workers.withdraw(worker)
        return deadline

    def _send(self, worker: Worker) -> bool:
        """Send a batch. Return False if all its calls were cancelled."""
        worker.calls = [call for call in worker.calls if call.begin()]
        if worker.calls:
            self.workers.send(worker)
            return True
        with self.lock:
            self.dispatcher.finished(worker, 0, monotonic())
        return False

    def _apply(self, reports: list[Report]) -> None:
        self._is_woken = True
        for worker, returned, count, is_alive, network_s, broken in reports:
            now = monotonic()
            if network_s is not None:
                record_overhead(worker.calls, now - worker.sent_s - network_s)
            with self.lock:
                self.dispatcher.requeue(returned)
                if not is_alive:
                    self.dispatcher.lost(worker)
                elif count is not None:
                    self.dispatcher.finished(worker, count, now)
            if broken is not None:
                self._fail_queued(broken)

    def _fail_queued(self, error: BaseException) -> None:
        with self.lock:
            self._settings.broken = str(error)
            calls, self.dispatcher.queue = self.dispatcher.queue, deque()
        for call in calls:
            if call.begin():
                call.future.set_exception(error)

    def _abandon(self, cause: BaseException) -> None:
        """Fail all calls, because this thread cannot go on."""
        error = broken_pool(f"the thread of the pool has failed: {cause!r}", cause)
        self._fail_queued(error)
        self.workers.kill()
        for worker in list(self.dispatcher.workers):
            for call in worker.calls:
                with contextlib.suppress(BaseException):  # it has its result already, or its callback raises too
                    call.future.set_exception(error)
        with self.lock:
            self._is_running = False
            self._finish()
