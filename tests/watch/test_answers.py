"""What is made of the rows that nodes give: without any node."""

import json
import random
import re
from typing import Any

import pytest

from zmesh._jobs.record import Order, Record, monitoring_row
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

NODE, OWNER, JOB = b"n" * 8, b"o" * 16, b"j" * 16
CLOCK, NOW = 1.8e9, 1.8e9 + 1000.0
MEMBERS = [
    {
        "node": NODE.hex(),
        "name": "a",
        "state": "alive",
        "total": {"CPU": 4.0},
        "available": {"CPU": 3.0},
        "store": [1, 2],
        "labels": {},
    }
]


def test_hosts_with_one_name_are_told_apart_by_their_addresses() -> None:
    hosts = [("default", "10.0.0.1", "10.0.0.1:1"), ("default", "10.0.0.2", "10.0.0.2:1"), ("big", "10.0.0.3", "")]
    assert unique_names(hosts) == ["10.0.0.1", "10.0.0.2", "big"]
    assert unique_names([("a", "::1", "[::1]:1"), ("a", "::1", "[::1]:4"), ("", "", "")]) == ["[::1]:1", "[::1]:4", ""]


def worker(pid: int, *runs: tuple[int, float, float, int], count: int = 1) -> list[Any]:
    """Return the row of a worker that ran (seq, start, end, outcome), in seconds before NOW."""
    data = b"".join(
        RUN.pack(OWNER, seq, 1000.0 - start, 1000.0 - end, start - end, count, 0, 0, 0, outcome, 0, 0)
        for seq, start, end, outcome in runs
    )
    return [
        "runs",
        (NODE, pid, pid.to_bytes(16, "big"), JOB),
        b"",
        CLOCK,
        {0: "f"},
        data,
        {0: "KeyError\0a.py:3\0rows: list of 3\0tb"},
    ]


def waits(count: int, since: float, why: str = "slot 1 is held by tasks g (1, for 9 s). Wait") -> list[Any]:
    return ["open", "load", "QUEUED", count, "slot 1", why, 1, NOW - since, OWNER, 99, 0.0]


def screen(*rows: list[Any]) -> Any:
    return overview(rows, [], MEMBERS, version="1", now=NOW, since=NOW - 30)


def test_the_parts_of_the_last_minute_add_up_and_waiting_is_not_idling() -> None:
    """One of 4 cores ran f for 30 s, of which 10 s are over a minute ago; 100 calls have waited for 20 s."""
    now = screen(worker(1, (1, 70.0, 40.0, FINISHED)), waits(100, since=20.0))
    parts = {part["kind"]: part["seconds"] for part in now["spent"]["parts"]}
    assert parts == pytest.approx({"function": 20.0, "starved": 80.0, "idle": 140.0})
    assert now["spent"]["core_s"] == pytest.approx(240.0)
    assert [(one["count"], one["what"], one["holder"]) for one in now["waits"]] == [(100, "slot 1", "tasks g")]


def test_calls_of_an_actor_are_seen_while_they_run_and_share_its_time_if_they_overlap() -> None:
    """One actor has run three calls side by side for 20 s, and another one call for 10 s, which is not over."""
    actor = worker(1, (1, 50.0, 31.0, FINISHED), (2, 51.0, 31.0, FINISHED), (3, 50.0, 31.0, FINISHED))
    running = ["open", "g", "RUNNING", 1, f"{NODE.hex()} 2", "", 0, NOW - 10, OWNER, 4, 0.0]
    now = screen(actor, running)
    functions = {part.get("name"): part["seconds"] for part in now["spent"]["parts"]}
    assert functions == pytest.approx({"f": 20.0, "g": 10.0, None: 210.0})
    ((lane),) = now["lanes"]["rows"]
    assert (lane["pid"], [run[:2] for run in lane["runs"]]) == (2, [[NOW - 10, None]])


def test_runs_that_travel_once_are_all_there_after_each_look() -> None:
    """Looks overlap; a burst grows between them, and what ran is over later."""
    recent = RecentRuns()
    recent.add(
        [worker(1, (1, 70.0, 65.0, FINISHED), (2, 50.0, 40.0, FINISHED), (3, 39.0, 30.0, RUNS))], NOW - 90, NOW - 30
    )
    rows = recent.add(
        [worker(1, (2, 50.0, 20.0, FINISHED), (3, 39.0, 10.0, FAILED)), worker(2, (9, 3, 2, FINISHED))], NOW - 60, NOW
    )
    found = {row[1][1]: [(run[1], 1000.0 - run[3], run[9]) for run in RUN.iter_unpack(row[5])] for row in rows}
    assert found == {1: [(2, 20.0, FINISHED), (3, 10.0, FAILED)], 2: [(9, 2.0, FINISHED)]}
    assert recent.add([], NOW, NOW) == []


