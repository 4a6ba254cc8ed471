"""Memory pressure: when a node refuses work, which task it kills, and the error that the owner gets."""

from typing import Any

import pytest

from tests.core.roles.client_harness import CPU, NODE, D, Driver, W, died
from tests.core.roles.node_harness import DRIVER, Host
from zmesh._core.effects import KillProcess
from zmesh._core.records import Executing
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._core.scheduling.memory_monitor import KILL_PAUSE_S, ROWS_MAX, MemoryMonitor, Usage
from zmesh._core.scheduling.offers import BACKLOG_EXPIRY_S
from zmesh._core.scheduling.shortage_notices import NOTICE_AFTER_S
from zmesh._core.scheduling.workers import IDLE, STOPPING
from zmesh._wire.ids import node_peer
from zmesh._wire.messages import PENDING, UNIT, FreeResources, WorkerDied
from zmesh._wire.messages.waiting import Notice

MB = 1_000_000


def usage(
    pid: int, start_s: float, nbytes: int, *, requested: int = 0, retryable: bool = True, job: bytes = b"j"
) -> Usage:
    return Usage(bytes([pid]), pid, job, f"f{pid}", nbytes * MB, requested * MB, start_s, retryable)


@pytest.mark.parametrize(
    ("usages", "victim"),
    [
        ([usage(1, 1.0, 10), usage(2, 2.0, 10)], 2),
        ([usage(1, 1.0, 90), usage(2, 2.0, 10)], 2),
        ([usage(1, 1.0, 90), usage(2, 2.0, 10, retryable=False)], 1),
        ([usage(1, 1.0, 90), usage(2, 2.0, 10, job=b"k")], 1),
        ([usage(1, 1.0, 30), usage(2, 2.0, 50, job=b"k"), usage(3, 3.0, 30)], 3),
        ([usage(1, 1.0, 90, retryable=False), usage(2, 2.0, 10, job=b"k")], 2),
        ([usage(1, 1.0, 20, requested=10), usage(2, 2.0, 90)], 1),
        ([usage(1, 1.0, 20, requested=10), usage(2, 2.0, 20, requested=10), usage(3, 3.0, 90)], 2),
        ([usage(1, 1.0, 20, requested=10, retryable=False), usage(2, 2.0, 9, requested=10)], 2),
        ([usage(1, 1.0, 20, retryable=False), usage(2, 2.0, 9, retryable=False)], 2),
        ([usage(1, 1.0, 20, requested=10, retryable=False), usage(2, 2.0, 90, requested=99, retryable=False)], 1),
    ],
    ids=[
        "the newest",
        "the newest, not the largest",
        "one that may be retried",
        "of the program that uses most",
        "the programs are summed up",
        "one that may be retried, of whatever program",
        "one over its own request first",
        "the newest of those",
        "over its request, but not to be retried",
        "if none may be retried, the newest",
        "and of those, too, one over its request first",
    ],
)
def test_oom_policy_selects_the_expected_task_to_kill(usages: list[Usage], victim: int) -> None:
    assert MemoryMonitor.choose(usages).pid == victim


def test_oom_report_lists_memory_use_per_task_and_marks_the_killed_task() -> None:
    usages = [usage(pid, float(pid), pid, requested=pid % 2) for pid in range(1, 15)]
    memory_monitor = MemoryMonitor()
    memory_monitor.sample(0.95)
    lines = memory_monitor.describe(usages[0], usages).splitlines()
    assert lines[0] == "was killed by its node because 95% of memory was in use (the limit is 92%):"
    assert lines[2].split() == ["1", "1", "1", "f1", "<-", "this", "one"]
    assert lines[3].split() == ["14", "14", "-", "f14"]
    assert len(lines) == ROWS_MAX + 4
    assert lines[-2] == "and 4 others"


def test_memory_monitor_reports_only_the_start_and_end_of_a_shortage() -> None:
    memory_monitor = MemoryMonitor()
    assert [memory_monitor.sample(used) for used in (0.5, 0.79, 0.8, 0.99, 0.7)] == [False, False, True, False, True]
    assert memory_monitor.shortage == ""


