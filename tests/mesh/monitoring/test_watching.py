"""Monitoring of real workers: finished tasks, failures, crashes, waits, logs, metrics, stacks and debuggers."""

import os
import pathlib
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh.util.metrics import Counter, Gauge, Histogram
from zmesh.util.state import get_task, list_actors, list_failures, list_jobs, list_tasks, list_workers, summarize_tasks
from zmesh.watch.watch import Watch


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


@zmesh.remote(max_retries=0)
def run(number: int, end: pathlib.Path | None = None) -> int:
    if number < 0:
        raise ValueError(f"{number} is below 0")
    if number == 9:
        os.kill(os.getpid(), 9)
    until(lambda: end is None or end.exists())
    return number


def tasks_with(**wanted: Any) -> list[Any]:
    return list(list_tasks(filters=[(key, "=", value) for key, value in wanted.items()]))


def test_completed_tasks_are_listed_with_their_final_states_and_errors() -> None:
    refs = [run.remote(number) for number in (1, -2, -3, 9, 4)]
    zmesh.wait(refs, num_returns=len(refs))
    until(lambda: len(tasks_with(function="run", state="FAILED")) == 3)  # the node learns of a crash after the owner
    rows = {row["task_id"]: row for row in tasks_with(function="run")}
    states = [(rows[ref.task_id()]["state"], rows[ref.task_id()]["error_type"]) for ref in refs]
    assert states == [
        ("FINISHED", ""),
        ("FAILED", "ValueError"),
        ("FAILED", "ValueError"),
        ("FAILED", "WorkerDiedError"),
        ("FINISHED", ""),
    ]
    assert rows[refs[1].task_id()]["error"].rstrip().endswith("ValueError: -2 is below 0")
    assert "SIGKILL" in rows[refs[3].task_id()]["error"]
    for row in rows.values():
        assert row["submitted_s"] <= row["started_s"] <= row["ended_s"] <= time.time() + 1
        assert pathlib.Path(row["made_at"].rpartition(":")[0]).name == "test_watching.py"
    errors = {row["error_type"]: row for row in list_failures()}
    assert (errors["ValueError"]["count"], errors["WorkerDiedError"]["count"]) == (2, 1)
    assert re.search(r"test_watching\.py:\d+$", errors["ValueError"]["at"])
    counts = summarize_tasks()["cluster"]["summary"]["run"]["state_counts"]
    assert counts == {"FINISHED": 2, "FAILED": 3}


def test_pending_tasks_are_listed_with_the_reason_why_they_are_waiting(tmp_path: pathlib.Path) -> None:
    end = tmp_path / "end"
    refs = [run.remote(number, end) for number in range(5)]
    after = run.remote(refs[0])
    until(lambda: len(tasks_with(state="RUNNING")) == 2)
    rows = {row["task_id"]: row for row in list_tasks()}
    waiting = [rows[ref.task_id()] for ref in refs if rows[ref.task_id()]["state"] == "QUEUED"]
    assert len(waiting) == 3
    assert all("CPU 1" in row["waits_for"] for row in waiting)
    task = get_task(waiting[0]["task_id"])
    assert task is not None
    assert re.search("^run [0-9a-f]{48} has run for", task["why"][-1])
    task = get_task(refs[0].task_id())
    assert task is not None
    assert task["next"] == [{"function": "run", "count": 1, "task_id": after.task_id()}]
    assert f"was sent to pid {task['pid']} of " in task["why"][0], "as `zmesh workers` names it"
    task = get_task(after.task_id())
    assert task is not None
    assert task["state"] == "WAITING"
    assert "arguments" in task["why"][0]
    last = zmesh.remote(abs).remote(refs[-1])
    task = get_task(last.task_id())
    assert task is not None
    assert re.search("^run [0-9a-f]{48} has run for", task["why"][-1]), "its argument is queued behind others"
    now = Watch().now()
    (functions,) = [entry for entry in now["functions"] if entry["function"] == "run"]
    assert (functions["running"], functions["queued"], functions["waiting"]) == (2, 3, 1)
    assert {(entry["count"], entry["what"]) for entry in now["waits"]} == {(3, "CPU 1"), (1, "its arguments")}
    assert Watch().logs(task=waiting[0]["task_id"])["rows"] == [], "it has not run"
    end.touch()
    zmesh.get([*refs, after, last])
    assert Watch().now()["waits"] == []


