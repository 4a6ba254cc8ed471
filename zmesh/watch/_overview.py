"""Pure functions that compute the overview: failures, waiting tasks, CPU time and progress."""

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Any

from zmesh._base.urls import redact
from zmesh._wire.runs import DIED, FAILED, OUTCOME_OFFSET, RUN, RUN_BYTES, RUNS
from zmesh.watch._tasks import task_id
from zmesh.watch.schema import FailureRow, FunctionRow, Now, Part, Wait

SPENT_S = 60.0  # window of the CPU time breakdown
LANES_S = 30.0
RATE_S = 5.0  # window of the task rate
LANES_MAX, RUNS_MAX = 64, 20_000
STARVED_MIN_S = 0.5  # core-seconds: workers take a moment to start
BEHIND = "run other calls of it"  # marks a wait reason in which only other calls of the same function are ahead
WAITS_MAX, FAILURES_MAX, FUNCTIONS_MAX = 50, 20, 50


def failure_rows(rows: Iterable[Any], names: Mapping[str, str]) -> list[FailureRow]:
    """Return the failures grouped by cause, newest first."""
    found: list[FailureRow] = []
    for row in rows:
        if row[0] != "failure":
            continue
        _, function, kind, where, count, first, last, nodes, text, owner, seq = row
        hosts = [node.hex() for node in nodes]
        found.append(
            {
                "function": function,
                "error_type": kind,
                "at": where,
                "count": count,
                "first_s": first,
                "last_s": last,
                "nodes": hosts,
                "node_names": [names.get(host, "") for host in hosts],
                "error": redact(text),
                "task_id": task_id(owner, seq),
            }
        )
    return sorted(found, key=lambda one: -one["last_s"])


def _longest(rows: Sequence[Any]) -> dict[str, tuple[float, int]]:
    """Return {function: (start time of its longest-running task, pid of the worker)}."""
    found: dict[str, tuple[float, int]] = {}
    for row in rows:
        if row[0] == "runs" and row[5][OUTCOME_OFFSET - RUN_BYTES] == RUNS:  # what runs is the last of its worker
            run = RUN.unpack_from(row[5], len(row[5]) - RUN_BYTES)
            name, began = row[4].get(run[7], ""), run[2] + row[3]
            found[name] = min(found.get(name, (began, row[1][1])), (began, row[1][1]))
    return found


def wait_rows(rows: Sequence[Any], now: float) -> list[Wait]:
    """Return the groups of waiting tasks, largest first."""
    longest = _longest(rows)
    running: dict[str, int] = {}  # calls of actors
    for row in rows:
        if row[0] == "open" and row[2] == "RUNNING":
            running[row[1]] = running.get(row[1], 0) + row[3]
    found: list[Wait] = []
    for row in rows:
        if row[0] == "debug":
            why = f"{row[3]} is in breakpoint() at {row[4]}: `zmesh debug` opens its debugger"
            found.append(
                {
                    "count": 1,
                    "function": row[3],
                    "what": "a debugger",
                    "why": why,
                    "holder": "",
                    "since_s": row[5],
                    "task_id": "",
                }
            )
        if row[0] != "open" or row[2] == "RUNNING":
            continue
        _, function, state, count, needs, why, _, since, owner, seq, _ = row
        if state == "SENT":  # what a worker has starts soon, what an actor has may wait for long
            count -= running.get(function, 0) if needs.startswith("actor ") else count
        if count > 0:
            holder = why.partition(" held by ")[2].partition(". ")[0].partition(" (")[0]
            scarce = ", ".join(one for one in needs.split(", ") if not one.startswith("CPU "))
            if needs.startswith("actor ") and " runs, for " in why:
                why = f"{function} waits for its {needs}: {why}"
            elif BEHIND in why and not scarce:
                why = f"{function} waits for {needs}, as other calls have all"
            elif BEHIND in why and function in longest:
                began, pid = longest[function]
                held = f"has held it for {now - began:.0f} s" if now - began >= 1 else "has it"
                holder, why = function, f"{function} waits for {scarce}: {function} (pid {pid}) {held}"
            found.append(
                {
                    "count": count,
                    "function": function,
                    "what": needs,
                    "why": why,
                    "holder": holder,
                    "since_s": since or None,
                    "task_id": task_id(owner, seq),
                }
            )
    return sorted(found, key=lambda one: -one["count"])


