"""A pool's view of one actor: which callable it has cached, and which calls it has been sent."""

import contextlib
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
from zmesh._core.records import Entry
from zmesh._parallel.actors.placement import OnNode
from zmesh._parallel.actors.worker import SentCode
from zmesh._parallel.callables import Captured
from zmesh._parallel.calls import Call, Worker
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.ids import NODE_ID_BYTES
from zmesh._wire.messages import PENDING
from zmesh.actor import kill
from zmesh.exceptions import MeshError
from zmesh.remote_function import remote

used_hosts: set[str] = set()  # the nodes on which this process's calls have run, for `zmesh launch`


@own_work
def _interrupt(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGINT)


class Batch:
    """The calls that were sent to a worker together.

    Attributes:
        unresolved: The ref of each call whose future has no outcome yet, in order.
        withdrawn, fetched: The id() of the refs whose calls were withdrawn, and whose values have been requested.
        returned: Calls that have not started, and that the engine has not been told about.
        count: The number of calls that have run.
        is_timed: Whether the worker had the callable already, so that the batch costs no more than the next will.
        transfer: Resolves when the requested values are on this host.
    """

    def __init__(self, *, is_timed: bool) -> None:
        self.unresolved: list[tuple[ObjectRef[Any], Call]] = []
        self.withdrawn: set[int] = set()
        self.fetched: set[int] = set()
        self.returned: list[Call] = []
        self.count = 0
        self.is_timed = is_timed
        self.transfer: Entry | None = None
        self.has_failed = False
        self.is_alive = True
        self.broken: BaseException | None = None


class WorkerProxy:
    """Sends calls to one actor, and tracks what it has cached. Used by the engine's thread, unless noted otherwise.

    Attributes:
        batch: The calls that it runs now.
        probe: The ref of a call that measures the round trip, and when that was sent.
    """

    def __init__(self, worker: Worker, actor: Any, *, is_interruptible: bool) -> None:
        self.worker, self._actor = worker, actor
        self.batch: Batch | None = None
        self.probe: tuple[ObjectRef[Any], float] | None = None
        self._record: Any = getattr(actor._entry, "actor", None)  # the core's
        if self._record is not None:
            self._record.is_pooled = True
        # Its node and process ID.
        self._process = actor.accept_interrupts.remote() if is_interruptible else None
        self._call: Callable[..., ObjectRef[Any]]  # of the actor
        self._call_with: Callable[..., ObjectRef[Any]]
        self._call_each: Callable[..., list[ObjectRef[Any]]]
        self._name = ""  # under which these three appear in monitoring
        self._number = 0
        self._created_s = monotonic()
        self._function: Captured | None = None  # the callable that the worker has cached
        self._has_function = False  # whether it is known to have loaded that
        self._has_failed = False
        self._code: SentCode | None = None  # the code that it is known to have loaded

    def send(self, call: Call) -> "ObjectRef[Any]":
        """Send a call, and return the ref of its result."""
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

    def send_all(self, calls: list[Call]) -> "list[ObjectRef[Any]]":
        """Send calls in one message if the worker has their callable and all can be sent. Otherwise return []."""
        known = self._function
        if any(call.function is not known or call.kwargs for call in calls):
            return []
        try:
            refs = self._call_each([(self._number, *call.args) for call in calls])
        except Exception:  # sending the calls one by one identifies the one at fault
            return []
        return refs

    def send_probe(self) -> "ObjectRef[Any]":
        """Send a call that returns at once."""
        ref: ObjectRef[Any] = self._actor.__ray_ready__.remote()
        self.probe = ref, monotonic()
        return ref

    def succeeded(self) -> None:
        """Record that all calls have returned, so the worker has loaded the code of the last one."""
        self._code = None if self._function is None else self._function.code
        self._has_function = True

    def failed(self) -> None:
        """Record that a call failed or was withdrawn, so the worker may never load the callable sent with it."""
        self._has_failed = True
        if not self._has_function:
            self._function = None

    def has_loaded(self, function: Captured) -> bool:
        """Return whether the worker is known to have a callable, so that a call of it costs no more than the next."""
        return self._has_function and function is self._function

    def kill(self) -> None:
        """Kill the worker, along with its calls. Thread-safe."""
        with contextlib.suppress(MeshError):  # zmesh was shut down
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

    @property
    def accepts_interrupts(self) -> bool:
        """Whether `interrupt` would not have to wait for the worker to start."""
        return self._process is not None and self._process._entry.status != PENDING

    def finish(self) -> "ObjectRef[Any] | None":
        """Have the worker do what a process does at exit. Return the ref of that call, or None if it is not running."""
        return self._actor.finish.remote() if self.is_up else None

    def release(self) -> None:
        """Have the worker exit. Deleting this object is enough, unless the traceback of an error may refer to it."""
        if self._has_failed:
            with contextlib.suppress(MeshError):  # zmesh was shut down, or this is a forked child
                self._actor.__zmesh_terminate__.remote()

    @property
    def is_leaking(self) -> bool:
        """Whether its node has found that its memory grows from call to call."""
        return self._record is not None and bool(self._record.is_leaking)

    @property
    def is_of_ended_session(self) -> bool:
        """Whether zmesh has been shut down since the worker started."""
        return bool(self._actor._session.closed)

    @property
    def is_up(self) -> bool:
        """Whether the worker is ready for calls. Any thread may read this."""
        return self._record is not None and bool(self._record.peer)

    @property
    def is_working(self) -> bool:
        """Whether it runs a call, or is expected to soon. Any thread may read this."""
        return self.batch is not None and (self.is_up or monotonic() < self._created_s + STARTING_S)

    @property
    def current_host(self) -> str:
        """Like `worker.host`, but without a guess while the worker starts. Any thread may read this."""
        if self.is_up:
            return str(self._record.peer[:NODE_ID_BYTES].hex())
        return UNKNOWN_HOST if self.batch is not None and not self.worker.has_replied else self.worker.host

    def locate(self) -> str:
        """Return the worker's host, which is updated after its first reply."""
        if not self.worker.has_replied:
            with contextlib.suppress(MeshError):  # zmesh was shut down
                self.worker.host = node_of_actor(self._actor)
            used_hosts.update(filter(None, [self.worker.host]))
        return self.worker.host
