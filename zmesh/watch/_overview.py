"""Pure functions that compute the overview: failures, waiting tasks, CPU time and progress."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any

from zmesh._base.urls import redact
from zmesh._wire.rows import (
    DebugSession,
    FailureGroup,
    FunctionStats,
    HostInfo,
    PendingGroup,
    ProcessIdentity,
    Row,
    Run,
    WorkerRuns,
    iter_runs,
    of_type,
    run_at,
)
from zmesh._wire.runs import DIED, FAILED, RUN, RUNS, cpu_permille, name_objects
from zmesh.watch._tasks import paused_text, task_id
from zmesh.watch.schema import FailureRow, FunctionRow, Now, Part, Wait

SPENT_S = 60.0  # the CPU time breakdown covers this many seconds
LANES_S = 30.0
RATE_S = 5.0  # the task completion rate is averaged over this many seconds
LANES_MAX, RUNS_MAX = 64, 20_000
# The overview reports CPU time that went unused while tasks were waiting, but only above this many core-seconds. A
# smaller amount is normal, because workers take a moment to start.
STARVED_MIN_S = 0.5
# The reason that a task's owner gives for a wait contains this phrase if the task is queued only behind other calls of
# the same function.
BEHIND = "run other calls of it"
NETWORK, ARGUMENTS, DEBUGGER = "the network", "its arguments", "a debugger"  # values of `Wait.what`
WAITS_MAX, FAILURES_MAX, FUNCTIONS_MAX = 50, 20, 50


def failure_rows(rows: Iterable[Row], names: Mapping[str, str]) -> list[FailureRow]:
    """Return the failures grouped by cause, newest first."""
    failures: list[FailureRow] = []
    for row in of_type(FailureGroup, rows):
        hosts = [node.hex() for node in row.nodes]
        failures.append(
            {
                "function": row.function,
                "error_type": row.error_type,
                "at": row.location,
                "count": row.count,
                "first_s": row.first_at,
                "last_s": row.last_at,
                "nodes": hosts,
                "node_names": [names.get(host, "") for host in hosts],
                "reason": redact(row.reason),
                "error": redact(row.traceback),
                "task_id": task_id(row.owner, row.seq),
            }
        )
    return sorted(failures, key=lambda failure: -failure["last_s"])


def _longest_running(rows: Sequence[Row]) -> dict[str, tuple[float, int]]:
    """Return the start time and worker pid of each function's longest-running task."""
    longest: dict[str, tuple[float, int]] = {}
    for row in of_type(WorkerRuns, rows):
        run = run_at(row.data, -1)  # only a worker's last run can be in progress
        if run.outcome == RUNS:
            name, candidate = row.functions.get(run.function, ""), (run.started_at + row.clock, row.process.pid)
            longest[name] = min(longest.get(name, candidate), candidate)
    return longest


def _count_running_calls(rows: Sequence[Row]) -> Counter[str]:
    """Return the number of running calls of each actor method. Workers' run records cover only finished calls."""
    counts: Counter[str] = Counter()
    for group in of_type(PendingGroup, rows):
        if group.state == "RUNNING":
            counts[group.function] += group.count
    return counts


def wait_rows(rows: Sequence[Row], now: float) -> list[Wait]:
    """Return the groups of waiting tasks, largest first."""
    longest, running = _longest_running(rows), _count_running_calls(rows)
    waits: list[Wait] = []
    for row in rows:
        if isinstance(row, DebugSession):
            wait = _other_wait(1, row.function, DEBUGGER, paused_text(row), row.since)
            wait["task_id"] = task_id(*row.task) if row.task else ""
            waits.append(wait)
        elif isinstance(row, PendingGroup) and row.state != "RUNNING":
            count = row.count
            # A task that was sent to a worker starts soon, so it does not count as waiting. An actor call counts as
            # waiting until it runs, because it may be queued inside the actor.
            if row.state == "SENT":
                count = count - running[row.function] if row.needs.startswith("actor ") else 0
            if count > 0:
                waits.append(_describe_wait(row, count, longest, now))
    transfers = [
        (who, host[who], host[why])
        for host in _network_waits(rows)
        for who, why in (("workers", "why"), ("programs", "programs_why"))
        if host[who]
    ]
    function_of = _function_lookup(rows if transfers else ())
    for who, count, text in transfers:
        why = f"wait for the network: {name_objects(text, function_of)}"
        waits.append(_other_wait(count, who, NETWORK, why, None))
    return sorted(waits, key=lambda wait: -wait["count"])


