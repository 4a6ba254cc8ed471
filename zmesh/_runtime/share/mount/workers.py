"""What must happen before a worker may begin a task, report a result, or be killed at exit.

A worker asks for these by reading the status file, at the offsets of `settings.Status`. After a task, the read returns
once the worker's writes and unlocks have reached the export. It gives the errors that the kernel could not explain, or
that the task may have ignored.
"""

import contextlib
from collections.abc import Callable
from math import inf

import msgpack

from zmesh._core.exit_limits import END_S, WRITES_END_S
from zmesh._runtime.share.mount.calls import Calls
from zmesh._runtime.share.mount.device import Device
from zmesh._runtime.share.mount.host import Supervisor
from zmesh._runtime.share.mount.listings import Listings
from zmesh._runtime.share.mount.order import Ordering
from zmesh._runtime.share.mount.records import File, Node, Task, Ticket, Worker
from zmesh._runtime.share.protocol import READ, shown
from zmesh._runtime.share.settings import Status

NOTE_CHARS_MAX = 1000
TICKETS_MAX = 256  # of one worker
SAMPLE_S = 0.05  # how often an exiting worker is examined
RECENT_S = 1.0  # a worker that has changed something within this time counts as writing


class Workers:
    """The workers that have the status file open.

    Attributes:
        waiting: Returns the PIDs of those that wait for the export. Its argument says whether reads count.
    """

    def __init__(
        self, calls: Calls, kernel: Device, supervisor: Supervisor, order: Ordering, listings: Listings
    ) -> None:
        self._listings = listings
        self.waiting: Callable[[bool], set[int]] = lambda counts_reads: set()
        self._calls = calls
        self._kernel = kernel
        self._supervisor = supervisor
        self._order = order
        self._pids: dict[int, int] = {}  # by handle of the status file
        self._workers: dict[int, Worker] = {}  # by PID

    def of(self, thread: int) -> Worker:
        """Return the worker for which a thread acts."""
        return self._workers.get(self._kernel.worker_of(thread)) or Worker()

    def add(self, handle: int, thread: int) -> None:
        """Register a worker that has opened the status file."""
        pid = self._pids[handle] = self._kernel.worker_of(thread)
        if pid not in self._workers:
            self._workers[pid] = Worker(pid, is_actor=False, outdated_s=self._calls.moment())
            self._order.restart(self._workers[pid])

    def remove(self, handle: int) -> None:
        """Forget a worker that has closed it."""
        pid = self._pids.pop(handle)
        if pid not in self._pids.values():
            del self._workers[pid]
            self._calls.hurry()

    async def read_status(self, node: Node, handle: int, offset: int, thread: int) -> bytes:
        """Do what a worker asks for."""
        worker = self._workers[self._pids[handle]]
        if offset in (Status.CONFIRM, Status.FINISH, Status.HAND_OVER):
            ticket = self._hand_over(worker) if offset == Status.HAND_OVER else 0
            if not ticket:
                await self._confirm(worker)
            if offset != Status.CONFIRM:
                worker.task.read.clear()  # nodes may still refer to it
                worker.task.changed.clear()
                worker.task = Task()
                await self._find_code(worker, thread)
            return _take_status(worker, ticket)
        if offset in (Status.POLL, Status.AWAIT_TICKETS):
            if offset == Status.AWAIT_TICKETS:
                await self._calls.settle(worker.last_request)
            return bytes(msgpack.packb(_take_confirmed(worker)))
        if offset == Status.NEWS:
            self._listings.outdate_for(worker)
        elif offset == Status.SETTLE:
            return await self._settle(worker, node)
        elif offset == Status.ACTOR:
            worker.is_actor = True
        elif offset == Status.BEGIN:
            await self._begin_task(worker)
        elif offset == Status.REFRESH:
            await self._refresh(worker)
        elif offset == Status.RESUME:
            await self._resume(worker)
        elif offset == Status.REPEATABLE:
            worker.repeatable.add(thread)
        elif offset == Status.UNREPEATABLE:
            worker.repeatable.discard(thread)
        elif offset == Status.DRAIN:
            await self.drain(worker.pid, spared_thread=thread)
        elif offset == Status.EXIT:
            await self._confirm(worker)
            self._report_errors(worker)
        return b""

    def _hand_over(self, worker: Worker) -> int:
        """End a task's sequence and return its number, if the task has writes outstanding but nothing else."""
        last_request, sequence = worker.last_request, worker.sequence
        is_plain = not (worker.errors or worker.failure or worker.write_backs or worker.locked_reads)
        if last_request is None or last_request.is_done or not is_plain or len(worker.tickets) >= TICKETS_MAX:
            return 0
        if any(file.flags != READ for file in worker.files.values()):
            return 0
        worker.tickets[sequence] = Ticket(last_request)
        self._order.restart(worker)
        return sequence

    async def _settle(self, worker: Worker, status_file: Node) -> bytes:
        await self._order.write_back(worker, status_file)
        await self._calls.settle(worker.last_request)
        if worker.failure is None or worker.is_told:
            return b""
        worker.is_told = True
        return bytes(msgpack.packb([worker.failure.errno, worker.failure.note[:NOTE_CHARS_MAX]]))

    async def _begin_task(self, worker: Worker) -> None:
        """Make a worker's mappings current. That costs a round trip only if the task uses one."""
        for node in {*worker.mappable.values()}:
            if not node.is_ours:
                node.is_outdated = True
                await self._order.drop_pages(node)

    async def _find_code(self, worker: Worker, thread: int) -> None:
        """Libraries stay open for good, and nobody changes one in place, so they are not checked for each task."""
        if unknown := [file for file in _kept_inputs(worker) if file.is_code is None]:
            libraries = await self._kernel.libraries_of(thread)
            for file in unknown:
                file.is_code = file.node.shown.inode in libraries

    async def _refresh(self, worker: Worker) -> None:
        """Drop the pages of those files that a worker keeps open for reading and that have changed."""
        for file in _kept_inputs(worker):
            file.attach(self._calls)
        handles = {file.node: file.handle for file in _kept_inputs(worker)}
        for node, reply in [(node, self._calls.call("refresh", handle)) for node, handle in handles.items()]:
            with contextlib.suppress(OSError):  # it has been closed
                node.refreshed(*await reply, asked_s=reply.asked_s)
            if node.paged is not (contents := node.contents):
                await self._order.drop_pages(node)
                node.paged = contents

    async def _resume(self, worker: Worker) -> None:
        if worker.failure is not None:
            await self._calls.settle(worker.last_request)
            if worker.failure not in worker.errors:  # or it has yet to fail a task
                self._order.restart(worker)

    async def _confirm(self, worker: Worker) -> None:
        if reads := [*worker.locked_reads]:  # the kernel's read-ahead delays the release of a file, and so of its lock
            for read in reads:
                await read
            await self._order.next_requests()
        for node in {*worker.mappable.values()}:
            await self._order.drop_pages(node)
        await self._order.await_write_backs(worker)
        await self._calls.settle(worker.last_request)

    async def drain(self, pid: int, spared_thread: int = 0) -> None:
        """Give more time to a worker that is about to be killed at exit, for as long as it writes.

        Waiting for the export does not use up that time. Files that are then still being written fail the program.

        Args:
            spared_thread: One that will go on to close its files.
        """
        worker, limit_s, own_s = self._workers.get(pid), self._calls.now + WRITES_END_S, 0.0
        if worker is None:
            return
        waited_s = -inf
        while self._workers.get(pid) is worker:
            files = [file for file in worker.files.values() if file.writer not in (0, spared_thread)]
            is_writing = bool(files) or self._calls.now < worker.changed_s + RECENT_S
            is_unconfirmed = worker.last_request is not None and not worker.last_request.is_done
            # Another worker's request may hold a directory, for which this one then waits in the kernel.
            is_waiting = is_unconfirmed or bool(self.waiting(False))
            is_waiting = is_waiting or (worker.last_request is not None and pid in self.waiting(True))
            waited_s = self._calls.now if is_waiting else waited_s
            if not is_writing and self._calls.now >= waited_s + RECENT_S:  # it may be between two requests
                break
            if own_s >= END_S or self._calls.now >= limit_s:
                for file in files:
                    self._supervisor.writes_lost(f"{shown(file.node.path())} was still being written")
                break
            own_s += 0.0 if is_waiting else SAMPLE_S
            await self._calls.sleep(SAMPLE_S)
        self._report_errors(worker)

    def _report_errors(self, worker: Worker) -> None:
        if worker.failure is not None and worker.failure in worker.errors:
            self._supervisor.writes_lost(worker.failure.note)


def _kept_inputs(worker: Worker) -> list[File]:
    return [file for file in worker.files.values() if file.flags == READ and not file.is_code]


def _take_status(worker: Worker, ticket: int) -> bytes:
    """Return whether a worker needs BEGIN and REFRESH, its errors, the task's ticket, and the confirmed ones."""
    errors, worker.errors = worker.errors, []
    rows = [(error.errno, error.note[:NOTE_CHARS_MAX], error.fails_task) for error in errors]
    status = bool(worker.mappable), bool(_kept_inputs(worker)), rows, ticket, _take_confirmed(worker)
    return bytes(msgpack.packb(status)) if any(status) else b""


def _take_confirmed(worker: Worker) -> list[tuple[int, int | None, str]]:
    """Return (ticket, error number or 0, note) of the tasks whose writes have ended, up to the first failure."""
    rows: list[tuple[int, int | None, str]] = []
    while worker.tickets and worker.tickets[sequence := next(iter(worker.tickets))].last_request.is_done:
        if (failure := worker.tickets.pop(sequence).failure) is not None:
            return [*rows, (sequence, failure.errno, failure.note[:NOTE_CHARS_MAX])]
        rows.append((sequence, 0, ""))
    return rows
