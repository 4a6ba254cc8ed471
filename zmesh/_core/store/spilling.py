"""Spilling: which segments go to disk, which processes must unmap them first, and which requests wait for space.

A spilled segment keeps its ID, so every location that was handed out stays valid; opening the segment waits until it is
restored. A segment is spilled only when no process maps it, because restoring it allocates new pages. A producer that
had kept its old mapping would write its next object into pages that readers no longer see. The node chooses the least
recently used segments and asks the processes that map those segments to unmap them. A process with live views replies
that the segment is busy. A completely written segment never changes, so its file stays valid after the segment is
restored.

This module also does the store's accounting, and queues the requests that do not fit. _runtime/store/spill_files.py
does the I/O.

Source: spilling above a share of the store is Ray's object_spilling_threshold.
"""

from collections import OrderedDict
from collections.abc import Callable
from enum import StrEnum
from math import inf

from zmesh._base.dataclass import dataclass, field
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.store import FULL, GONE, SPILL

# Above this fraction of the store's capacity, the least recently used segments are spilled, so that the next request
# for space need not wait.
SPILL_ABOVE = 0.8
PLENTY_BELOW = 0.7  # below this fraction of the store's capacity, clients get extra segments in advance
FULL_WAIT_S = 1.0  # a request that does not fit is refused after this time without progress
# Used instead of FULL_WAIT_S for a request for a new segment, if the disk has space. The request can wait longer
# because memory is likely to be freed soon: a segment that was granted beyond the store's capacity is spilled as soon
# as it has been written.
NEW_WAIT_S = 10.0
REFUSE_S = 0.1  # after a request for space is refused, the next one is not refused for at least this many seconds
# How long to wait for a process to unmap a segment before treating it as in use; a late reply still counts.
UNMAP_TIMEOUT_S = 0.3
# The delay before trying again to spill a segment that was in use. It doubles each time, up to BUSY_MAX_S, but the
# initial delay applies while a request is waiting for space.
BUSY_S = 0.25
BUSY_MAX_S = 60.0
DISK_RETRY_S = 0.5  # after a disk error, no segment is written to disk for this many seconds
POLL_INTERVAL_S = 0.05
# The disk counts as hung if a write takes longer than DISK_HANGS_S + size / SLOW_DISK_BYTES_PER_S.
DISK_HANGS_S, SLOW_DISK_BYTES_PER_S = 25.0, 2e6
# A request of up to this fraction of the store's capacity is granted beyond the capacity as soon as every segment is
# known to be in use. A larger one waits for the next poll, in case memory is freed meanwhile.
PROMPT_SHARE = 0.01
WANTED_MAX = 256  # the maximum number of segments being spilled at once
# Limits the CPU time spent on checking whether segments that were in use can now be spilled. For each such segment
# beyond the first WANTED_MAX, the pause between two checks grows by this many seconds. That is longer than it takes to
# check one segment.
ROUND_S = 1e-4


class Residency(StrEnum):
    """Where the data of a segment is."""

    RESIDENT = "resident"  # in memory, and possibly also on disk
    SPILLED = "spilled"  # only on disk
    READING = "reading"  # being restored from disk, or waiting for enough free memory to be restored
    LOST = "lost"  # the spill file is unreadable


RESIDENT, SPILLED, READING, LOST = Residency

Then = Callable[[str, str], None]  # called with ("", "") on success, otherwise with an error code and a message


@dataclass(slots=True)
class AskUnmap:
    """Ask a process to unmap these segments. Report each outcome to `Spilling.closed` or `Spilling.busy`."""

    peer: PeerID
    segments: list[int]


@dataclass(slots=True)
class WriteOut:
    """Write the first `nbytes` of a segment to a file, then call `Spilling.wrote`."""

    segment: int
    nbytes: int


@dataclass(slots=True)
class Evict:
    """Free the memory of a segment that has been written to disk."""

    segment: int


@dataclass(slots=True)
class ReadBack:
    """Restore a segment from its file under the same ID, then call `Spilling.restored`."""

    segment: int
    nbytes: int


@dataclass(slots=True)
class DropFile:
    """Delete a segment's spill file."""

    segment: int


Order = AskUnmap | WriteOut | Evict | ReadBack | DropFile