def _other_wait(count: int, who: str, what: str, why: str, since_s: float | None) -> Wait:
    return Wait(count=count, function=who, what=what, why=why, holder="", since_s=since_s, task_id="", is_plain=False)


def _network_waits(rows: Sequence[Row]) -> list[dict[str, Any]]:
    """Return each host's report of the workers that wait for data. A node without a network sends none."""
    return [row.stats["network_waits"] for row in of_type(HostInfo, rows) if "network_waits" in row.stats]


def _function_lookup(rows: Sequence[Row]) -> Callable[[bytes], str]:
    """Return a function that tells which function made an object, or "" if the recent runs do not show that."""
    functions = {
        task_id(run.owner, run.seq): row.functions.get(run.function, "")
        for row in of_type(WorkerRuns, rows)
        for run in iter_runs(row.data)
    }
    return lambda oid: functions.get(oid.hex()[:48], "")


def _describe_wait(group: PendingGroup, count: int, longest: Mapping[str, tuple[float, int]], now: float) -> Wait:
    """Describe a group of waiting tasks. If possible, name what is holding the resources that the tasks need."""
    function, needs, why = group.function, group.needs, group.reason
    holder = why.partition(" held by ")[2].partition(". ")[0].partition(" (")[0]
    scarce = ", ".join(need for need in needs.split(", ") if not need.startswith("CPU "))
    if needs.startswith("actor ") and " runs, for " in why:
        why = f"{function} waits for its {needs}: {why}"
    elif BEHIND in why and not scarce:
        why = f"{function} waits for {needs}, as other calls have all"
    elif BEHIND in why and function in longest:
        started_at, pid = longest[function]
        held = f"has held it for {now - started_at:.0f} s" if now - started_at >= 1 else "has it"
        holder, why = function, f"{function} waits for {scarce}: {function} (pid {pid}) {held}"
    return {
        "count": count,
        "function": function,
        "what": needs,
        "why": why,
        "holder": holder,
        "since_s": group.since or None,
        "task_id": task_id(group.owner, group.seq),
        "is_plain": not scarce and not group.is_stuck,
    }


def function_rows(rows: Sequence[Row], cpus: float) -> list[FunctionRow]:
    """Return the call statistics of each function: those with unfinished tasks first, then by total run time."""
    by_name: dict[str, FunctionRow] = {}

    def row_for(name: str) -> FunctionRow:
        return by_name.setdefault(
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
                "is_active": False,
            },
        )

    for stats in of_type(FunctionStats, rows):
        row = row_for(stats.function)
        row["done"] = stats.runs - stats.failed - stats.cancelled - stats.died
        row["failed"], row["cancelled"], row["died"] = stats.failed, stats.cancelled, stats.died
        row["running"], row["total_s"], row["longest_s"] = stats.running, stats.total_s, stats.longest_s
        row["mean_s"] = stats.total_s / max(1, stats.runs - stats.untimed)
    for group in of_type(PendingGroup, rows):
        row = row_for(group.function)
        if group.state == "RUNNING":  # actor calls, which the nodes' counters do not include
            row["running"] += group.count
        else:
            row["waiting" if group.state == "WAITING" else "queued"] += group.count
    for row in by_name.values():
        # The process that submitted a task knows only that it was sent to a worker (SENT), not that it has started. The
        # loop above therefore also counted the running tasks as queued.
        row["queued"] = max(0, row["queued"] - row["running"])
        remaining = row["queued"] + row["waiting"]
        row["is_active"] = bool(remaining or row["running"])
        if row["mean_s"] and row["is_active"]:
            parallelism = max(1, row["running"]) if remaining else max(1.0, cpus)
            row["rest_s"] = (remaining + row["running"] / 2) * row["mean_s"] / parallelism
    return sorted(by_name.values(), key=lambda row: (not row["is_active"], -row["total_s"]))


def running_calls(rows: Iterable[Row], now: float) -> list[WorkerRuns]:
    """Build run records for the actor calls in progress. Workers record a call only after it has finished."""
    calls = []
    for group in of_type(PendingGroup, rows):
        if group.state == "RUNNING":
            node, pid = group.needs.split()
            process = ProcessIdentity(bytes.fromhex(node), int(pid), peer=b"", job=b"")
            busy_s = max(0.0, now - group.since)
            cpu = cpu_permille(group.work_s, busy_s)
            run = Run(group.owner, group.seq, group.since, now, busy_s, group.count, outcome=RUNS, cpu_permille=cpu)
            calls.append(
                WorkerRuns(process, actor=b"", clock=0.0, functions={0: group.function}, data=RUN.pack(*run), errors={})
            )
    return calls