def test_an_actor_whose_argument_failed_is_listed_with_that_cause() -> None:
    actor = zmesh.remote(dict).remote(zmesh.remote(lambda: int("x")).remote())
    with pytest.raises(ValueError, match="invalid literal"):
        zmesh.get(actor.keys.remote())
    (row,) = list_actors(filters=[("class_name", "=", "dict")])
    assert row["why"] == "an argument of its __init__ failed"


def test_an_actor_reports_its_running_call(tmp_path: pathlib.Path) -> None:
    actor = zmesh.remote(Slow).options(name="zähler").remote()
    calls = [actor.wait.remote(tmp_path / "end") for _ in range(3)]
    until(lambda: [row["runs"] for row in list_actors(filters=[("class_name", "=", "Slow")])] == ["Slow.wait"])
    (row,) = list_actors(filters=[("class_name", "=", "Slow")])
    assert (row["state"], row["calls"], row["name"]) == ("ALIVE", 3, "zähler")
    assert [entry["state"] for entry in tasks_with(function="Slow.wait")] == ["RUNNING", "QUEUED", "QUEUED"]
    assert row["pid"] in [entry["pid"] for entry in list_workers()]
    (tmp_path / "end").touch()
    zmesh.get(calls)
    assert {entry["actor_id"] for entry in tasks_with(function="Slow.wait")} == {row["actor_id"]}
    assert {entry["function"] for entry in tasks_with(function="Slow")} == {"Slow.__init__", "Slow.wait"}


class Slow:
    def wait(self, end: pathlib.Path) -> None:
        until(end.exists)


@zmesh.remote
def say(text: str) -> None:
    print(text)


def test_logs_can_be_filtered_by_function_and_pattern() -> None:
    refs = [say.remote(f"line {number}\nsecond") for number in range(3)]
    zmesh.get(refs)
    watch = Watch()
    until(lambda: len(watch.logs(function="say")["rows"]) == 6)
    assert [row["text"] for row in watch.logs(grep="line [12]", tail=1)["rows"]] in (["line 1"], ["line 2"])
    reply = watch.logs(function="say")
    assert watch.logs(cursor=reply["cursor"])["rows"] == []


@zmesh.remote
def count(number: int) -> int:
    Counter("seen", tag_keys=("kind",)).inc(number, tags={"kind": "a"})
    Histogram("size", boundaries=[1, 10]).observe(number)
    return os.getpid()


@zmesh.remote
class Replica:
    def answer(self) -> None:
        """Increment a counter as a Serve replica would."""
        from zmesh.serve import context, metrics

        context.current.replica = context.ReplicaContext("shop", "Price", "Price#1")
        metrics.Counter("answered", tag_keys=("kind",)).inc(tags={"kind": "a"})


def test_replica_metrics_are_tagged_with_the_replica() -> None:
    zmesh.get(Replica.remote().answer.remote())
    (samples,) = [family["samples"] for family in Watch().metrics() if family["name"] == "answered_total"]
    ((_, labels, value),) = samples
    assert value == 1.0
    assert labels.items() >= {"kind": "a", "application": "shop", "deployment": "Price", "replica": "Price#1"}.items()


def test_task_metrics_are_aggregated_and_outlive_their_workers() -> None:
    pids = zmesh.get([count.remote(number) for number in (1, 2, 30)])
    os.kill(pids[0], 9)
    until(lambda: pids[0] not in [row["pid"] for row in list_workers()])
    Gauge("level").set(-2)
    samples = {family["name"]: family["samples"] for family in Watch().metrics()}
    assert [(labels["kind"], value) for _, labels, value in samples["seen_total"]] == [("a", 33.0)]
    assert [value for _, _, value in samples["size"]] == [1.0, 2.0, 3.0, 33.0, 3.0]
    assert [value for _, _, value in samples["level"]] == [-2.0]


def total(name: str) -> float:
    return sum(value for family in Watch().metrics() if family["name"] == name for _, _, value in family["samples"])


