"""What an engine and its workers have in common: the settings of a pool, its calls, and reports about them."""

import itertools
import multiprocessing
import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import process as standard
from multiprocessing import process
from typing import Any, NamedTuple, Protocol

from zmesh._core.pools import workers
from zmesh._core.pools.dispatch import Dispatcher
from zmesh._parallel.callables import Captured
from zmesh._parallel.chunks import AnyFuture
from zmesh._parallel.refusals import Refusals
from zmesh._runtime.program import ray_mode

worker_numbers = itertools.count(1)  # across all pools, as in multiprocessing

sentinel_pipes: list[int] = []  # a worker may fork with these open, for a pool of its own


def become_worker(number: int, parent_pid: int) -> None:
    """Make `multiprocessing` describe this process as a pool's worker. The parent's sentinel never becomes ready."""
    process.current_process().name = f"PoolWorker-{number}"
    process.current_process()._identity = (number,)  # scripts choose a GPU or a seed by it
    sentinel_pipes.extend(pipe := os.pipe())
    vars(process)["_parent_process"] = vars(process)["_ParentProcess"]("MainProcess", parent_pid, pipe[0])


def _has_chosen_spawn() -> bool:
    """Return whether the program has called `set_start_method("spawn")`. That cannot be told if it is the default."""
    return multiprocessing.get_start_method(allow_none=True) == "spawn" != multiprocessing.get_all_start_methods()[0]


class Settings:
    """How the workers of one pool are started and ended.

    Attributes:
        inherits: Whether the workers get the variables of modules, as with `fork`.
        given: Variables of installed modules that they get too; see `module_state.Recorder`.
        has_script: Whether their initializer imports the script, as under `zmesh launch`.
        repeats_script: Whether they import it as spawned processes do; see actors/script_top.py.
        is_like_loky: Whether the original is joblib's, which shares no tensors and cannot send a lock.
        numbers: Those for the names of its workers.
        awaits_calls, awaits_workers: Whether the program's exit waits for the calls, and for the workers to exit.
        is_interruptible: Whether the owner of the pool interrupts its calls, also while the program goes on.
        replaces_leaking: Whether a worker whose memory grows from call to call is replaced.
        broken: Why no worker can start, if that is so. It is set before any call reports that.
        held_back: The number of calls that the caller has yet to submit; None if unknown.
    """

    def __init__(
        self,
        max_workers: int | None,
        context: object,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        calls_max: int | None,
        options: Mapping[str, Any],
    ) -> None:
        self.max_workers, self.calls_max, self.options = max_workers, calls_max, options
        self.initializer, self.initargs = initializer, initargs
        is_standard = not ray_mode.has_semantics()  # Ray's pools always send the script's variables
        if context is None and is_standard and _has_chosen_spawn():
            context = multiprocessing.get_context()
        method = getattr(context, "get_start_method", lambda allow_none: "fork")(allow_none=False)
        self.inherits, self.is_like_loky = method == "fork", method == "loky"
        self.given: dict[str, dict[str, Any]] = getattr(context, "zmesh_variables", {})
        self.has_script: bool = getattr(context, "zmesh_has_script", False)
        is_real = hasattr(context, "Pool")  # `zmesh launch` passes stand-ins, and imports the script itself
        self.repeats_script = is_standard and is_real and method in ("spawn", "forkserver")
        self.numbers: Iterator[int] = getattr(context, "zmesh_numbers", worker_numbers)
        self.awaits_calls = self.awaits_workers = True
        self.is_interruptible = False
        # An initializer may take one of `max_workers` things from a queue, so it runs again only if that is expected.
        self.replaces_leaking = initializer is None or calls_max is not None
        self.held_back: int | None = 0
        self.broken = ""
        self.refusals = Refusals()


