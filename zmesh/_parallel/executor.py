"""`Executor`: the interface of `concurrent.futures.ProcessPoolExecutor`, with workers in the mesh.

Each worker is an actor, so a call runs at most once and in the main thread of a process. For each busy worker, a thread
in this program sends calls and resolves their futures. While calls are short they are sent in batches. If one takes
long, the unstarted calls of its batch are withdrawn and requeued, so no call is stuck behind another.

`Executor` inherits from `ProcessPoolExecutor` only because libraries test for that class. It replaces all its public
methods, and does not call its `__init__`. The private attributes that libraries read describe a pool with no local
processes.
"""

import contextlib
import math
import multiprocessing
import queue
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from concurrent.futures import process as standard
from functools import partial
from itertools import chain, islice
from queue import SimpleQueue
from threading import Lock, Semaphore
from time import monotonic, sleep
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._api.failing_hosts import HostHealth
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._parallel import local_proxies, memmaps
from zmesh._parallel.callables import Captured, Capturer
from zmesh._parallel.chunk_sizes import ChunkSizer
from zmesh._parallel.chunks import AnyFuture, ItemFuture, call_each, chunks_of, flatten, iter_results
from zmesh._parallel.exits import DaemonThreads, Exits, wait_at_exit
from zmesh._parallel.inheritance import Inheritance
from zmesh._parallel.latch import Latch
from zmesh._parallel.locality import Assignment, Assignments
from zmesh._parallel.placement import Placement, usable_cpus
from zmesh._parallel.refusals import Future, Refusals
from zmesh._parallel.slices import SlicedMap, any_chunk_failed, calls_expected, cut_front, record_overhead
from zmesh._parallel.stub import SentAsStub
from zmesh._parallel.worker import WorkerExit
from zmesh._parallel.worker_proxy import STALL_MAX_S, STALL_ROUND_TRIPS, STALL_S, Call, WorkerProxy
from zmesh._runtime.host.interrupts import GuardedRLock
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import by_value
from zmesh._runtime.values.snapshots import postponed
from zmesh.exceptions import ActorError, MeshError, RemoteTraceback, TaskCancelledError, TaskError

RESTING_POLL_S = 0.1  # how often the thread of a worker on a failing host checks whether it may go on
PROBES = 3  # how often a remote client measures the round trip to its workers; the shortest counts
_NO_KEYWORDS: dict[str, Any] = {}


