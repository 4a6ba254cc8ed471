"""A worker's records of received functions, running calls, and arguments that are stored on other hosts.

Both task workers and actors use these records. They are plain data, except for `Arguments`, which copies remote
arguments to this host before a call starts.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

from zmesh._core.object_values import is_lost, segment_key, split_arguments
from zmesh._core.records import Copy, TaskID
from zmesh._core.store.pulls import Pulls
from zmesh._wire.ids import ObjectID, PeerID, object_id
from zmesh._wire.messages import (
    ABANDONED,
    END,
    PENDING,
    STORED,
    TASK_FIELDS,
    Dependency,
    Key,
    Location,
    LostArgument,
    TaskRecord,
    seq_of,
)
from zmesh._wire.specs import SpecOptions

RUN_WEIGHT = 0.125  # the weight of the latest run in the moving average of a function's run time
_FUNCTION: Key = b""  # the key of a stored function among the remote arguments of a task


class WorkSpec:
    """A function with its options, as the task's owner sent it."""

    __slots__ = (
        "blob",
        "calls",
        "digest",
        "expected_s",
        "index",
        "job",
        "name",
        "num_returns",
        "options",
        "reported_calls",
        "unreported_s",
    )

    index: int
    job: PeerID
    name: str
    num_returns: int
    options: SpecOptions
    digest: bytes
    blob: Any  # the pickle, or (ObjectID, *location) of a stored one

    def __init__(self, record: Any) -> None:
        self.index, self.job, self.name, self.num_returns, self.options, self.digest, self.blob = record
        self.expected_s: float | None = None  # the moving average of the function's run time in this worker
        self.calls = 0
        self.reported_calls = 0  # the value of `calls` when the run time was last reported to the owner
        self.unreported_s = 0.0  # the total run time of the calls since then

    @property
    def nbytes(self) -> int:
        """The size of the pickled function, which `blob` contains or locates."""
        return len(self.blob) if type(self.blob) is bytes else int(self.blob[2])

    def renamed(self, index: int, name: str) -> "WorkSpec":
        """Return a copy with a new index and name, and without run time statistics."""
        return WorkSpec((index, self.job, name, self.num_returns, self.options, self.digest, self.blob))

    def ran(self, seconds: float) -> None:
        """Record the duration of one run."""
        self.calls += 1
        self.unreported_s += seconds
        expected_s = self.expected_s
        self.expected_s = seconds if expected_s is None else expected_s + (seconds - expected_s) * RUN_WEIGHT

    def take_mean_s(self) -> float:
        """Return the mean duration of the runs since the last call of this method. There must have been one.

        The longest run would be a poor estimate. On a busy host, it measures how long this process was descheduled.
        """
        mean_s = self.unreported_s / (self.calls - self.reported_calls)
        self.reported_calls, self.unreported_s = self.calls, 0.0
        return mean_s


class Running:
    """The task or actor call that is being executed."""

    __slots__ = (
        "args",
        "attempt",
        "cancelled",
        "copies",
        "deps",
        "depth",
        "items",
        "seq",
        "spec",
        "started",
        "stopped",
        "taken",
        "unpacked",
        "victim",
    )

    seq: int
    attempt: int
    depth: int
    # The call's PackedArguments. If they are stored on another host, `Arguments.localize` replaces them with a
    # (segment, nbytes, producer, Copy) tuple that describes their copy on this host. If the transfer has failed, it
    # replaces them with just the Copy, which holds the error.
    args: Any
    # The ObjectRef arguments. `Arguments.localize` replaces each argument that is stored on another host with the
    # (status, value, Copy) of its local copy.
    deps: Sequence[Dependency]

    def __init__(self, victim: PeerID, specs: dict[int, WorkSpec], record: TaskRecord, started: float) -> None:
        if len(record) == TASK_FIELDS:
            self.seq, self.attempt, spec_index, self.depth, self.args = record
            self.deps = ()
        else:
            self.seq, self.attempt, spec_index, self.depth, self.args, self.deps = record
        self.victim = victim
        self.spec = specs[spec_index]
        self.copies: list[Copy] = []  # local copies of remote arguments, held while the task runs
        self.started = started
        self.cancelled = False  # whether the task's owner has requested cancellation
        self.items = 0  # the number of stream items sent
        self.taken = 0  # the number of stream items that the reader has consumed
        self.unpacked = False  # whether the arguments have been deserialized; set only for actor calls
        self.stopped: int | None = None  # END or CANCELLED if the stream must stop at its next yield

    def consumed(self, count: int) -> None:
        """Record how many stream items the reader has consumed in total. A count of ABANDONED stops the stream."""
        if count == ABANDONED:
            self.stopped = END
        else:
            self.taken = max(self.taken, count)

    def may_yield(self) -> bool:
        """Return whether back-pressure lets the generator continue.

        The result is always true once the stream has been stopped, so that the generator can exit.
        """
        ahead_max = self.spec.options.get("backpressure", 0)
        return self.stopped is not None or not ahead_max or self.items - self.taken < ahead_max


