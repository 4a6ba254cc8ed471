"""Spilling: which segments go to disk, which processes must unmap them first, and which requests wait for space.

A segment keeps its ID while its bytes lie on disk, so every place that was told stays right; opening it waits until it
is back. It goes only when no process has it mapped: a producer that kept its mapping would write the next object into
pages that readers no longer see. The node chooses the coldest segments and asks the processes that map them. A process
with live views of a segment answers that it is busy. A sealed segment never changes: its file stays good while it is in
memory again.

Also the ledger of the store: what is booked, and the requests that did not fit, in order. _runtime/store/spill_files.py
moves the bytes.

Source: spilling above a share of the store is Ray's object_spilling_threshold.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import field
from math import inf

from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.store import FULL, GONE, SPILL

SPILL_ABOVE = 0.8  # of the store: from here on cold segments go, so that the next request finds room
PLENTY_BELOW = 0.7  # of the store: up to here, clients get segments ahead of their need
FULL_WAIT_S = 1.0  # a request that does not fit is refused when nothing has been freed for so long
NEW_WAIT_S = 10.0  # ... and a new segment after this time, if there is room on disk: one over the books is about to go
REFUSE_S = 0.1  # ... and the next one so long after that
ASK_S = 0.3  # a process that does not answer for so long is not waited for; its answer counts whenever it comes
BUSY_S = 0.25  # a segment in use is asked for again after this time; if no request waits for room, ever more rarely
BUSY_MAX_S = 60.0
TROUBLE_S = 0.5  # after an error of the disk nothing is written for so long
LOOK_S = 0.05
WANTED_MAX = 256  # segments on their way to disk at once
# For each busy segment beyond WANTED_MAX, the pause between two rounds of asking for them. A round takes less.
ROUND_S = 1e-4

RESIDENT, SPILLED, READING, LOST = "resident", "spilled", "reading", "lost"

Then = Callable[[str, str], None]  # called with ("", "") when it may go on, else with why not, and a text


@dataclass(slots=True)
class AskUnmap:
    """Ask a process to unmap these segments; it answers `closed` or `busy` for each."""

    peer: PeerID
    segments: list[int]


@dataclass(slots=True)
class WriteOut:
    """Write the first `nbytes` of a segment to a file; `wrote` hears of the end."""

    segment: int
    nbytes: int


@dataclass(slots=True)
class Evict:
    """The file has it all: let go of a segment's memory."""

    segment: int


@dataclass(slots=True)
class ReadBack:
    """Fill a new segment of the same id from its file; `restored` hears of the end."""

    segment: int
    nbytes: int


@dataclass(slots=True)
class DropFile:
    """This file is not needed any longer."""

    segment: int


Order = AskUnmap | WriteOut | Evict | ReadBack | DropFile


@dataclass(slots=True)
class SegmentState:
    """One segment."""

    size: int
    nbytes: int  # of them hold an object; all, as long as that is not known
    mappers: dict[PeerID, bool] = field(default_factory=dict)
    state: str = RESIDENT
    held: int = 0  # it is being filled, or its node needs it here
    wanted: bool = False  # chosen to go
    asked_s: float = 0.0
    writing: bool = False
    dropped: bool = False  # while it was being written or read
    on_disk: int = 0  # bytes booked for its file
    filed: bool = False  # the file is complete
    busy_until: float = 0.0
    busy_s: float = BUSY_S
    opens: list[tuple[PeerID, Then]] = field(default_factory=list)  # processes that wait until it is back
    request: int = 0  # for room to come back to
    why_lost: str = ""

    def due_s(self, *, is_waiting: bool) -> float:
        """Return when it may be asked for again, which is sooner if a request is waiting for room."""
        return min(self.busy_until, self.asked_s + BUSY_S) if is_waiting else self.busy_until


@dataclass(slots=True)
class _Waiter:
    nbytes: int
    since: float
    peer: PeerID
    then: Then
    copies: bool = False  # a copy will do, so it need not wait for what is in use