@dataclass(slots=True)
class SegmentState:
    """The spilling state of one segment."""

    size: int
    nbytes: int  # the size of the object in the segment; equal to `size` until the writer reports it
    mappers: dict[PeerID, bool] = field(default_factory=dict)
    state: Residency = RESIDENT
    held: int = 0  # pin count; nonzero while the segment is being filled or the node needs it in memory
    wanted: bool = False  # whether the segment has been selected for spilling
    asked_s: float = 0.0
    writing: bool = False
    dropped: bool = False  # the segment was freed while it was being spilled or restored
    on_disk: int = 0  # disk bytes reserved for the spill file
    has_file: bool = False  # the spill file is completely written
    busy_until: float = 0.0
    busy_s: float = BUSY_S
    opens: list[tuple[PeerID, Then]] = field(default_factory=list)  # processes waiting for the segment to be restored
    request: int = 0  # the number of the pending request for memory to restore the segment, or 0
    why_lost: str = ""

    def due_s(self, *, is_waiting: bool) -> float:
        """Return the earliest time at which processes may again be asked to unmap this segment.

        The time may be earlier if `is_waiting` is true, which means that a request is waiting for space.
        """
        return min(self.busy_until, self.asked_s + BUSY_S) if is_waiting else self.busy_until


@dataclass(slots=True)
class _Waiter:
    nbytes: int
    since: float
    peer: PeerID
    then: Then
    # Whether the requester would rather read a private copy than wait for segments that are in use.
    copies: bool = False