def _cpu_seconds(rows: Iterable[Row], since: float, now: float) -> dict[str, float]:
    """Return each function's CPU time within an interval. A run is taken to have used it evenly."""
    by_function: dict[str, float] = {}
    for row in of_type(WorkerRuns, rows):
        for run in iter_runs(row.data):
            start, end = max(since, run.started_at + row.clock), min(now, run.ended_at + row.clock)
            if end > start and run.cpu_permille:
                name = row.functions.get(run.function, "")
                fraction = min(1.0, (end - start) / max(run.ended_at - run.started_at, 1e-9))
                by_function[name] = by_function.get(name, 0.0) + run.busy_s * fraction * run.cpu_permille / 1000
    return by_function


def _seconds(rows: Iterable[Row], since: float, now: float) -> dict[str, float]:
    """Return each function's run time within an interval.

    The calls of an actor can overlap, but one process should not count for more than the elapsed time. Each worker's
    run times are therefore scaled by a ratio: the time during which at least one run was in progress, divided by the
    total duration of all runs.
    """
    by_function: dict[str, float] = {}
    for row in of_type(WorkerRuns, rows):
        unscaled: dict[str, float] = {}
        sum_s = union_s = 0.0
        earliest = inf  # the earliest start so far; runs are visited in descending order of their end
        for run in reversed(list(iter_runs(row.data))):
            start, end = max(since, run.started_at + row.clock), min(now, run.ended_at + row.clock)
            if end > start:
                sum_s += end - start
                union_s += min(end, earliest) - min(start, earliest)
                earliest = min(start, earliest)
                name = row.functions.get(run.function, "")
                fraction = min(1.0, (end - start) / max(run.ended_at - run.started_at, 1e-9))
                unscaled[name] = unscaled.get(name, 0.0) + run.busy_s * fraction
        for name, seconds in unscaled.items():
            by_function[name] = by_function.get(name, 0.0) + seconds * union_s / sum_s
    return by_function


def spent(rows: Sequence[Row], waits: list[Wait], cpus: float, now: float) -> dict[str, Any]:
    """Return a breakdown of the last minute's CPU time.

    The parts are the CPU time of each function, the time in which running tasks waited, the time that workers waited
    for data, the idle time while tasks were queued, and the remaining idle time. The parts add up to at least the
    available core-seconds.
    """
    seconds = _cpu_seconds(rows, now - SPENT_S, now)
    parts: list[Part] = [
        {"kind": "function", "name": name, "seconds": amount}
        for name, amount in sorted(seconds.items(), key=lambda pair: -pair[1])
    ]
    idle = max(0.0, cpus * SPENT_S - sum(seconds.values()))
    waited = {name: total - seconds.get(name, 0.0) for name, total in _seconds(rows, now - SPENT_S, now).items()}
    if (waiting_s := min(idle, sum(waited.values()))) > STARVED_MIN_S:
        parts.append({"kind": "waiting", "seconds": waiting_s, "why": max(waited, key=waited.__getitem__)})
        idle -= waiting_s
    network = _network_waits(rows)
    if (copying := min(idle, sum(host["seconds"] for host in network))) > STARVED_MIN_S:
        why = max(network, key=lambda host: host["seconds"])["why"]
        parts.append({"kind": "copy", "seconds": copying, "why": name_objects(why, _function_lookup(rows))})
        idle -= copying
    queued = [wait for wait in waits if wait["what"] not in (ARGUMENTS, DEBUGGER)]
    since = max(now - SPENT_S, min((wait["since_s"] for wait in queued if wait["since_s"]), default=now))
    starved = min(idle, max(0.0, cpus * (now - since) - copying - sum(_seconds(rows, since, now).values())))
    if starved > STARVED_MIN_S:
        parts.append({"kind": "starved", "seconds": starved, "why": f"{queued[0]['count']:,} x {queued[0]['why']}"})
        idle -= starved
    parts.append({"kind": "idle", "seconds": idle})
    return {"span_s": SPENT_S, "core_s": sum(part["seconds"] for part in parts), "parts": parts}


