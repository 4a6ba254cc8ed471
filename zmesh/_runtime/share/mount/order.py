"""Makes a worker's changes take effect in its order, and stops them after a write has failed.

A write returns before its outcome is known, so a program goes on where a local disk would have stopped it, perhaps to
delete the original of the file that it has failed to write. Each change therefore carries the number of its worker's
*sequence*. Once a write has failed, the export refuses the rest of that sequence. The worker gets a new one when the
failure has failed all tasks that were running.

Changes in mapped pages arrive only when the kernel writes them back, so any other change asks for that first.
"""

import contextlib
import errno
import itertools
from collections.abc import Iterable, Iterator
from math import inf
from typing import Any

from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.device import Device
from zmesh._runtime.share.mount.records import File, Node, Worker
from zmesh._runtime.share.protocol import Attributes, ExplainedError, error_of, shown

_TURN_S = 0.0005
_STUCK_S = 5.0


class Ordering:
    """The sequences of one mount's workers."""

    def __init__(self, calls: Calls, kernel: Device) -> None:
        self._calls = calls
        self._kernel = kernel
        self._sequences = itertools.count(1)

    def restart(self, worker: Worker) -> None:
        """Give a worker a new sequence."""
        worker.sequence, worker.failure, worker.is_told = next(self._sequences), None, False

    async def admit(self, worker: Worker, held: Node) -> int:
        """Wait until a worker's next change may be sent, and return its sequence.

        Args:
            held: The node of the kernel's request.
        """
        if worker.mappable or worker.write_backs:
            await self.write_back(worker, held)
        if (failure := worker.failure) is not None:
            raise ExplainedError(failure.errno or errno.EIO, f"{failure.note}. Later changes were refused")
        worker.changed_s = self._calls.now
        return worker.sequence

    def post(self, node: Node, worker: Worker, name: str, *arguments: Any, nbytes: int = 0) -> Future:
        """Send a change of a file that nobody waits for, and whose reply is the file's attributes."""
        reply = worker.last_request = self._calls.post(name, *arguments, nbytes=nbytes)
        node.writes += 1
        node.changed_s = reply.asked_s
        appended = len(arguments[-1]) if name == "write" and arguments[-2] is None else 0

        def confirmed() -> None:
            node.confirmed_writes += 1
            node.appending_bytes -= appended
            if node.writes == node.confirmed_writes:
                node.written_end = 0
            if reply.error is None and name == "create":  # by path, so it may have found another file
                node.assume(node.attributes._replace(inode=reply.value[0]))
            if reply.error is None and node.is_at(attributes := Attributes(*reply.value)):
                node.update(attributes, reply.asked_s)
            else:
                node.checked_s = -inf

        reply.then(confirmed)
        return reply

    async def write_back(self, worker: Worker, held: Node) -> None:
        """Send what a worker has changed in mapped pages, except in the files that no other machine can use now."""
        nodes = {node for node in worker.mappable.values() if not node.is_ours}
        with self.holding(held):
            for node in nodes:
                if node.has_pages and not node.holders:
                    self.drop_pages(node)
            for node in nodes:
                if node.dropping is not None and not node.holders:
                    await node.dropping
            await self.await_write_backs(worker)

    async def write_back_around(self, worker: Worker, node: Node, thread: int, start: int, end: int) -> None:
        """Before a write, send what its process has changed in mapped pages of the same file.

        Most files are never mapped and would lose their cached pages for nothing, so the process is inspected first.
        """
        state = thread, self._kernel.mapped_pages(thread)
        if state == node.unmapped_in:
            return
        inspection = self._kernel.maps_for_writing(thread, node.shown.inode, node.name)
        await self._await_unless_stuck(worker, inspection)
        if inspection.value is False:
            node.unmapped_in = state
            return
        with self.holding(node):
            for dropping in self._kernel.drop_other_pages(node.number, start, end):
                await self._await_unless_stuck(worker, dropping)
            await self.await_write_backs(worker)

    async def _await_unless_stuck(self, worker: Worker, job: Future) -> None:
        """A job that needs a page which the caller has locked would wait for ever."""
        while not job.is_done:
            write_backs, pause = worker.write_backs, self._calls.sleep(_STUCK_S)
            job.then(pause.resolve)
            await pause
            if worker.write_backs is write_backs and all(sent.is_done for sent in write_backs):
                return

    @staticmethod
    @contextlib.contextmanager
    def holding(node: Node) -> Iterator[None]:
        """Return a context for a request that waits for other nodes while the kernel may have locked this one's pages.

        Requests never begin to wait for a node that is held, so no two can wait for each other.
        """
        node.holders += 1
        try:
            yield
        finally:
            node.holders -= 1

    def drop_pages(self, node: Node) -> Future:
        """Start to write back a file's changed pages, and to remove all from the page cache."""
        node.has_pages = False
        node.dropping = dropping = self._kernel.drop_pages(node.number)
        return dropping

    async def await_write_backs(self, worker: Worker) -> None:
        """Wait for the pages that the kernel has begun to write back. Before Linux 6.16, `munmap` does not."""
        while begun := {*worker.write_backs}:
            for sent in begun:
                await sent
            await self.next_requests()
            worker.write_backs = [sent for sent in worker.write_backs if sent not in begun]

    async def next_requests(self) -> None:
        """Wait until the requests that the kernel has queued have been read."""
        for _ in range(2):  # the event loop reads the device in between
            await self._calls.sleep(_TURN_S)


def fail(files: Iterable[File], error: OSError) -> None:
    """Handle the failure of a write through some files."""
    for file in files:
        cause = (file.node.creation and file.node.creation.error) or error
        file.unreported = error_of(cause.errno or errno.EIO)
        end_sequence(file.worker, file.sequence, file.node, cause)


def end_sequence(worker: Worker, sequence: int, node: Node, cause: OSError) -> None:
    """Handle the failure of a change that a worker has not waited for."""
    note = f"A write to the shared file {shown(node.path())} has failed: {cause.strerror}"
    failure = ExplainedError(cause.errno or errno.EIO, note, fails_task=True)
    if (ticket := worker.tickets.get(sequence)) is not None:
        ticket.failure = ticket.failure or failure
    elif worker.failure is None:
        worker.failure = failure
        worker.note(failure)
        node.is_damaged = True