class Spilling:
    """The ledger of one node's store, and what of it lies on disk.

    Args:
        capacity_bytes: how much may be booked.
        disk_bytes_max: how much may lie on disk; 0: nothing is spilled, and what does not fit is refused at once.
        orders: where what is to be done is appended, in order.

    Attributes:
        wants_trim: a request waits for room, or was refused, since `trimmed` was called.
    """

    def __init__(self, capacity_bytes: int, disk_bytes_max: int, orders: list[Order]) -> None:
        self.capacity_bytes = capacity_bytes
        self.disk_bytes_max = disk_bytes_max
        self.used_bytes = 0
        self.disk_bytes = 0
        self.wants_trim = False
        self._orders = orders
        self._cells: dict[int, SegmentState] = {}  # {segment: cell}
        self._warm: dict[int, SegmentState] = {}  # {segment: cell} in memory
        self._candidates: OrderedDict[int, SegmentState] = OrderedDict()  # those that may be chosen, the coldest first
        self._redundant: OrderedDict[int, SegmentState] = OrderedDict()  # those that may have a file too
        self._busy: dict[int, SegmentState] = {}  # those that were in use when they were last asked for
        self._busy_due_s = self._busy_due_if_waiting_s = inf  # when the first of these may be asked for again
        self._round_s = 0.0  # the next round of asking for them starts no earlier
        self._wanted: dict[int, SegmentState] = {}  # {segment: cell} chosen to go, or being written
        self._waiters: dict[int, _Waiter] = {}  # {number: request}, the oldest first
        self._numbers = 0
        self._progress_s = 0.0
        self._trouble = ""  # what the disk said last, until something could be written
        self._quota = ""  # why nothing more may be written
        self._trouble_until = 0.0
        self._again_s: float | None = None  # when one that was busy may be asked again

    # The ledger.

    @property
    def can_spill(self) -> bool:
        """Whether there is room on disk, as far as is known."""
        return bool(self.disk_bytes_max) and not (self._trouble or self._quota)

    def has_plenty(self, nbytes: int) -> bool:
        """Return whether `nbytes` more would leave the store well below the level at which it spills."""
        return self.used_bytes + nbytes <= self.capacity_bytes * PLENTY_BELOW

    def trimmed(self) -> None:
        """Processes were just asked to free memory."""
        self.wants_trim = False

    def reserve(self, nbytes: int, now: float) -> bool:
        """Book bytes that are no segment's; returns whether they fit. More may be booked while segments can spill."""
        if self.used_bytes + nbytes > self.capacity_bytes:
            self.wants_trim = True
            if not self._may_go(now):
                return False
        self.used_bytes += nbytes
        self._press(now)
        return True

    def _may_go(self, now: float) -> bool:
        if not self.disk_bytes_max or now < self._trouble_until:
            return False
        return not self._all_in_use(now)

    def release(self, nbytes: int, now: float) -> None:
        """Undo a `reserve`."""
        assert nbytes <= self.used_bytes, "more released than reserved"
        self._freed(nbytes, now)

    def room(self, nbytes: int, peer: PeerID, now: float, then: Then, *, copies: bool = False) -> int:
        """Have `then` called when `nbytes` fit, or when they will not: at once, or later.

        Returns the number under which to `withdraw` the request, 0 if it was answered. `peer` is b"" for a segment
        that comes back from disk; with `copies` it is refused as soon as all in memory is in use.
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
        self._press(now)
        self._grant(now)
        return number if number in self._waiters else 0

    def withdraw(self, number: int) -> None:
        """A request for room is not needed any longer."""
        self._waiters.pop(number, None)

    def _freed(self, nbytes: int, now: float) -> None:
        self.used_bytes -= nbytes
        self._progress_s = now
        self._grant(now)

    def _grant(self, now: float) -> None:
        """Grant the requests that fit, in the order they came."""
        while self._waiters:
            number, waiter = next(iter(self._waiters.items()))
            if self.used_bytes + waiter.nbytes <= self.capacity_bytes or self._runs_over(waiter, now):
                self._progress_s = now
                why = ""
            elif waiter.copies and self._all_in_use(now):
                why = FULL
            else:
                return
            del self._waiters[number]
            waiter.then(why, "")

    def _runs_over(self, waiter: _Waiter, now: float) -> bool:
        """Return whether the books run over by this request: else nothing could ever move."""
        if self.used_bytes > self.capacity_bytes:
            return False
        if self._trouble or self._quota:
            return not waiter.peer  # it frees its room on disk
        return bool(waiter.peer) and self._all_in_use(now)  # a new one goes to disk next, as no process reads it

    def _all_in_use(self, now: float) -> bool:
        """Return whether processes have just said so of each segment in memory."""
        if self._wanted or self._next_round_s(is_waiting=False) <= now:
            return False
        return not any(not cell.held and cell.busy_until <= now for cell in self._candidates.values())

    # Segments.

    def add(self, segment: int, size: int, mappers: list[PeerID], now: float, *, held: bool = False) -> None:
        """Book a segment for which there is room, mapped by these; `held` until `unhold`."""
        assert segment not in self._cells
        cell = SegmentState(size, size, dict.fromkeys(mappers, True), held=int(held))
        self._cells[segment] = self._warm[segment] = self._candidates[segment] = cell
        self.used_bytes += size
        self._press(now)

    def state(self, segment: int) -> str:
        """Return where a segment's bytes are; "" if it is not known."""
        cell = self._cells.get(segment)
        return "" if cell is None else cell.state

    def reusable(self, segment: int, peer: PeerID) -> bool:
        """Whether that process may write the segment again: it is here, mapped by it, and was not chosen to go."""
        cell = self._cells.get(segment)
        return cell is not None and cell.state == RESIDENT and peer in cell.mappers and not cell.wanted

    def hold(self, segment: int) -> None:
        """Keep a segment in memory until `unhold`."""
        cell = self._cells[segment]
        cell.held += 1
        self._keep(segment, cell)

    def unhold(self, segment: int, now: float) -> None:
        """Undo a `hold`. A segment that is gone is no error."""
        cell = self._cells.get(segment)
        if cell is not None and cell.held:
            cell.held -= 1
            self._nominate(segment, cell)
            self._press(now)

    def open(self, segment: int, peer: PeerID, now: float, then: Then, *, copies: bool = False) -> None:
        """A process wants to map a segment, b"" only to read it: `then` is called once it is here, or with why not.

        With `copies` it would also take a copy of its own: FULL is said at once if the segment, mapped by one process
        more, could not make room for others.
        """
        cell = self._cells.get(segment)
        if cell is None or cell.dropped:
            then(GONE, "the node released it, or never had it")
        elif cell.state == LOST:
            then(GONE, cell.why_lost)
        elif cell.state == RESIDENT and copies and self.used_bytes > self.capacity_bytes:
            then(FULL, "")
        elif cell.state == RESIDENT:
            self._keep(segment, cell)
            if peer:
                cell.mappers[peer] = True
            self._candidates.move_to_end(segment)
            then("", "")
        else:
            cell.opens.append((peer, then))
            if cell.state == SPILLED:
                cell.state = READING
                cell.request = self.room(
                    cell.size, b"", now, lambda why, text: self._read(segment, cell, why, text), copies=copies
                )
            elif cell.request and not copies:
                self._waiters[cell.request].copies = False

    def _keep(self, segment: int, cell: SegmentState) -> None:
        """A segment that was chosen to go stays after all; what is being written is kept as a file, too."""
        cell.wanted = False
        self._nominate(segment, cell)
        if not cell.writing:
            self._wanted.pop(segment, None)
            if not cell.filed:
                self.disk_bytes -= cell.on_disk
                cell.on_disk = 0

    def _nominate(self, segment: int, cell: SegmentState) -> None:
        if segment in self._warm:
            if cell.filed:
                self._redundant[segment] = cell
            self._busy.pop(segment, None)
            self._candidates[segment] = cell

    def _leave_memory(self, segment: int) -> None:
        for table in (self._warm, self._candidates, self._busy, self._redundant):
            table.pop(segment, None)

    def _read(self, segment: int, cell: SegmentState, why: str, text: str) -> None:
        cell.request = 0
        if why:
            cell.state = SPILLED
            self._answer(cell, why, text)
        else:
            self.used_bytes += cell.size
            self._orders.append(ReadBack(segment, cell.nbytes))

    @staticmethod
    def _answer(cell: SegmentState, why: str, text: str) -> None:
        opens, cell.opens = cell.opens, []
        for peer, then in opens:
            if peer and not why:
                cell.mappers[peer] = True
            then(why, text)

    def restored(self, segment: int, error: str, now: float, *, damaged: bool = True) -> None:
        """A ReadBack is over; `state` says what came of it.

        Args:
            error: why it failed, or "".
            damaged: the file will never give it; else there was no memory for it.
        """
        cell = self._cells[segment]
        if cell.dropped:
            self._forget(segment, cell)
            self._freed(cell.size, now)
        elif not error:
            cell.state = RESIDENT
            if not cell.opens or not all(peer for peer, _ in cell.opens):
                # A reader without a mapping will ask for the next piece. And a segment never goes within the call that
                # brings it.
                cell.asked_s, cell.busy_until = now, now + BUSY_S
            if self._trouble:
                self._drop_file(segment, cell)
            self._warm[segment] = cell
            self._nominate(segment, cell)
            self._answer(cell, "", "")
            self._press(now)
        elif damaged:
            cell.state, cell.why_lost = LOST, error
            self._drop_file(segment, cell)
            self._answer(cell, GONE, error)
            self._freed(cell.size, now)
        else:
            cell.state = SPILLED
            self._answer(cell, FULL, error)
            self._freed(cell.size, now)

    def closed(self, peer: PeerID, segment: int, nbytes: int, now: float) -> None:
        """A process has no mapping of a segment any more. Its producer says how many bytes of it hold something."""
        cell = self._cells.get(segment)
        if cell is not None:
            cell.mappers.pop(peer, None)
            cell.busy_s = BUSY_S
            if 0 < nbytes <= cell.size:
                cell.nbytes = nbytes
            self._go(segment, cell, now)

    def busy(self, peer: PeerID, segment: int, now: float) -> None:
        """A process cannot unmap a segment: it has views of it, or is still writing it."""
        cell = self._cells.get(segment)
        if cell is not None and cell.wanted and peer in cell.mappers:
            self._put_off(segment, cell, now)
            self._press(now)

    def _put_off(self, segment: int, cell: SegmentState, now: float) -> None:
        self._keep(segment, cell)
        cell.asked_s, cell.busy_until = now, now + cell.busy_s
        self._note_busy(segment, self._candidates.pop(segment))
        cell.busy_s = min(2 * cell.busy_s, BUSY_MAX_S)

    def process_gone(self, peer: PeerID, now: float) -> None:
        """A process is gone, with all its mappings and requests."""
        for number in [number for number, waiter in self._waiters.items() if waiter.peer == peer]:
            del self._waiters[number]
        for segment, cell in list(self._warm.items()):
            if cell.mappers.pop(peer, False):
                self._go(segment, cell, now)
        for cell in self._cells.values():
            if cell.opens and any(who == peer for who, _ in cell.opens):
                cell.opens = [(who, then) for who, then in cell.opens if who != peer]
                if cell.request and not cell.opens:
                    self.withdraw(cell.request)
                    cell.request, cell.state = 0, SPILLED
        self._grant(now)

    def drop(self, segment: int, now: float) -> bool:
        """A segment is gone. Returns whether its memory and its file may go at once, or when `state` says so."""
        cell = self._cells[segment]
        if cell.request:
            self.withdraw(cell.request)
            cell.request, cell.state = 0, SPILLED
        self._answer(cell, GONE, "the node released it")
        if cell.writing or cell.state == READING:
            cell.dropped, cell.wanted = True, False
            self._leave_memory(segment)
            return False
        self._forget(segment, cell)
        if cell.state == RESIDENT:
            self._freed(cell.size, now)
        return True

    def _forget(self, segment: int, cell: SegmentState) -> None:
        self.disk_bytes -= cell.on_disk
        del self._cells[segment]
        self._leave_memory(segment)
        self._wanted.pop(segment, None)

    def _drop_file(self, segment: int, cell: SegmentState) -> None:
        self.disk_bytes -= cell.on_disk
        cell.on_disk, cell.filed = 0, False
        self._orders.append(DropFile(segment))

    # Which segments go.

    def _press(self, now: float) -> None:
        """Choose the coldest segments, as many as must go, and ask the processes that map them."""
        self._again_s = None
        if not self.disk_bytes_max or len(self._wanted) > WANTED_MAX // 2:
            return
        waiting = sum(waiter.nbytes for waiter in self._waiters.values())
        need = self.used_bytes - int(self.capacity_bytes * SPILL_ABOVE)
        need = max(need, self.used_bytes + waiting - self.capacity_bytes if waiting else 0)
        need -= sum(cell.size for cell in self._wanted.values() if cell.wanted)
        if need <= 0:
            return
        if now < self._trouble_until:
            self._again_s = self._trouble_until
            return
        self._quota = ""
        asked: dict[PeerID, list[int]] = {}
        chosen = []
        is_waiting = waiting > 0
        self._review_busy(now, is_waiting=is_waiting)
        while self._candidates and need > 0 and len(self._wanted) < WANTED_MAX:
            segment, cell = next(iter(self._candidates.items()))
            if now < cell.due_s(is_waiting=is_waiting):
                self._note_busy(segment, cell)
            elif not (cell.wanted or cell.held):
                if not cell.on_disk and not self._book_disk(cell):
                    break
                cell.wanted, cell.asked_s = True, now
                self._wanted[segment] = cell
                for peer in cell.mappers:
                    asked.setdefault(peer, []).append(segment)
                chosen.append((segment, cell))
                need -= cell.size
            del self._candidates[segment]
        if need > 0 and len(self._wanted) >= WANTED_MAX:  # they may all go at once, if their files exist
            self._again_s = now
        elif need > 0 and self._busy:
            self._again_s = self._next_round_s(is_waiting=is_waiting)
        self._orders += [AskUnmap(peer, segments) for peer, segments in asked.items()]
        for segment, cell in chosen:
            self._go(segment, cell, now)

    def _note_busy(self, segment: int, cell: SegmentState) -> None:
        self._busy[segment] = cell
        self._busy_due_s = min(self._busy_due_s, cell.due_s(is_waiting=False))
        self._busy_due_if_waiting_s = min(self._busy_due_if_waiting_s, cell.due_s(is_waiting=True))

    def _next_round_s(self, *, is_waiting: bool) -> float:
        """Return when to go through the busy segments again."""
        due_s = self._busy_due_if_waiting_s if is_waiting else self._busy_due_s
        return max(due_s, self._round_s) if self._busy else inf

    def _review_busy(self, now: float, *, is_waiting: bool) -> None:
        """Make the busy segments that are due candidates again."""
        if now < self._next_round_s(is_waiting=is_waiting):
            return
        busy, self._busy = self._busy, {}
        self._round_s = now + ROUND_S * (len(busy) - WANTED_MAX)
        self._busy_due_s = self._busy_due_if_waiting_s = inf
        for segment, cell in busy.items():
            if cell.due_s(is_waiting=is_waiting) <= now:
                self._candidates[segment] = cell
                self._candidates.move_to_end(segment, last=bool(cell.mappers))  # the others are probably still in use
            else:
                self._note_busy(segment, cell)

    def _book_disk(self, cell: SegmentState) -> bool:
        """Book room on disk for a segment; files of those that are in memory again make place."""
        while self._redundant and self.disk_bytes + cell.nbytes > self.disk_bytes_max:
            segment, other = self._redundant.popitem(last=False)
            if other.filed and not other.wanted:
                self._drop_file(segment, other)
        if self.disk_bytes + cell.nbytes > self.disk_bytes_max:
            self._quota = f"{self.disk_bytes:,} of {self.disk_bytes_max:,} bytes of spill_bytes_max are in use"
            return False
        cell.on_disk = cell.nbytes
        self.disk_bytes += cell.nbytes
        return True

    def _go(self, segment: int, cell: SegmentState, now: float) -> None:
        """A chosen segment that is mapped nowhere is written, or goes at once if its file is there."""
        if not cell.wanted or cell.mappers or cell.writing or cell.held:
            return
        if cell.filed:
            cell.wanted, cell.state = False, SPILLED
            del self._wanted[segment]
            self._leave_memory(segment)
            self._orders.append(Evict(segment))
            self._freed(cell.size, now)
        else:
            cell.writing = True
            self._orders.append(WriteOut(segment, cell.nbytes))

    def wrote(self, segment: int, file_bytes: int, error: str, now: float) -> None:
        """A WriteOut is over: the file takes so many bytes, or there is none, and `error` says why."""
        cell = self._cells[segment]
        cell.writing = False
        if cell.dropped:
            self._forget(segment, cell)
            self._freed(cell.size, now)
            return
        if error:
            self._trouble, self._trouble_until = error, now + TROUBLE_S
            for other, warm in self._warm.items():
                if warm.filed and not warm.wanted:
                    self._drop_file(other, warm)
            self._put_off(segment, cell, now)
            self._press(now)
            return
        self._trouble = ""
        cell.filed = True
        self.disk_bytes += file_bytes - cell.on_disk
        cell.on_disk = file_bytes
        if cell.wanted and not cell.mappers:
            self._go(segment, cell, now)
        elif not cell.wanted:
            self._keep(segment, cell)
        if len(self._wanted) == WANTED_MAX // 2:
            self._press(now)

    # Time.

    def due(self, now: float) -> float | None:
        """Return when to call `look`, if nothing happens before."""
        if self._waiters or self._wanted:
            return now + LOOK_S
        return self._again_s

    def look(self, now: float) -> None:
        """Give up on processes that do not answer, ask busy ones again, refuse a request that has waited in vain."""
        for segment, cell in list(self._wanted.items()):
            if cell.wanted and cell.mappers and now - cell.asked_s >= ASK_S:
                self._put_off(segment, cell, now)
        self._press(now)
        self._grant(now)
        if any(cell.writing for cell in self._wanted.values()):
            return
        new_wait_s = FULL_WAIT_S if self._trouble or self._quota else NEW_WAIT_S
        overdue = [
            (number, waiter)
            for number, waiter in self._waiters.items()
            if now - max(waiter.since, self._progress_s) >= (new_wait_s if waiter.peer else FULL_WAIT_S)
        ]
        if overdue:
            # One at a time: the refused process may let go of what others wait for. So first one that has something.
            number, waiter = next((one for one in overdue if self._has_some(*one)), overdue[0])
            del self._waiters[number]
            self._progress_s = max(self._progress_s, now - FULL_WAIT_S + REFUSE_S)
            why = self._trouble or self._quota
            waiter.then(SPILL if why else FULL, why)

    def _has_some(self, number: int, waiter: _Waiter) -> bool:
        """Whether a process that waits for room maps segments. It uses them, as all processes were asked to unmap."""
        peers = [waiter.peer] if waiter.peer else []
        peers += [peer for cell in self._cells.values() if cell.request == number for peer, _ in cell.opens]
        return any(peer in cell.mappers for peer in peers for cell in self._warm.values())

    @property
    def spilled(self) -> int:
        """How many segments lie on disk only."""
        return len(self._cells) - len(self._warm)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert self.disk_bytes == sum(cell.on_disk for cell in self._cells.values()) >= 0
        for segment, cell in self._cells.items():
            here = cell.state == RESIDENT and not cell.dropped
            assert here == (segment in self._warm)
            assert not here or cell.wanted or cell.held or (segment in self._candidates) != (segment in self._busy)
            assert (segment in self._wanted) == (cell.wanted or cell.writing)
            assert cell.state == RESIDENT or not (cell.mappers or cell.wanted)
            assert not cell.opens or cell.state == READING
            assert cell.filed or cell.state in (RESIDENT, LOST)
