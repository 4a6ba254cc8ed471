"""The rows of a monitoring reply (Seen), and how the rows of several processes are merged.

    function  name, runs, failed, cancelled, died, seconds, longest run, running now
    duration  the number of runs in each histogram bucket
    failure   function, class, file:line, count, first, last, nodes, traceback, owner and seq of the last
    runs      worker, its actor, clock, names of functions, runs as in zmesh/_wire/runs.py, texts of their errors
    open      function, state, count, needs, reason, kind of wait, since, owner and seq of one task, seconds of work;
              for running actor calls, `needs` holds the actor's node and pid instead
    task      (owner, seq), attempt, function, state, since, why, parent, actor, file:line of the call, worker
    failed    (owner, seq), attempt, function, class, text, file:line, submitted, ended: of a task that never ran
    actor     ActorID, class, name, state, worker, restarts, open calls, why
    origin    (owner, seq), when it was submitted
    why       what the object with the ID `filters["object"]` waits for, and the kind of wait
    next      function, count, (owner, seq) of one: tasks that wait for that object; they come with "why"
    call      owner, function, file:line where it was called first
    worker    worker, state, function, (owner, seq), since, private bytes
    metric    kind, name, help, histogram part, tags, value, update time: a user-defined metric
    debug     worker, number, function, file:line, since, "asks", "runs" or "over", output of pdb, where that ends
    profile   worker, {stack: number of samples}
    text      node, pid, description of the process, its Python stacks
    job       the driver (in the format of a worker), command, start time
    host      node, {name: value}: its current and past load, when it started and when it became idle
    line      worker, time, function, stream 1 or 2, text; the newest first

`_wire/messages/monitoring.py` has their types. Rows are aggregated wherever possible, so a reply for a thousand hosts
is no larger than for one.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._wire.runs import DIED, ENDED_AT, ENDED_OFFSET, FAILED, FUNCTION_OFFSET, OUTCOME_OFFSET, RUN_BYTES, RUNS

Row = list[Any]

FUNCTIONS_MAX = 256  # functions with their own counters in a reply; the rest are summed under OTHERS
NODES_MAX = 8  # nodes listed per failure
OTHERS = "others"


def merge(rows: Iterable[Any], limit: int) -> tuple[list[Row], int]:
    """Merge equivalent rows. Returns at most `limit` rows of each kind, and the number omitted."""
    kinds: dict[str, list[Row]] = {}
    for row in rows:
        kinds.setdefault(row[0], []).append(list(row))
    merged: list[Row] = []
    more = 0
    for kind, same_kind in kinds.items():
        kept, omitted = _MERGES.get(kind, _truncate)(same_kind, limit)
        merged += kept
        more += omitted
    return merged, more


def _truncate(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    return rows[:limit], max(0, len(rows) - limit)


def _functions(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    del limit
    by_name: dict[str, Row] = {}
    for row in rows:
        _add_function(by_name, row[1], row)
    if len(by_name) > FUNCTIONS_MAX:
        ordered = sorted(by_name.values(), key=lambda row: (row[1] == OTHERS, -row[6]))
        by_name = {row[1]: row for row in ordered[: FUNCTIONS_MAX - 1]}
        for row in ordered[FUNCTIONS_MAX - 1 :]:
            _add_function(by_name, OTHERS, row)
    return list(by_name.values()), 0


def _add_function(by_name: dict[str, Row], name: str, row: Row) -> None:
    total = by_name.get(name)
    if total is None:
        by_name[name] = [row[0], name, *row[2:]]
        return
    for index in (2, 3, 4, 5, 6, 8):
        total[index] += row[index]
    total[7] = max(total[7], row[7])


def _durations(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    del limit
    return [["duration", [sum(counts) for counts in zip(*(row[1] for row in rows), strict=False)]]], 0


def _failures(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    merged: dict[Any, Row] = {}
    for row in sorted(rows, key=lambda row: -row[6]):  # newest first, to keep the latest traceback
        known = merged.setdefault(tuple(row[1:4]), row)
        if known is not row:
            known[4] += row[4]
            known[5] = min(known[5], row[5])
            known[7] = list(dict.fromkeys([*known[7], *row[7]]))[:NODES_MAX]
    return _truncate(list(merged.values()), limit)


def _open(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    merged: dict[Any, Row] = {}
    for row in sorted(rows, key=lambda row: row[7]):  # the task that has waited longest represents its group
        known = merged.setdefault((row[1], row[2], row[4], row[5]), row)
        if known is not row:
            known[3] += row[3]
            known[10] += row[10]
    return _truncate(sorted(merged.values(), key=lambda row: -row[3]), limit)


def _metrics(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    """Sum counters and histograms. For a gauge, keep the latest value."""
    merged: dict[Any, Row] = {}
    for row in sorted(rows, key=lambda row: row[7]):
        known = merged.setdefault((*row[1:3], row[4], *sorted(row[5].items())), row)
        if known is not row:
            known[6] = row[6] if row[1] == "gauge" else known[6] + row[6]
            known[7] = row[7]
    kept = list(merged.values())
    if len(kept) > limit:  # leave out the same series each time, and never a part of a histogram
        kept.sort(key=_series_order)
        first_out = _series_order(kept[limit])
        kept = [row for row in kept[:limit] if _series_order(row) != first_out]
    return kept, len(merged) - len(kept)


def _series_order(row: Row) -> tuple[bool, str, str, list[tuple[str, str]]]:
    return not row[2].startswith("zmesh_"), row[2], row[1], sorted(row[5].items())


def _tasks(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    return _truncate(sorted(rows, key=lambda row: row[5]), limit)


def _runs(rows: list[Row], limit: int) -> tuple[list[Row], int]:
    """Keep `limit` runs in their original order, preferring failures, then running tasks, then the newest."""
    total = sum(len(row[5]) // RUN_BYTES for row in rows)
    if total <= limit:
        return rows, 0
    order = []
    for number, row in enumerate(rows):
        clock, data = row[3], row[5]
        order += [
            (_rank(data[at + OUTCOME_OFFSET]), -clock - _ended(data, at), number, at)
            for at in range(0, len(data), RUN_BYTES)
        ]
    kept: dict[int, list[int]] = {}
    for _, _, number, at in sorted(order)[:limit]:
        kept.setdefault(number, []).append(at)
    return [
        [*rows[number][:5], b"".join(rows[number][5][at : at + RUN_BYTES] for at in sorted(offsets)), rows[number][6]]
        for number, offsets in kept.items()
    ], total - limit


def _ended(data: bytes, at: int) -> float:
    ended: float = ENDED_AT.unpack_from(data, at + ENDED_OFFSET)[0]
    return ended


def _rank(outcome: int) -> int:
    return 0 if outcome in (FAILED, DIED) else 1 if outcome == RUNS else 2


_MERGES: dict[str, Callable[[list[Row], int], tuple[list[Row], int]]] = {
    "function": _functions,
    "duration": _durations,
    "failure": _failures,
    "open": _open,
    "task": _tasks,
    "metric": _metrics,
    "runs": _runs,
}


def pick(data: bytes, limit: int, *, outcomes: bytes = b"", function: int = -1, task: bytes = b"") -> tuple[bytes, int]:
    """Return up to `limit` runs of one worker, and the number omitted. Prefers failures, then the newest runs.

    Args:
        data: its runs, the oldest first.
        outcomes: the outcomes to include; empty for all.
        function: the index of the function to include; -1 for all.
        task: owner and seq of a single task, packed as in a run. A merged run matches only its first task.
    """
    count = len(data) // RUN_BYTES
    column = data[OUTCOME_OFFSET::RUN_BYTES]  # a strided slice is cheap
    chosen: Iterable[int] = range(count)
    if task:
        chosen = [at // RUN_BYTES for at in _find_all(data, task) if at % RUN_BYTES == 0]
    if function >= 0:
        low, high = data[FUNCTION_OFFSET::RUN_BYTES], data[FUNCTION_OFFSET + 1 :: RUN_BYTES]
        chosen = [at for at in chosen if low[at] == function & 0xFF and high[at] == function >> 8]
    if outcomes:
        chosen = [at for at in chosen if column[at] in outcomes]
    if isinstance(chosen, range) and count <= limit:
        return data, 0
    numbers = list(chosen)
    if len(numbers) <= limit:
        return b"".join(data[at * RUN_BYTES : (at + 1) * RUN_BYTES] for at in numbers), 0
    failed = [at for at in numbers if column[at] in (FAILED, DIED)]
    others = [at for at in numbers if column[at] not in (FAILED, DIED)]
    failed = failed[len(failed) - min(limit, len(failed)) :]
    others = others[len(others) - min(limit - len(failed), len(others)) :]
    kept = sorted(failed + others)
    return b"".join(data[at * RUN_BYTES : (at + 1) * RUN_BYTES] for at in kept), len(numbers) - len(kept)


def _find_all(data: bytes, wanted: bytes) -> list[int]:
    offsets = []
    at = data.find(wanted)
    while at >= 0:
        offsets.append(at)
        at = data.find(wanted, at + 1)
    return offsets
