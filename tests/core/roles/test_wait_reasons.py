"""The explanations that a client gives for results that are not ready."""

import pytest

from tests.core.actors.harness import CPU, NODE, OTHER, D, Driver, N, W
from zmesh._core.records import Entry
from zmesh._core.waiting.reasons import CHAIN_MAX, REPLY_TIMEOUT_S
from zmesh._wire import messages as m
from zmesh._wire.ids import actor_id, object_id
from zmesh._wire.messages.groups import GAVE_UP, HELD_BY_GROUPS, NOT_FREE
from zmesh._wire.messages.waiting import RUNS, STUCK, AskBooked, AskWhy, Because, Booked

GROUP, FOREIGN = N + b"group...", object_id(OTHER, 1)


@pytest.fixture
def driver():
    driver = Driver()
    driver.receive(NODE, m.MembersChanged([{**CPU, f"node:{N.hex()}": m.UNIT}]))
    return driver


def explain(driver, entry, path=()):
    """Return a list that receives the explanation."""
    reasons = []
    driver.core.reasons.explain(entry, lambda reason, now: reasons.append((reason.text, reason.how)), driver.now, path)
    return reasons


def submit(driver, shape=CPU):
    return driver.core.submission.submit(driver.core.new_spec(D, "f", shape), b"x", None, 0, 0)


def reply_as_node(driver, why=""):
    (query,) = driver.take_sent(AskBooked, NODE)
    driver.receive(NODE, Booked(query.request, [], why))


def test_task_too_large_for_every_node_is_reported_as_stuck(driver):
    task = submit(driver, {"CPU": 9 * m.UNIT})
    for why, text in (("", ", which no node has"), ("a pool is starting a host", ": a pool is starting a host")):
        reasons = explain(driver, task)
        reply_as_node(driver, why)
        assert reasons == [(f"f waits for CPU 9{text}", STUCK)]
    driver.receive(NODE, m.Infeasible(task.spec.shape, "the largest node has 1 CPU"))
    assert explain(driver, task) == [("f cannot run: the largest node has 1 CPU", STUCK)]


def test_unresponsive_node_is_reported_after_the_timeout(driver):
    reasons = explain(driver, submit(driver))
    assert reasons == []
    driver.pass_time(REPLY_TIMEOUT_S)
    assert reasons == [("f waits for CPU 1: a node that could run it is not responding", RUNS)]


def test_call_waits_first_for_the_actors_resources_and_then_for_its_constructor(driver):
    call = driver.call(driver.create())
    reasons = explain(driver, call)
    reply_as_node(driver)
    assert reasons == [("A.m waits for its actor: actor A waits for CPU 1: a worker is about to start", RUNS)]
    driver.receive(W, m.Steal(1, CPU, 0.005))
    assert explain(driver, call) == [("A.m waits for its actor: A.__init__ has not returned yet", RUNS)]


def test_wait_reason_for_a_pending_borrowed_actor_is_requested_from_its_owner(driver):
    reasons = explain(driver, driver.call(driver.borrow()))
    (query,) = driver.take_sent(AskWhy, OTHER)
    assert (query.object, query.path) == (actor_id(OTHER, 7), [D])
    driver.receive(OTHER, Because(query.request, "it needs a GPU", STUCK))
    assert reasons == [("A.m waits for its actor: it needs a GPU", STUCK)]


def test_wait_reason_for_an_unresponsive_owner_is_requested_from_its_node(driver):
    reasons = explain(driver, driver.core.references.borrow(FOREIGN))
    driver.pass_time(REPLY_TIMEOUT_S)
    reply_as_node(driver, "it is suspended")
    assert reasons == [("the object belongs to another process: has not responded for 1 s: it is suspended", STUCK)]


def test_wait_reason_queries_follow_a_dependency_chain_only_up_to_a_limit(driver):
    call, entry, path = driver.call(driver.actor()), driver.core.references.borrow(FOREIGN), (OTHER,) * CHAIN_MAX
    assert explain(driver, call, path) == [("A.m waits for a long chain of actors", RUNS)]
    text = "the object belongs to another process: waits for a long chain of processes"
    assert explain(driver, entry, path) == [(text, RUNS)]
    assert explain(driver, call, path[1:]) == explain(driver, entry, path[1:]) == []
    assert len(driver.take_sent(AskWhy)) == 2


def test_owner_reports_a_finished_object_as_ready(driver):
    entry = driver.core.references.put(m.INLINE, b"value", [])
    driver.receive(W, AskWhy(5, driver.core.references.oid(entry), 0, [W]))
    assert driver.take_sent(Because, W) == [Because(5, "it is ready", RUNS)]


def test_task_is_reported_as_stuck_if_the_placement_search_for_its_group_gave_up(driver):
    task = submit(driver, {f"CPU@{GROUP.hex()}:0": m.UNIT})
    driver.receive(NODE, m.GroupState(GROUP, "PENDING", GAVE_UP, [CPU]))
    text = f"f waits for its placement group: placement group {GROUP.hex()} is PENDING: {GAVE_UP}"
    assert explain(driver, task) == [(text, STUCK)]


@pytest.mark.parametrize("cause", [HELD_BY_GROUPS, NOT_FREE])
@pytest.mark.parametrize(("why", "suffix"), [("", ""), ("memory is low", ": memory is low")])
def test_wait_reason_for_a_pending_group_combines_coordinator_and_node_replies(driver, cause, why, suffix):
    ready = Entry(99)
    driver.core.groups.await_ready(GROUP, ready, b"", 0)
    driver.receive(NODE, m.GroupState(GROUP, "PENDING", cause, [CPU]))
    reasons = explain(driver, ready)
    reply_as_node(driver, why)
    assert reasons == [(f"placement group {GROUP.hex()} is PENDING: {cause}{suffix}", STUCK)]