class Call:
    """A submitted call and its future. It implements the `Call` of _core/pools/workers.py."""

    __slots__ = ("args", "function", "future", "is_running", "kwargs")
    is_divisible = False

    def __init__(
        self, function: Captured, args: tuple[Any, ...], kwargs: dict[str, Any], future: "AnyFuture[Any]"
    ) -> None:
        self.function = function
        self.args = args
        self.kwargs = kwargs
        self.future = future
        self.is_running = False  # its future is marked as running, even if the call was withdrawn and requeued

    def begin(self) -> bool:
        """Mark the call as running, and return whether to send it: False if it was cancelled."""
        self.is_running = self.is_running or self.future.set_running_or_notify_cancel()
        return self.is_running

    def cut(self) -> "Call | None":
        """Return None, since only a slice can be divided."""
        return None

    def calls_expected(self) -> int:
        """Return 1."""
        return 1

    def is_cancelled(self) -> bool:
        """Return whether the future was cancelled."""
        return self.future.cancelled()

    def has_failed(self) -> bool:
        """Return False, since only a slice is part of a chunk."""
        return False


type Worker = workers.Worker[Call]


class Report(NamedTuple):
    """What has become of a worker's batch. The futures of the calls that have ended are already resolved.

    Attributes:
        returned: Calls that have not started, and go back to the queue.
        count: The number of calls that have run, if the batch is over. Otherwise None.
        network_s: How much of the batch's time was the network's, or None if the batch says nothing about the next.
        broken: If no worker can start, the error for the calls that are queued.
    """

    worker: Worker
    returned: list[Call]
    count: int | None  # type: ignore[assignment]
    is_alive: bool = True
    network_s: float | None = None
    broken: BaseException | None = None


class Workers(Protocol):
    """The worker processes of one pool. Only the engine's thread calls the methods that are not thread-safe."""

    hosts: workers.Hosts
    places_workers: bool

    def capture(self, function: Callable[..., Any]) -> Captured:
        """Return a snapshot of a callable that is being submitted. Thread-safe; runs user code."""

    def on_submit(self, call: Call) -> None:
        """Count a call that is being submitted, or raise if it cannot run. Thread-safe."""

    def prepare(self, dispatcher: Dispatcher[Call]) -> None:
        """Tell the dispatcher about the hosts, before it assigns calls. May wait for a first host."""

    def send(self, worker: Worker) -> None:
        """Send a worker's batch, and start the worker if necessary. A call that cannot be sent fails."""

    def withdraw(self, worker: Worker) -> None:
        """Take back the unstarted calls of a worker's batch, and deliver the results of the finished ones."""

    def wait(self, deadline: float) -> list[Report]:
        """Resolve the futures of finished calls. Return once there are reports, at the deadline, or after `wake`."""

    def wake(self) -> None:
        """Make the current or next `wait` return. Thread-safe."""

    def end(self, worker: Worker) -> None:
        """Have an idle worker exit, without waiting for that."""

    def kill(self) -> None:
        """Kill the workers that have calls, now or later. Thread-safe."""

    def interrupt(self, *, is_starting_awaited: bool = True) -> bool:
        """Send SIGINT to the workers that have calls, and return whether there were any. Thread-safe.

        Args:
            is_starting_awaited: Wait for those that are still starting, instead of killing them.
        """

    def close(self) -> None:
        """Release what only further workers would need. All workers have been told to end."""

    def join(self) -> None:
        """Wait until the workers have exited, after `close`. Thread-safe."""


def with_traceback(error: BaseException, text: object) -> BaseException:
    """Return an exception with the worker's traceback as its cause, as ProcessPoolExecutor has it."""
    factory: Any = standard._RemoteTraceback
    object.__setattr__(error, "__cause__", factory(f'\n"""{text}"""'))  # it may be a frozen dataclass
    return error


def broken_pool(text: str, cause: BaseException) -> standard.BrokenProcessPool:
    """Return the error for a call whose worker has died."""
    error = standard.BrokenProcessPool(text)
    error.__cause__ = cause
    return error
