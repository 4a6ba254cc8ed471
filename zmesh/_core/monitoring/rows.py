"""Merges the monitoring rows of several processes, and selects the task run records for a reply.

`_wire/rows.py` defines the rows. Rows are aggregated wherever possible, so a reply for a thousand hosts is no larger
than a reply for one host.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._wire.rows import (
    DurationHistogram,
    FailedTask,
    FailureGroup,
    FunctionStats,
    MetricSample,
    PendingGroup,
    PendingTask,
    Row,
    WorkerRuns,
    run_at,
)
from zmesh._wire.runs import DIED, ENDED_AT, ENDED_OFFSET, FAILED, FUNCTION_OFFSET, OUTCOME_OFFSET, RUN_BYTES, RUNS
from zmesh._wire.schema import AMOUNT_MAX

FUNCTIONS_MAX = 256  # the maximum number of functions listed in a reply; the rest are summed under OTHERS
NODES_MAX = 8  # the maximum number of nodes listed for a group of failures
OTHERS = "others"


def merge(rows: Iterable[Row], limit: int) -> tuple[list[Row], int]:
    """Merge equivalent rows into new ones. Returns at most `limit` rows of each kind, and the number omitted."""
    by_class: dict[type[Row], list[Row]] = {}
    for row in rows:
        by_class.setdefault(type(row), []).append(row)
    merged: list[Row] = []
    more = 0
    for cls, same_kind in by_class.items():
        kept, omitted = _MERGES[cls](same_kind, limit) if cls in _MERGES else _truncate(same_kind, limit)
        merged += kept
        more += omitted
    return merged, more


def _truncate[RowT: Row](rows: list[RowT], limit: int) -> tuple[list[RowT], int]:
    return rows[:limit], max(0, len(rows) - limit)


def _capped(count: int) -> int:
    """Limit a sum of counts from other processes, so that the reply can still be encoded."""
    return min(count, AMOUNT_MAX)


def _merge_functions(rows: list[FunctionStats], limit: int) -> tuple[list[FunctionStats], int]:
    del limit
    by_name: dict[str, list[FunctionStats]] = {}
    for row in rows:
        by_name.setdefault(row.function, []).append(row)
    totals = [_sum_functions(name, same_name) for name, same_name in by_name.items()]
    if len(totals) > FUNCTIONS_MAX:
        totals.sort(key=lambda row: (row.function == OTHERS, -row.total_s))
        totals[FUNCTIONS_MAX - 1 :] = [_sum_functions(OTHERS, totals[FUNCTIONS_MAX - 1 :])]
    return totals, 0


def _sum_functions(name: str, rows: list[FunctionStats]) -> FunctionStats:
    return FunctionStats(
        name,
        runs=_capped(sum(row.runs for row in rows)),
        failed=_capped(sum(row.failed for row in rows)),
        cancelled=_capped(sum(row.cancelled for row in rows)),
        died=_capped(sum(row.died for row in rows)),
        total_s=sum(row.total_s for row in rows),
        longest_s=max(row.longest_s for row in rows),
        running=_capped(sum(row.running for row in rows)),
        untimed=_capped(sum(row.untimed for row in rows)),
    )


def _merge_durations(rows: list[DurationHistogram], limit: int) -> tuple[list[DurationHistogram], int]:
    del limit
    buckets = zip(*(row.counts for row in rows), strict=False)
    return [DurationHistogram([_capped(sum(counts)) for counts in buckets])], 0


def _merge_failures(rows: list[FailureGroup], limit: int) -> tuple[list[FailureGroup], int]:
    merged: dict[tuple[str, str, str], FailureGroup] = {}
    for row in sorted(rows, key=lambda row: -row.last_at):  # newest first, to keep the latest traceback
        key = row.function, row.error_type, row.location
        group = merged.get(key)
        if group is None:
            merged[key] = row.copy()
        else:
            group.count = _capped(group.count + row.count)
            group.first_at = min(group.first_at, row.first_at)
            group.nodes = list(dict.fromkeys([*group.nodes, *row.nodes]))[:NODES_MAX]
    return _truncate(list(merged.values()), limit)


def _merge_pending_groups(rows: list[PendingGroup], limit: int) -> tuple[list[PendingGroup], int]:
    merged: dict[tuple[str, str, str, str], PendingGroup] = {}
    for row in sorted(rows, key=lambda row: row.since):  # the task that has waited longest represents its group
        key = row.function, row.state, row.needs, row.reason
        group = merged.get(key)
        if group is None:
            merged[key] = row.copy()
        else:
            group.count = _capped(group.count + row.count)
            group.work_s += row.work_s
    return _truncate(sorted(merged.values(), key=lambda row: -row.count), limit)


def _merge_metrics(rows: list[MetricSample], limit: int) -> tuple[list[MetricSample], int]:
    """Sum counters and histograms. For a gauge, keep the latest value."""
    merged: dict[tuple[object, ...], MetricSample] = {}
    for row in sorted(rows, key=lambda row: row.updated_at):
        key = (row.metric_type, row.name, row.part, *sorted(row.tags.items()))
        total = merged.get(key)
        if total is None:
            merged[key] = row.copy()
        else:  # sum as floats, because an integer sum could become too large for msgpack
            total.value = row.value if row.metric_type == "gauge" else total.value + float(row.value)
            total.updated_at = row.updated_at
    kept = list(merged.values())
    # Sort before truncating, so that every query omits the same series. The rows of one histogram sort together, and
    # are either all kept or all omitted.
    if len(kept) > limit:
        kept.sort(key=_series_order)
        first_omitted = _series_order(kept[limit])
        kept = [row for row in kept[:limit] if _series_order(row) != first_omitted]
    return kept, len(merged) - len(kept)


def _series_order(row: MetricSample) -> tuple[bool, str, str, list[tuple[str, str]]]:
    return not row.name.startswith("zmesh_"), row.name, row.metric_type, sorted(row.tags.items())


def _merge_tasks(rows: list[PendingTask], limit: int) -> tuple[list[PendingTask], int]:
    return _truncate(sorted(rows, key=lambda row: row.since), limit)


def _merge_failed_tasks(rows: list[FailedTask], limit: int) -> tuple[list[FailedTask], int]:
    return _truncate(sorted(rows, key=lambda row: (not row.error_type, -row.ended_at)), limit)


def _merge_runs(rows: list[WorkerRuns], limit: int) -> tuple[list[WorkerRuns], int]:
    """Keep at most `limit` runs, in their original order.

    Runs in progress have the highest priority, followed by failed runs, and then by the newest runs.
    """
    total = sum(len(row.data) // RUN_BYTES for row in rows)
    if total <= limit:
        return rows, 0
    order = [
        (_rank(row.data[offset + OUTCOME_OFFSET]), _age(row, offset), index, offset)
        for index, row in enumerate(rows)
        for offset in range(0, len(row.data), RUN_BYTES)
    ]
    offsets_by_row: dict[int, list[int]] = {}
    for _, _, index, offset in sorted(order)[:limit]:
        offsets_by_row.setdefault(index, []).append(offset)
    kept = []
    for index, offsets in offsets_by_row.items():
        row = rows[index].copy()
        row.data = b"".join(row.data[offset : offset + RUN_BYTES] for offset in sorted(offsets))
        kept.append(row)
    return kept, total - limit


def _ended(data: bytes, at: int) -> float:
    ended: float = ENDED_AT.unpack_from(data, at + ENDED_OFFSET)[0]
    return ended


def _age(row: WorkerRuns, offset: int) -> float:
    """Return the sort key that puts the longest of the runs in progress first, and the newest of the others."""
    if row.data[offset + OUTCOME_OFFSET] == RUNS:
        return -run_at(row.data, offset // RUN_BYTES).busy_s
    return -row.clock - _ended(row.data, offset)


def _rank(outcome: int) -> int:
    return 0 if outcome == RUNS else 1 if outcome in (FAILED, DIED) else 2


_MERGES: dict[type[Row], Callable[[list[Any], int], tuple[list[Any], int]]] = {
    FunctionStats: _merge_functions,
    DurationHistogram: _merge_durations,
    FailedTask: _merge_failed_tasks,
    FailureGroup: _merge_failures,
    PendingGroup: _merge_pending_groups,
    PendingTask: _merge_tasks,
    MetricSample: _merge_metrics,
    WorkerRuns: _merge_runs,
}


def pick(
    data: bytes, limit: int, *, outcomes: bytes = b"", function: int | None = None, task: bytes = b""
) -> tuple[bytes, int]:
    """Return up to `limit` task runs of one worker, and the number omitted. Prefers unfinished and failed ones.

    Args:
        data: the worker's packed run records, oldest first.
        outcomes: the outcomes to include; empty for all.
        function: the index of the function to include; None for all.
        task: selects a single task by its owner and sequence number, packed as in a run record. A record of merged runs
            matches only the first of its tasks.
    """
    count = len(data) // RUN_BYTES
    column = data[OUTCOME_OFFSET::RUN_BYTES]  # the outcome byte of each record; cheaper than unpacking the records
    chosen: Iterable[int] = range(count)
    if task:
        chosen = [at // RUN_BYTES for at in _find_all(data, task) if at % RUN_BYTES == 0]
    if function is not None:
        low, high = data[FUNCTION_OFFSET::RUN_BYTES], data[FUNCTION_OFFSET + 1 :: RUN_BYTES]
        chosen = [at for at in chosen if low[at] == function & 0xFF and high[at] == function >> 8]
    if outcomes:
        chosen = [at for at in chosen if column[at] in outcomes]
    if isinstance(chosen, range) and count <= limit:
        return data, 0
    numbers = list(chosen)
    kept = numbers if len(numbers) <= limit else _most_relevant(numbers, column, limit)
    return b"".join(data[at * RUN_BYTES : (at + 1) * RUN_BYTES] for at in kept), len(numbers) - len(kept)


def _most_relevant(numbers: list[int], outcomes: bytes, limit: int) -> list[int]:
    """Return the newest `limit` runs, in order. Unfinished and failed ones displace all others."""
    failed = [at for at in numbers if outcomes[at] in (FAILED, DIED, RUNS)]  # a run in progress is the newest
    others = [at for at in numbers if outcomes[at] not in (FAILED, DIED, RUNS)]
    return sorted([*others, *failed][len(numbers) - limit :])


def _find_all(data: bytes, wanted: bytes) -> list[int]:
    offsets = []
    at = data.find(wanted)
    while at >= 0:
        offsets.append(at)
        at = data.find(wanted, at + 1)
    return offsets
