"""The monitoring results that are computed from the nodes' rows. These tests start no node."""

import json
import random
import re
from typing import Any

import pytest

from tests.watch.members import MEMBERS, NODE
from zmesh._jobs.record import Order, Record, monitoring_row
from zmesh._wire.rows import (
    ActorReport,
    CallSite,
    DurationHistogram,
    FunctionStats,
    HostInfo,
    MetricSample,
    PendingGroup,
    PendingTask,
    ProcessIdentity,
    Row,
    SubmissionTime,
    WorkerRuns,
    iter_runs,
)
from zmesh._wire.runs import DIED, FAILED, FINISHED, RUN, RUNS
from zmesh.exceptions import ConfigError
from zmesh.watch._filters import check_filters, passes
from zmesh.watch._ids import unique_names
from zmesh.watch._libraries import operator_rows, search_rows, served_rows
from zmesh.watch._overview import overview
from zmesh.watch._processes import host_rows, job_rows
from zmesh.watch._profiles import speedscope
from zmesh.watch._recent import RecentRuns
from zmesh.watch._tasks import task_rows
from zmesh.watch._trace import chrome_trace
from zmesh.watch.metrics import exposition, families
from zmesh.watch.schema import JobRow

OWNER, JOB = b"o" * 16, b"j" * 16
CLOCK, NOW = 1.8e9, 1.8e9 + 1000.0


def test_hosts_with_the_same_name_are_named_by_address() -> None:
    hosts = [("default", "10.0.0.1", "10.0.0.1:1"), ("default", "10.0.0.2", "10.0.0.2:1"), ("big", "10.0.0.3", "")]
    assert unique_names(hosts) == ["10.0.0.1", "10.0.0.2", "big"]
    assert unique_names([("a", "::1", "[::1]:1"), ("a", "::1", "[::1]:4"), ("", "", "")]) == ["[::1]:1", "[::1]:4", ""]


def worker(pid: int, *runs: tuple[int, float, float, int], count: int = 1, cpu_permille: int = 1000) -> Row:
    """Return the row of a worker that ran (seq, start, end, outcome), in seconds before NOW."""
    data = b"".join(
        RUN.pack(OWNER, seq, 1000.0 - start, 1000.0 - end, start - end, count, 0, 0, 0, outcome, 0, cpu_permille)
        for seq, start, end, outcome in runs
    )
    return WorkerRuns(
        ProcessIdentity(NODE, pid, pid.to_bytes(16, "big"), JOB),
        b"",
        CLOCK,
        {0: "f"},
        data,
        {0: "KeyError\0a.py:3\0KeyError: 1\0rows: list of 3\0tb"},
    )


def waits(count: int, since: float, why: str = "slot 1 is held by tasks g (1, for 9 s). Wait") -> Row:
    return PendingGroup("load", "QUEUED", count, "slot 1", why, 1, NOW - since, OWNER, 99, 0.0)


def overview_of(*rows: Row) -> Any:
    return overview(rows, [], MEMBERS, version="1", now=NOW, since=NOW - 30)


def test_tasks_that_wait_for_their_arguments_are_not_queued_work() -> None:
    now = overview_of(PendingGroup("load", "WAITING", 3, "its arguments", "", 0, NOW - 20, OWNER, 99, 0.0))
    assert [part["kind"] for part in now["spent"]["parts"]] == ["idle"]


def test_cpu_time_breakdown_adds_up_and_separates_starvation_from_idle_time() -> None:
    """One of 4 cores ran f for 30 s, of which 10 s are over a minute ago; 100 calls have waited for 20 s."""
    now = overview_of(worker(1, (1, 70.0, 40.0, FINISHED)), waits(100, since=20.0))
    parts = {part["kind"]: part["seconds"] for part in now["spent"]["parts"]}
    assert parts == pytest.approx({"function": 20.0, "starved": 80.0, "idle": 140.0})
    assert now["spent"]["core_s"] == pytest.approx(240.0)
    assert [(wait["count"], wait["what"], wait["holder"]) for wait in now["waits"]] == [(100, "slot 1", "tasks g")]


