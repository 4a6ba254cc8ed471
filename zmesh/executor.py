"""`Executor`: the interface of `concurrent.futures.ProcessPoolExecutor`, with workers in the mesh.

Each worker is an actor, so a call runs at most once, and in the main thread of a process. A thread of this program for
each busy worker sends the calls and sets the futures. A worker gets several calls at once while calls are short. If one
of them takes long, those that have not started are taken back, so no call waits behind another.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from functools import partial
from itertools import chain, islice
from multiprocessing import process
from queue import SimpleQueue
from threading import Condition, Lock
from time import monotonic
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from zmesh import api
from zmesh.actor import kill
from zmesh.cluster import cluster_resources
from zmesh.exceptions import ActorError, ConfigError, MeshError, RemoteTraceback, TaskCancelledError, TaskError
from zmesh.executor_callables import Captured, Capturer, Pickled, Rest, Restorer
from zmesh.executor_map import Item, Outcome, call_each, chunks_of, flat, results_of
from zmesh.object_ref import ObjectRef
from zmesh.options.limits import check_whole
from zmesh.remote_function import remote
from zmesh.runtime.values import by_value, pool_globals

AHEAD_MAX = 256  # the most calls that a worker gets at once
STALL_S = 0.05  # if its calls take longer than this, those that have not started are taken back, and it gets fewer

if TYPE_CHECKING:
    from concurrent.futures.process import BrokenProcessPool

P = ParamSpec("P")
R = TypeVar("R")

_NO_KEYWORDS: dict[str, Any] = {}


class _Exit(Exception):
    """Carries a SystemExit, which would end the worker, to the program."""


class Worker:
    """The actor. It keeps the last callable, which is sent only when it has changed or another is called."""

    def __init__(self, authkey: bytes, initial: "list[ObjectRef[Any]]") -> None:
        process.current_process().authkey = authkey  # it opens the queues and dicts of the program's managers
        self._number = 0
        self._restorer = Restorer()
        pool_globals.start()
        for initializer, initargs in api.get(initial):  # not before, as there may be such queues in it
            pool_globals.run_initializer(initializer, initargs)

    def call(self, number: int, /, *args: Any, **kwargs: Any) -> Any:
        """Call the callable with this number, which was sent before. Refs arrive as values."""
        if number != self._number:
            raise ConfigError("the worker could not unpickle the function: an earlier call of it raised the error")
        try:
            return self._restorer.restore()(*args, **kwargs)
        except SystemExit as error:
            raise _Exit(error.code) from error

    def call_with(
        self,
        number: int,
        sent: tuple[Pickled | None, Rest] | None,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Do the same with keywords. Keep the callable if it was sent."""
        if sent is not None:
            self._number = 0
            self._restorer.receive(*sent)
            self._number = number
        values = {name: value_of(one) for name, one in kwargs.items()}
        return self.call(number, *[value_of(one) for one in args], **values)


def value_of(argument: Any) -> Any:
    """Return the value of a ref, and anything else as it is."""
    return api.get(argument) if type(argument) is ObjectRef else argument


class _Call:
    """A call that was submitted, and its future."""

    __slots__ = ("args", "function", "future", "kwargs", "taken")

    def __init__(
        self,
        function: Captured,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        future: "Outcome[Any]",
    ) -> None:
        self.function = function
        self.args = args
        self.kwargs = kwargs
        self.future = future
        self.taken = False  # it was sent to a worker before, where it did not begin

    def begin(self) -> bool:
        """Return whether the call should be sent; False if it was cancelled."""
        self.taken = self.taken or self.future.set_running_or_notify_cancel()
        return self.taken


