"""The objects of ignored results and rejected calls are released."""

import pytest

from tests.core.actors.harness import FAR_WORKER, Server
from tests.core.roles.client_harness import NODE, W2, Driver, W, died
from zmesh._core.records import LEASED
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._wire import messages as m
from zmesh._wire.ids import object_id


@pytest.fixture
def driver():
    return Driver()


@pytest.fixture
def retried(driver):
    """A task whose first attempt was on W, and whose retry is running on W2."""
    task = driver.submit()
    driver.steal()
    driver.receive(NODE, died(W, task))
    driver.pass_time(DRAIN_S)
    driver.steal(W2)
    return task


def test_stored_result_of_an_earlier_attempt_is_freed_while_the_retry_runs(driver, retried):
    driver.receive(W, m.Done([(retried.seq, 0, m.STORED, (7, 100, W))], [], []))
    assert retried.state is LEASED
    assert driver.take_sent(NODE) == [m.FreeSegments([(W, 7, True)])]


def test_refs_in_the_result_of_an_earlier_attempt_are_acknowledged_while_the_retry_runs(driver, retried):
    driver.receive(W, m.Done([(retried.seq, 0, m.INLINE, b"r", [object_id(W, 3)])], [], []))
    assert retried.state is LEASED
    (hold,) = driver.take_sent(NODE)
    assert hold.holders == []
    driver.receive(NODE, m.Ack(hold.request))
    assert driver.take_sent(W) == [m.Taken(retried.seq)]


def test_call_to_an_unknown_concurrency_group_releases_its_remote_arguments():
    server = Server()
    server.called(1, deps=[(m.STORED, (5, 100_000, FAR_WORKER), (3, 0))], group="unknown")
    ((copy, _),) = server.pulls.wanted
    assert server.pulls.dropped == [copy]
    assert server.next() is None
