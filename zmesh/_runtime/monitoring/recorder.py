"""The flight recorder of each worker: what it ran, how long that took, and what failed. Its node can always read it.

A worker writes into its own part of one file in memory, and nothing is sent. So a record costs a fraction of a
microsecond, can be read while a task holds the GIL, and outlives the worker. Each part has a fixed size:

    head       how much was written, whose actor this is, how many runs took how long
    counters   of the first COUNTED functions, then of all others together: runs by outcome, seconds
    names      of functions
    runs       a ring; see zmesh/_wire/runs.py
    failures   one of each kind, with its traceback: the same function, class of the exception and line
    texts      a ring of the tracebacks of single runs
    series     what the user counts: see zmesh/_wire/series.py

Pages that nothing was written to take no memory.
"""

import mmap
import os
import struct
import weakref
from bisect import bisect_right
from collections.abc import Callable
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.tasks.execution import Running
from zmesh._runtime.values.task_errors import told_error
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import CANCELLED, ERROR, LOST, RETRYABLE
from zmesh._wire.messages import FAILED as RAISED
from zmesh._wire.runs import CANCELLED as CANCELLED_RUN
from zmesh._wire.runs import ENDED_AT, ENDED_OFFSET, FAILED, FINISHED, RUN, RUN_BYTES
from zmesh._wire.series import SERIES_BYTES, TABLE_BYTES, read_series

SHORT_S, BURST_S = 0.001, 0.1  # runs that are shorter become one, which spans no more than that
STREAK = 16  # but the first of them stay as they are: after ten calls there should be ten runs
DURATIONS_S = (0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 1800.0, 3600.0)  # bounds of the histogram

RUNS_MAX = 4096
NAMES_MAX, NAME_BYTES = 512, 128
COUNTED = 127
FAILURES_MAX, FAILURE_BYTES = 16, 4096
TEXTS_BYTES, TEXT_BYTES_MAX = 64 * 1024, 4000