class Spilling:
    """The memory and disk accounting of one node's object store.

    Args:
        capacity_bytes: The memory limit.
        disk_bytes_max: The disk limit. 0 disables spilling, so a request that does not fit is refused at once.
        orders: The list to which actions for the runtime are appended, in order.

    Attributes:
        wants_trim: Whether a request has had to wait for space, or been refused, since `trimmed` was called.
    """

    def __init__(self, capacity_bytes: int, disk_bytes_max: int, orders: list[Order]) -> None:
        self.capacity_bytes = capacity_bytes
        self.disk_bytes_max = disk_bytes_max
        self.used_bytes = 0
        self.disk_bytes = 0
        self.wants_trim = False
        self._orders = orders
        self._cells: dict[int, SegmentState] = {}  # all segments, by ID
        self._resident: dict[int, SegmentState] = {}  # the segments in memory
        # The segments that may be spilled, least recently used first.
        self._candidates: OrderedDict[int, SegmentState] = OrderedDict()
        # Segments in memory that may also have a spill file, which can be deleted to free disk space.
        self._redundant: OrderedDict[int, SegmentState] = OrderedDict()
        # Segments that could not be spilled at the last try, usually because they were in use.
        self._busy: dict[int, SegmentState] = {}
        # `_busy_due_s` is the earliest time to retry any segment in `_busy`. `_busy_due_if_waiting_s` applies instead
        # while a request is waiting for space.
        self._busy_due_s = self._busy_due_if_waiting_s = inf
        self._round_s = 0.0  # the earliest start of the next pass over the busy segments
        self._wanted: dict[int, SegmentState] = {}  # selected for spilling, or being written
        self._waiters: dict[int, _Waiter] = {}  # pending requests for space, by number, oldest first
        self._numbers = 0
        self._progress_s = 0.0
        self._disk_error = ""  # the last disk error; cleared by a successful write
        self._quota_error = ""  # the error message while the disk limit is reached
        self._disk_retry_s = 0.0
        self._again_s: float | None = None  # when to try spilling again

    # Accounting.

    @property
    def can_spill(self) -> bool:
        """Whether there is room on disk, as far as is known."""
        return bool(self.disk_bytes_max) and not (self._disk_error or self._quota_error)

    def has_plenty(self, nbytes: int) -> bool:
        """Return whether the store would stay well below its spilling threshold after allocating `nbytes` bytes."""
        return self.used_bytes + nbytes <= self.capacity_bytes * PLENTY_BELOW

    def trimmed(self) -> None:
        """Clear `wants_trim`, because processes have just been asked to release their cached segments."""
        self.wants_trim = False

    def reserve(self, nbytes: int, now: float) -> bool:
        """Reserve store capacity for data that is not in a segment, such as an inline value. Return True on success.

        The capacity may be exceeded while there are segments that can be spilled.
        """
        if self.used_bytes + nbytes > self.capacity_bytes:
            self.wants_trim = True
            if not self._can_evict(now):
                return False
        self.used_bytes += nbytes
        self._spill_as_needed(now)
        return True

    def _can_evict(self, now: float) -> bool:
        if not self.disk_bytes_max or now < self._disk_retry_s:
            return False
        return not self._all_in_use(now)

    def release(self, nbytes: int, now: float) -> None:
        """Release capacity that was reserved with `reserve`."""
        assert nbytes <= self.used_bytes, "more released than reserved"
        self._freed(nbytes, now)

    def request_space(self, nbytes: int, peer: PeerID, now: float, then: Then, *, copies: bool = False) -> int:
        """Request `nbytes` bytes of space. Call `then` when the request is granted or refused, which may be at once.

        Returns the request's number for `withdraw`, or 0 if `then` was already called. `peer` is b"" when a segment is
        being restored. If `copies` is true, the request is refused as soon as every segment in memory is in use.
        """
        if not self._waiters and self.used_bytes + nbytes <= self.capacity_bytes:
            then("", "")
            return 0
        self.wants_trim = True
        if not self.disk_bytes_max or nbytes > self.capacity_bytes:
            then(FULL, "")
            return 0
        self._numbers += 1
        number = self._numbers
        self._waiters[number] = _Waiter(nbytes, now, peer, then, copies)
        self._spill_as_needed(now)
        self._grant(now)
        return number if number in self._waiters else 0

    def withdraw(self, number: int) -> None:
        """Cancel a request for space."""
        self._waiters.pop(number, None)

    def _freed(self, nbytes: int, now: float) -> None:
        self.used_bytes -= nbytes
        self._progress_s = now
        self._grant(now)

    def _grant(self, now: float) -> None:
        """Grant the waiting requests for space that now fit, oldest first."""
        while self._waiters:
            number, waiter = next(iter(self._waiters.items()))
            if self.used_bytes + waiter.nbytes <= self.capacity_bytes or self._may_overcommit(waiter, now):
                self._progress_s = now
                why = ""
            elif waiter.copies and self._all_in_use(now):
                why = FULL
            else:
                return
            del self._waiters[number]
            waiter.then(why, "")

    def _may_overcommit(self, waiter: _Waiter, now: float) -> bool:
        """Return whether to grant a request beyond the capacity, because nothing could make progress otherwise.

        This is allowed only while usage is within the capacity, so these grants never accumulate.
        """
        if self.used_bytes > self.capacity_bytes:
            return False
        if self._disk_error or self._quota_error:
            # Nothing can be spilled. Allow only requests to restore a segment (they have no `peer`), because restoring
            # a segment frees its disk space.
            return not waiter.peer
        # Every segment in memory may be in use. Allow only requests for a new segment, because a new segment has no
        # readers yet and so can be spilled as soon as it is written.
        return bool(waiter.peer) and self._all_in_use(now)

    def _all_in_use(self, now: float) -> bool:
        """Return whether every segment in memory is pinned or was recently reported busy."""
        if self._wanted or self._next_round_s(is_waiting=False) <= now:
            return False
        return not any(not cell.held and cell.busy_until <= now for cell in self._candidates.values())

    # Segments.

    def add(self, segment: int, size: int, mappers: list[PeerID], now: float, *, held: bool = False) -> None:
        """Account for a new segment whose space was granted. If `held` is true, pin it until `unhold` is called."""
        assert segment not in self._cells
        cell = SegmentState(size, size, dict.fromkeys(mappers, True), held=int(held))
        self._cells[segment] = self._resident[segment] = self._candidates[segment] = cell
        self.used_bytes += size
        self._spill_as_needed(now)

    def state(self, segment: int) -> Residency | None:
        """Return whether a segment is in memory, on disk, being restored or lost; None for an unknown segment."""
        cell = self._cells.get(segment)
        return None if cell is None else cell.state

    def reusable(self, segment: int, peer: PeerID) -> bool:
        """Return whether `peer` may overwrite a segment: it is in memory, mapped by `peer`, and not being spilled.

        It must have no spill file either, because a later restore would bring back the old contents.
        """
        cell = self._cells.get(segment)
        return (
            cell is not None and cell.state is RESIDENT and peer in cell.mappers and not (cell.wanted or cell.on_disk)
        )

    def hold(self, segment: int) -> None:
        """Pin a segment in memory until `unhold` is called."""
        cell = self._cells[segment]
        cell.held += 1
        self._keep(segment, cell)

    def unhold(self, segment: int, now: float) -> None:
        """Unpin a segment that `hold` has pinned. A segment that no longer exists is ignored."""
        cell = self._cells.get(segment)
        if cell is not None and cell.held:
            cell.held -= 1
            self._nominate(segment, cell)
            self._spill_as_needed(now)

    def mappers(self, segment: int) -> list[PeerID]:
        """Return the processes that may have a mapping of a segment."""
        return list(self._cells[segment].mappers)

    def open(self, segment: int, peer: PeerID, now: float, then: Then, *, copies: bool = False) -> None:
        """Call `then` once a segment is in memory. If the segment cannot be opened, pass the error to `then`.

        `peer` is the process that will map the segment, or b"" if the segment will be read without being mapped.

        If `copies` is true, the process also accepts a private copy. In that case, the request fails with FULL at once
        if the store is over its capacity, because another mapping would keep the segment from being spilled.
        """
        cell = self._cells.get(segment)
        if cell is None or cell.dropped:
            then(GONE, "the node released it, or never had it")
        elif cell.state is LOST:
            then(GONE, cell.why_lost)
        elif cell.state is RESIDENT and copies and self.used_bytes > self.capacity_bytes:
            then(FULL, "")
        elif cell.state is RESIDENT:
            self._keep(segment, cell)
            if peer:
                cell.mappers[peer] = True
            self._candidates.move_to_end(segment)
            then("", "")
        else:
            cell.opens.append((peer, then))
            if cell.state is SPILLED:
                cell.state = READING
                cell.request = self.request_space(
                    cell.size, b"", now, lambda why, text: self._read(segment, cell, why, text), copies=copies
                )
            elif cell.request and not copies:
                self._waiters[cell.request].copies = False

    def _keep(self, segment: int, cell: SegmentState) -> None:
        """Cancel the eviction of a segment. A write in progress continues, and its file is kept."""
        cell.wanted = False
        self._nominate(segment, cell)
        if not cell.writing:
            self._wanted.pop(segment, None)
            if not cell.has_file:
                self.disk_bytes -= cell.on_disk
                cell.on_disk = 0

    def _nominate(self, segment: int, cell: SegmentState) -> None:
        if segment in self._resident:
            if cell.has_file:
                self._redundant[segment] = cell
            self._busy.pop(segment, None)
            self._candidates[segment] = cell

    def _leave_memory(self, segment: int) -> None:
        for table in (self._resident, self._candidates, self._busy, self._redundant):
            table.pop(segment, None)

    def _read(self, segment: int, cell: SegmentState, why: str, text: str) -> None:
        cell.request = 0
        if why:
            cell.state = SPILLED
            self._complete_opens(cell, why, text)
        else:
            self.used_bytes += cell.size
            self._orders.append(ReadBack(segment, cell.nbytes))

    @staticmethod
    def _complete_opens(cell: SegmentState, why: str, text: str) -> None:
        opens, cell.opens = cell.opens, []
        for peer, then in opens:
            if peer and not why:
                cell.mappers[peer] = True
            then(why, text)

    def restored(self, segment: int, error: str, now: float, *, damaged: bool = True) -> None:
        """Handle a finished or failed restore from disk. Afterwards, `state` returns the outcome.

        Args:
            error: Why the restore failed, or "" on success.
            damaged: Whether the file is permanently unreadable. Otherwise the error was a lack of memory.
        """
        cell = self._cells[segment]
        if cell.dropped:
            self._forget(segment, cell)
            self._freed(cell.size, now)
        elif not error:
            cell.state = RESIDENT
            if not cell.opens or not all(peer for peer, _ in cell.opens):
                # Delay spilling the segment again. A reader that does not map it, such as a transfer to another host,
                # will soon request the next chunk. Without the delay, this very call could evict the segment.
                cell.asked_s, cell.busy_until = now, now + BUSY_S
            if self._disk_error:
                self._drop_file(segment, cell)
            self._resident[segment] = cell
            self._nominate(segment, cell)
            self._complete_opens(cell, "", "")
            self._spill_as_needed(now)
        elif damaged:
            cell.state, cell.why_lost = LOST, error
            self._drop_file(segment, cell)
            self._complete_opens(cell, GONE, error)
            self._freed(cell.size, now)
        else:
            cell.state = SPILLED
            self._complete_opens(cell, FULL, error)
            self._freed(cell.size, now)

    def closed(self, peer: PeerID, segment: int, nbytes: int, now: float) -> None:
        """Record that a process has unmapped a segment.

        If that process is the segment's producer, `nbytes` is the number of bytes in use.
        """
        cell = self._cells.get(segment)
        if cell is not None:
            cell.mappers.pop(peer, None)
            cell.busy_s = BUSY_S
            if 0 < nbytes <= cell.size:
                cell.nbytes = nbytes
            self._spill_if_unmapped(segment, cell, now)

    def busy(self, peer: PeerID, segment: int, now: float) -> None:
        """Postpone spilling a segment, because a process still has views of it or is still writing it."""
        cell = self._cells.get(segment)
        if cell is not None and cell.wanted and peer in cell.mappers:
            self._back_off(segment, cell, now)
            first = next(iter(self._waiters.values()), None)
            if first is not None and first.nbytes <= self.capacity_bytes * PROMPT_SHARE:
                self._grant(now)
            self._spill_as_needed(now)

    def _back_off(self, segment: int, cell: SegmentState, now: float) -> None:
        self._keep(segment, cell)
        cell.asked_s, cell.busy_until = now, now + cell.busy_s
        self._note_busy(segment, self._candidates.pop(segment))
        cell.busy_s = min(2 * cell.busy_s, BUSY_MAX_S)

    def process_gone(self, peer: PeerID, now: float) -> None:
        """Discard the mappings and pending requests of a process that has exited or disconnected."""
        for number in [number for number, waiter in self._waiters.items() if waiter.peer == peer]:
            del self._waiters[number]
        for segment, cell in list(self._resident.items()):
            if cell.mappers.pop(peer, False):
                self._spill_if_unmapped(segment, cell, now)
        for cell in self._cells.values():
            if cell.opens and any(who == peer for who, _ in cell.opens):
                cell.opens = [(who, then) for who, then in cell.opens if who != peer]
                if cell.request and not cell.opens:
                    self.withdraw(cell.request)
                    cell.request, cell.state = 0, SPILLED
        self._grant(now)

    def drop(self, segment: int, now: float) -> bool:
        """Free a segment, and return whether its memory and spill file can be released now.

        If a spill or restore is in progress, the caller must keep both until `state` returns None.
        """
        cell = self._cells[segment]
        if cell.request:
            self.withdraw(cell.request)
            cell.request, cell.state = 0, SPILLED
        self._complete_opens(cell, GONE, "the node released it")
        if cell.writing or cell.state is READING:
            cell.dropped, cell.wanted = True, False
            self._leave_memory(segment)
            return False
        self._forget(segment, cell)
        if cell.state is RESIDENT:
            self._freed(cell.size, now)
        return True

    def _forget(self, segment: int, cell: SegmentState) -> None:
        self.disk_bytes -= cell.on_disk
        del self._cells[segment]
        self._leave_memory(segment)
        self._wanted.pop(segment, None)

    def _drop_file(self, segment: int, cell: SegmentState) -> None:
        self.disk_bytes -= cell.on_disk
        cell.on_disk, cell.has_file = 0, False
        self._orders.append(DropFile(segment))

    # Choosing segments to spill.

    def _spill_as_needed(self, now: float) -> None:
        """Select segments to spill, least recently used first, and ask the processes that map them to unmap them."""
        self._again_s = None
        if not self.disk_bytes_max or len(self._wanted) > WANTED_MAX // 2:
            return
        waiting = sum(waiter.nbytes for waiter in self._waiters.values())
        need = self._bytes_to_spill(waiting)
        if need <= 0:
            return
        if now < self._disk_retry_s:
            self._again_s = self._disk_retry_s
            return
        self._quota_error = ""
        chosen = self._choose_to_spill(need, now, is_waiting=waiting > 0)
        asked: dict[PeerID, list[int]] = {}
        for segment, cell in chosen:
            for peer in cell.mappers:
                asked.setdefault(peer, []).append(segment)
        self._orders += [AskUnmap(peer, segments) for peer, segments in asked.items()]
        for segment, cell in chosen:
            self._spill_if_unmapped(segment, cell, now)

    def _choose_to_spill(self, need: int, now: float, *, is_waiting: bool) -> list[tuple[int, SegmentState]]:
        """Mark segments of `need` bytes as wanted, and return them. If they fall short, set when to try again."""
        chosen = []
        self._review_busy(now, is_waiting=is_waiting)
        while self._candidates and need > 0 and len(self._wanted) < WANTED_MAX:
            segment, cell = next(iter(self._candidates.items()))
            if now < cell.due_s(is_waiting=is_waiting):
                self._note_busy(segment, cell)
            elif not (cell.wanted or cell.held):
                if not cell.on_disk and not self._reserve_disk(cell):
                    break
                cell.wanted, cell.asked_s = True, now
                self._wanted[segment] = cell
                chosen.append((segment, cell))
                need -= cell.size
            del self._candidates[segment]
        # More must be spilled than can be selected at once, so run again without delay. Selected segments that already
        # have spill files need no write, so no later event may come to trigger the next run.
        if need > 0 and len(self._wanted) >= WANTED_MAX:
            self._again_s = now
        elif need > 0 and self._busy:
            self._again_s = self._next_round_s(is_waiting=is_waiting)
        return chosen

    def _bytes_to_spill(self, waiting: int) -> int:
        """Return how much more must be selected, given the bytes that writers are waiting for."""
        need = self.used_bytes - int(self.capacity_bytes * SPILL_ABOVE)
        need = max(need, self.used_bytes + waiting - self.capacity_bytes if waiting else 0)
        return need - sum(cell.size for cell in self._wanted.values() if cell.wanted)

    def _note_busy(self, segment: int, cell: SegmentState) -> None:
        self._busy[segment] = cell
        self._busy_due_s = min(self._busy_due_s, cell.due_s(is_waiting=False))
        self._busy_due_if_waiting_s = min(self._busy_due_if_waiting_s, cell.due_s(is_waiting=True))

    def _next_round_s(self, *, is_waiting: bool) -> float:
        """Return when to check again whether the segments that were in use can be spilled."""
        due_s = self._busy_due_if_waiting_s if is_waiting else self._busy_due_s
        return max(due_s, self._round_s) if self._busy else inf

    def _review_busy(self, now: float, *, is_waiting: bool) -> None:
        """Make busy segments eligible for spilling again once their retry delay has passed."""
        if now < self._next_round_s(is_waiting=is_waiting):
            return
        busy, self._busy = self._busy, {}
        self._round_s = now + ROUND_S * (len(busy) - WANTED_MAX)
        self._busy_due_s = self._busy_due_if_waiting_s = inf
        for segment, cell in busy.items():
            if cell.due_s(is_waiting=is_waiting) <= now:
                self._candidates[segment] = cell
                # Try unmapped segments first, because mapped ones are probably still in use.
                self._candidates.move_to_end(segment, last=bool(cell.mappers))
            else:
                self._note_busy(segment, cell)

    def _reserve_disk(self, cell: SegmentState) -> bool:
        """Reserve disk space for a segment, deleting the files of restored segments if necessary."""
        while self._redundant and self.disk_bytes + cell.nbytes > self.disk_bytes_max:
            segment, other = self._redundant.popitem(last=False)
            if other.has_file and not other.wanted:
                self._drop_file(segment, other)
        if self.disk_bytes + cell.nbytes > self.disk_bytes_max:
            self._quota_error = f"{self.disk_bytes:,} of {self.disk_bytes_max:,} bytes of spill_bytes_max are in use"
            return False
        cell.on_disk = cell.nbytes
        self.disk_bytes += cell.nbytes
        return True

    def _spill_if_unmapped(self, segment: int, cell: SegmentState, now: float) -> None:
        """Spill a selected segment if no process maps it. If it already has a spill file, just free its memory."""
        if not cell.wanted or cell.mappers or cell.writing or cell.held:
            return
        if cell.has_file:
            cell.wanted, cell.state = False, SPILLED
            del self._wanted[segment]
            self._leave_memory(segment)
            self._orders.append(Evict(segment))
            self._freed(cell.size, now)
        else:
            cell.writing = True
            self._orders.append(WriteOut(segment, cell.nbytes))

    def wrote(self, segment: int, file_bytes: int, error: str, now: float) -> None:
        """Handle a finished or failed write of a segment to disk. If `error` is set, no spill file was created."""
        cell = self._cells[segment]
        cell.writing = False
        if cell.dropped:
            self._forget(segment, cell)
            self._freed(cell.size, now)
            return
        if error:
            self._disk_error, self._disk_retry_s = error, now + DISK_RETRY_S
            for other, warm in self._resident.items():
                if warm.has_file and not warm.wanted:
                    self._drop_file(other, warm)
            self._back_off(segment, cell, now)
            self._spill_as_needed(now)
            return
        self._disk_error = ""
        cell.has_file = True
        self.disk_bytes += file_bytes - cell.on_disk
        cell.on_disk = file_bytes
        if cell.wanted and not cell.mappers:
            self._spill_if_unmapped(segment, cell, now)
        elif not cell.wanted:
            self._keep(segment, cell)
        if len(self._wanted) == WANTED_MAX // 2:
            self._spill_as_needed(now)

    # Timeouts and polling.

    def due(self, now: float) -> float | None:
        """Return the time at which `poll` must next be called, or None if no call is needed."""
        if self._waiters or self._wanted:
            return now + POLL_INTERVAL_S
        return self._again_s

    def poll(self, now: float) -> None:
        """Time out unmap requests, retry busy segments, and refuse one overdue request for space."""
        for segment, cell in list(self._wanted.items()):
            if cell.wanted and cell.mappers and now - cell.asked_s >= UNMAP_TIMEOUT_S:
                self._back_off(segment, cell, now)
        # Grant before asking about busy segments again, because no request is granted beyond the capacity while such
        # questions are open. With hundreds of segments, some are due to be asked about at every poll.
        self._grant(now)
        self._spill_as_needed(now)
        self._grant(now)
        if any(cell.writing for cell in self._wanted.values()):
            self._refuse_if_disk_hangs(now)
            return
        new_wait_s = FULL_WAIT_S if self._disk_error or self._quota_error else NEW_WAIT_S
        overdue = [
            (number, waiter)
            for number, waiter in self._waiters.items()
            if now - max(waiter.since, self._progress_s) >= (new_wait_s if waiter.peer else FULL_WAIT_S)
        ]
        if overdue:
            # Refuse one request at a time, because the refused process may then release the memory that other requests
            # are waiting for. For the same reason, prefer a process that has segments mapped.
            number, waiter = next((request for request in overdue if self._maps_segments(*request)), overdue[0])
            del self._waiters[number]
            self._progress_s = max(self._progress_s, now - FULL_WAIT_S + REFUSE_S)
            why = self._disk_error or self._quota_error
            waiter.then(SPILL if why else FULL, why)

    def _refuse_if_disk_hangs(self, now: float) -> None:
        """Refuse the waiting requests if even a very slow disk would have freed some memory by now."""
        first = next(iter(self._waiters.values()), None)
        waited_s = 0.0 if first is None else now - max(first.since, self._progress_s)
        if waited_s < DISK_HANGS_S:
            return
        nbytes = max(cell.nbytes for cell in self._cells.values() if cell.writing or cell.state is READING)
        if waited_s >= DISK_HANGS_S + nbytes / SLOW_DISK_BYTES_PER_S:
            for number in list(self._waiters):
                if (waiter := self._waiters.pop(number, None)) is not None:
                    waiter.then(SPILL, f"the spill directory has not completed a write for {waited_s:.0f} s")

    def _maps_segments(self, number: int, waiter: _Waiter) -> bool:
        """Return whether the process behind a request for space has any segments mapped.

        Such segments are in use, because the process has already been asked to unmap all that it can.
        """
        peers = [waiter.peer] if waiter.peer else []
        peers += [peer for cell in self._cells.values() if cell.request == number for peer, _ in cell.opens]
        return any(peer in cell.mappers for peer in peers for cell in self._resident.values())

    @property
    def spilled(self) -> int:
        """The number of segments that are not in memory."""
        return len(self._cells) - len(self._resident)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert self.disk_bytes == sum(cell.on_disk for cell in self._cells.values()) >= 0
        for segment, cell in self._cells.items():
            is_resident = cell.state is RESIDENT and not cell.dropped
            assert is_resident == (segment in self._resident)
            assert (
                not is_resident or cell.wanted or cell.held or (segment in self._candidates) != (segment in self._busy)
            )
            assert (segment in self._wanted) == (cell.wanted or cell.writing)
            assert cell.state is RESIDENT or not (cell.mappers or cell.wanted)
            assert not cell.opens or cell.state is READING
            assert cell.has_file or cell.state in (RESIDENT, LOST)