def test_tasks_that_wait_for_others_of_their_kind_name_the_one_that_runs_longest() -> None:
    why = "f is queued behind 19 others for slot 1; 1 worker is attached for that, and run other calls of it"
    row = ["open", "f", "QUEUED", 20, "slot 1", why, 0, NOW - 25, OWNER, 99, 0.0]
    (one,) = screen(worker(15, (1, 19.0, 0.0, RUNS)), worker(16, (1, 30.0, 25.0, FINISHED), (2, 9.0, 0.0, RUNS)), row)[
        "waits"
    ]
    assert (one["why"], one["holder"]) == ("f waits for slot 1: f (pid 15) has held it for 19 s", "f")


def test_calls_that_wait_for_their_actor_say_what_it_runs() -> None:
    row = ["open", "A.m", "SENT", 5, "actor A", "A.m runs, for 2 s so far", 0, NOW - 5, OWNER, 9, 0.0]
    assert screen(row)["waits"][0]["why"] == "A.m waits for its actor A: A.m runs, for 2 s so far"


def test_a_host_says_for_how_long_it_is_idle() -> None:
    told = {"idle": NOW - 5, "now": {"memory": 0.5}, "memory": 100}
    (row,) = host_rows([["host", NODE, told]], [MEMBERS[0] | {"address": "", "link": ""}], NOW)
    assert row["idle_s"] == pytest.approx(5.0)


def test_what_an_owner_has_sent_and_a_worker_runs_is_counted_once() -> None:
    now = screen(
        ["function", "f", 10, 1, 0, 1, 20.0, 5.0, 2],
        ["open", "f", "SENT", 5, "CPU 1", "", 0, NOW, OWNER, 1, 0.0],
        ["open", "f", "QUEUED", 20, "CPU 1", "", 0, NOW, OWNER, 1, 0.0],
    )
    (one,) = now["functions"]
    assert (one["done"], one["failed"], one["died"], one["running"], one["queued"]) == (8, 1, 1, 2, 23)
    assert one["mean_s"] == 2.0
    assert one["rest_s"] == pytest.approx((23 + 1) * 2.0 / 2)


def test_rows_of_tasks_begin_with_failures_and_join_what_owner_and_worker_know() -> None:
    rows = task_rows(
        [
            worker(7, (1, 9.0, 8.0, FINISHED), (2, 8.0, 7.0, FAILED), (3, 7.0, 6.0, DIED), (4, 5.0, 0.0, RUNS)),
            ["task", (OWNER, 4), 0, "f", "SENT", NOW - 6.0, "", (OWNER, 1), b"", "a.py:9", b""],
            ["task", (OWNER, 5), 0, "f", "QUEUED", NOW - 6.0, "f is queued", (), b"", "a.py:9", b""],
            ["origin", (OWNER, 1), NOW - 9.5],
            ["call", OWNER, "f", "a.py:9"],
        ],
        {NODE.hex(): "a"},
    )
    assert [row["state"] for row in rows] == ["FAILED", "FAILED", "RUNNING", "QUEUED", "FINISHED"]
    running, finished = rows[2], rows[4]
    assert (running["submitted_s"], running["parent_id"][-1], running["pid"]) == (NOW - 6.0, "1", 7)
    assert (finished["submitted_s"], finished["made_at"], finished["node_name"]) == (NOW - 9.5, "a.py:9", "a")
    assert (rows[0]["error_type"], rows[0]["arguments"], rows[0]["error"]) == ("KeyError", "rows: list of 3", "tb")
    assert rows[3]["waits_for"] == "f is queued"


@pytest.mark.parametrize("seed", range(4))
def test_slices_of_one_row_of_a_trace_never_overlap(seed: int) -> None:
    """Calls of an actor may; Perfetto would draw them as if one had made the other."""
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


