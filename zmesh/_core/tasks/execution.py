"""A worker's records of a received function, the call in progress, and its arguments on other hosts.

Both task workers and actors use these records. They are plain data, except for `Arguments`, which copies remote
arguments to this host before the call that needs them starts.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

from zmesh._core.records import Copy
from zmesh._core.store.pulls import Pulls
from zmesh._wire.ids import PeerID, object_id
from zmesh._wire.messages import ABANDONED, END, ERROR, PENDING, STORED

RUN_DECAY = 0.9  # the factor by which a function's peak run time decays with each run
# The ERROR of a task that was cancelled in a worker's queue. The status CANCELLED is for tasks that had started.
NOT_STARTED: tuple[str, str, dict[str, Any]] = ("TaskCancelledError", "it was cancelled before it started", {})


class WorkSpec:
    """A function with its options, as the victim sent it."""

    __slots__ = ("blob", "calls", "digest", "index", "job", "longest_s", "name", "num_returns", "options", "peak_s")

    def __init__(self, record: Any) -> None:
        self.index, self.job, self.name, self.num_returns, self.options, self.digest, self.blob = record
        self.peak_s: float | None = None  # decayed maximum of its run time here
        self.longest_s = -1.0  # the longest run since the last Done; negative if there was none
        self.calls = 0

    def ran(self, seconds: float) -> None:
        """Record the duration of one run."""
        self.calls += 1
        peak_s = self.peak_s
        self.peak_s = seconds if peak_s is None or seconds > peak_s else max(seconds, peak_s * RUN_DECAY)
        if seconds > self.longest_s:
            self.longest_s = seconds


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

    def __init__(self, victim: PeerID, spec: WorkSpec, record: Any, started: float) -> None:
        self.victim = victim
        self.spec = spec
        self.seq: int = record[0]
        self.attempt: int = record[1]
        self.depth: int = record[3]
        # Inline bytes, or a location (segment, nbytes, producer, key) on this host. Those in `deps` are local too.
        self.args = record[4]
        self.deps = record[5] if len(record) > 5 else ()
        self.copies: list[Copy] = []  # local copies of remote arguments, held while the task runs
        self.started = started
        self.cancelled = False  # its owner has requested cancellation
        self.items = 0  # the number of stream items sent
        self.taken = 0  # the number of stream items that the reader has consumed
        self.unpacked = False  # whether the arguments have been deserialized; set only for actor calls
        self.stopped: int | None = None  # END or CANCELLED if the stream must stop at its next yield

    def consumed(self, count: int) -> None:
        """Record the total number of items that the reader has consumed, or ABANDONED if it is gone."""
        if count == ABANDONED:
            self.stopped = END
        else:
            self.taken = max(self.taken, count)

    def may_yield(self) -> bool:
        """Return whether back-pressure lets the stream continue. A stopped stream may, so that it can exit."""
        ahead_max = self.spec.options.get("backpressure", 0)
        return self.stopped is not None or not ahead_max or self.items - self.taken < ahead_max


class Arguments:
    """Prefetches the remote arguments of calls that have not started.

    Args:
        pulls: Manages local copies of remote objects.
    """

    def __init__(self, pulls: Pulls) -> None:
        self._pulls = pulls
        # {(sender, seq) of a queued call: {key of a remote argument: its local copy}}
        self.awaited: dict[tuple[PeerID, int], dict[Any, Copy]] = {}

    def fetch(self, sender: PeerID, records: Iterable[Any]) -> None:
        """Start copying the remote arguments of these calls to this host, while other calls run."""
        for record in records:
            if len(record) > 5 or type(record[4]) is not bytes:
                self._fetch(sender, record)

    def _fetch(self, sender: PeerID, record: Any) -> None:
        seq, args = record[0], record[4]
        places = [(value, key) for status, value, key in record[5] if status == STORED] if len(record) > 5 else []
        if type(args) is not bytes:
            places.append((args, (args[3], 0)))
        for place, key in places:
            if self._pulls.is_far(place):
                copies = self.awaited.setdefault((sender, seq), {})
                if key not in copies:
                    oid = key if isinstance(key, bytes) else object_id(sender, *key)
                    copies[key] = self._pulls.want(oid, place)

    def forget(self, sender: PeerID, records: Iterable[Any]) -> None:
        """Release the prefetched arguments of calls that will not run here."""
        if self.awaited:
            for record in records:
                for copy in self.awaited.pop((sender, record[0]), {}).values():
                    self._pulls.drop(copy)

    def awaits(self, sender: PeerID, record: Any) -> bool:
        """Return whether the call had remote arguments when it arrived."""
        return (sender, record[0]) in self.awaited

    def ready(self, sender: PeerID, record: Any) -> bool:
        """Return whether all argument transfers of the call have finished or failed."""
        return all(copy.status != PENDING for copy in self.awaited.get((sender, record[0]), {}).values())

    def lost(self, sender: PeerID, record: Any) -> list[Any]:
        """Return (key, segment, producer) of each lost argument, or nothing while transfers are pending."""
        copies = self.awaited.get((sender, record[0]), {})
        lost_keys = [key for key, copy in copies.items() if copy.status == ERROR and copy.value[0] == "ObjectLostError"]
        if not lost_keys or not self.ready(sender, record):
            return []
        # Report the location that was actually tried. An earlier call may have started the transfer from the old
        # location, while this call already carries the location of the reconstructed object.
        return [(key, copies[key].place[0], copies[key].place[2]) for key in lost_keys]

    def next_ready(self, sender: PeerID, queue: "deque[Any]") -> Any:
        """Remove and return the first call whose arguments are ready, or None if there is none."""
        if not self.awaited:
            return queue.popleft()
        for record in queue:
            if self.ready(sender, record):
                queue.remove(record)
                return record
        return None

    def place(self, running: Running) -> None:
        """Replace the locations of remote arguments with those of their local copies, or with the errors."""
        copies = self.awaited.pop((running.victim, running.seq), None)
        if copies is None:
            return
        running.copies = list(copies.values())
        running.deps = [
            (copies[key].status, copies[key].value, copies[key]) if status == STORED and key in copies else dep
            for dep in running.deps
            for status, _, key in (dep,)
        ]
        args = running.args
        if type(args) is not bytes and (args[3], 0) in copies:
            copy = copies[args[3], 0]
            running.args = (*copy.value, copy) if copy.status == STORED else (ERROR, copy.value)

    def drop(self, running: Running) -> None:
        """Release the argument copies of a finished call."""
        for copy in running.copies:
            self._pulls.drop(copy)

    def check(self, sender: PeerID, queue: Iterable[Any]) -> None:
        """Verify that only calls in `queue` await something; for tests and the simulator."""
        waiting = [record[0] for record in queue]
        assert all(seq in waiting for owner, seq in self.awaited if owner == sender)
