"""Queries for finished, running and pending work on a host."""

from dataclasses import field
from typing import Annotated, Any

from zmesh._wire.ids import NodeID, ObjectID, PeerID
from zmesh._wire.runs import RUN_BYTES
from zmesh._wire.schema import Check, Count, Empty, Size, check_of, message

_TIME_MAX = 1e12  # seconds since 1970, and sums of seconds


def _is_time(value: Any) -> bool:
    return type(value) in (float, int) and 0 <= value <= _TIME_MAX


def _are_runs(value: Any) -> bool:
    return type(value) is bytes and len(value) % RUN_BYTES == 0


def _are_texts(value: Any) -> bool:
    return type(value) is dict and all(type(key) is int and type(text) is str for key, text in value.items())


def _are_counts(value: Any) -> bool:
    return type(value) is dict and all(type(key) is str and type(count) is int for key, count in value.items())


def _are_tags(value: Any) -> bool:
    return type(value) is dict and all(type(key) is str and type(text) is str for key, text in value.items())


def _is_number(value: Any) -> bool:
    return type(value) in (float, int)  # NaN too: a gauge may hold a loss that has diverged


def _are_filters(value: Any) -> bool:
    return type(value) is dict and all(
        type(key) is str and type(operand) in (str, int, float, bytes) for key, operand in value.items()
    )


Time = Annotated[float, _is_time]
Texts = Annotated[dict[int, str], _are_texts]
Worker = tuple[NodeID, Count, PeerID, PeerID]  # (node, pid, itself, job)
Origin = tuple[PeerID, Size]  # (owner, seq) of a task

# {kind: types of the remaining fields of a row}; zmesh/_core/monitoring/rows.py documents them.
ROWS: dict[str, Any] = {
    "function": tuple[str, Size, Size, Size, Size, Time, Time, Size],
    "duration": tuple[Annotated[list[int], list[Size]]],
    "failure": tuple[str, str, str, Size, Time, Time, list[NodeID], str, PeerID, Size],
    "runs": tuple[Worker, ObjectID | Empty, Time, Texts, Annotated[bytes, _are_runs], Texts],
    "open": tuple[str, str, Size, str, str, Count, Time, PeerID, Size, Time],
    "task": tuple[Origin, Count, str, str, Time, str, Origin | tuple[()], ObjectID | Empty, str, PeerID | Empty],
    "failed": tuple[Origin, Count, str, str, str, str, Time, Time],
    "actor": tuple[ObjectID, str, str, str, PeerID | Empty, Count, Count, str],
    "origin": tuple[Origin, Time],
    "call": tuple[PeerID, str, str],
    "why": tuple[str, Count],
    "next": tuple[str, Size, Origin],
    "worker": tuple[Worker, str, str, Origin | tuple[()], Time, Size],
    "metric": tuple[str, str, str, str, Annotated[dict[str, str], _are_tags], Annotated[float, _is_number], Time],
    "job": tuple[Worker, str, Time],
    "host": tuple[NodeID, dict[str, Any]],
    "line": tuple[Worker, Time, str, Count, str],
    "debug": tuple[Worker, Count, str, str, Time, str, str, Size],
    "profile": tuple[Worker, Annotated[dict[str, int], _are_counts]],
    "text": tuple[NodeID, Count, str, str],
    "told": tuple[str, str],
}
_checks: dict[str, Check] = {}


def _is_row(value: Any) -> bool:
    if type(value) is not tuple or not value or type(value[0]) is not str or value[0] not in ROWS:
        return False
    kind = value[0]
    if kind not in _checks:
        _checks[kind] = check_of(ROWS[kind])
    return _checks[kind](value[1:])


def is_metric_row(value: Any) -> bool:
    """Whether that is a well-formed row of the kind "metric"."""
    return _is_row(value) and value[0] == "metric"


@message(115)
class Look:
    """To a node, or from a node to its clients: query monitoring rows of the kinds `what`. The reply is Seen.

    `filters` has `{name: value}` that a row must match. `since` excludes work that finished earlier. `limit` is the
    maximum number of rows of each kind. Times in the reply are relative to the sender's `clock`. The node also queries
    `members`.
    """

    request: int
    what: list[str]
    filters: Annotated[dict[str, Any], _are_filters]
    since: Time
    limit: Count
    clock: Time
    members: list[NodeID]


@message(116)
class Seen:
    """The reply to Look. `rows` has `[kind, ...]`. `more` counts rows beyond the limit; `silent` did not reply."""

    request: int
    rows: Annotated[list[Any], list[Annotated[Any, _is_row]]]
    more: Size = 0
    silent: list[str] = field(default_factory=list)
