"""What all replicated records share. Two versions of a record can be merged in any order, so all hosts converge."""

import hashlib
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any, NamedTuple, Self

PENDING, RUNNING, SUCCEEDED, FAILED, STOPPED = "PENDING", "RUNNING", "SUCCEEDED", "FAILED", "STOPPED"
# Outcomes, which are the values of `ReplicatedRecord.over`: the work exited or could not start, a user stopped it, or
# its run was lost with no restarts left.
EXITED, CANCELLED, LOST = "ended", "stopped", "lost"
COPIES = 3  # the number of hosts that hold each record

# Precedence of the outcomes in a merge. An observed exit is certain, whereas a host's death is only suspected.
_PRECEDENCE = {"": 0, LOST: 1, CANCELLED: 2, EXITED: 3}


class Run(NamedTuple):
    """Identifies one attempt of a record."""

    id: str
    attempt: int


@dataclass(slots=True, frozen=True)
class ReplicatedOrder:
    """The part of a record that is fixed when it is submitted.

    Attributes:
        id: The ID of the record, which selects its holders; see `ranked`.
        restarts: Maximum number of restarts after a failure of its host.
        package: The data that is needed to start it, or None if the receiver already has it. Empty once it has
            finished.
        home: Node ID of the submitting host.
    """

    id: str
    name: str
    _: KW_ONLY
    restarts: int = 0
    package: bytes | None = b""
    home: str = ""
    submitted_s: float = 0.0

    def without_payload(self) -> Self:
        """Return the order without its large fields."""
        return replace(self, package=None)


@dataclass(slots=True, frozen=True)
class ReplicatedRecord:
    """Where some work runs, and how it has ended. Each change creates a new record with a higher version.

    Attributes:
        attempt: Number of the current attempt, starting at 0.
        moved: Number of attempts that ended because their host left gracefully. They do not count as restarts.
        node: Node ID of the host that it is assigned to, or "" if there is none yet.
        over: Its outcome, which is EXITED, CANCELLED or LOST, or "" if it has not finished.
        why: Why it is pending or has failed, or "".
        stop, deleted: Whether a user has asked to stop or to delete it. Once true, they stay true.
        leaver: Node ID of the last host that handed it over while leaving. It must not be chosen again.
    """

    order: ReplicatedOrder
    _: KW_ONLY
    attempt: int = 0
    moved: int = 0
    version: int = 0
    node: str = ""
    state: str = PENDING
    over: str = ""
    started_s: float = 0.0
    ended_s: float = 0.0
    why: str = ""
    stop: bool = False
    deleted: bool = False
    leaver: str = ""

    @property
    def id(self) -> str:
        """The ID of the record."""
        return self.order.id

    @property
    def run(self) -> Run:
        """The current attempt."""
        return Run(self.id, self.attempt)

    @property
    def is_finished(self) -> bool:
        """Whether it has an outcome."""
        return bool(self.over)

    @property
    def rank(self) -> tuple[Any, ...]:
        """The sort key for merging: the record with the higher rank wins. Equal ranks mean equal records."""
        is_running = self.state == RUNNING
        # The node precedes the version, so two hosts that run the same attempt agree at once which one continues.
        return (
            _PRECEDENCE[self.over],
            self.attempt,
            is_running,
            self.node,
            self.version,
            self.why,
            self.ended_s,
            self.moved,
            *self.progress,
        )

    @property
    def progress(self) -> tuple[int, ...]:
        """The counters of a subclass, which break ties in `rank`."""
        return ()

    def changed(self, **fields: Any) -> Self:
        """Return the next version of the record, with these fields changed."""
        return replace(self, version=self.version + 1, **fields)

    def interrupted(self, why: str) -> Self:
        """Return the record with the fields of a subclass prepared for another attempt, given why this one ended."""
        return self

    def without_payload(self) -> Self:
        """Return the record without the large fields of its order, for a host that already knows it."""
        return replace(self, order=self.order.without_payload())

    def as_probe(self) -> Self:
        """Return the record in its smallest form, for a host that has acknowledged this very version."""
        return self.without_payload()


def merged[R: ReplicatedRecord](first: R, second: R) -> R:
    """Merge two versions of a record. The order is taken from the first."""
    best = max(first, second, key=lambda record: record.rank)
    return replace(best, order=first.order, stop=first.stop or second.stop, deleted=first.deleted or second.deleted)


def ranked(record_id: str, nodes: Iterable[str]) -> list[str]:
    """Sort nodes by their responsibility for a record. The order differs between records, and is the same on all hosts.

    Only the part of the ID before a slash counts, so that records can share their holders.

    Source: rendezvous hashing, Thaler and Ravishankar 1996.
    """
    prefix = record_id.partition("/")[0]
    return sorted(nodes, key=lambda node: hashlib.blake2b(f"{prefix} {node}".encode(), digest_size=8).digest())
