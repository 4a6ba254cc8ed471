"""What must happen before a worker may report a result.

After each task, a worker reads the status file. The read returns once the worker's writes and unlocks have reached the
export. It gives the errors that the kernel could not explain, or that the task may have ignored. A worker that
keeps mappings also reads it before each task, since it cannot open those files again.
"""

import contextlib

import msgpack

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.host import Kernel
from zmesh._runtime.share.mount.nodes import Node
from zmesh._runtime.share.protocol import ExplainedError

_TURN_S = 0.0005
NOTES_MAX = 3
NOTE_CHARS_MAX = 1000


@dataclass(slots=True)
class Worker:
    """A worker and the processes that it has started."""

    last_request: Future | None = None  # the last one that nobody has waited for
    mappable: dict[int, Node] = field(default_factory=dict)  # its files that may be mapped for writing, by handle
    locked_reads: set[Future] = field(default_factory=set)  # those of files that it has locked
    write_backs: list[Future] = field(default_factory=list)  # each is done once some mapped pages have been sent
    errors: list[ExplainedError] = field(default_factory=list)
    failed: set[int] = field(default_factory=set)  # the handles that refuse writes until an error has failed the task

    def note(self, error: ExplainedError) -> None:
        """Keep an error for the end of the task."""
        others = [other for other in self.errors if other.note != error.note]
        self.errors = sorted([error, *others], key=lambda error: not error.fails_task)[:NOTES_MAX]

    def add_write_back(self, sent: Future) -> None:
        """Make the end of the task wait for some mapped pages."""
        self.write_backs = [*(other for other in self.write_backs if not other.is_done), sent]


class Workers:
    """The workers that have the status file open."""

    def __init__(self, calls: Calls, kernel: Kernel) -> None:
        self._calls = calls
        self._kernel = kernel
        self._identities: dict[int, int] = {}  # by handle of the status file
        self._workers: dict[int, Worker] = {}  # by identity

    def of(self, thread: int) -> Worker:
        """Return the worker for which a thread acts."""
        return self._workers.get(self._kernel.worker_of(thread)) or Worker()

    def add(self, handle: int, thread: int) -> None:
        """Register a worker that has opened the status file."""
        self._identities[handle] = self._kernel.worker_of(thread)
        self._workers.setdefault(self._identities[handle], Worker())

    def remove(self, handle: int) -> None:
        """Forget a worker that has closed it."""
        identity = self._identities.pop(handle)
        if identity not in self._identities.values():
            del self._workers[identity]

    async def begin_task(self, handle: int) -> bytes:
        """Make a worker's mappings current. That costs a round trip only if the task uses one."""
        for node in {*self._workers[self._identities[handle]].mappable.values()}:
            node.is_outdated = True
            await self._kernel.drop_pages(node.number)
        return b""

    async def finish_task(self, handle: int) -> bytes:
        """Return whether a worker may have mappings, and (number, note, whether it fails the task) of each error."""
        worker = self._workers[self._identities[handle]]
        if reads := [*worker.locked_reads]:  # the kernel's read-ahead delays the release of a file, and so of its lock
            for read in reads:
                await read
            await self._next_requests()
        for node in {*worker.mappable.values()}:
            await self._kernel.drop_pages(node.number)
        while worker.write_backs:  # before Linux 6.16, neither that nor `munmap` waits for them
            await worker.write_backs.pop()
            if not worker.write_backs:
                await self._next_requests()
        if worker.last_request is not None and not worker.last_request.is_done:
            self._calls.hurry()
            with contextlib.suppress(OSError):  # it has been noted
                await worker.last_request
        errors, worker.errors, worker.failed = worker.errors, [], set()
        rows = [(error.errno, error.note[:NOTE_CHARS_MAX], error.fails_task) for error in errors]
        return bytes(msgpack.packb((bool(worker.mappable), rows))) if rows or worker.mappable else b""

    async def _next_requests(self) -> None:
        for _ in range(2):  # the event loop reads the device in between
            await self._calls.sleep(_TURN_S)
