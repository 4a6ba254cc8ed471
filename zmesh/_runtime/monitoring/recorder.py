"""The flight recorder of each worker: what it ran, how long that took, and what failed.

A worker writes to its own region of an in-memory file, and sends no messages. Recording is therefore cheap, and the
node can read the region at any time, even while a task holds the GIL or after the worker has died. Each region has a
fixed layout:

    header     write positions, the worker's job and actor, and the histogram of run times
    counters   runs by outcome and run time, for each of the first COUNTED functions and for all others together
    names      function names
    runs       a ring buffer; see zmesh/_wire/runs.py
    failures   a count and the latest traceback for each combination of function, exception class and line
    texts      a ring buffer of the tracebacks of individual runs
    series     user-defined metrics; see zmesh/_wire/series.py

Pages that were never written use no memory.

The reader takes no lock, so it can never block the worker. It detects concurrent writes in three ways:

- Runs. The worker writes an entry, and then increments the _WRITTEN cell. The reader copies entries, reads the cell
  again, and discards the entries that the worker has overwritten in the meantime. It also discards the entry that the
  worker may be overwriting at that moment.
- Counters use a sequence lock. The worker increments the _CHANGES cell before and after each update, so the cell is odd
  during an update. The reader copies the counters, and retries unless the cell had the same even value before and after
  the copy.
- Failures. The worker sets an entry's count to zero while it rewrites the entry, and the reader skips such entries.

Consecutive short runs of one function are merged into the newest ring buffer entry. That entry is updated in place, and
is added to the counters only once it stops growing. Until then the _COUNTED cell is behind _WRITTEN, and the reader
adds the entry to its own copy of the counters.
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
from zmesh._base.own_work import OWN
from zmesh._core.records import IS_EXIT
from zmesh._core.tasks.execution import Running
from zmesh._runtime.monitoring.cpu_times import cpu_s_of, own_cpu_s
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import CANCELLED, ERROR, LOST, RETRYABLE
from zmesh._wire.messages import FAILED as RAISED
from zmesh._wire.rows import FunctionStats, MetricSample, run_at
from zmesh._wire.runs import CANCELLED as CANCELLED_RUN
from zmesh._wire.runs import ENDED_AT, ENDED_OFFSET, FAILED, FINISHED, RUN, RUN_BYTES, cpu_permille, reason_of
from zmesh._wire.series import SERIES_BYTES, TABLE_BYTES, read_series

SHORT_S = 0.001  # consecutive runs of one function are recorded as one entry if each is shorter than this
BURST_S = 0.1  # the longest time span that one entry of merged runs may cover
# Short runs of a function are merged into one entry only after this many consecutive runs of it, so that a short series
# of calls is still listed call by call.
STREAK = 16
DURATIONS_S = (0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 1800.0, 3600.0)  # bounds of the histogram

RUNS_MAX = 4096
NAMES_MAX, NAME_BYTES = 512, 128
COUNTED = 127  # the number of functions that are counted separately; the rest share one set of counters
FAILURES_MAX, FAILURE_BYTES = 16, 4096
TEXTS_BYTES, TEXT_BYTES_MAX = 64 * 1024, 4000
_PART_BYTES_MAX = (250, 500, 800, 800)  # of the first four `error_parts`; the traceback gets the rest

_HEAD_BYTES = 256
# The indexes of the header's 8-byte cells. They count the run entries written, the entries already added to the
# counters, the updates of the counters (a sequence lock), the function names, and the bytes of tracebacks written.
# _CPU is the process's CPU time up to the newest entry.
_WRITTEN, _COUNTED, _CHANGES, _NAMES, _TEXTS, _CPU = range(6)
# Byte offsets in the header. The job ID is at _JOB. The owner and sequence number of the actor's creation task are at
# _ACTOR. The 13 histogram buckets start at _HISTOGRAM.
_JOB, _ACTOR, _HISTOGRAM = 48, 64, 96
_COUNTER = struct.Struct("=QQQQdd")  # runs, failed, cancelled, died, seconds, longest
# The binary layout of a Failure. It stores the function's index instead of its name, and the length of the text.
_FAILURE = struct.Struct("=QddQ16sHH")
_COUNTERS_AT = _HEAD_BYTES
_NAMES_AT = 8192
_RUNS_AT = _NAMES_AT + NAMES_MAX * NAME_BYTES
_FAILURES_AT = _RUNS_AT + RUNS_MAX * RUN_BYTES
_TEXTS_AT = _FAILURES_AT + FAILURES_MAX * FAILURE_BYTES
_SERIES_AT = _TEXTS_AT + TEXTS_BYTES
RECORDER_BYTES = -(-(_SERIES_AT + TABLE_BYTES) // mmap.PAGESIZE) * mmap.PAGESIZE  # mappings are page-aligned
_SERIES_READ = 16  # the number of metric series that are fetched by one read of the recorder's memory
_LENGTH = struct.Struct("=I")
_FIRST_READ_RUNS = 128  # run records in the first read; usually enough for all runs since the previous query
_READ_TRIES = 100
_POSITION_MASK = 0xFFFFFFFF  # Run.error_position has 32 bits, and wraps around

Record = Callable[[Running, int, Any, float], None]


class Recorders:
    """The in-memory file in which a node's workers record their task runs, with one region per worker slot.

    The file is created before the fork server starts, so that workers inherit it.
    """

    def __init__(self, fd: int | None = None) -> None:
        self._fd = _system.memory_file("zmesh-recorders") if fd is None else fd
        weakref.finalize(self, os.close, self._fd)
        self._bytes = 0
        self._regions: dict[int, mmap.mmap] = {}  # the regions that this process has mapped for writing, by worker slot

    def fileno(self) -> int:
        """Return the descriptor of the file."""
        return self._fd

    def begin(self, slot: int) -> None:
        """Provide an empty region for the next worker in this slot. The node calls this before the worker is forked."""
        start, end = slot * RECORDER_BYTES, (slot + 1) * RECORDER_BYTES
        if end > self._bytes:
            os.ftruncate(self._fd, end)
            self._bytes = end
        else:  # clear the region even if it has no runs: a worker may have recorded metrics and died in its first task
            with mmap.mmap(self._fd, RECORDER_BYTES, offset=start) as region:
                if not _system.free_pages(region):
                    region[:] = bytes(RECORDER_BYTES)

    def writer(self, slot: int) -> "Recorder":
        """Return the recorder of this slot. Called in the worker."""
        if slot not in self._regions:  # in local mode, an earlier worker in this process may have mapped the region
            self._regions[slot] = mmap.mmap(self._fd, RECORDER_BYTES, offset=slot * RECORDER_BYTES)
        return Recorder(self._regions[slot])

    def reader(self, slot: int) -> "Recording":
        """Return a live view of what the worker in this slot has recorded. Called in the node."""
        fd, start = self._fd, slot * RECORDER_BYTES
        return Recording(lambda at, size: os.pread(fd, size, start + at))


class Recorder:
    """Records one worker's task runs in shared memory. Not thread-safe: callers hold the worker's reactor lock."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        view = memoryview(memory)
        self._numbers, self._times = view.cast("Q"), view.cast("d")
        self._functions: dict[str, int] = {}
        # Indexes of failure entries, by (function, exception class, line), oldest first.
        self._failures: dict[tuple[int, str, str], int] = {}
        self.ignored_errors: set[bytes] = set()  # packed ones that only make zmesh repeat a call elsewhere
        self._times[_CPU] = own_cpu_s()
        self.record = self._create_record_function()

    @property
    def series(self) -> memoryview:
        """The memory for user-defined metrics."""
        return memoryview(self._memory)[_SERIES_AT : _SERIES_AT + TABLE_BYTES]

    def unrecorded_cpu_s(self) -> float:
        """Return the CPU time of the calls that are running."""
        return max(0.0, cpu_s_of(os.getpid()) - self._times[_CPU])

    def set_job(self, job: PeerID) -> None:
        """Record the job that this worker belongs to."""
        self._memory[_JOB : _JOB + len(job)] = job

    def became_actor(self, creation: Running) -> None:
        """Record that this worker now hosts an actor. `creation` is the actor's creation task."""
        self._memory[_ACTOR : _ACTOR + 16] = creation.victim
        self._numbers[(_ACTOR + 16) // 8] = creation.seq

    def _create_record_function(self) -> Record:
        """Return `record(running, status, value, now)`, which records a task run that has ended.

        The overhead matters only for short runs, which usually follow another short run of the same function. That case
        updates just three numbers. The state is kept in a closure, because closure variables are faster to access than
        attributes.
        """
        memory, numbers, times = self._memory, self._numbers, self._times
        functions, pack, cpus = self._functions, RUN.pack_into, os.cpu_count() or 1
        # The task spec of the newest ring buffer entry, or None if no more runs can be merged into that entry.
        merging: Any = None
        # The task spec of the newest ring buffer entry. `streak` counts the consecutive earlier entries with the same
        # task spec.
        previous: Any = None
        merge_until = busy = 0.0
        count = written = cell = function = streak = 0

        def record(running: Running, status: int, value: Any, now: float) -> None:
            nonlocal merging, merge_until, busy, count, written, cell, function, streak, previous
            started = running.started
            took = now - started
            spec = running.spec
            if spec is merging and took < SHORT_S and now < merge_until and status not in _UNSUCCESSFUL:
                count += 1
                busy += took
                times[cell] = now  # update the ring entry in place: this cell is Run.ended_at
                times[cell + 1] = busy  # this cell is Run.busy_s
                # This cell holds Run.calls and the 32-bit Run.error_position, which is thereby set to 0.
                numbers[cell + 2] = count
                return
            if status == LOST:  # an argument could not be fetched, so the task never started
                return
            if OWN in spec.options:
                return
            if status == RAISED and value in self.ignored_errors:
                self.ignored_errors.remove(value)
                return
            recorded_s = times[_CPU]
            if merging is not None:
                add(function, FINISHED, count, busy, written)
                recorded_s += busy
            if took < SHORT_S:  # measuring would slow it down
                times[_CPU], cpu = recorded_s + took, 1000
            else:
                times[_CPU] = used_s = own_cpu_s()
                cpu = cpu_permille(min(used_s - recorded_s, cpus * took), took)
            outcome = _UNSUCCESSFUL.get(status, FINISHED)
            if status == ERROR and value[2].get(IS_EXIT):
                outcome = FINISHED
            function = functions.get(spec.name, -1)
            if "actor" in spec.options:  # the run of an actor's constructor
                if outcome == FINISHED and OWN in spec.options["actor"]:
                    merging = None
                    return
                function = self._new_function(f"{spec.name}.__init__")
            elif function < 0:
                function = self._new_function(spec.name)
            text = self._record_error(running, function, status, value, now) if outcome == FAILED else 0
            at = _RUNS_AT + written % RUNS_MAX * RUN_BYTES
            attempt = min(running.attempt, 0xFFFF)
            owner, is_task = running.victim, "method" not in spec.options and "actor" not in spec.options
            pack(memory, at, owner, running.seq, started, now, took, 1, text, function, attempt, outcome, is_task, cpu)
            written += 1
            numbers[_WRITTEN] = written
            streak = streak + 1 if spec is previous else 0
            previous = spec
            if streak >= STREAK and took < SHORT_S and outcome == FINISHED:
                merging, merge_until = spec, started + BURST_S
                cell, count, busy = at // 8 + 4, 1, took
            else:
                merging = None
                add(function, outcome, 1, took, written)

        def add(function: int, outcome: int, count: int, busy: float, written: int) -> None:
            """Add the newest ring entry to its function's counters, under the sequence lock.

            No further runs may be merged into that entry.
            """
            cell = _COUNTERS_AT // 8 + min(function, COUNTED) * _COUNTER.size // 8
            mean = busy / count
            numbers[_CHANGES] += 1
            numbers[cell] += count
            if outcome:
                # The failed, cancelled and died counters follow the run count in _COUNTER, in the order of the outcome
                # codes.
                numbers[cell + outcome] += 1
            times[cell + 4] += busy
            if mean > times[cell + 5]:
                times[cell + 5] = mean
            numbers[_HISTOGRAM // 8 + (bisect_right(DURATIONS_S, mean) if mean >= SHORT_S else 0)] += count
            numbers[_COUNTED] = written
            numbers[_CHANGES] += 1

        return record

    def _new_function(self, name: str) -> int:
        """Assign an index to a function name. Once the table is full, all further names share its last index."""
        number = min(len(self._functions), NAMES_MAX - 1)
        if number < NAMES_MAX - 1:  # dynamically generated names must not grow the dict without bound
            self._functions[name] = number
        elif self._numbers[_NAMES] == NAMES_MAX:
            return number
        else:
            name = "others"
        at = _NAMES_AT + number * NAME_BYTES
        self._memory[at : at + NAME_BYTES] = _clip(name, NAME_BYTES - 1).ljust(NAME_BYTES, b"\0")
        self._numbers[_NAMES] = number + 1
        return number

    # Failures.

    def _record_error(self, running: Running, function: int, status: int, value: Any, now: float) -> int:
        """Record a task's error, and return the error's position in the traceback ring buffer.

        The position is the offset plus one, because position 0 means that a run had no error.
        """
        from zmesh._runtime.values.task_errors import describe_error, error_message  # a node starts sooner without it

        error_type, traceback, arguments = (value[0], value[1], "") if status == ERROR else describe_error(value)
        location = last_line(traceback)
        reason = reason_of(traceback if status == ERROR else error_message(value))
        parts = zip((error_type, location, reason, arguments), _PART_BYTES_MAX, strict=True)
        text = b"".join(_clip(part, size) + b"\0" for part, size in parts)
        text += _elide_middle(traceback, TEXT_BYTES_MAX - len(text))
        self._count_failure(running, (function, error_type, location), text, now)
        written = self._numbers[_TEXTS]
        size = _LENGTH.size + len(text)
        if written % TEXTS_BYTES + size > TEXTS_BYTES:
            written += TEXTS_BYTES - written % TEXTS_BYTES  # skip to the start, so that a text never wraps around
        at = _TEXTS_AT + written % TEXTS_BYTES
        self._numbers[_TEXTS] = written + size
        self._memory[at : at + size] = _LENGTH.pack(len(text)) + text
        return (written + 1) & _POSITION_MASK

    def _count_failure(self, running: Running, key: tuple[int, str, str], text: bytes, now: float) -> None:
        number = self._failures.get(key)
        count, first = 0, now
        if number is not None:
            count, first, *_ = _FAILURE.unpack_from(self._memory, _FAILURES_AT + number * FAILURE_BYTES)
            del self._failures[key]  # reinserting the key makes it the newest
        elif len(self._failures) < FAILURES_MAX:
            number = len(self._failures)
        else:
            number = self._failures.pop(next(iter(self._failures)))
        self._failures[key] = number
        at = _FAILURES_AT + number * FAILURE_BYTES
        self._numbers[at // 8] = 0  # readers skip the entry until its count is set
        _FAILURE.pack_into(self._memory, at, 0, first, now, running.seq, running.victim, key[0], len(text))
        self._memory[at + _FAILURE.size : at + _FAILURE.size + len(text)] = text
        self._numbers[at // 8] = count + 1


_UNSUCCESSFUL = {RAISED: FAILED, RETRYABLE: FAILED, ERROR: FAILED, CANCELLED: CANCELLED_RUN, LOST: FINISHED}


@dataclass(slots=True)
class Failure:
    """Errors with the same function, exception class and line. `text` can be parsed with `error_parts`."""

    count: int
    first_s: float
    last_s: float
    seq: int  # `seq`, `owner` and `text` describe the latest failure
    owner: PeerID
    function: str
    text: str


class Recording:
    """Reads one worker's recorded runs, failures and metrics, while the worker is running or after it has exited.

    Args:
        read: Given an offset and a size, returns those bytes of the region.
    """

    def __init__(self, read: Callable[[int, int], bytes]) -> None:
        self._read = read

    def snapshot(self) -> "Recording":
        """Return a copy that stays valid when another worker reuses the memory. Only the used sections are copied."""
        written, names = self._cell(_WRITTEN), self._cell(_NAMES)
        pieces = [(0, self._read(0, _NAMES_AT + names * NAME_BYTES))]
        pieces.append((_RUNS_AT, self._read(_RUNS_AT, min(written, RUNS_MAX) * RUN_BYTES)))
        if self._cell(_TEXTS):
            pieces.append((_FAILURES_AT, self._read(_FAILURES_AT, _SERIES_AT - _FAILURES_AT)))
        pieces.append((_SERIES_AT, self._series()))

        def read(at: int, size: int) -> bytes:
            chunk = next((data[at - start : at - start + size] for start, data in reversed(pieces) if start <= at), b"")
            return chunk.ljust(size, b"\0")

        return Recording(read)

    def _cell(self, number: int) -> int:
        return int.from_bytes(self._read(number * 8, 8), "little")

    @property
    def cpu_s(self) -> float:
        """The worker's CPU time up to its last run."""
        return float(struct.unpack("=d", self._read(_CPU * 8, 8))[0])

    @property
    def job(self) -> PeerID:
        """The worker's job, or 16 zero bytes before its first run."""
        return self._read(_JOB, 16)

    @property
    def actor(self) -> tuple[PeerID, int] | None:
        """The owner and seq of the actor's creation task, or None if the worker hosts no actor."""
        data = self._read(_ACTOR, 24)
        return (data[:16], int.from_bytes(data[16:], "little")) if any(data) else None

    def names(self) -> list[str]:
        """Return the function names, in the order of their indexes."""
        table = self._read(_NAMES_AT, self._cell(_NAMES) * NAME_BYTES)
        return [
            table[at : at + NAME_BYTES].rstrip(b"\0").decode(errors="replace")
            for at in range(0, len(table), NAME_BYTES)
        ]

    def runs(self, since: float) -> bytes:
        """Return the runs that ended after `since`, oldest first. At most RUNS_MAX are available."""
        written = self._cell(_WRITTEN)
        wanted = _FIRST_READ_RUNS
        while True:
            count = min(wanted, written, RUNS_MAX)
            data = self._last_runs(written, count)
            if count < wanted or not data or ENDED_AT.unpack_from(data, ENDED_OFFSET)[0] <= since:
                break
            wanted *= 8
        first, end = 0, len(data) // RUN_BYTES
        while first < end:  # binary search: runs are ordered by their end time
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
        while not data:  # retry if the worker has overwritten the whole ring between the two reads
            written = self._cell(_WRITTEN)
            if not written:
                return 0.0
            data = self._last_runs(written, 1)
        return float(ENDED_AT.unpack_from(data, ENDED_OFFSET)[0])

    def _last_runs(self, written: int, count: int) -> bytes:
        """Read the last `count` run records that precede the position `written`.

        Records that the worker may have overwritten during the read are omitted.
        """
        first, last = (written - count) % RUNS_MAX, written % RUNS_MAX
        if first < last or not count:
            data = self._read(_RUNS_AT + first * RUN_BYTES, count * RUN_BYTES)
        else:
            data = self._read(_RUNS_AT + first * RUN_BYTES, (RUNS_MAX - first) * RUN_BYTES)
            data += self._read(_RUNS_AT, last * RUN_BYTES)
        overwritten = max(0, self._cell(_WRITTEN) + 1 - RUNS_MAX - (written - count))
        return data[overwritten * RUN_BYTES :]

    def counters(self) -> tuple[dict[str, FunctionStats], list[int]]:
        """Return each function's counters, and the number of runs in each histogram bucket.

        For merged runs, `longest_s` considers only their mean run time. The read is retried if the worker updates the
        counters meanwhile. After _READ_TRIES attempts the last read is used, and may include only part of an update.
        """
        for _ in range(_READ_TRIES):
            changes = self._cell(_CHANGES)
            header = self._read(0, _COUNTERS_AT + (COUNTED + 1) * _COUNTER.size)
            written = int.from_bytes(header[:8], "little")
            growing = self._last_runs(written, 1) if written > int.from_bytes(header[8:16], "little") else b""
            if not changes & 1 and self._cell(_CHANGES) == changes:
                break
        names = self.names()
        by_name = {}
        for number in range(min(len(names), COUNTED + 1)):
            name = names[number] if number < COUNTED else "others"
            by_name[name] = FunctionStats(name, *_COUNTER.unpack_from(header, _COUNTERS_AT + number * _COUNTER.size))
        histogram = list(struct.unpack_from(f"={len(DURATIONS_S) + 1}Q", header, _HISTOGRAM))
        if growing:
            run = run_at(growing, 0)
            stats = by_name[names[run.function] if run.function < COUNTED else "others"]
            stats.runs += run.calls
            stats.total_s += run.busy_s
            stats.longest_s = max(stats.longest_s, run.busy_s / run.calls)
            histogram[0] += run.calls
        return by_name, histogram

    def failures(self) -> list[Failure]:
        """Return one Failure for each combination of function, exception class and line."""
        if not self._cell(_TEXTS):
            return []
        names, failures = self.names(), []
        for number in range(FAILURES_MAX):
            data = self._read(_FAILURES_AT + number * FAILURE_BYTES, FAILURE_BYTES)
            count, first, last, seq, owner, function, size = _FAILURE.unpack_from(data)
            if count and function < len(names):
                text = data[_FAILURE.size : _FAILURE.size + size].decode(errors="replace")
                failures.append(Failure(count, first, last, seq, owner, names[function], text))
        return failures

    def series(self, clock: float) -> list[MetricSample]:
        """Return the user-defined metrics; see `read_series`."""
        return read_series(self._series(), clock)

    def _series(self) -> bytes:
        data = b""
        while len(data) < TABLE_BYTES:
            piece = self._read(_SERIES_AT + len(data), _SERIES_READ * SERIES_BYTES)
            data += piece
            if piece[-SERIES_BYTES:].count(0) == SERIES_BYTES:
                break
        return data

    def error_at(self, position: int) -> str:
        """Return the error at a run's `error_position`, or "" if newer errors have overwritten it."""
        written, at = self._cell(_TEXTS), position - 1
        if position and (written - at) & _POSITION_MASK <= TEXTS_BYTES:
            data = self._read(_TEXTS_AT + at % TEXTS_BYTES, _LENGTH.size + TEXT_BYTES_MAX)
            size = _LENGTH.unpack_from(data)[0]
            return data[_LENGTH.size : _LENGTH.size + size].decode(errors="replace")
        return ""


def last_line(traceback: str) -> str:
    """Return the "file:line" of a traceback's last frame, or "" if the traceback has no frames of the user.

    zmesh's own frames have already been removed from the traceback, unless it has no others.
    """
    from zmesh._runtime.values.task_errors import ZMESH_DIRECTORY

    at = traceback.rfind('File "')
    if at < 0:
        return ""
    file, _, rest = traceback[at + 6 :].partition('", line ')
    line = rest[:10].partition(",")[0].partition("\n")[0]
    return f"{file}:{line}" if line.isdecimal() and not file.startswith(ZMESH_DIRECTORY) else ""


def _clip(text: str, max_bytes: int) -> bytes:
    """Encode a string, and truncate it to `max_bytes` at a character boundary."""
    data = text[:max_bytes].encode(errors="replace")
    return data if len(data) <= max_bytes else data[:max_bytes].decode(errors="ignore").encode()


def _elide_middle(text: str, max_bytes: int) -> bytes:
    """Encode a string, and cut out its middle if it is longer than `max_bytes`.

    More of the end is kept than of the start, because the end is more informative.
    """
    data = text.encode(errors="replace")
    if len(data) <= max_bytes:
        return data
    head, marker = data[: max_bytes // 8], b"\n  [...]\n"
    return head + marker + data[len(head) + len(marker) - max_bytes :]
