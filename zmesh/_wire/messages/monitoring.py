"""Queries for finished, running and pending work on a host."""

from typing import Annotated, Any

from zmesh._base.dataclass import field
from zmesh._wire.ids import NodeID, ObjectID
from zmesh._wire.schema import Count, Size, message, validator_for

_TIME_MAX = 1e12  # the upper limit for Unix timestamps and total durations, in seconds


def _is_time(value: Any) -> bool:
    return type(value) in (float, int) and 0 <= value <= _TIME_MAX


def _are_filters(value: Any) -> bool:
    return type(value) is dict and all(
        type(key) is str and type(operand) in (str, int, float, bytes) for key, operand in value.items()
    )


Time = Annotated[float, _is_time]

# The value type of each query filter.
_FILTER_TYPES: dict[str, Any] = {
    "actor": bytes,
    "before": Annotated[float, lambda value: type(value) in (float, int)],  # only output printed before this time
    "function": str,
    "input": str,  # a line for a debugger
    "job": bytes,
    "number": int,  # identifies a debugger session in the worker that the "worker" filter selects
    "object": ObjectID,
    "pid": int,
    "seconds": float,  # the duration of a profile
    "seen": int,  # how many characters of a debugger's output the requester already has
    "state": str,
    "task": bytes,  # for output, also the creation task of an actor
    "tasks": bytes,  # concatenated task IDs
    "worker": bytes,
}


def invalid_filter(filters: dict[str, Any]) -> str | None:
    """Return the name of the first filter that is unknown or whose value has the wrong type, if any."""
    for name, value in filters.items():
        if name not in _FILTER_TYPES or not validator_for(_FILTER_TYPES[name])(value):
            return name
    return None


def _are_rows(value: Any) -> bool:
    from zmesh._wire.rows import is_packed_row  # imported lazily: most clients never need the row classes

    return type(value) in (tuple, list) and all(map(is_packed_row, value))


@message(115)
class Query:
    """To a node, or from a node to its clients: request monitoring rows. The reply is QueryReply.

    `what` lists the kinds of rows to return. `filters` maps filter names to the values that a row must match. Work that
    finished before the time in `since` is excluded. `limit` is the maximum number of rows of each kind. `clock` is the
    sender's current time, and times in the reply use the sender's clock. The node also forwards the query to the nodes
    listed in `members`.
    """

    request: int
    what: list[str]
    filters: Annotated[dict[str, Any], _are_filters]
    since: Time
    limit: Count
    clock: Time
    members: list[NodeID]


@message(116)
class QueryReply:
    """The reply to Query.

    Each item of `rows` is `[kind, ...]`. `more` is the number of rows omitted because of the limit. `silent` lists the
    processes that did not reply.
    """

    request: int
    rows: Annotated[list[Any], _are_rows]
    more: Size = 0
    silent: list[str] = field(default_factory=list)


@message(198)
class Keep:
    """Client to its node, or a remote client's node to its relay: keep these rows, also after the program has ended.

    They are failed tasks, the final counts of metrics, and final reports. Their times are the sender's.
    """

    rows: Annotated[list[Any], _are_rows]