_HEAD_BYTES = 256
_WRITTEN, _COUNTED, _CHANGES, _NAMES, _TEXTS = range(5)  # cells of 8 bytes in the head
_JOB, _ACTOR, _HISTOGRAM = 48, 64, 96  # offsets: PeerID; owner and seq of the task that is the actor; 13 cells
_COUNTER = struct.Struct("=QQQQdd")  # runs, failed, cancelled, died, seconds, longest
_FAILURE = struct.Struct("=QddQ16sHH")  # count, first, last, seq and owner of the last, function, bytes of text
_COUNTERS_AT = _HEAD_BYTES
_NAMES_AT = 8192
_RUNS_AT = _NAMES_AT + NAMES_MAX * NAME_BYTES
_FAILURES_AT = _RUNS_AT + RUNS_MAX * RUN_BYTES
_TEXTS_AT = _FAILURES_AT + FAILURES_MAX * FAILURE_BYTES
_SERIES_AT = _TEXTS_AT + TEXTS_BYTES
RECORDER_BYTES = -(-(_SERIES_AT + TABLE_BYTES) // mmap.PAGESIZE) * mmap.PAGESIZE  # a mapping begins at a page
_SERIES_READ = 16  # at once
_LENGTH = struct.Struct("=I")
_LOOK_RUNS = 128  # read at once, from the newest: mostly that is all that is new
_READ_TRIES = 100

Record = Callable[[Running, int, Any, float], None]


class Recorders:
    """The file of one node, with a part for each slot. Made before the forkserver is forked, which hands it on."""

    def __init__(self, fd: int | None = None) -> None:
        self._fd = _system.memory_file("zmesh-recorders") if fd is None else fd
        weakref.finalize(self, os.close, self._fd)
        self._bytes = 0
        self._parts: dict[int, mmap.mmap] = {}  # {slot: part that this process writes}

    def fileno(self) -> int:
        """Return the descriptor of the file."""
        return self._fd

    def begin(self, slot: int) -> None:
        """Make an empty part for the next worker in this slot. Node only, before the worker is forked."""
        start, end = slot * RECORDER_BYTES, (slot + 1) * RECORDER_BYTES
        if end > self._bytes:
            os.ftruncate(self._fd, end)
            self._bytes = end
        else:  # also if it has no run: a worker may have counted in its first task, and died there
            with mmap.mmap(self._fd, RECORDER_BYTES, offset=start) as part:
                if not _system.free_pages(part):
                    part[:] = bytes(RECORDER_BYTES)

    def writer(self, slot: int) -> "Recorder":
        """Return what the worker in this slot writes with. In the worker's process."""
        if slot not in self._parts:  # else an earlier worker in this process had it: see zmesh/_runtime/local/
            self._parts[slot] = mmap.mmap(self._fd, RECORDER_BYTES, offset=slot * RECORDER_BYTES)
        return Recorder(self._parts[slot])

    def reader(self, slot: int) -> "Recording":
        """Return what the worker in this slot has written and still writes. Node only."""
        fd, start = self._fd, slot * RECORDER_BYTES
        return Recording(lambda at, size: os.pread(fd, size, start + at))


class Recorder:
    """What one worker writes with. One thread at a time: the callers hold the lock of its core."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        view = memoryview(memory)
        self._numbers, self._times = view.cast("Q"), view.cast("d")
        self._functions: dict[str, int] = {}
        self._kinds: dict[tuple[int, str, str], int] = {}  # {(function, class, line): its failure}
        self.record = self._recording()

    @property
    def series(self) -> memoryview:
        """The memory for what the user counts."""
        return memoryview(self._memory)[_SERIES_AT : _SERIES_AT + TABLE_BYTES]

    def belongs(self, job: PeerID) -> None:
        """Note for which program this worker works."""
        self._memory[_JOB : _JOB + len(job)] = job

    def became_actor(self, creation: Running) -> None:
        """Note that what follows are calls of the actor that this task is."""
        self._memory[_ACTOR : _ACTOR + 16] = creation.victim
        self._numbers[(_ACTOR + 16) // 8] = creation.seq

    def _recording(self) -> Record:
        """Return the function that writes down a run: (the run, status and value of its outcome, now).

        Most runs that cost anything here are as short as the one before, and of the same function: then three numbers
        change. A closure is a third faster than a method.
        """
        memory, numbers, times = self._memory, self._numbers, self._times
        functions, pack = self._functions, RUN.pack_into
        last: Any = None  # the function of the last entry, if it may grow
        before: Any = None  # that of the last entry; `streak` others of it came just before that
        until = busy = 0.0
        count = written = cell = function = streak = 0

        def record(running: Running, status: int, value: Any, now: float) -> None:
            nonlocal last, until, busy, count, written, cell, function, streak, before
            started = running.started
            took = now - started
            spec = running.spec
            if spec is last and took < SHORT_S and now < until and status not in _BAD:
                count += 1
                busy += took
                times[cell] = now
                times[cell + 1] = busy
                numbers[cell + 2] = count
                return
            if status == LOST:  # it did not start
                return
            if last is not None:
                add(function, FINISHED, count, busy, written)
            outcome = _BAD.get(status, FINISHED)
            function = functions.get(spec.name, -1)
            if "actor" in spec.options:  # an actor was made, or not
                function = self._new_function(f"{spec.name}.__init__")
            elif function < 0:
                function = self._new_function(spec.name)
            text = self._fail(running, function, status, value, now) if outcome == FAILED else 0
            at = _RUNS_AT + written % RUNS_MAX * RUN_BYTES
            attempt = min(running.attempt, 0xFFFF)
            pack(memory, at, running.victim, running.seq, started, now, took, 1, text, function, attempt, outcome, 0, 0)
            written += 1
            numbers[_WRITTEN] = written
            streak = streak + 1 if spec is before else 0
            before = spec
            if streak >= STREAK and took < SHORT_S and outcome == FINISHED:
                last, until = spec, started + BURST_S
                cell, count, busy = at // 8 + 4, 1, took
            else:
                last = None
                add(function, outcome, 1, took, written)

        def add(function: int, outcome: int, count: int, busy: float, written: int) -> None:
            """Add the last entry, which no longer grows, to the counters. A reader sees all of that or nothing."""
            cell = _COUNTERS_AT // 8 + min(function, COUNTED) * _COUNTER.size // 8
            mean = busy / count
            numbers[_CHANGES] += 1
            numbers[cell] += count
            if outcome:
                numbers[cell + outcome] += 1
            times[cell + 4] += busy
            if mean > times[cell + 5]:
                times[cell + 5] = mean
            numbers[_HISTOGRAM // 8 + (bisect_right(DURATIONS_S, mean) if mean >= SHORT_S else 0)] += count
            numbers[_COUNTED] = written
            numbers[_CHANGES] += 1

        return record

    def _new_function(self, name: str) -> int:
        """Return a number for a function. Those beyond NAMES_MAX share the last."""
        number = min(len(self._functions), NAMES_MAX - 1)
        if number < NAMES_MAX - 1:  # names that are made up at random must not fill the memory
            self._functions[name] = number
        else:
            name = "others"
        at = _NAMES_AT + number * NAME_BYTES
        self._memory[at : at + NAME_BYTES] = _clip(name, NAME_BYTES - 1).ljust(NAME_BYTES, b"\0")
        self._numbers[_NAMES] = number + 1
        return number

    # Failures.

    def _fail(self, running: Running, function: int, status: int, value: Any, now: float) -> int:
        """Write down an error; returns where its text is, counted from 1."""
        kind, traceback, given = (value[0], value[1], "") if status == ERROR else told_error(value)
        where = last_line(traceback)
        text = _clip(f"{kind}\0{where}\0{given}\0", TEXT_BYTES_MAX // 2)
        text += _tail(traceback, TEXT_BYTES_MAX - len(text))
        self._note_kind(running, (function, kind, where), text, now)
        written = self._numbers[_TEXTS]
        size = _LENGTH.size + len(text)
        if written % TEXTS_BYTES + size > TEXTS_BYTES:
            written += TEXTS_BYTES - written % TEXTS_BYTES  # it lies in one piece
        at = _TEXTS_AT + written % TEXTS_BYTES
        self._numbers[_TEXTS] = written + size
        self._memory[at : at + size] = _LENGTH.pack(len(text)) + text
        return (written + 1) & 0xFFFFFFFF

    def _note_kind(self, running: Running, key: tuple[int, str, str], text: bytes, now: float) -> None:
        number = self._kinds.get(key)
        count, first = 0, now
        if number is not None:
            count, first, *_ = _FAILURE.unpack_from(self._memory, _FAILURES_AT + number * FAILURE_BYTES)
            del self._kinds[key]  # it becomes the newest
        elif len(self._kinds) < FAILURES_MAX:
            number = len(self._kinds)
        else:
            number = self._kinds.pop(next(iter(self._kinds)))
        self._kinds[key] = number
        at = _FAILURES_AT + number * FAILURE_BYTES
        self._numbers[at // 8] = 0  # a reader passes it by
        _FAILURE.pack_into(self._memory, at, 0, first, now, running.seq, running.victim, key[0], len(text))
        self._memory[at + _FAILURE.size : at + _FAILURE.size + len(text)] = text
        self._numbers[at // 8] = count + 1


_BAD = {RAISED: FAILED, RETRYABLE: FAILED, ERROR: FAILED, CANCELLED: CANCELLED_RUN, LOST: FINISHED}


@dataclass(slots=True)
class Counter:
    """What became of the runs of one function. Seconds are in user code, `longest` is the mean of merged ones."""

    runs: int = 0
    failed: int = 0
    cancelled: int = 0
    died: int = 0
    seconds: float = 0.0
    longest_s: float = 0.0


@dataclass(slots=True)
class Failure:
    """Errors of one kind. `text`: class, file:line, arguments and traceback, with zeros between."""

    count: int
    first_s: float
    last_s: float
    seq: int  # of the last
    owner: PeerID
    function: str
    text: str


class Recording:
    """Reads what one worker has written, at any moment, also after its end.

    Args:
        read: returns bytes of its part: (offset, size).
    """

    def __init__(self, read: Callable[[int, int], bytes]) -> None:
        self._read = read

    def kept(self) -> "Recording":
        """Return a copy that stays when the memory is used again. It has no more than was written."""
        written, names = self._cell(_WRITTEN), self._cell(_NAMES)
        pieces = [(0, self._read(0, _NAMES_AT + names * NAME_BYTES))]
        pieces.append((_RUNS_AT, self._read(_RUNS_AT, min(written, RUNS_MAX) * RUN_BYTES)))
        if self._cell(_TEXTS):
            pieces.append((_FAILURES_AT, self._read(_FAILURES_AT, _SERIES_AT - _FAILURES_AT)))
        pieces.append((_SERIES_AT, self._series()))

        def read(at: int, size: int) -> bytes:
            found = next((data[at - start : at - start + size] for start, data in reversed(pieces) if start <= at), b"")
            return found.ljust(size, b"\0")

        return Recording(read)

    def _cell(self, number: int) -> int:
        return int.from_bytes(self._read(number * 8, 8), "little")

    @property
    def job(self) -> PeerID:
        """The program for which the worker works; 16 zeros before its first run."""
        return self._read(_JOB, 16)

    @property
    def actor(self) -> tuple[PeerID, int] | None:
        """Return (owner, seq) of the task that is the actor of this process, if it is one."""
        found = self._read(_ACTOR, 24)
        return (found[:16], int.from_bytes(found[16:], "little")) if any(found) else None

    def names(self) -> list[str]:
        """Return the names of functions, by number."""
        table = self._read(_NAMES_AT, self._cell(_NAMES) * NAME_BYTES)
        return [
            table[at : at + NAME_BYTES].rstrip(b"\0").decode(errors="replace")
            for at in range(0, len(table), NAME_BYTES)
        ]

    def runs(self, since: float) -> bytes:
        """Return the runs that ended after `since`, the oldest first. No more than RUNS_MAX are there."""
        written = self._cell(_WRITTEN)
        wanted = _LOOK_RUNS
        while True:
            count = min(wanted, written, RUNS_MAX)
            data = self._last_runs(written, count)
            if count < wanted or not data or ENDED_AT.unpack_from(data, ENDED_OFFSET)[0] <= since:
                break
            wanted *= 8
        first, end = 0, len(data) // RUN_BYTES
        while first < end:  # they are in the order in which they ended
            middle = (first + end) // 2
            if ENDED_AT.unpack_from(data, middle * RUN_BYTES + ENDED_OFFSET)[0] <= since:
                first = middle + 1
            else:
                end = middle
        return data[first * RUN_BYTES :]

    @property
    def last_s(self) -> float:
        """When the last run ended; 0.0 if there was none."""
        data = b""
        while not data:  # until the worker does not write thousands of runs in between
            written = self._cell(_WRITTEN)
            if not written:
                return 0.0
            data = self._last_runs(written, 1)
        return float(ENDED_AT.unpack_from(data, ENDED_OFFSET)[0])

    def _last_runs(self, written: int, count: int) -> bytes:
        """Read the newest runs. The worker may write meanwhile: those that it has reached are left out."""
        first, last = (written - count) % RUNS_MAX, written % RUNS_MAX
        if first < last or not count:
            data = self._read(_RUNS_AT + first * RUN_BYTES, count * RUN_BYTES)
        else:
            data = self._read(_RUNS_AT + first * RUN_BYTES, (RUNS_MAX - first) * RUN_BYTES)
            data += self._read(_RUNS_AT, last * RUN_BYTES)
        overwritten = max(0, self._cell(_WRITTEN) + 1 - RUNS_MAX - (written - count))
        return data[overwritten * RUN_BYTES :]

    def counters(self) -> tuple[dict[str, Counter], list[int]]:
        """Return {function: what became of its runs}, and how many runs were in each part of the histogram.

        If the worker writes without a pause, the last run may be counted by half.
        """
        for _ in range(_READ_TRIES):
            changes = self._cell(_CHANGES)
            head = self._read(0, _COUNTERS_AT + (COUNTED + 1) * _COUNTER.size)
            written = int.from_bytes(head[:8], "little")
            growing = self._last_runs(written, 1) if written > int.from_bytes(head[8:16], "little") else b""
            if not changes & 1 and self._cell(_CHANGES) == changes:
                break
        names = self.names()
        found = {}
        for number in range(min(len(names), COUNTED + 1)):
            counter = Counter(*_COUNTER.unpack_from(head, _COUNTERS_AT + number * _COUNTER.size))
            found[names[number] if number < COUNTED else "others"] = counter
        histogram = list(struct.unpack_from(f"={len(DURATIONS_S) + 1}Q", head, _HISTOGRAM))
        if growing:
            *_, busy, count, _, function, _, _, _, _ = RUN.unpack(growing)
            name = names[function] if function < COUNTED else "others"
            counter = found[name]
            counter.runs, counter.seconds = counter.runs + count, counter.seconds + busy
            counter.longest_s = max(counter.longest_s, busy / count)
            histogram[0] += count
        return found, histogram

    def failures(self) -> list[Failure]:
        """Return one entry for each kind of failure."""
        if not self._cell(_TEXTS):
            return []
        names, found = self.names(), []
        for number in range(FAILURES_MAX):
            data = self._read(_FAILURES_AT + number * FAILURE_BYTES, FAILURE_BYTES)
            count, first, last, seq, owner, function, size = _FAILURE.unpack_from(data)
            if count and function < len(names):
                text = data[_FAILURE.size : _FAILURE.size + size].decode(errors="replace")
                found.append(Failure(count, first, last, seq, owner, names[function], text))
        return found

    def series(self, clock: float) -> list[list[Any]]:
        """Return what the user counts; see `read_series`."""
        return read_series(self._series(), clock)

    def _series(self) -> bytes:
        data = b""
        while len(data) < TABLE_BYTES:
            piece = self._read(_SERIES_AT + len(data), _SERIES_READ * SERIES_BYTES)
            data += piece
            if piece[-SERIES_BYTES:].count(0) == SERIES_BYTES:
                break
        return data

    def text(self, where: int) -> str:
        """Return the text of a run's error as in Failure, or "" if newer ones have taken its place."""
        written, at = self._cell(_TEXTS), where - 1
        if where and 0 <= written - at <= TEXTS_BYTES:
            data = self._read(_TEXTS_AT + at % TEXTS_BYTES, _LENGTH.size + TEXT_BYTES_MAX)
            size = _LENGTH.unpack_from(data)[0]
            return data[_LENGTH.size : _LENGTH.size + size].decode(errors="replace")
        return ""


def last_line(traceback: str) -> str:
    """Return file:line of the last frame in a traceback, which has none of zmesh; "" if it has no frame."""
    at = traceback.rfind('File "')
    if at < 0:
        return ""
    file, _, rest = traceback[at + 6 :].partition('", line ')
    line = rest[:10].partition(",")[0].partition("\n")[0]
    return f"{file}:{line}" if line.isdecimal() else ""


def _clip(text: str, most: int) -> bytes:
    """Return the first bytes of a text, no character cut in two."""
    data = text[:most].encode(errors="replace")
    return data if len(data) <= most else data[:most].decode(errors="ignore").encode()


def _tail(text: str, most: int) -> bytes:
    """Return a text of so many bytes; of a longer one the beginning and, as it says most, the end."""
    data = text.encode(errors="replace")
    if len(data) <= most:
        return data
    head, cut = data[: most // 8], b"\n  [...]\n"
    return head + cut + data[len(head) + len(cut) - most :]
