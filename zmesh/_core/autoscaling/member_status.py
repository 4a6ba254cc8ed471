"""The autoscaler's input: the state and load that each member has gossiped."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.autoscaling.policy import Member, Stall, Work
from zmesh._wire.constraints import CONSTRAINT_PLENTY, LABEL
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import UNIT, Shape
from zmesh._wire.messages.nodes import ACTIVE_STATES, LIVE_STATES

# A pending placement group: (group ID, strategy, [(bundle resources, number of unplaced bundles)]).
ReportedGroup = tuple[str, str, Sequence[tuple[Shape, int]]]


@dataclass(slots=True)
class MemberStatus:
    """The state and load of one member of the mesh.

    The amounts in `total`, `available` and `kept` are floats, such as {"CPU": 4.0}, rather than the scheduler's
    fixed-point integers.
    """

    node: NodeID
    name: str
    state: str  # as shown by `zmesh status`
    address: str
    labels: Mapping[str, str]
    total: Mapping[str, float]
    available: Mapping[str, float]  # empty until a new member has reported its load
    kept: Mapping[str, float]  # resources held by actors and placement group bundles
    store_bytes: int  # bytes in use in the member's object store
    is_busy: bool
    work: Sequence[Work]
    stalls: Sequence[Stall]
    groups: Sequence[ReportedGroup]  # pending placement groups

    @property
    def is_active(self) -> bool:
        """Whether the member is alive and not about to leave."""
        return self.state in ACTIVE_STATES

    @property
    def is_alive(self) -> bool:
        """Whether the member is still running, even if it is about to leave."""
        return self.state in LIVE_STATES

    @property
    def has_left(self) -> bool:
        """Whether the member has shut down gracefully."""
        return self.state == "left"

    def to_member(self) -> Member:
        """Convert this status to a live Member for the scaling policy.

        Labels are encoded as in _core/scheduling/labels.py.
        """
        total = _to_shape(self.total)
        for label, value in self.labels.items():
            total[f"{LABEL}{label}"] = total[f"{LABEL}{label}={value}"] = CONSTRAINT_PLENTY
        free, kept = _to_shape(self.available or self.total), _to_shape(self.kept)
        return Member(self.node, self.name, True, total, store_bytes=self.store_bytes, free=free, kept=kept)


def parse_members(rows: Iterable[Mapping[str, Any]]) -> list[MemberStatus]:
    """Convert the member dicts of a node's status report to MemberStatus records."""
    return [_parse_member(row) for row in rows]


def _parse_member(row: Mapping[str, Any]) -> MemberStatus:
    store_bytes, *_ = row["store"] or [0]
    return MemberStatus(
        node=bytes.fromhex(row["node"]),
        name=row["name"],
        state=row["state"],
        address=row["address"],
        labels=row["labels"],
        total=row["total"],
        available=row["available"],
        kept=row["kept"],
        store_bytes=store_bytes,
        is_busy=bool(row["busy"]),
        work=[Work(*item) for item in row["work"]],
        stalls=[Stall(*item) for item in row["stalled"]],
        groups=[(group, strategy, list(bundles)) for group, strategy, bundles in row["groups"]],
    )


def _to_shape(amounts: Mapping[str, float]) -> Shape:
    return {name: round(amount * UNIT) for name, amount in amounts.items()}