def lanes(rows: Iterable[Row], names: Mapping[str, str], since: float, now: float) -> dict[str, Any]:
    """Return a timeline of task runs for each of up to LANES_MAX workers, preferring workers with failures."""
    functions: dict[str, int] = {}
    workers: dict[tuple[str, int], list[list[Any]]] = {}  # runs in the format of `Now.lanes`, by (node, pid)
    failures: Counter[tuple[str, int]] = Counter()
    for row in of_type(WorkerRuns, rows):
        worker = row.process.node.hex(), row.process.pid
        for run in iter_runs(row.data):
            if run.ended_at + row.clock > since:
                index = functions.setdefault(row.functions.get(run.function, ""), len(functions))
                ended_s, outcome = (None, 0) if run.outcome == RUNS else (run.ended_at + row.clock, run.outcome)
                workers.setdefault(worker, []).append(
                    [run.started_at + row.clock, ended_s, index, outcome, run.calls, task_id(run.owner, run.seq)]
                )
                if outcome in (FAILED, DIED):
                    failures[worker] += 1
    shown: list[dict[str, Any]] = [
        {"node": node, "node_name": names.get(node, ""), "pid": pid, "runs": workers[node, pid]}
        for node, pid in sorted(workers, key=lambda worker: (-failures[worker], worker))[:LANES_MAX]
    ]
    shown.sort(key=lambda lane: (lane["node_name"], lane["node"], lane["pid"]))
    more = len(workers) - len(shown)
    return {"from_s": since, "to_s": now, "functions": list(functions), "more": more, "rows": shown}


def overview(
    rows: Sequence[Row],
    silent: list[str],
    members: list[dict[str, Any]],
    *,
    version: str,
    now: float,
    since: float,
    missing: Sequence[str] = (),
) -> Now:
    """Build the overview that `zmesh top` and the dashboard show.

    Args:
        rows: FunctionStats, FailureGroup, WorkerRuns, PendingGroup, HostInfo and DebugSession rows.
        silent: Messages about processes that did not respond.
        members: The members, as listed by `zmesh.status()`.
        version: The zmesh version.
        now: The current Unix time.
        since: The worker timelines include only runs that finished after this time.
        missing: The hosts whose records are gone.
    """
    names = {member["node"]: member["name"] for member in members}
    # A member without resources only connects a remote program.
    present = [member for member in members if member["total"] and member["state"] != "left"]
    living = [member for member in present if member["state"] in ("alive", "suspect", "leaving")]
    cpus = sum(member["total"].get("CPU", 0.0) for member in living)
    free = sum(member["available"].get("CPU", member["total"].get("CPU", 0.0)) for member in living)
    memory = _memory(rows, living)
    functions = function_rows(rows, cpus)
    waits = wait_rows(rows, now)
    rows = [*rows, *running_calls(rows, now)]
    queued_work = sum(function["mean_s"] * (function["queued"] + function["waiting"]) for function in functions)
    total = {
        key: sum(int(function[key]) for function in functions)
        for key in ("done", "failed", "died", "running", "queued", "waiting")
    }
    remaining_s = [function["rest_s"] for function in functions if function["rest_s"] is not None]
    return {
        "cursor": f"{now:.6f}",
        "time_s": now,
        "version": version,
        "nodes": {"alive": len(living), "total": len(present)},
        "cpus": {"busy": max(0.0, cpus - free), "total": cpus},
        "memory": memory,
        "tasks": {
            "per_s": _calls_per_s(rows, now),
            "done": total["done"],
            "failed": total["failed"] + total["died"],
            "running": total["running"],
            "queued": total["queued"],
            "waiting": total["waiting"],
        },
        "rest_s": max([queued_work / max(1.0, cpus), *remaining_s]) if remaining_s else None,
        "queued_work_s": queued_work,
        "spent": spent(rows, waits, cpus, now),
        "lanes": lanes(rows, names, since, now),
        "waits": waits[:WAITS_MAX],
        "failures": failure_rows(rows, names)[:FAILURES_MAX],
        "functions": functions[:FUNCTIONS_MAX],
        "missing": list(missing),
        "silent": silent,
    }


def _calls_per_s(rows: Sequence[Row], now: float) -> float:
    recent = 0
    for row in of_type(WorkerRuns, rows):
        cutoff = now - RATE_S - row.clock
        recent += sum(run.calls for run in iter_runs(row.data) if run.ended_at > cutoff and run.outcome != RUNS)
    return recent / RATE_S


def _memory(rows: Sequence[Row], living: list[dict[str, Any]]) -> Any:
    """Return the used and total bytes of these members' machines."""
    machines = {member["node"]: member["host"] for member in living}  # several nodes may have the same memory
    reports = {machines[row.node.hex()]: row.stats for row in of_type(HostInfo, rows) if row.node.hex() in machines}
    hosts = reports.values()
    return {
        "used": round(sum(host["memory"] * host["now"]["memory"] for host in hosts)),
        "total": sum(host["memory"] for host in hosts),
    }
