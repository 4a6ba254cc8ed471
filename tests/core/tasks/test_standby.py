"""Extra workers, attached while tasks were blocked, get no tasks while their host is full."""

import pytest

from tests.core.roles.client_harness import CPU, NODE, W2, Driver, N, W, died
from zmesh._core.effects import Send, Warn
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._core.tasks.victim import CROWDED_S
from zmesh._wire import messages as m

FAR = b"f" * 8
SPARE, SPARE2, REMOTE = N + b"spare...", N + b"spare2..", FAR + b"worker.."


def recipients(driver):
    return [effect.to for effect in driver.did(Send) if isinstance(effect.message, m.Work)]


@pytest.fixture
def driver():
    """A driver whose host has two CPUs, two running tasks and two workers on standby."""
    driver = Driver()
    driver.receive(NODE, m.MembersChanged([{"CPU": 2 * m.UNIT, f"node:{host.hex()}": m.UNIT} for host in (N, FAR)]))
    driver.tasks = [driver.submit() for _ in range(8)]
    driver.steal(W)
    driver.steal(W2)
    driver.receive(W, m.Blocked())
    driver.receive(W, m.Unblocked())
    assert driver.steal(SPARE) == driver.steal(SPARE2) == []
    return driver


def test_saturated_host_starts_one_new_task_for_each_finished_task(driver):
    driver.receive(W, m.Done([(driver.tasks[0].seq, 0, m.INLINE, b"r")], [], []))
    assert recipients(driver) == [W]


def test_blocked_task_on_another_host_does_not_activate_a_local_standby_worker(driver):
    driver.receive(REMOTE, m.Steal(1, CPU, 0.005))
    driver.receive(REMOTE, m.Blocked())
    assert recipients(driver) == [REMOTE]


def test_each_blocked_task_activates_one_standby_worker(driver):
    driver.receive(W, m.Blocked())
    assert recipients(driver) == [SPARE2]
    driver.receive(W2, m.Blocked())
    assert recipients(driver) == [SPARE]


def test_standby_worker_replaces_a_departing_worker_once_its_task_finishes(driver):
    driver.receive(W, m.Unsteal(1))
    assert recipients(driver) == []
    driver.receive(W, m.Done([(driver.tasks[0].seq, 0, m.INLINE, b"r")], [], []))
    assert recipients(driver) == [SPARE2]


def test_standby_worker_replaces_a_dead_worker(driver):
    driver.receive(NODE, died(W, driver.tasks[0], over=True))
    driver.pass_time(DRAIN_S)
    assert recipients(driver) == [SPARE2]


def test_standby_worker_that_left_is_never_activated(driver):
    driver.receive(SPARE2, m.Unsteal(1))
    assert recipients(driver) == []
    driver.pass_time(CROWDED_S)
    assert recipients(driver) == [SPARE]


@pytest.mark.parametrize("resumed_s", [0, 2])
def test_standby_workers_get_tasks_again_a_fixed_time_after_the_last_task_unblocks(driver, resumed_s):
    driver.pass_time(resumed_s)
    driver.receive(W, m.Unblocked())
    driver.pass_time(CROWDED_S - 0.5)
    assert recipients(driver) == []
    driver.pass_time(0.5)
    assert sorted(recipients(driver)) == [SPARE, SPARE2]


@pytest.mark.parametrize(("cpus", "threshold"), [(2, 64), (10, 80)])
def test_many_blocked_tasks_cause_one_warning(cpus, threshold):
    driver = Driver()
    driver.receive(NODE, m.MembersChanged([{"CPU": cpus * m.UNIT, f"node:{N.hex()}": m.UNIT}]))
    for count in range(1, 100):
        driver.submit()
        driver.steal(worker := N + b"%8d" % count)
        driver.receive(worker, m.Blocked())
        assert len(driver.did(Warn)) == (count == threshold)