@pytest.mark.parametrize("how", ["exit", "signal"])
def test_counter_increments_before_a_worker_crash_are_counted_once(how: str) -> None:
    @zmesh.remote(max_retries=0, runtime_env={"env_vars": {"NEW_WORKER": "1"}})
    def crash(amount: int) -> None:
        Counter(f"before_{how}").inc(amount)
        os._exit(1) if how == "exit" else os.kill(os.getpid(), 9)

    for amount, expected in ((1, 1), (10, 11), (100, 111)):
        with pytest.raises(zmesh.exceptions.WorkerDiedError):
            zmesh.get(crash.remote(amount))
        zmesh.get(zmesh.remote(max_calls=1, runtime_env={"env_vars": {"OTHER": "1"}})(os.getpid).remote())
        assert total(f"before_{how}_total") == expected


def test_a_metric_can_be_passed_between_workers() -> None:
    @zmesh.remote(max_calls=1)
    def make() -> Counter:
        passed = Counter("passed")
        passed.inc()
        return passed

    @zmesh.remote(runtime_env={"env_vars": {"RECEIVER": "1"}})
    def use(passed: Counter) -> None:
        assert not passed._entries
        Counter("unrelated").inc(5)
        passed.inc(10)

    zmesh.get(use.remote(make.remote()))
    assert (total("passed_total"), total("unrelated_total")) == (11, 5)


def test_the_grafana_dashboard_queries_only_existing_metrics() -> None:
    zmesh.get(run.remote(1))
    exported = {family["name"] for family in Watch().metrics()}
    charts = (pathlib.Path(__file__).parents[3] / "docs" / "examples" / "grafana.json").read_text()
    asked = set(re.findall(r"zmesh_\w+", charts))
    assert len(asked) > 4
    assert asked <= exported


@zmesh.remote
def stop(number: int) -> int:
    doubled = number * 2
    breakpoint()
    return doubled


def test_a_breakpoint_waits_for_a_debugger_that_can_set_variables() -> None:
    ref = stop.remote(4)
    watch = Watch()
    until(watch.debuggers)
    assert any("zmesh debug" in wait["why"] for wait in watch.now()["waits"])
    debugger = watch.debuggers()[0]
    assert debugger["function"] == "stop"
    shown = ""
    for line in ("p doubled\n", "doubled = 5\n", "c\n"):
        until(lambda: watch.debug(debugger)["state"] == "asks")
        shown += watch.debug(debugger, line).get("output", "")
    assert zmesh.get(ref) == 5
    assert "-> breakpoint()" in shown


def test_quitting_the_debugger_fails_the_task_with_a_traceback_at_the_tasks_line() -> None:
    ref = stop.remote(4)
    watch = Watch()
    until(watch.debuggers)
    debugger = watch.debuggers()[0]
    until(lambda: watch.debug(debugger)["state"] == "asks")
    watch.debug(debugger, "q\n")
    with pytest.raises(zmesh.exceptions.TaskError) as raised:
        zmesh.get(ref)
    assert "in stop\n    breakpoint()" in str(raised.value.__cause__)
    assert "bdb.py" not in str(raised.value.__cause__)


@zmesh.remote
def hold_the_gil() -> None:
    re.match(r"(a+)+$", "a" * 60 + "b")  # practically endless, within a single C call


@pytest.mark.slow
def test_a_process_that_holds_the_gil_is_listed_and_shows_its_stack() -> None:
    ref = hold_the_gil.remote()
    until(lambda: Watch().tasks(function="hold_the_gil", state="RUNNING")["silent"])
    reply = Watch().tasks(function="hold_the_gil", state="RUNNING")
    (row,) = reply["rows"]
    assert f"process {row['pid']} of node {row['node']} did not respond in time" in reply["silent"]
    text = Watch().stack(node=row["node"], pid=row["pid"])["text"]
    zmesh.cancel(ref, force=True)
    assert "in hold_the_gil" in text


def test_job_list_includes_the_current_driver() -> None:
    (job,) = list_jobs()
    assert job["id"] == zmesh.get_runtime_context().get_job_id()
    assert job["state"] == "RUNNING"
