"""An Executor's view of one worker: which callable it has cached, and how many calls to send it at once."""

import contextlib
import math
import os
import signal
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._api.failing_hosts import STARTING_S, UNKNOWN_HOST
from zmesh._api.functions import get
from zmesh._api.internal import node_of_actor
from zmesh._base.own_work import own_work
from zmesh._core.output.lines import POOL_CALL
from zmesh._parallel.callables import Captured, Pickled
from zmesh._parallel.chunks import AnyFuture
from zmesh._parallel.placement import OnNode
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.ids import NODE_ID_BYTES
from zmesh.actor import kill
from zmesh.exceptions import MeshError
from zmesh.remote_function import remote

BATCH_MAX = 256  # maximum number of calls sent to a worker at once
STALL_S = 0.05  # if a batch takes longer, its unstarted calls are withdrawn and the next batch is smaller
# For a remote client, a batch may take this many round trips instead, so that its workers seldom wait for the next.
STALL_ROUND_TRIPS, STALL_MAX_S = 16, 2.0
FILL = 0.8  # a batch grows until it is expected to take this share of its limit

used_hosts: set[str] = set()  # the nodes on which this process's calls have run, for `zmesh launch`


@own_work
def _interrupt(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGINT)


class Call:
    """A submitted call and its future."""

    __slots__ = ("args", "function", "future", "is_running", "kwargs")

    def __init__(
        self,
        function: Captured,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        future: "AnyFuture[Any]",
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


class WorkerProxy:
    """Sends calls to one worker, and tracks what the worker has cached. Used by one thread at a time.

    Args:
        start: Creates the worker actor on a node, or for "" wherever the scheduler likes.
        calls_max: Number of calls after which the worker is replaced, or None for no limit.
        node: The node that was chosen for the worker, or "".
        rank: How many workers per CPU that node had before.

    Attributes:
        host: The node on which the worker runs or, until it has replied, the chosen one.
        is_pinned: Whether the worker must start on the chosen node.
        is_interruptible: Whether `interrupt` works. Set it before the first call.
    """

    def __init__(self, start: Callable[[str], Any], calls_max: int | None, node: str = "", rank: float = 0.0) -> None:
        self._start, self.node, self.rank = start, node, rank
        self.host, self.is_pinned = node, False
        self.is_interruptible = False
        self._process: ObjectRef[tuple[str, int] | None] | None = None  # its node and process ID
        self._actor: Any = None
        self._record: Any = None  # the core's record of the actor
        self.is_running = False  # whether it has been given calls that have not finished
        self._call: Callable[..., ObjectRef[Any]]  # of the actor
        self._call_with: Callable[..., ObjectRef[Any]]
        self._call_each: Callable[..., list[ObjectRef[Any]]]
        self._name = ""  # under which these three appear in monitoring
        self._number = 0
        self._created_s = monotonic()
        self._function: Captured | None = None  # the callable that the worker has cached
        self._has_function = False  # whether it is known to have loaded that
        self._code: Pickled | None = None  # the code that it is known to have loaded
        self._calls_left = BATCH_MAX if calls_max is None else calls_max
        self._limited = calls_max is not None
        self.batch_size = 1  # number of calls to send at once; 0 once the worker has reached `calls_max`
        self.has_replied = False  # it has finished at least one batch
        self._killed = False

    @property
    def started(self) -> bool:
        """Whether the worker exists. It is started by the first call."""
        return self._actor is not None

    def send(self, call: Call) -> "ObjectRef[Any]":
        """Send a call, and return the ref of its result."""
        if self._actor is None:
            self._actor = self._start(self.node if self.is_pinned else "")
            self._record = getattr(self._actor._entry, "actor", None)
            if self._record is not None:
                self._record.is_pooled = True
            if self.is_interruptible:
                self._process = self._actor.accept_interrupts.remote()
        if self._killed:
            kill(self._actor)
        function = call.function
        if function is self._function:
            if not call.kwargs:  # flat arguments are packed 10 times as fast
                return self._call(self._number, *call.args)
            return self._call_with(self._number, None, call.args, call.kwargs)
        if function.error is not None:
            raise function.error
        self._function, self._has_function = None, False
        if function.name != self._name:
            self._name, name = function.name, POOL_CALL + function.name
            call_method = self._actor.call.options(name=name)
            self._call, self._call_each = call_method.remote, call_method.remote_each
            self._call_with = self._actor.call_with.options(name=name).remote
        self._number += 1
        if function.code is not self._code:
            self._code = None
        sent = None if function.code is self._code else function.code, function.rest
        ref = self._call_with(self._number, sent, call.args, call.kwargs)
        self._function = function
        return ref

    def succeeded(self) -> None:
        """Record that all calls have returned, so the worker has loaded the code of the last one."""
        self._code = None if self._function is None else self._function.code
        self._has_function = True

    def failed(self) -> None:
        """Record that a call failed or is late, so the worker may never load the callable sent with it."""
        if not self._has_function:
            self._function = None

    def has_loaded(self, function: Captured) -> bool:
        """Return whether the worker is known to have a callable, so that a call of it costs no more than the next."""
        return self._has_function and function is self._function

    def round_trip_s(self) -> float:
        """Measure how long this idle worker takes to reply. Return infinity if it does not."""
        began_s = monotonic()
        with contextlib.suppress(MeshError):
            get(self._actor.__ray_ready__.remote(), timeout=STALL_MAX_S)
            return monotonic() - began_s
        return math.inf

    def send_all(self, calls: list[Call]) -> "list[ObjectRef[Any]]":
        """Send calls in one message if the worker has their callable and all can be sent. Otherwise return []."""
        known = self._function
        if self._killed or any(call.function is not known or call.kwargs for call in calls):
            return []
        try:
            refs = self._call_each([(self._number, *call.args) for call in calls])
        except Exception:  # sending the calls one by one identifies the one at fault
            return []
        return refs

    def kill(self) -> None:
        """Kill the worker, along with its calls. Thread-safe."""
        self._killed = True
        if self._actor is not None:
            kill(self._actor)

    def interrupt(self) -> "ObjectRef[None] | None":
        """Send SIGINT to the worker once it has started. Return the ref of the task that does, if any. Thread-safe."""
        with contextlib.suppress(MeshError):  # it has died
            if self._process is not None and (process := get(self._process)) is not None:
                node, pid = process
                task: Any = remote(_interrupt)
                strategy = OnNode(node, is_required=True)
                ref: ObjectRef[None] = task.options(num_cpus=0, max_retries=0, scheduling_strategy=strategy).remote(pid)
                return ref
        return None

    def finish(self) -> "ObjectRef[Any] | None":
        """Have the worker do what a process does at exit. Return the ref of that call, or None if it is not running."""
        if self._killed or not self.is_up:
            return None
        ref: ObjectRef[Any] = self._actor.finish.remote()
        return ref

    def retire(self) -> None:
        """Have the worker replaced after its current batch. Thread-safe."""
        self._calls_left = self.batch_size = 0

    @property
    def is_leaking(self) -> bool:
        """Whether its node has found that its memory grows from call to call."""
        return self._record is not None and bool(self._record.is_leaking)

    @property
    def is_up(self) -> bool:
        """Whether the worker is ready for calls. Any thread may read this."""
        return self._record is not None and bool(self._record.peer)

    @property
    def is_working(self) -> bool:
        """Whether it runs a call, or is expected to soon. Any thread may read this."""
        return self.is_running and (self.is_up or monotonic() < self._created_s + STARTING_S)

    @property
    def current_host(self) -> str:
        """Like `host`, but without a guess while the worker starts. Any thread may read this."""
        if self.is_up:
            return str(self._record.peer[:NODE_ID_BYTES].hex())
        return UNKNOWN_HOST if self.is_running and not self.has_replied else self.host

    def locate(self) -> None:
        """Update `host` after the worker's first reply."""
        if not self.has_replied and self.started:
            with contextlib.suppress(MeshError):  # zmesh was shut down
                self.host = node_of_actor(self._actor)
            used_hosts.update(filter(None, [self.host]))

    def record_batch(self, calls: int, seconds: float, stall_s: float = STALL_S) -> None:
        """Adjust the batch size, given the size and duration of the last batch, and the limit of that duration."""
        self.locate()
        self.has_replied = True
        if self._limited:
            self._calls_left -= calls
        fitting = int(calls * FILL * stall_s / max(seconds, 1e-6))
        if seconds > stall_s:
            self.batch_size = max(1, calls // 2)
        else:
            self.batch_size = max(self.batch_size, min(4 * calls, fitting, BATCH_MAX))
        self.batch_size = max(0, min(self.batch_size, self._calls_left))
