"""How a client follows a durable placement group to a new coordinator."""

from tests.core.actors.harness import CPU, FAR, NODE, D, Driver, N
from zmesh._core.records import Entry
from zmesh._wire import messages as m
from zmesh._wire.ids import DURABLE_MARK

GROUP = FAR + DURABLE_MARK + b"group"


def test_waiting_for_a_placement_group_survives_coordinator_failover():
    driver, ready, lookups = Driver(), Entry(99), []
    groups = driver.core.groups
    groups.relocate = lookups.append
    groups.await_ready(GROUP, ready, b"ready", 0)
    driver.receive(NODE, m.NodeGone(FAR, "it crashed"))
    assert (ready.status, lookups) == (m.PENDING, [GROUP])
    groups.relocated(GROUP, N)
    assert driver.take_sent(m.WatchGroup, NODE) == [m.WatchGroup(GROUP)]
    driver.receive(NODE, m.GroupState(GROUP, "CREATED", "", [CPU]))
    assert ready.value == b"ready"


def test_placement_group_accepts_tasks_again_after_its_new_coordinator_is_found():
    driver = Driver()
    spec = driver.core.new_spec(D, "f", {f"CPU@{GROUP.hex()}:0": m.UNIT})
    driver.receive(NODE, m.NodeGone(FAR, "it crashed"))
    task = driver.core.submission.submit(spec, b"x", None, 0, driver.now)
    driver.pass_time(0)
    assert task.status == m.ERROR
    driver.core.groups.relocated(GROUP, N)
    driver.receive(NODE, m.GroupState(GROUP, "CREATED", "", [CPU]))
    task = driver.core.submission.submit(spec, b"x", None, 0, driver.now)
    driver.pass_time(0)
    assert task.status == m.PENDING


def test_group_removal_is_sent_to_the_new_coordinator_after_failover():
    driver = Driver()
    driver.core.groups.relocated(GROUP, N)
    ticket = driver.core.groups.remove(GROUP)
    assert driver.take_sent(object, NODE) == [m.RemoveGroup(ticket.seq, GROUP)]