def function_rows(rows: Sequence[Any], cpus: float) -> list[FunctionRow]:
    """Return the call statistics of each function, sorted by total run time, longest first."""
    found: dict[str, FunctionRow] = {}

    def of(name: str) -> FunctionRow:
        return found.setdefault(
            name,
            {
                "function": name,
                "done": 0,
                "running": 0,
                "queued": 0,
                "waiting": 0,
                "failed": 0,
                "cancelled": 0,
                "died": 0,
                "mean_s": 0.0,
                "longest_s": 0.0,
                "total_s": 0.0,
                "rest_s": None,
            },
        )

    for row in rows:
        if row[0] == "function":
            _, name, runs, failed, cancelled, died, seconds, longest, running = row
            one = of(name)
            one["done"], one["failed"] = runs - failed - cancelled - died, failed
            one["cancelled"], one["died"], one["running"] = cancelled, died, running
            one["total_s"], one["longest_s"], one["mean_s"] = seconds, longest, seconds / runs if runs else 0.0
    calls: dict[str, int] = {}  # running actor calls, which workers do not record individually
    for row in rows:
        if row[0] == "open":
            one, state, count = of(row[1]), row[2], row[3]
            if state == "RUNNING":
                calls[row[1]] = calls.get(row[1], 0) + count
            else:
                one["waiting" if state == "WAITING" else "queued"] += count
    for name, one in found.items():
        one["running"] += calls.get(name, 0)
        one["queued"] = max(0, one["queued"] - one["running"])  # a worker has those that run, and their owner does, too
        left = one["queued"] + one["waiting"]
        if one["mean_s"] and (left or one["running"]):
            side_by_side = max(1, one["running"]) if left else max(1.0, cpus)
            one["rest_s"] = (left + one["running"] / 2) * one["mean_s"] / side_by_side
    return sorted(found.values(), key=lambda one: -one["total_s"])


def running_calls(rows: Iterable[Any], now: float) -> list[Any]:
    """Return the running actor calls as "runs" rows. Nodes learn about these calls only when they finish."""
    found = []
    for row in rows:
        if row[0] == "open" and row[2] == "RUNNING":
            node, pid = row[4].split()
            run = RUN.pack(row[8], row[9], row[7], now, max(0.0, now - row[7]), row[3], 0, 0, 0, RUNS, 0, 0)
            found.append(["runs", (bytes.fromhex(node), int(pid), b"", b""), b"", 0.0, {0: row[1]}, run, {}])
    return found


def _seconds(rows: Iterable[Any], since: float, now: float) -> dict[str, float]:
    """Return each function's run time within an interval. Overlapping calls of an actor share its time."""
    found: dict[str, float] = {}
    for row in rows:
        if row[0] != "runs":
            continue
        clock, names = row[3], row[4]
        mine: dict[str, float] = {}
        total = covered = 0.0
        first = inf  # beginning of the runs that were seen: the last to end come first
        for _, _, started, ended, busy, _, _, function, _, _, _, _ in reversed(list(RUN.iter_unpack(row[5]))):
            begin, end = max(since, started + clock), min(now, ended + clock)
            if end > begin:
                total += end - begin
                covered += min(end, first) - min(begin, first)
                first = min(begin, first)
                name = names.get(function, "")
                mine[name] = mine.get(name, 0.0) + busy * min(1.0, (end - begin) / max(ended - started, 1e-9))
        for name, seconds in mine.items():
            found[name] = found.get(name, 0.0) + seconds * covered / total
    return found


def spent(rows: Sequence[Any], waits: list[Wait], cpus: float, now: float) -> dict[str, Any]:
    """Break down the CPU time of the last minute. The parts add up to at least the available core-seconds."""
    seconds = _seconds(rows, now - SPENT_S, now)
    used = sum(seconds.values())
    parts: list[Part] = [
        {"kind": "function", "name": name, "seconds": amount}
        for name, amount in sorted(seconds.items(), key=lambda pair: -pair[1])
    ]
    idle = max(0.0, cpus * SPENT_S - used)
    waiting = [one["since_s"] for one in waits if one["since_s"]]
    since = max(now - SPENT_S, min(waiting, default=now))
    starved = min(idle, max(0.0, cpus * (now - since) - sum(_seconds(rows, since, now).values())))
    if starved > STARVED_MIN_S:
        parts.append({"kind": "starved", "seconds": starved, "why": f"{waits[0]['count']:,} x {waits[0]['why']}"})
        idle -= starved
    parts.append({"kind": "idle", "seconds": idle})
    return {"span_s": SPENT_S, "core_s": sum(part["seconds"] for part in parts), "parts": parts}