class Arguments:
    """Prefetches the remote arguments of calls that have not started.

    Args:
        pulls: Manages local copies of remote objects.
    """

    def __init__(self, pulls: Pulls) -> None:
        self._pulls = pulls
        # Local copies of each queued call's remote arguments, by the call's (sender, seq) and then by argument key.
        self.awaited: dict[TaskID, dict[Key, Copy]] = {}

    def fetch(self, sender: PeerID, records: Iterable[TaskRecord]) -> None:
        """Start copying the remote arguments of these calls to this host, while other calls run."""
        for record in records:
            if len(record) == TASK_FIELDS:
                seq, _, _, _, args = record
            else:
                seq, _, _, _, args, deps = record
                for status, location, key in deps:
                    if status == STORED:
                        self._fetch(sender, seq, location, key)
            if not isinstance(args, bytes):
                location, args_seq = split_arguments(args)
                self._fetch(sender, seq, location, (args_seq, 0))

    def fetch_function(self, sender: PeerID, seq: int, spec: WorkSpec) -> None:
        """Start copying a task's stored function to this host. The task reads it from the host's cache."""
        oid, segment, nbytes, producer = spec.blob
        self.awaited.setdefault((sender, seq), {})[_FUNCTION] = self._pulls.want(oid, (segment, nbytes, producer))

    def lacks_function(self, sender: PeerID, seq: int) -> bool:
        """Return whether a queued task is waiting for its function."""
        copy = self.awaited.get((sender, seq), {}).get(_FUNCTION)
        return copy is not None and copy.status == PENDING

    def _fetch(self, sender: PeerID, seq: int, location: Any, key: Any) -> None:
        if self._pulls.is_remote(location):
            copies = self.awaited.setdefault((sender, seq), {})
            if key not in copies:
                oid = key if isinstance(key, bytes) else object_id(sender, *key)
                copies[key] = self._pulls.want(oid, location)

    def forget(self, sender: PeerID, records: Iterable[TaskRecord]) -> None:
        """Release the prefetched arguments of calls that will not run here."""
        if self.awaited:
            for record in records:
                for copy in self.awaited.pop((sender, seq_of(record)), {}).values():
                    self._pulls.drop(copy)

    def awaits(self, sender: PeerID, record: TaskRecord) -> bool:
        """Return whether the call had remote arguments when it arrived."""
        return any(key != _FUNCTION for key in self.awaited.get((sender, seq_of(record)), ()))

    def ready(self, sender: PeerID, record: TaskRecord) -> bool:
        """Return whether all argument transfers of the call have finished or failed."""
        copies = self.awaited.get((sender, seq_of(record)), {})
        # Transfers mostly finish in order, so the last one is the most likely to be pending. Checking it first keeps
        # the repeated calls of this method from taking quadratic time.
        return all(copy.status != PENDING for copy in reversed(copies.values()))

    def pending(self, sender: PeerID, seq: int) -> dict[ObjectID, Location]:
        """Return the remote objects that a queued call is waiting for."""
        copies = self.awaited.get((sender, seq), {}).values()
        return {copy.oid: copy.source for copy in copies if copy.status == PENDING}

    def lost(self, sender: PeerID, record: TaskRecord) -> list[LostArgument]:
        """Return (key, segment, producer) for each lost argument. Return an empty list while transfers are pending."""
        if not self.ready(sender, record):
            return []
        copies = self.awaited.get((sender, seq_of(record)), {})
        lost_keys = [key for key, copy in copies.items() if key != _FUNCTION and is_lost(copy.status, copy.value)]
        # Report the location that was actually tried. An earlier call may have started the transfer from the old
        # location, while this call already carries the location of the reconstructed object.
        return [(key, *segment_key(copies[key].source)) for key in lost_keys]

    def next_ready(self, sender: PeerID, queue: deque[TaskRecord]) -> TaskRecord | None:
        """Remove and return the first call whose arguments are ready, or None if there is none."""
        if not self.awaited:
            return queue.popleft()
        for record in queue:
            if self.ready(sender, record):
                queue.remove(record)
                return record
        return None

    def localize(self, running: Running) -> None:
        """Replace each remote argument's location with the location of its local copy, or with the transfer error."""
        copies = self.awaited.pop((running.victim, running.seq), None)
        if copies is None:
            return
        if _FUNCTION in copies:
            self._pulls.drop(copies.pop(_FUNCTION))
        running.copies = list(copies.values())
        running.deps = [
            (copies[key].status, copies[key].value, copies[key]) if status == STORED and key in copies else dep
            for dep in running.deps
            for status, _, key in (dep,)
        ]
        if type(running.args) is not bytes:
            _, args_seq = split_arguments(running.args)
            if (copy := copies.get((args_seq, 0))) is not None:
                running.args = (*copy.value, copy) if copy.status == STORED else copy

    def drop(self, running: Running) -> None:
        """Release the argument copies of a finished call."""
        # Arguments that were passed by value belong to this call alone.
        own = running.args[-1] if type(running.args) is tuple else None
        for copy in running.copies:
            self._pulls.drop(copy, is_final=copy is own)

    def check(self, sender: PeerID, queue: Iterable[TaskRecord]) -> None:
        """Verify that only calls in `queue` have argument transfers; for tests and the simulator."""
        waiting = [seq_of(record) for record in queue]
        assert all(seq in waiting for owner, seq in self.awaited if owner == sender)