class _Line:
    """What one worker was sent. Used by one thread at a time.

    Args:
        start: makes the actor.
        calls_max: number of calls after which the worker is replaced; None: without limit.
    """

    def __init__(self, start: Callable[[], Any], calls_max: int | None) -> None:
        self._start = start
        self._actor: Any = None
        self._call: Callable[..., ObjectRef[Any]]  # of the actor
        self._call_with: Callable[..., ObjectRef[Any]]
        self._number = 0
        self._function: Captured | None = None  # what the worker has
        self._code: Pickled | None = None  # the code that it is known to have loaded
        self._calls_left = AHEAD_MAX if calls_max is None else calls_max
        self._limited = calls_max is not None
        self.ahead = 1  # number of calls to send at once; 0 if the worker has had all that it may get
        self.answered = False  # it has done calls
        self._killed = False

    @property
    def started(self) -> bool:
        """Whether there is a worker: it starts with the first call."""
        return self._actor is not None

    def send(self, call: _Call) -> "ObjectRef[Any]":
        """Send a call, and return the ref of its result."""
        if self._actor is None:
            self._actor = self._start()
            self._call, self._call_with = self._actor.call.remote, self._actor.call_with.remote
        if self._killed:
            kill(self._actor)
        function = call.function
        if function is self._function:
            if not call.kwargs:  # arguments side by side are packed 10 times as fast
                return self._call(self._number, *call.args)
            return self._call_with(self._number, None, call.args, call.kwargs)
        if function.error is not None:
            raise function.error
        self._function = None
        self._number += 1
        if function.code is not self._code:
            self._code = None
        sent = None if function.code is self._code else function.code, function.rest
        ref = self._call_with(self._number, sent, call.args, call.kwargs)
        self._function = function
        return ref

    def succeeded(self) -> None:
        """Note that all calls that were sent have returned: the worker has loaded the code of the last one."""
        self._code = None if self._function is None else self._function.code

    def failed(self) -> None:
        """Note that a call has failed or is late, so the worker may never read the callable that it brought."""
        self._function = None

    def send_all(self, calls: list[_Call]) -> "list[ObjectRef[Any]]":
        """Send calls in one message if the worker has their function and all can be sent; else return []."""
        known = self._function
        if self._killed or any(call.function is not known or call.kwargs for call in calls):
            return []
        try:
            refs: list[ObjectRef[Any]] = self._actor.call.remote_each([(self._number, *call.args) for call in calls])
        except Exception:  # each by itself says which one it was
            return []
        return refs

    def kill(self) -> None:
        """Kill the worker, with the calls that it has. Any thread."""
        self._killed = True
        if self._actor is not None:
            kill(self._actor)

    def took(self, calls: int, seconds: float) -> None:
        """Note how long the last calls took."""
        self.answered = True
        if self._limited:
            self._calls_left -= calls
        self.ahead = max(1, calls // 2) if seconds > STALL_S else max(self.ahead, min(4 * calls, AHEAD_MAX))
        self.ahead = min(self.ahead, self._calls_left)


class Executor(futures.Executor):
    """A pool of worker processes, on all hosts of the mesh. Any thread.

    It does what `concurrent.futures.ProcessPoolExecutor` does, and is an executor for asyncio, dask and tqdm. If a
    worker dies, only its calls raise BrokenProcessPool; another worker takes its place. Functions may be lambdas, and
    arguments may be ObjectRefs, which arrive as their values.

    Args:
        max_workers: the largest number of processes; None: the CPUs of the mesh. They hold no CPUs, see `options`.
        initializer, initargs: called as `initializer(*initargs)` when a worker starts. If it raises, the pool is
            broken.
        max_tasks_per_child: number of calls after which a worker is replaced; None: without limit.
        options: options of the workers, as for an actor: {"num_cpus": 1}, {"num_gpus": 1}, {"runtime_env": ...}.

    Example:
        >>> with zmesh.Executor(max_workers=2) as executor:
        ...     list(executor.map(abs, [-1, -2]))
        [1, 2]
    """

    def __init__(
        self,
        max_workers: int | None = None,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: int | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        if max_workers is None:
            max_workers = max(1, int(cluster_resources().get("CPU", 1)))
        elif max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if max_tasks_per_child is not None:
            check_whole("max_tasks_per_child", max_tasks_per_child)
        if str(getattr(getattr(initializer, "__self__", None), "__module__", "")).startswith("tqdm."):
            initializer, initargs = None, ()  # `tqdm.contrib` shares a lock, which no other process can open
        self._max_workers = max_workers  # dask reads this name
        self._destination = by_value.Pool()
        with by_value.for_pool(self._destination, is_initializer=True):
            initial = [] if initializer is None else [api.put((initializer, tuple(initargs)))]
        self._capturer = Capturer(self._destination)
        self._initial = bytes(process.current_process().authkey), initial
        self._calls_max = max_tasks_per_child
        make: Any = remote(Worker)
        self._class = make.options(**({"num_cpus": 0, "scheduling_strategy": "SPREAD"} | dict(options or {})))
        # It starts threads when they are needed, and lets them finish their work before the program ends.
        self._threads = futures.ThreadPoolExecutor(max_workers, "zmesh-executor")
        self._changed = Condition()  # a lock, and told when the last thread is done
        self._sending = Lock()  # held by the thread that sends calls: threads that take turns are faster
        self._calls: deque[_Call] = deque()  # submitted, not sent
        self._idle: list[_Line] = []
        self._served: list[_Line] = []  # by a thread
        self._busy = 0  # number of threads that serve a worker
        self._broken: str = ""  # why no worker can start
        self._closed = False
        self._killed = False

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> "futures.Future[R]":
        """Schedule the call `fn(*args, **kwargs)`, and return its future.

        Raises:
            RuntimeError: the executor was shut down, or the program ends.
            BrokenProcessPool: the initializer has failed.
        """
        future: futures.Future[R] = futures.Future()
        self._add(_Call(self._capturer.capture(fn), args, kwargs, future))
        return future

    def _add(self, call: _Call) -> None:
        with self._changed:
            if self._broken:
                raise _broken(self._broken)
            if self._closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._serve()
            self._calls.append(call)

    def _serve(self) -> None:
        """Start a thread for a further worker, if there is one. Under the lock."""
        if self._busy < self._max_workers:
            self._threads.submit(self._run)
            self._busy += 1

    def map(
        self,
        fn: Callable[..., R],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[R]:
        """Return an iterator over `fn(*items)` for the items of the iterables, in order. All calls are submitted now.

        Args:
            fn: takes one item of each iterable.
            iterables: the inputs.
            timeout: seconds from now within which each result must be there; None: without limit.
            chunksize: number of items that are sent as one call.
            buffersize: largest number of calls whose results were not taken yet. The inputs are then read as results
                are taken, and may be endless. None: without limit.

        Raises:
            TimeoutError: by the iterator, if a result was not ready in time.
            ValueError: `chunksize` or `buffersize` is less than 1.
        """
        check_whole("chunksize", chunksize)
        if buffersize is not None:
            check_whole("buffersize", buffersize)
        end = None if timeout is None else monotonic() + timeout
        items = zip(*iterables, strict=False)
        if chunksize == 1:
            submitted = self._submit_each(fn, items)
            return results_of(deque(islice(submitted, buffersize)), submitted, end)
        each: Callable[..., list[R]] = partial(call_each, fn)
        submitted_chunks = self._submit_each(each, zip(chunks_of(items, chunksize), strict=True))
        results = results_of(deque(islice(submitted_chunks, buffersize)), submitted_chunks, end)
        return flat(results)

    def _submit_each(self, function: Callable[..., R], items: Iterable[tuple[Any, ...]]) -> "Iterator[Outcome[R]]":
        if getattr(self.submit, "__func__", None) is not Executor.submit:  # tqdm has put its own there
            yield from (self.submit(function, *args) for args in items)
            return
        told: SimpleQueue[None] = SimpleQueue()
        captured = self._capturer.capture(function)
        for args in items:
            item: Item[R] = Item(told)
            self._add(_Call(captured, args, _NO_KEYWORDS, item))
            yield item

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls, and end the workers when they have done those submitted.

        Args:
            wait: return only then.
            cancel_futures: cancel the calls that have not started.
        """
        with self._changed:
            self._closed = True
            self._idle.clear()
            self._capturer.clear()
            dropped = [call for call in self._calls if not call.taken] if cancel_futures else []
            if cancel_futures:
                self._calls = deque(call for call in self._calls if call.taken)
        for call in dropped:
            call.future.cancel()
            call.begin()  # tells threads that wait for it
        if wait:
            with self._changed:
                self._changed.wait_for(lambda: not self._busy)
        if wait or not self._busy:
            self._threads.shutdown(wait=wait)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        """Shut down and wait. After Ctrl-C do not wait for calls: kill them."""
        if kind is KeyboardInterrupt:
            self.kill_workers()
        self.shutdown()

    def kill_workers(self) -> None:
        """Kill the workers, with the calls that run: these raise BrokenProcessPool. Cancel all others. Does not wait.

        The executor accepts no more calls.
        """
        self.shutdown(wait=False, cancel_futures=True)
        with self._changed:
            self._killed = True
            served = list(self._served)
        for line in served:
            line.kill()

    terminate_workers = kill_workers  # Python 3.14 has both

    # In a thread for each busy worker.

    def _run(self) -> None:
        """Let one worker do calls until none is left."""
        line: _Line | None = None
        while True:
            with self._changed:
                if line is None:
                    line = self._idle.pop() if self._idle else self._new_line()
                    self._served.append(line)
                share = -(-len(self._calls) // self._max_workers)  # the other workers want some, too
                count = min(len(self._calls), share, line.ahead)
                if not count:
                    self._leave(line)
                    return
                calls = [self._calls.popleft() for _ in range(count)]
            if not self._exchange(line, calls) or not line.ahead:
                with self._changed:
                    self._served.remove(line)
                line = None  # the actor ends with its handle

    def _new_line(self) -> _Line:
        line = _Line(partial(self._class.remote, *self._initial), self._calls_max)
        if self._killed:  # what was taken back from another worker must not run any more
            line.kill()
        return line

    def _leave(self, line: _Line) -> None:
        """End this thread's work. Under the lock."""
        self._busy -= 1
        self._served.remove(line)
        if line.started and not self._closed:
            self._idle.append(line)
        if self._closed and not self._busy:
            self._changed.notify_all()
            self._threads.shutdown(wait=False)

    def _exchange(self, line: _Line, calls: list[_Call]) -> bool:
        """Send calls to a worker, and set their futures. Empties the list. Return whether the worker lives."""
        began, count = monotonic(), len(calls)
        sent: dict[int, _Call] = {}  # {id of a ref: its call}
        lives = True
        try:
            with by_value.for_pool(self._destination):
                refs = self._send(line, calls, sent)
            if self._settle_all(refs, sent):
                refs = []
                line.succeeded()
            else:
                line.failed()
            late: list[ObjectRef[Any]] = []
            if len(refs) > 1:
                refs, late = api.wait(refs, num_returns=len(refs), timeout=max(0.0, began + STALL_S - monotonic()))
                for ref in reversed(late[1:]):  # the first is running, which does not interrupt it
                    api.cancel(ref)
            taken_back = {id(ref) for ref in late[1:]}
            for ref in chain(refs, api.as_completed(late)):
                lives = self._settle(line, sent.pop(id(ref)), ref, taken_back) and lives
        except MeshError as error:  # zmesh was shut down, most likely
            for call in sent.values():
                call.future.set_exception(error)
            return False
        line.took(count, monotonic() - began)
        return lives

    def _send(self, line: _Line, calls: list[_Call], sent: dict[int, _Call]) -> "list[ObjectRef[Any]]":
        """Send calls, and return the refs of their results. Those that cannot be sent fail. Empties the list."""
        calls[:] = [call for call in calls if call.begin()]
        alone = self._sending.acquire(timeout=STALL_S)  # not for ever: to pickle runs user code, which may wait for us
        try:
            refs = line.send_all(calls) if len(calls) > 1 else []
            if refs:
                sent.update(zip(map(id, refs), calls, strict=True))
                calls.clear()
            while calls:
                call = calls.pop(0)
                try:
                    ref = line.send(call)
                except BaseException as error:  # a value cannot be pickled, and user code may raise anything
                    call.future.set_exception(error)
                else:
                    refs.append(ref)
                    sent[id(ref)] = call
                del call
        finally:
            if alone:
                self._sending.release()
        return refs

    @staticmethod
    def _settle_all(refs: "list[ObjectRef[Any]]", sent: dict[int, _Call]) -> bool:
        """Give all futures their results, read together. If one is late or an error do nothing, and return False."""
        try:
            results = api.get(refs, timeout=STALL_S if len(refs) > 1 else None)
        except BaseException:
            return False
        for ref in refs:
            sent.pop(id(ref)).future.set_result(results.pop(0))
        return True

    def _settle(self, line: _Line, call: _Call, ref: "ObjectRef[Any]", taken_back: set[int]) -> bool:
        """Give a future the result or error of its call if it ran. Return whether the worker lives."""
        try:
            call.future.set_result(api.get(ref))
        except TaskError as error:
            call.future.set_exception(_original(error))
        except BaseException as error:  # to unpickle the result runs user code
            if isinstance(error.__cause__, RemoteTraceback):  # the call raised it
                call.future.set_exception(_with_traceback(error, error))
            elif isinstance(error, TaskCancelledError) and id(ref) in taken_back:  # else an argument was cancelled
                self._again(call)
            elif isinstance(error, ActorError):
                # The first call of a worker fails in any case: it may be the initializer that kills each of them.
                if line.answered and not getattr(error, "may_have_run", True):
                    self._again(call)
                else:
                    self._lost(call, error)
                return False
            else:
                call.future.set_exception(error)
        return True

    def _again(self, call: _Call) -> None:
        """Let another worker do a call that has not begun."""
        with self._changed:
            self._calls.appendleft(call)
            with contextlib.suppress(RuntimeError):  # the program ends: the threads that still run will do it
                self._serve()

    def _lost(self, call: _Call, error: ActorError) -> None:
        """Fail a call whose worker has died. If no worker can start, fail all calls."""
        calls = [call]
        if getattr(error, "actor_init_failed", False):
            with self._changed:
                self._broken = f"the initializer has failed: {error}"
                calls += self._calls
                self._calls.clear()
        for one in calls:
            if one.begin():
                broken = _broken(self._broken or str(error))
                broken.__cause__ = error
                one.future.set_exception(broken)


def _broken(text: str) -> "BrokenProcessPool":
    from concurrent.futures.process import BrokenProcessPool  # takes memory that each worker would need

    return BrokenProcessPool(text)


def _original(error: TaskError) -> BaseException:
    """Return the exception that the call raised, with the worker's traceback as its cause."""
    cause = error.cause
    if cause is None:  # it could not be pickled
        return error
    if isinstance(cause, _Exit):
        cause = SystemExit(*cause.args)
    return _with_traceback(cause, error)


def _with_traceback(raised: BaseException, told: BaseException) -> BaseException:
    """Return an exception with the worker's traceback as its cause, as ProcessPoolExecutor has it."""
    from concurrent.futures import process

    make: Any = process._RemoteTraceback
    object.__setattr__(raised, "__cause__", make(f'\n"""{told.__cause__}"""'))  # it may be a frozen dataclass
    return raised