def test_running_actor_calls_are_shown_and_overlapping_calls_share_the_cpu_time() -> None:
    """One actor ran three concurrent calls for 20 s. Another has used 4 s of CPU time in a call of 10 s."""
    runs = (1, 50.0, 31.0, FINISHED), (2, 51.0, 31.0, FINISHED), (3, 50.0, 31.0, FINISHED)
    actor = worker(1, *runs, cpu_permille=250)
    running = PendingGroup("g", "RUNNING", 1, f"{NODE.hex()} 2", "", 0, NOW - 10, OWNER, 4, 4.0)
    now = overview_of(actor, running)
    functions = {part.get("name", part["kind"]): part["seconds"] for part in now["spent"]["parts"]}
    assert functions == pytest.approx({"f": 14.5, "g": 4.0, "waiting": 11.5, "idle": 210.0})
    ((lane),) = now["lanes"]["rows"]
    assert (lane["pid"], [run[:2] for run in lane["runs"]]) == (2, [[NOW - 10, None]])


def test_the_cache_of_task_runs_merges_the_results_of_incremental_queries() -> None:
    """Between two overlapping queries, a merged run grows and a running task fails."""
    recent = RecentRuns()
    recent.add(
        [worker(1, (1, 70.0, 65.0, FINISHED), (2, 50.0, 40.0, FINISHED), (3, 39.0, 30.0, RUNS))], NOW - 90, NOW - 30
    )
    rows = recent.add(
        [worker(1, (2, 50.0, 20.0, FINISHED), (3, 39.0, 10.0, FAILED)), worker(2, (9, 3, 2, FINISHED))], NOW - 60, NOW
    )
    cached = {
        row.process.pid: [(run.seq, 1000.0 - run.ended_at, run.outcome) for run in iter_runs(row.data)] for row in rows
    }
    assert cached == {1: [(2, 20.0, FINISHED), (3, 10.0, FAILED)], 2: [(9, 2.0, FINISHED)]}
    assert recent.add([], NOW, NOW) == []


def test_pending_reason_names_the_longest_running_task_of_the_same_function() -> None:
    why = "f is queued behind 19 others for slot 1; 1 worker is attached for that, and run other calls of it"
    row = PendingGroup("f", "QUEUED", 20, "slot 1", why, 0, NOW - 25, OWNER, 99, 0.0)
    (wait,) = overview_of(
        worker(15, (1, 19.0, 0.0, RUNS)), worker(16, (1, 30.0, 25.0, FINISHED), (2, 9.0, 0.0, RUNS)), row
    )["waits"]
    assert (wait["why"], wait["holder"]) == ("f waits for slot 1: f (pid 15) has held it for 19 s", "f")


def test_pending_reason_of_an_actor_call_names_the_running_method() -> None:
    row = PendingGroup("A.m", "SENT", 5, "actor A", "A.m runs, for 2 s so far", 0, NOW - 5, OWNER, 9, 0.0)
    assert overview_of(row)["waits"][0]["why"] == "A.m waits for its actor A: A.m runs, for 2 s so far"


def test_host_row_reports_the_idle_time() -> None:
    stats = {"idle": NOW - 5, "now": {"memory": 0.5}, "memory": 100}
    (row,) = host_rows([HostInfo(NODE, stats)], [MEMBERS[0] | {"address": "", "link": ""}], NOW)
    assert row["idle_s"] == pytest.approx(5.0)


def test_task_reported_by_both_owner_and_worker_is_counted_once() -> None:
    now = overview_of(
        FunctionStats("f", 10, 1, 0, 1, 20.0, 5.0, 2),
        PendingGroup("f", "SENT", 5, "CPU 1", "", 0, NOW, OWNER, 1, 0.0),
        PendingGroup("f", "QUEUED", 20, "CPU 1", "", 0, NOW, OWNER, 1, 0.0),
    )
    (stats,) = now["functions"]
    assert (stats["done"], stats["failed"], stats["died"], stats["running"], stats["queued"]) == (8, 1, 1, 2, 23)
    assert stats["mean_s"] == 2.0
    assert stats["rest_s"] == pytest.approx((23 + 1) * 2.0 / 2)