# The node.


def running(host: Host, count: int, shape: dict[str, int] | None = None) -> list[bytes]:
    """Start a task of the driver on each of `count` workers. Worker n starts at time n."""
    host.driver()
    host.demand(count, shape)
    peers = host.start_workers()
    host.effects.clear()
    for number, peer in enumerate(peers):
        slot = host.core.matchmaking.workers[peer].slot
        host.boxes[slot] = Executing(DRIVER, number + 1, 0, DRIVER, start_s=float(number))
    return peers


def inspect_worker(pid: int, slot: int) -> tuple[int, str, bool]:
    return 100 * MB, f"f{slot}", True


def killed(host: Host) -> list[bytes]:
    return [effect.peer for effect in host.effects if isinstance(effect, KillProcess)]


def test_oom_killer_picks_the_newest_task_and_reports_the_reason_to_its_owner() -> None:
    host = Host(cpus=4)
    peers = running(host, 3)
    host.core.job_workers.memory(0.95, inspect_worker, 10.0)
    assert killed(host) == [peers[2]]
    host.core.worker_ended(peers[2], 9, 10.0, "", "")
    (died,) = [message for message in host.take_sent(DRIVER) if isinstance(message, WorkerDied)]
    assert died.reason == "oom"
    assert died.detail.count("\n") == 5
    assert "f2  <- this one" in died.detail


def test_workers_are_killed_one_at_a_time_and_only_once() -> None:
    host = Host(cpus=4)
    peers = running(host, 2)
    for now in (10.0, 10.0 + KILL_PAUSE_S / 2, 10.0 + KILL_PAUSE_S, 10.0 + 2 * KILL_PAUSE_S):
        host.core.job_workers.memory(0.95, inspect_worker, now)
    assert killed(host) == [peers[1], peers[0]]


def test_task_that_exceeds_its_memory_request_is_killed_first() -> None:
    host = Host(cpus=4)
    host.core.resources.total["memory"] = host.core.resources.available["memory"] = 1000 * MB * UNIT
    small = running(host, 1, {"CPU": UNIT, "memory": 50 * MB * UNIT})
    large = running(host, 1, {"CPU": UNIT, "memory": 500 * MB * UNIT})
    host.core.job_workers.memory(0.95, inspect_worker, 10.0)
    assert killed(host) == small != large


def test_node_starts_only_one_worker_under_memory_pressure() -> None:
    host = Host(cpus=4)
    host.driver()
    host.core.job_workers.memory(0.85, inspect_worker, 0.0)
    host.demand(3)
    assert len(host.start_workers()) == 1
    (demand,) = host.core.status.all()["demands"]
    assert demand["waits_for"] == "memory is low: 85% of it is in use"
    host.effects.clear()
    host.core.job_workers.memory(0.5, inspect_worker, 1.0)
    assert len(host.start_workers()) == 2
    assert host.core.status.all()["memory_used"] == 0.5


def notices(host, used, now, job=DRIVER):
    host.core.job_workers.memory(used, inspect_worker, now)
    return sum(isinstance(message, Notice) for message in host.take_sent(job))


@pytest.mark.parametrize(("cpus", "wanted", "expected"), [(4, 3, 1), (4, 1, 0), (1, 3, 0)])
def test_a_job_is_told_once_if_only_memory_keeps_its_tasks_queued(cpus, wanted, expected):
    host = Host(cpus=cpus)
    running(host, 1)
    assert not notices(host, 0.85, 0.0)
    host.demand(wanted)
    times = 0.0, NOTICE_AFTER_S - 1, NOTICE_AFTER_S, 3 * NOTICE_AFTER_S
    assert [notices(host, 0.85, now) for now in times] == [0, 0, expected, 0]


def test_a_node_that_never_runs_workers_does_not_blame_its_memory():
    host = Host(cpus=0, workers_max=0)
    host.driver()
    host.demand(1, {})
    assert [notices(host, 0.85, now) for now in (0.0, NOTICE_AFTER_S)] == [0, 0]