def lanes(rows: Iterable[Any], names: Mapping[str, str], since: float, now: float) -> dict[str, Any]:
    """Return one lane of runs per worker. If there are too many, workers with failures are preferred."""
    functions: dict[str, int] = {}
    workers: dict[Any, list[Any]] = {}
    for row in rows:
        if row[0] != "runs":
            continue
        _, (node, pid, _, _), _, clock, of, data, _ = row
        runs = workers.setdefault((node, pid), [])
        for owner, seq, started, ended, _, count, _, function, _, outcome, _, _ in RUN.iter_unpack(data):
            if ended + clock > since:
                number = functions.setdefault(of.get(function, ""), len(functions))
                over = outcome != RUNS
                runs.append(
                    [
                        started + clock,
                        ended + clock if over else None,
                        number,
                        outcome if over else 0,
                        count,
                        task_id(owner, seq),
                    ]
                )
    found = [
        {"node": node.hex(), "node_name": names.get(node.hex(), ""), "pid": pid, "runs": runs}
        for (node, pid), runs in workers.items()
        if runs
    ]
    found.sort(key=lambda lane: (-sum(run[3] in (FAILED, DIED) for run in lane["runs"]), lane["node"], lane["pid"]))
    shown = found[:LANES_MAX]
    shown.sort(key=lambda lane: (lane["node_name"], lane["node"], lane["pid"]))
    return {"from_s": since, "to_s": now, "functions": list(functions), "more": len(found) - len(shown), "rows": shown}


def overview(
    rows: Sequence[Any], silent: list[str], members: list[dict[str, Any]], *, version: str, now: float, since: float
) -> Now:
    """Assemble the overview.

    Args:
        rows: Rows of the kinds function, failure, runs, open and host.
        silent: Messages about processes that did not respond.
        members: The members, as listed by `zmesh.status()`.
        version: The zmesh version.
        now: The current Unix time.
        since: Lanes include only runs that finished after this time.
    """
    names = {one["node"]: one["name"] for one in members}
    living = [one for one in members if one["state"] in ("alive", "suspect", "leaving")]
    cpus = sum(one["total"].get("CPU", 0.0) for one in living)
    free = sum(one["available"].get("CPU", one["total"].get("CPU", 0.0)) for one in living)
    hosts = [row[2] for row in rows if row[0] == "host"]
    functions = function_rows(rows, cpus)
    waits = wait_rows(rows, now)
    rows = [*rows, *running_calls(rows, now)]
    queued_work = sum(one["mean_s"] * (one["queued"] + one["waiting"]) for one in functions)
    recent = 0
    for row in rows:
        if row[0] == "runs":
            limit = now - RATE_S - row[3]
            recent += sum(run[5] for run in RUN.iter_unpack(row[5]) if run[3] > limit and run[9] != RUNS)
    total = {
        key: sum(int(one[key]) for one in functions)
        for key in ("done", "failed", "died", "running", "queued", "waiting")
    }
    rests = [one["rest_s"] for one in functions if one["rest_s"] is not None]
    memory = {
        "used": round(sum(one["memory"] * one["now"]["memory"] for one in hosts)),
        "total": sum(one["memory"] for one in hosts),
    }
    return {
        "cursor": f"{now:.6f}",
        "time_s": now,
        "version": version,
        "nodes": {"alive": len(living), "total": len(members)},
        "cpus": {"busy": max(0.0, cpus - free), "total": cpus},
        "memory": memory,
        "tasks": {
            "per_s": recent / RATE_S,
            "done": total["done"],
            "failed": total["failed"] + total["died"],
            "running": total["running"],
            "queued": total["queued"],
            "waiting": total["waiting"],
        },
        "rest_s": max([queued_work / max(1.0, cpus), *rests]) if rests else None,
        "queued_work_s": queued_work,
        "spent": spent(rows, waits, cpus, now),
        "lanes": lanes(rows, names, since, now),
        "waits": waits[:WAITS_MAX],
        "failures": failure_rows(rows, names)[:FAILURES_MAX],
        "functions": functions[:FUNCTIONS_MAX],
        "silent": silent,
    }