def test_task_rows_list_running_tasks_first_and_combine_owner_and_worker_reports() -> None:
    rows = task_rows(
        [
            worker(7, (1, 9.0, 8.0, FINISHED), (2, 8.0, 7.0, FAILED), (3, 7.0, 6.0, DIED), (4, 5.0, 0.0, RUNS)),
            PendingTask((OWNER, 4), 0, "f", "SENT", NOW - 6.0, "", (OWNER, 1), b"", "a.py:9", b""),
            PendingTask((OWNER, 5), 0, "f", "QUEUED", NOW - 6.0, "f is queued", (), b"", "a.py:9", b""),
            SubmissionTime((OWNER, 1), NOW - 9.5),
            CallSite(OWNER, "f", "a.py:9"),
        ],
        {NODE.hex(): "a"},
    )
    assert [row["state"] for row in rows] == ["RUNNING", "FAILED", "FAILED", "QUEUED", "FINISHED"]
    running, finished = rows[0], rows[4]
    assert (running["submitted_s"], running["parent_id"][-1], running["pid"]) == (NOW - 6.0, "1", 7)
    assert (finished["submitted_s"], finished["made_at"], finished["node_name"]) == (NOW - 9.5, "a.py:9", "a")
    assert (rows[1]["error_type"], rows[1]["arguments"], rows[1]["error"]) == ("KeyError", "rows: list of 3", "tb")
    assert rows[3]["waits_for"] == "f is queued"


@pytest.mark.parametrize("seed", range(4))
def test_events_on_the_same_track_of_a_chrome_trace_never_overlap(seed: int) -> None:
    """An actor's calls can overlap, and Perfetto would draw them as nested calls."""
    rng, runs = random.Random(seed), []
    for seq in range(100):
        start = rng.uniform(1, 50)
        runs.append((seq, start, start - rng.uniform(0, 1) * rng.choice((0, 1, 20)), FINISHED))
    trace = chrome_trace(task_rows([worker(7, *runs), worker(8, (1, 1.0, 0.0, RUNS))], {}), {}, now=NOW)
    slices = [event for event in trace["traceEvents"] if event["ph"] == "X"]
    assert len(slices) == 101
    ends: dict[Any, int] = {}
    for event in sorted(slices, key=lambda event: event["ts"]):
        assert type(event["pid"]) is type(event["tid"]) is type(event["ts"]) is int
        row = event["pid"], event["tid"]
        assert event["ts"] >= ends.get(row, 0)
        ends[row] = event["ts"] + event["dur"]
    named = [(event["pid"], event["tid"]) for event in trace["traceEvents"] if event["name"] == "thread_name"]
    assert sorted(named) == sorted(ends)


def test_prometheus_output_is_well_formed_and_limits_the_number_of_function_labels() -> None:
    """400 functions become 50 labels plus "others", with the same total."""
    rows = [FunctionStats(f'f{number}"\n\\', 2, 1, 0, 0, float(number), 1.0, 0) for number in range(400)]
    rows += [
        DurationHistogram([800] + [0] * 12),
        MetricSample("counter", "rows", "Rows.\nAll", "", {"of": 'a"b'}, 5.0, NOW),
    ]
    text = exposition(families({NODE.hex(): rows}, MEMBERS, "1", "3.11"))
    lines = text.splitlines()
    assert all(
        re.fullmatch(r'(# (HELP|TYPE) .*|\w+\{(\w+="([^"\\]|\\["n\\])*",?)*\} [-+.e\d]+)', line) for line in lines
    )
    names = [line.split()[2] for line in lines if line.startswith("# TYPE")]
    assert len(names) == len(set(names))
    done = [line for line in lines if line.startswith("zmesh_tasks_total{") and 'outcome="succeeded"' in line]
    assert len(done) == 51
    assert sum(float(line.split()[-1]) for line in done) == 400
    assert 'rows_total{of="a\\"b",node="a"} 5' in lines
    assert 'zmesh_task_duration_seconds_bucket{le="+Inf",node="a"} 800' in lines


def test_hyperparameter_search_rows_are_built_from_tune_metrics() -> None:
    def metric(name: str, value: float, **tags: str) -> Row:
        return MetricSample("gauge", f"zmesh_search_{name}", "", "", {"search": "digits"} | tags, value, NOW)

    rows = [metric("trials", 7.0, state="ended"), metric("trials", 20.0, state="planned")]
    rows += [metric("best", 0.5, metric="loss", mode="min"), MetricSample("gauge", "others", "", "", {}, 1.0, NOW)]
    (search,) = search_rows(rows)
    assert search == {
        "name": "digits",
        "ended": 7,
        "failed": 0,
        "running": 0,
        "planned": 20,
        "metric": "loss",
        "mode": "min",
        "best": 0.5,
        "ended_s": None,
    }