def test_metrics_are_one_family_a_name_with_few_labels_and_escaped_text() -> None:
    """400 functions are 50 labels and "others"; nothing of them is lost."""
    rows = [["function", f'f{number}"\n\\', 2, 1, 0, 0, float(number), 1.0, 0] for number in range(400)]
    rows += [["duration", [800] + [0] * 12], ["metric", "counter", "rows", "Rows.\nAll", "", {"of": 'a"b'}, 5.0, NOW]]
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


def test_searches_are_rows_of_the_numbers_that_their_programs_count() -> None:
    def counted(name: str, value: float, **tags: str) -> list[Any]:
        return ["metric", "gauge", f"zmesh_search_{name}", "", "", {"search": "digits"} | tags, value, NOW]

    rows = [counted("trials", 7.0, state="ended"), counted("trials", 20.0, state="planned")]
    rows += [counted("best", 0.5, metric="loss", mode="min"), ["metric", "gauge", "others", "", "", {}, 1.0, NOW]]
    (one,) = search_rows(rows)
    assert one == {
        "name": "digits",
        "ended": 7,
        "failed": 0,
        "running": 0,
        "planned": 20,
        "metric": "loss",
        "mode": "min",
        "best": 0.5,
    }


def test_of_a_job_that_several_hosts_know_the_latest_state_counts() -> None:
    order = Order("job-1", "night", "train", submitted_s=NOW - 9)
    old = Record(order, node=NODE.hex(), state="RUNNING", started_s=NOW - 8)
    new = old.changed(state="FAILED", over="ended", ended_s=NOW, exit_code=3, output=b"no room\n")
    rows = [["told", "job", json.dumps(monitoring_row(record))] for record in (old, new, old)]
    (one,) = job_rows(rows, {NODE.hex(): "a"})
    assert (one["state"], one["exit_code"], one["tail"], one["node_name"]) == ("FAILED", 3, "no room\n", "a")
    assert set(one) == set(JobRow.__annotations__)


def test_deployments_are_rows_of_the_numbers_that_their_replicas_count() -> None:
    def counted(name: str, value: float, part: str = "", **tags: str) -> list[Any]:
        tags = {"application": "shop", "deployment": "Model"} | tags
        return ["metric", "", f"zmesh_serve_{name}", "", part, tags, value, NOW]

    rows = [counted("replicas", 2.0, node="a"), counted("replicas", 1.0, node="b"), counted("replicas", 0.0, node="c")]
    rows += [counted("requests", 7.0, status="200"), counted("requests", 2.0, status="502")]
    rows += [counted("request_seconds", number, part) for part, number in (("0.1", 3), ("0.01", 6), ("sum", 1))]
    rows += [counted("replicas", 0.0, node="a", deployment="Old")]
    (one,) = served_rows(rows)
    assert one == {
        "application": "shop",
        "deployment": "Model",
        "replicas": 3,
        "hosts": 2,
        "answered": 9,
        "failed": 2,
        "times": [(0.01, 6), (0.1, 3)],
    }


def test_operators_of_datasets_are_rows_too() -> None:
    def counted(state: str, value: float) -> list[Any]:
        tags = {"operator": "map(f)", "state": state}
        return ["metric", "gauge", "zmesh_data_tasks", "", "", tags, value, NOW]

    rows = [counted("done", 7.0), counted("waiting", 2.0), counted("waiting", 1.0)]  # of two programs
    assert operator_rows(rows) == [{"name": "map(f)", "done": 7, "running": 0, "waiting": 3}]


def test_stacks_of_several_workers_are_one_profile() -> None:
    stack = "main\ta.py\t1\nf\ta.py\t9"
    file = speedscope([{stack: 3, "main\ta.py\t1": 1}, {stack: 2}], "f")
    assert [frame["name"] for frame in file["shared"]["frames"]] == ["main", "f"]
    (profile,) = file["profiles"]
    assert dict(zip(map(tuple, profile["samples"]), profile["weights"], strict=True)) == {(0, 1): 0.05, (0,): 0.01}


def test_filters_have_rays_names_and_wrong_ones_say_what_there_is() -> None:
    keys = ("state", "function", "pid")
    wanted = check_filters([("func_or_class_name", "=", "F"), ("pid", "!=", 7)], keys)
    assert passes({"state": "", "function": "f", "pid": 8}, wanted)
    assert not passes({"state": "", "function": "f", "pid": 7}, wanted)
    for wrong in ([("nope", "=", 1)], [("state", ">", 1)], ["state"], [("state",)]):
        with pytest.raises(ConfigError, match="state"):
            check_filters(wrong, keys)