class Executor(SentAsStub, standard.ProcessPoolExecutor):
    """A `concurrent.futures.Executor` whose worker processes run on all hosts of the mesh. Thread-safe.

    It is a replacement for `ProcessPoolExecutor`, and works with asyncio, dask and tqdm. If a worker dies, only its own
    calls raise BrokenProcessPool, and the worker is replaced. Functions may be lambdas. Arguments may be ObjectRefs,
    which are replaced by their values. See docs/guides/integrations.md for the remaining differences.

    Args:
        max_workers: Maximum number of worker processes. Default: the number of CPUs in the mesh, including those
            that join later. Workers reserve no CPUs unless `options` says so.
        mp_context: If its start method is "spawn" or "forkserver", workers do not inherit the variables of modules.
        initializer: Called as `initializer(*initargs)` when a worker starts. If it raises, the pool is broken.
        initargs: The arguments for `initializer`.
        max_tasks_per_child: Number of calls after which a worker is replaced. Default: no limit.
        options: Actor options for the workers, such as `{"num_cpus": 1}`, `{"num_gpus": 1}` or `{"runtime_env": ...}`.

    Example:
        >>> with zmesh.Executor(max_workers=2) as executor:
        ...     list(executor.map(abs, [-1, -2]))
        [1, 2]
    """

    __module__ = "zmesh"

    _executor_manager_thread = _executor_manager_thread_wakeup = _call_queue = _result_queue = None  # type: ignore[assignment]
    _queue_count = 0
    _cancel_pending_futures = _safe_to_dynamically_spawn_children = False
    _is_interruptible = False  # whether `_interrupt_workers` works, which costs each worker a call
    _delays_exit = True  # whether the program's exit waits for the calls and the workers

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        max_tasks_per_child: int | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if max_tasks_per_child is not None:
            max_tasks_per_child = as_integer("max_tasks_per_child", max_tasks_per_child, 1, INT32_MAX)
        if str(getattr(getattr(initializer, "__func__", None), "__module__", "")).startswith("tqdm."):
            initializer, initargs = None, ()  # `tqdm.contrib` shares a lock, which no other process can open
        self._cpus = {} if max_workers else internal.node_cpus()
        self._has_grown = False  # whether the mesh has gained CPUs since then
        self._awaiting_pool = Lock()  # one thread waits for a pool's first host on behalf of all
        self._expects_pool = True  # False once that wait has failed
        self._limit = max_workers or INT32_MAX
        self._max_workers = max_workers or max(1, int(sum(self._cpus.values())))  # libraries read this name
        self._initializer, self._initargs, self._max_tasks_per_child = initializer, initargs, max_tasks_per_child  # type: ignore[assignment]
        # Only libraries read these, and a subclass may have properties of the same names.
        vars(self).update(_processes={}, _pending_work_items={}, _work_ids=queue.Queue())
        vars(self).update(_shutdown_lock=Lock(), _idle_worker_semaphore=Semaphore(0))
        vars(self).update(_mp_context=mp_context or multiprocessing.get_context())  # at import it would fix the method
        # An initializer may take one of `max_workers` things from a queue, so it runs again only if that is expected.
        self._replaces_leaking = initializer is None or max_tasks_per_child is not None
        local_proxies.check(initializer, initargs)
        self._destination = by_value.Pool()
        with by_value.for_pool(self._destination, is_initializer=True), memmaps.inheriting():
            initial = [] if initializer is None else [api.put((initializer, tuple(initargs)))]
        self._capturer = Capturer(self._destination)
        is_forked = getattr(mp_context, "get_start_method", lambda allow_none: "fork")(allow_none=False) == "fork"
        self._exits = Exits(self._end_idle_workers, delays_exit=self._delays_exit)
        given = getattr(mp_context, "zmesh_variables", {})
        self._initial = Inheritance(self._destination, initial, given, is_forked=is_forked)
        self._placement = Placement(options or {})
        # It starts threads when they are needed, and lets them finish their work before the program ends.
        self._threads = (futures.ThreadPoolExecutor if self._delays_exit else DaemonThreads)(
            self._limit, "zmesh-executor"
        )
        self._dispatch_lock = GuardedRLock()
        self._threads_finished = Latch()  # set when the last thread finishes after `shutdown`
        self._sending = Lock()  # held by the thread that sends calls: threads that take turns are faster
        self._calls: deque[Call] = deque()  # submitted, not sent
        self._idle: list[WorkerProxy] = []
        self._active: list[WorkerProxy] = []  # workers that a thread is serving
        self._assignments = Assignments()
        self._health = _health_of(self._idle, self._active)
        self._busy = 0  # number of threads that serve a worker
        self._broken: Any = ""  # why no worker can start
        self._refusals = Refusals()
        self._closed = False
        self._killed = False
        self._done = 0  # number of calls that have finished
        self._held_back: int | None = 0  # the number of calls that the caller has yet to submit; None if unknown
        self._is_watched = False  # whether `_backlogs` is being called
        self._last_map: tuple[Captured | None, ChunkSizer] = None, ChunkSizer()
        self._has_slices = False  # whether the queue may have any
        self._round_trips_s: list[float] = []
        self._round_trip_s, self._stall_s = 0.0, STALL_S

    @property
    def _shutdown_thread(self) -> bool:  # type: ignore[override]
        return self._closed

    @property
    def _force_shutting_down(self) -> bool:
        return self._killed

    def submit[**P, R](self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> "futures.Future[R]":
        """Schedule the call `fn(*args, **kwargs)`, and return its future.

        Raises:
            RuntimeError: The executor has been shut down, or the program is exiting.
            BrokenProcessPool: The initializer failed.
        """
        local_proxies.check(args, kwargs)
        future = Future()
        future.refusals = self._refusals
        self._add(Call(*self._capture(fn).for_arguments(args, kwargs), future))
        return future

    def _submit_sliced(
        self, function: Captured, chunks: Iterable[tuple[Any, ...]]
    ) -> "list[futures.Future[list[Any]]]":
        """Submit chunks that may be divided further, for a function that `slices.sliced` has returned."""
        function, _, _ = function.for_arguments((), _NO_KEYWORDS)  # the plain capture, which maps can share
        previous, sizer = self._last_map
        self._last_map = _, sizer = function, sizer if function is previous else ChunkSizer()
        sizer.begin_map(self._max_workers)
        sliced_map, results = SlicedMap(function, sizer, self._requeue), []
        self._has_slices = True
        for chunk in chunks:
            call, future = sliced_map.add(chunk)
            self._add(call)
            results.append(future)
        return results

    def _capture(self, function: Callable[..., Any]) -> Captured:
        self._initial.record()
        self._placement.prepare_for(function, self._initializer)
        captured = self._capturer.capture(function)
        if not captured.is_checked:
            local_proxies.check(function)
            captured.is_checked = True
        return captured

    def _add(self, call: Call) -> None:
        with self._dispatch_lock:
            if self._broken:
                raise standard.BrokenProcessPool(self._broken)
            if self._closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if (session := get_current()) is not None:
                session.core.actors.outgoing.submitted += 1
            self._add_thread()
            self._calls.append(call)
            if not self._is_watched:
                self._watch()

    def _watch(self) -> None:
        """Have `_backlogs` called until the queue is empty, if there is a session yet. The caller holds the lock."""
        if not self._is_watched and (session := get_current()) is not None:
            self._is_watched = True
            session.backlogs.watch(self._backlogs)

    def _backlogs(self) -> list[internal.Backlog] | None:
        """Start workers on hosts that have joined, and return the calls that more hosts would run."""
        with self._dispatch_lock:
            if not self._calls:
                self._is_watched = False
                return None
            self._follow_mesh()
            if sum(self._cpus.values()) >= self._limit * self._placement.needs.get("CPU", 0):
                return []
            waiting = max(len(self._calls), calls_expected(self._calls) if self._has_slices else 0)
            waiting += self._held_back or 0
            return [internal.Backlog(self._placement.needs, waiting, self._done, has_more=self._held_back is None)]

    def _follow_mesh(self) -> None:
        """Adapt the workers if the mesh has gained CPUs. The caller holds the lock."""
        session = get_current()
        before, self._cpus = self._cpus, self._cpus if session is None else session.backlogs.node_cpus()
        gained = int(sum(self._cpus.values()) - sum(before.values())) if before else 0
        if gained <= 0:
            return
        self._has_grown = True
        if self._limit == INT32_MAX:
            self._max_workers = max(self._max_workers, int(sum(self._cpus.values())))
        elif self._placement.is_automatic:  # move workers that have to share their CPUs
            workers = sorted((*self._idle, *self._active), key=lambda worker: worker.rank, reverse=True)
            for worker in workers[: max(0, min(gained, len(workers) - int(sum(before.values()))))]:
                worker.retire()
                if worker in self._idle:
                    self._idle.remove(worker)
                    self._end_worker(worker)
        with contextlib.suppress(RuntimeError):  # the program ends
            for _ in range(min(len(self._calls), self._max_workers - self._busy)):
                self._add_thread()

    def _workers_expected(self) -> int:
        """Return the number of workers among which to divide work, including those that pools may add."""
        return self._max_workers + (internal.planned_pool_cpus() if self._limit == INT32_MAX else 0)

    def _add_thread(self) -> None:
        """Start a thread for another worker, unless all are busy. The caller holds the lock."""
        if self._busy < self._max_workers:
            self._threads.submit(self._run)
            self._busy += 1

    def map[R](
        self,
        fn: Callable[..., R],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[R]:
        """Return an iterator over `fn(*items)` for the items of the iterables, in order.

        All calls are submitted immediately, unless `buffersize` is set.

        Args:
            fn: A function that takes one item from each iterable.
            iterables: The inputs.
            timeout: Number of seconds from this call within which each result must be ready. Default: no limit.
            chunksize: Number of items to send as one call.
            buffersize: Maximum number of calls whose results have not been consumed. If set, the inputs are read lazily
                and may be infinite. Default: no limit.

        Raises:
            TimeoutError: Raised by the iterator if a result is not ready in time.
            ValueError: `chunksize` or `buffersize` is less than 1.
        """
        chunksize = as_integer("chunksize", chunksize, 1, INT32_MAX)
        if buffersize is not None:
            buffersize = as_integer("buffersize", buffersize, 1, INT32_MAX)
        deadline = None if timeout is None else monotonic() + timeout
        items = zip(*iterables, strict=False)
        if chunksize == 1:
            submitted = self._submit_each(fn, items, iterables)
            return iter_results(deque(islice(submitted, buffersize)), submitted, deadline)
        each: Callable[..., list[R]] = partial(call_each, fn)
        submitted_chunks = self._submit_each(each, zip(chunks_of(items, chunksize), strict=True), iterables)
        results = iter_results(deque(islice(submitted_chunks, buffersize)), submitted_chunks, deadline)
        return flatten(results)

    def _submit_each[R](
        self, function: Callable[..., R], items: Iterable[tuple[Any, ...]], inputs: Iterable[Iterable[Any]]
    ) -> "Iterator[AnyFuture[R]]":
        if getattr(self.submit, "__func__", None) is not Executor.submit:  # tqdm has put its own there
            yield from (self.submit(function, *args) for args in items)
            return
        completions: SimpleQueue[None] = SimpleQueue()
        captured = self._capture(function).for_inputs(*inputs)
        for args in items:
            local_proxies.check(args)
            item: ItemFuture[R] = ItemFuture(completions)
            self._add(Call(*captured.for_arguments(args, _NO_KEYWORDS), item))
            yield item

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and stop the workers once the submitted calls have finished.

        Args:
            wait: Block until then. Workers first wait for their non-daemon threads, and run their exit handlers.
            cancel_futures: Cancel the calls that have not started.
        """
        with self._dispatch_lock:
            self._closed = True
            self._end_idle_workers()
            self._capturer.clear()
            self._last_map = None, ChunkSizer()
            if not self._busy:
                self._initial.clear()
                self._threads_finished.set()
            dropped = [call for call in self._calls if not call.is_running] if cancel_futures else []
            if cancel_futures:
                self._calls = deque(call for call in self._calls if call.is_running)
            assigned = [assignment.call for assignment in self._assignments.open] if cancel_futures else []
        for call in assigned:
            if not call.is_running:
                call.future.cancel()
        for call in dropped:
            call.future.cancel()
            call.begin()  # notifies the threads that wait for it
        if wait:
            self._threads_finished.wait()
            self._exits.wait()
        if wait or not self._busy:
            self._threads.shutdown(wait=wait)

    def _end_idle_workers(self) -> None:
        with self._dispatch_lock:
            while self._idle:
                self._end_worker(self._idle.pop())

    def _end_worker(self, worker: WorkerProxy) -> None:
        """The caller holds the lock. The actor exits when its handle is deleted."""
        if not self._killed:
            self._exits.begin(worker)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        """Shut down and wait. After Ctrl-C, kill running calls instead of waiting for them.

        If the mesh could not run calls, and the program has seen none of their errors, this raises the first.
        """
        if kind is KeyboardInterrupt:
            self.kill_workers()
        self.shutdown()
        if kind is None:
            self._refusals.check()

    def kill_workers(self) -> None:
        """Kill the workers and stop accepting calls. Does not block.

        Running calls raise BrokenProcessPool, and all others are cancelled.
        """
        self._killed = True
        self.shutdown(wait=False, cancel_futures=True)
        with self._dispatch_lock:
            active = list(self._active)
        for worker in active:
            worker.kill()

    terminate_workers = kill_workers

    def _interrupt_workers(self) -> bool:
        """Send SIGINT to the workers that have a call, and return whether there were any."""
        with self._dispatch_lock:
            running = [worker for worker in self._active if worker.is_running]
        running.sort(key=lambda worker: not worker.is_up)  # the others must be waited for
        refs = [ref for worker in running if (ref := worker.interrupt()) is not None]
        with contextlib.suppress(MeshError):  # a host has died
            api.get(refs)
        return bool(refs)

    # In a thread for each busy worker.

    def _run(self) -> None:
        """Send calls to one worker until the queue is empty."""
        worker: WorkerProxy | None = None
        while True:
            cpus = self._await_cpus() if worker is None and not self._idle else {}
            with self._dispatch_lock:
                if worker is None:
                    worker = self._idle.pop() if self._idle else self._new_worker(cpus)
                    self._active.append(worker)
                if self._assignments.open:
                    worker = self._assignments.offer(worker)
                count = self._prepare_batch(worker)
                if not count:
                    self._release_worker(worker)
                    return
                if self._health.is_suspect(worker.host):
                    worker, count = self._healthy_worker(worker)
                worker.is_running = bool(count)
                inputs = self._assignments.inputs_of(self._calls[0]) if count and len(self._cpus) > 1 else []
                count = 1 if inputs else count
                calls = [self._calls.popleft() for _ in range(count)]
                assignment = self._assignments.begin(calls[0], inputs, worker) if inputs else None
            if not count:
                sleep(RESTING_POLL_S)
                continue
            if assignment is not None:
                worker.is_running = False
                worker = self._nearest_worker(assignment)
                worker.is_running = True
                del assignment  # it would keep the call's arguments alive
            is_alive = self._run_batch(worker, calls)
            if is_alive and worker.has_replied and self._calls and len(self._round_trips_s) < PROBES:
                self._probe(worker)
            worker.is_running = False
            self._done += count  # an estimate, for which the lock is not needed
            if not is_alive or not worker.batch_size:
                with self._dispatch_lock:
                    self._active.remove(worker)
                    if is_alive:
                        self._end_worker(worker)
                worker = None

    def _prepare_batch(self, worker: WorkerProxy) -> int:
        """Return how many calls from the front of the queue a worker may take. The caller holds the lock."""
        calls = self._calls
        waiting = max(len(calls), calls_expected(islice(calls, 1))) if self._has_slices else len(calls)
        count = min(-(-waiting // self._max_workers), max(1, worker.batch_size))  # leave some for the other workers
        if self._has_slices and (count := cut_front(calls, count)) < len(calls):
            with contextlib.suppress(RuntimeError):  # the program ends: the threads that still run will do it
                self._add_thread()
        return count

    def _probe(self, worker: WorkerProxy) -> None:
        """On a remote client, let batches take long enough to hide the round trip."""
        with contextlib.suppress(MeshError):  # zmesh was shut down
            is_remote = (session := get_current()) is not None and session.information.get("relay")
            self._round_trips_s.append(worker.round_trip_s() if is_remote else 0.0)
        if (round_trip_s := min(self._round_trips_s, default=math.inf)) < math.inf:
            self._round_trip_s = round_trip_s
            self._stall_s = min(max(STALL_S, STALL_ROUND_TRIPS * round_trip_s), STALL_MAX_S)

    def _healthy_worker(self, worker: WorkerProxy) -> tuple[WorkerProxy, int]:
        """Return the worker to use in place of one whose host has failures, and its number of calls, 0 or 1."""
        avoided = self._health.avoided()
        if worker.host not in avoided:
            return worker, 1
        if idle := next((other for other in self._idle if other.host not in avoided), None):
            self._idle.remove(idle)
            self._active.append(idle)
            self._set_aside(worker)
            return idle, 1
        return worker, 0

    def _nearest_worker(self, assignment: Assignment) -> WorkerProxy:
        """Swap this thread's worker for one on the host of a call's inputs, if one is free soon enough."""
        with contextlib.suppress(Exception):  # a ref or its session is unusable, which the call will report
            assignment.find_home()
            is_new = assignment.home and self._placement.is_automatic and not assignment.worker.started
            if assignment.home and self._look_for_worker(assignment, usable_cpus() if is_new else {}):
                assignment.wait(lambda: self._killed)
            if not assignment.call.future.cancelled():
                assignment.record_transfers()
        with self._dispatch_lock:
            self._assignments.open.remove(assignment)
        assignment.worker.is_pinned = True
        return assignment.worker

    def _look_for_worker(self, assignment: Assignment, cpus: dict[str, float]) -> bool:
        """Give a call a free worker of its home, if there is one. Return whether there is a busy one to wait for.

        Args:
            cpus: Those of the nodes on which a worker may be started for the call.
        """
        with self._dispatch_lock:
            home = assignment.home
            if assignment.worker.host != home:
                self._assignments.take_from_another(assignment)
            if assignment.worker.host == home:
                return False
            if idle := next((worker for worker in reversed(self._idle) if worker.host == home), None):
                self._idle.remove(idle)
                self._active.append(idle)
                self._set_aside(assignment.swap(idle))
                return False
            present = sum(worker.host == home for worker in self._active)
            has_room = present * sum(cpus.values()) < self._max_workers * cpus.get(home, 0)
            if has_room and not assignment.worker.started:
                assignment.worker.node = assignment.worker.host = home
                return False
            return present > 0

    def _await_cpus(self) -> dict[str, float]:
        """Return the CPUs of the nodes that may get a worker. If there are none, wait for a host of a pool."""
        if self._placement.is_automatic:
            with contextlib.suppress(Exception):  # there is no usable session, which the calls will report
                with self._awaiting_pool:
                    self._expects_pool = self._expects_pool and internal.wait_for_cpus(self._has_calls)
                return usable_cpus()
        return {}

    def _has_calls(self) -> bool:
        with self._dispatch_lock:
            return not all(call.future.cancelled() for call in self._calls)

    def _new_worker(self, cpus: dict[str, float]) -> WorkerProxy:
        self._watch()
        wait_at_exit()
        self._follow_mesh()
        cpus = cpus or self._cpus
        others = [worker.node for worker in (*self._idle, *self._active) if worker.batch_size]
        node = self._placement.choose(cpus, others)
        start = partial(self._placement.start, self._initial.arguments)
        worker = WorkerProxy(start, self._max_tasks_per_child, node, others.count(node) / (cpus.get(node) or 1))
        # Among equal hosts, SPREAD has the same effect, and also avoids those that fail to start workers.
        worker.is_pinned = self._has_grown or len(set(self._cpus.values())) > 1
        worker.is_interruptible = self._is_interruptible
        if self._killed:  # calls withdrawn from another worker must not run either
            worker.kill()
        return worker

    def _set_aside(self, worker: WorkerProxy) -> None:
        self._active.remove(worker)
        if worker.started and worker.batch_size and not self._closed:
            self._idle.append(worker)
        else:
            self._end_worker(worker)

    def _release_worker(self, worker: WorkerProxy) -> None:
        """Finish this thread's work and mark its worker as idle. The caller holds the lock."""
        self._busy -= 1
        self._set_aside(worker)
        if self._closed and not self._busy:
            self._initial.clear()
            self._threads_finished.set()
            self._threads.shutdown(wait=False)

    def _run_batch(self, worker: WorkerProxy, calls: list[Call]) -> bool:
        """Send calls to a worker and resolve their futures. Empties the list. Return whether the worker is alive."""
        started_s, count = monotonic(), len(calls)
        sent: dict[int, Call] = {}  # {id of a ref: its call}
        is_alive = True
        batch = calls.copy() if self._has_slices else []
        timed = batch if worker.has_loaded(calls[0].function) else []
        try:
            with by_value.for_pool(self._destination):
                refs = self._send(worker, calls, sent)
            if not worker.started:  # its first calls were cancelled
                return True
            if self._resolve_all(refs, sent):
                worker.locate()
                self._health.succeeded(worker.host, len(refs))
                refs = []
                worker.succeeded()
            else:
                worker.failed()
            late: list[ObjectRef[Any]] = []
            if len(refs) > 1:
                left_s = max(0.0, started_s + self._stall_s - monotonic())
                refs, late = api.wait(refs, num_returns=len(refs), timeout=left_s)
                for ref in reversed(late[1:]):  # the first is running, and others may start in the meantime
                    internal.withdraw_call(ref)
            withdrawn = {id(ref) for ref in late[1:]}
            for ref in chain(refs, api.as_completed(late)):
                is_alive = self._resolve(worker, sent.pop(id(ref)), ref, withdrawn) and is_alive
        except MeshError as error:  # zmesh was shut down, most likely
            for call in sent.values():
                call.future.set_exception(error)
            return False
        record_overhead(timed, monotonic() - started_s - self._round_trip_s)
        worker.record_batch(count, monotonic() - started_s, self._stall_s)
        if any_chunk_failed(batch):  # a worker runs its whole batch, even the slices that follow a failed one
            worker.batch_size = min(worker.batch_size, 1)
        if worker.is_leaking and self._replaces_leaking:
            worker.retire()
        return is_alive

    def _send(self, worker: WorkerProxy, calls: list[Call], sent: dict[int, Call]) -> "list[ObjectRef[Any]]":
        """Send calls, and return the refs of their results. Those that cannot be sent fail. Empties the list."""
        calls[:] = [call for call in calls if call.begin()]
        has_lock = self._sending.acquire(timeout=STALL_S)  # pickling runs user code, which may wait for us
        try:
            has_missed = None in postponed.values()  # then each call is checked
            refs = worker.send_all(calls) if len(calls) > 1 and not has_missed else []
            if refs:
                sent.update(zip(map(id, refs), calls, strict=True))
                calls.clear()
            while calls:
                call = calls.pop(0)
                try:
                    if has_missed and call.function.variables is not None:
                        call.function.variables.check_missed()
                    ref = worker.send(call)
                except BaseException as error:  # a value cannot be pickled, and user code may raise anything
                    self._refusals.add_if_of_mesh(error)
                    call.future.set_exception(error)
                else:
                    refs.append(ref)
                    sent[id(ref)] = call
                del call
        finally:
            if has_lock:
                self._sending.release()
        return refs

    def _resolve_all(self, refs: "list[ObjectRef[Any]]", sent: dict[int, Call]) -> bool:
        """Resolve all futures with one `get`. If any call is late or failed, do nothing and return False."""
        try:
            results = api.get(refs, timeout=self._stall_s if len(refs) > 1 else None)
        except BaseException:
            return False
        for ref in refs:
            sent.pop(id(ref)).future.set_result(results.pop(0))
        return True

    def _resolve(self, worker: WorkerProxy, call: Call, ref: "ObjectRef[Any]", withdrawn: set[int]) -> bool:
        """Resolve a call's future, or requeue the call if it did not run. Return whether the worker is alive."""
        try:
            call.future.set_result(api.get(ref))
            self._health.succeeded(worker.host)
        except TaskError as error:
            worker.locate()
            self._health.failed(worker.host, error)
            self._refusals.add_if_refused(original := _original(error))
            call.future.set_exception(original)
        except BaseException as error:  # to unpickle the result runs user code
            if isinstance(error.__cause__, RemoteTraceback):  # the call raised it
                worker.locate()
                self._health.failed(worker.host, error)
                self._refusals.add_if_refused(error)
                call.future.set_exception(_with_traceback(error, error))
            elif isinstance(error, TaskCancelledError) and id(ref) in withdrawn:  # else an argument was cancelled
                self._requeue(call)
            elif isinstance(error, ActorError):
                # The first call of a worker fails in any case: it may be the initializer that kills each of them.
                if worker.has_replied and not getattr(error, "may_have_run", True):
                    self._requeue(call)
                else:
                    self._health.failed(worker.host, error)
                    self._fail_call(call, error, has_started=worker.has_replied)
                return False
            else:
                self._refusals.add_if_of_mesh(error)
                call.future.set_exception(error)
        return True

    def _requeue(self, call: Call) -> None:
        """Put a call that has not started back at the front of the queue."""
        with self._dispatch_lock:
            self._calls.appendleft(call)
            with contextlib.suppress(RuntimeError):  # the program ends: the threads that still run will do it
                self._add_thread()

    def _fail_call(self, call: Call, error: ActorError, *, has_started: bool) -> None:
        """Fail a call whose worker has died. If no worker can start, fail all calls."""
        calls = [call]
        may_have_run = has_started or getattr(error, "may_have_run", True) or self._initializer is not None
        if getattr(error, "actor_init_failed", False):
            with self._dispatch_lock:
                self._broken = f"the initializer failed: {error}"
                calls += self._calls
                self._calls.clear()
        for one in calls:
            if one.begin():
                broken = standard.BrokenProcessPool(self._broken or str(error))
                broken.__cause__ = error
                if not (may_have_run or self._killed):
                    self._refusals.add(broken)
                one.future.set_exception(broken)


def _health_of(idle: list[WorkerProxy], active: list[WorkerProxy]) -> HostHealth:
    return HostHealth(
        "a pool's function",
        lambda: [worker.current_host for worker in idle + active],
        lambda: [worker.current_host for worker in active.copy() if worker.is_working],
    )


def _original(error: TaskError) -> BaseException:
    """Return the exception that the call raised, with the worker's traceback as its cause."""
    cause = error.cause
    if cause is None:  # it could not be pickled
        return error
    if isinstance(cause, WorkerExit):
        cause = SystemExit(*cause.args)
    return _with_traceback(cause, error)


def _with_traceback(raised: BaseException, reported: BaseException) -> BaseException:
    """Return an exception with the worker's traceback as its cause, as ProcessPoolExecutor has it."""
    factory: Any = standard._RemoteTraceback
    object.__setattr__(raised, "__cause__", factory(f'\n"""{reported.__cause__}"""'))  # it may be a frozen dataclass
    return raised