def test_latest_job_state_wins_when_several_hosts_report_it() -> None:
    order = Order("job-1", "night", "train", submitted_s=NOW - 9)
    old = Record(order, node=NODE.hex(), state="RUNNING", started_s=NOW - 8)
    new = old.changed(state="FAILED", over="ended", ended_s=NOW, exit_code=3, output=b"no room\n")
    rows = [ActorReport("job", json.dumps(monitoring_row(record))) for record in (old, new, old)]
    (job,) = job_rows(rows, {NODE.hex(): "a"})
    assert (job["state"], job["exit_code"], job["tail"], job["node_name"]) == ("FAILED", 3, "no room\n", "a")
    assert set(job) == set(JobRow.__annotations__)


def test_deployment_rows_are_built_from_serve_metrics() -> None:
    def metric(name: str, value: float, part: str = "", **tags: str) -> Row:
        tags = {"application": "shop", "deployment": "Model"} | tags
        return MetricSample("", f"zmesh_serve_{name}", "", part, tags, value, NOW)

    rows = [metric("replicas", 2.0, node="a"), metric("replicas", 1.0, node="b"), metric("replicas", 0.0, node="c")]
    rows += [metric("requests", 7.0, status="200"), metric("requests", 2.0, status="502")]
    rows += [metric("request_seconds", number, part) for part, number in (("0.1", 3), ("0.01", 6), ("sum", 1))]
    rows += [metric("replicas", 0.0, node="a", deployment="Old")]
    health = {"application": "shop", "deployment": "Model", "status": "HEALTHY", "message": ""}
    (deployment,) = served_rows([*rows, ActorReport("deployment", json.dumps(health))])
    assert deployment == {
        **health,
        "replicas": 3,
        "hosts": 2,
        "answered": 9,
        "failed": 2,
        "times": [(0.01, 6), (0.1, 3)],
    }


def test_operator_rows_are_built_from_data_metrics() -> None:
    def metric(state: str, value: float) -> Row:
        tags = {"operator": "map(f)", "state": state}
        return MetricSample("gauge", "zmesh_data_tasks", "", "", tags, value, NOW)

    rows = [metric("done", 7.0), metric("waiting", 2.0), metric("waiting", 1.0)]  # of two programs
    assert operator_rows(rows) == [{"name": "map(f)", "done": 7, "running": 0, "waiting": 3}]


def test_samples_of_several_workers_are_merged_into_one_profile() -> None:
    stack = "main\ta.py\t1\nf\ta.py\t9"
    file = speedscope([{stack: 3, "main\ta.py\t1": 1}, {stack: 2}], "f")
    assert [frame["name"] for frame in file["shared"]["frames"]] == ["main", "f"]
    (profile,) = file["profiles"]
    assert dict(zip(map(tuple, profile["samples"]), profile["weights"], strict=True)) == {(0, 1): 0.05, (0,): 0.01}


def test_filters_accept_ray_compatible_keys_and_invalid_filters_are_explained() -> None:
    keys = ("state", "function", "pid")
    wanted = check_filters([("func_or_class_name", "=", "F"), ("pid", "!=", 7)], keys)
    assert passes({"state": "", "function": "f", "pid": 8}, wanted)
    assert not passes({"state": "", "function": "f", "pid": 7}, wanted)
    for wrong in ([("nope", "=", 1)], [("state", ">", 1)], ["state"], [("state",)]):
        with pytest.raises(ConfigError, match="state"):
            check_filters(wrong, keys)


def test_liveness_filter_selects_rows_by_their_state():
    def selected(relation, value):
        filters = check_filters([("is_alive", relation, value)], ["state"])
        return [state for state in ("idle", "ALIVE", "DEAD", "left") if passes({"state": state}, filters)]

    assert selected("=", True) == selected("!=", "false") == ["idle", "ALIVE"]
    assert selected("=", False) == selected("!=", True) == ["DEAD", "left"]


def test_waits_for_the_network_name_programs_and_the_functions_that_made_the_objects():
    made, put = (f"{OWNER.hex()}{seq:016x}00000000" for seq in (26, 27))
    report = {"workers": 0, "seconds": 0, "why": "", "programs": 1, "programs_why": f"8 MB (objects {made}, {put})"}
    host = HostInfo(NODE, {"network_waits": report, "memory": 1, "now": {"memory": 0}})
    [wait] = overview_of(worker(1, (26, 9.0, 8.0, FINISHED)), host)["waits"]
    assert (wait["count"], wait["function"]) == (1, "programs")
    assert wait["why"] == "wait for the network: 8 MB (objects 6f6f6f-1a of f, 6f6f6f-1b)"