@pytest.mark.parametrize(("used", "age_s", "expected"), [(0.85, 1, 1), (0.85, BACKLOG_EXPIRY_S, 0), (0.5, 1, 0)])
def test_a_remote_job_is_told_only_while_both_its_backlog_and_the_shortage_last(used, age_s, expected):
    host, there = Host(cpus=4), b"t" * 8
    job = there + b"program."
    host.core.member_up(there, {}, 0.0)
    host.core.remote_work.load_changed(there, {"backlog": [(CPU, 9, job)]}, 0.0)
    assert not notices(host, 0.85, 0.0, job)
    host.core.remote_work.load_changed(there, {"backlog": [(CPU, 9, job)]}, NOTICE_AFTER_S - age_s)
    assert notices(host, used, NOTICE_AFTER_S, job) == expected


def test_node_stops_offering_resources_to_other_nodes_under_memory_pressure() -> None:
    host = Host(cpus=4)
    there = b"t" * 8
    host.core.member_up(there, {"CPU": 4 * UNIT}, 0.0)
    host.core.remote_work.load_changed(there, {"backlog": [({"CPU": UNIT}, 9, b"")]}, 0.0)
    assert [type(message).__name__ for message in host.take_sent(node_peer(there))] == ["FreeResources"]
    host.core.job_workers.memory(0.85, inspect_worker, 0.0)
    (withdrawn,) = host.take_sent(node_peer(there))
    assert withdrawn == FreeResources({})
    host.core.remote_work.load_changed(there, {"backlog": [({"CPU": UNIT}, 9, b"")]}, 0.0)
    assert host.take_sent(node_peer(there)) == []


@pytest.mark.parametrize(("used", "state"), [(0.85, IDLE), (0.95, STOPPING)])
def test_small_idle_workers_make_room_for_the_retry_of_a_killed_task(used, state):
    host = Host()
    _, peer = running(host, 2)
    worker = host.core.matchmaking.workers[peer]
    del host.boxes[worker.slot]
    host.demand(1)
    host.core.matchmaking.recall(worker)
    host.core.matchmaking.free(worker, worker.epoch, 0.0)
    host.core.job_workers.memory(used, lambda pid, slot: (50 * MB, "f", True), 10.0)
    assert worker.state is state


def test_idle_node_does_not_kill_any_process_under_memory_pressure() -> None:
    host = Host()
    host.core.job_workers.memory(0.99, inspect_worker, 0.0)
    assert host.effects == []


# The owner.


def oom(task: Any, **fields: Any) -> WorkerDied:
    notice = died(W, task, reason="oom", **fields)
    notice.detail = "was killed by its node: see the table"
    return notice


def kill_once(driver: Driver, task: Any) -> None:
    driver.steal()
    driver.receive(NODE, oom(task))
    driver.pass_time(DRAIN_S)


@pytest.mark.parametrize(("oom_retries", "kills"), [(0, 1), (1, 2), (3, 4)])
def test_oom_retries_option_limits_how_often_an_oom_killed_task_is_retried(oom_retries: int, kills: int) -> None:
    driver = Driver()
    task = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=1, oom_retries=oom_retries))
    for number in range(kills):
        assert task.status == PENDING, number
        kill_once(driver, task)
    assert task.value[0] == "OutOfMemoryError"
    assert "was killed by its node: see the table" in task.value[1]
    assert not driver.core.tasks._oom_kills


def test_oom_retries_do_not_count_towards_max_retries() -> None:
    driver = Driver()
    task = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=1, oom_retries=-1))
    for _ in range(5):
        kill_once(driver, task)
    driver.steal()
    driver.receive(NODE, died(W, task))
    driver.pass_time(DRAIN_S)
    assert task.status == PENDING
    driver.steal()
    driver.receive(NODE, died(W, task))
    driver.pass_time(DRAIN_S)
    assert task.value[0] == "WorkerDiedError"


def test_task_with_zero_max_retries_is_not_retried_after_oom() -> None:
    driver = Driver()
    task = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=0, oom_retries=5))
    kill_once(driver, task)
    assert task.value[0] == "OutOfMemoryError"
