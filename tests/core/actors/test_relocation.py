"""How a caller follows a detached actor to a new owner."""

import pytest

from tests.core.actors.harness import CPU, FAR, NODE, OTHER, Driver, N, W
from zmesh._core.actors.directory import OWNER_EXITED, SUPERSEDED, UNKNOWN, ActorDirectory
from zmesh._core.effects import Send, Warn
from zmesh._wire import messages as m
from zmesh._wire.ids import DURABLE_MARK, actor_id, node_peer
from zmesh._wire.messages import actors as a
from zmesh._wire.messages.nodes import Followed

SUFFIX = DURABLE_MARK + actor_id(OTHER, 7)[19:]
OLD, NEW = FAR + b"owner..." + SUFFIX, OTHER + SUFFIX


class Borrower(Driver):
    """Holds a handle to a durable actor whose owner is on another host."""

    def __init__(self):
        super().__init__()
        self.lookups = []
        self.core.actors.relocate = self.lookups.append
        self.handle = self.core.references.borrow(OLD)
        self.target = self.core.actors.find(self.handle, "A", ordered=True)
        self.core.effects.clear()

    def reach(self, oid):
        self.core.actors.set_current_id(oid)
        self.receive(NODE, a.ActorState(oid, 1, W, ()))
        self.receive(NODE, Followed(W))

    def lose_owner(self):
        self.receive(NODE, m.NodeGone(FAR, "it crashed"))


@pytest.fixture
def driver():
    return Borrower()


def test_pending_call_is_delivered_after_the_actor_moves(driver):
    call = driver.call(driver.handle)
    driver.lose_owner()
    assert driver.lookups == [driver.target]
    reasons = []
    driver.core.reasons.explain(call, lambda reason, now: reasons.append(reason.text), 0)
    assert reasons == ["A.m waits for its actor to move to another host"]
    driver.core.actors.set_current_id(NEW)
    assert driver.take_sent(a.ActorQuery, NODE) == [a.ActorQuery(NEW, -1)]
    driver.receive(NODE, a.ActorState(NEW, 1, W, ()))
    driver.receive(NODE, Followed(W))
    assert [record[0] for sent in driver.take_sent(a.Call, W) for record in sent.calls] == [call.seq]
    driver.answer(call)
    assert call.value == b"r"


def test_new_location_of_an_idle_actor_is_not_looked_up_until_the_next_call(driver):
    driver.lose_owner()
    assert driver.lookups == []
    driver.call(driver.handle)
    driver.call(driver.handle)
    assert driver.lookups == [driver.target]


def test_actor_is_not_queried_if_its_id_is_unchanged_after_failover(driver):
    driver.core.actors.set_current_id(OLD)
    assert driver.did(Send) == []


def test_running_detached_actor_stays_callable_after_its_owner_dies(driver):
    driver.receive(node_peer(FAR), a.ActorState(OLD, 1, W, ()))
    driver.receive(NODE, Followed(W))
    driver.lose_owner()
    driver.call(driver.handle)
    assert (len(driver.take_sent(a.Call, W)), driver.lookups) == (1, [])


def test_call_fails_after_owner_death_if_actor_lookup_is_unavailable(driver):
    driver.core.actors.relocate = None
    call = driver.call(driver.handle)
    driver.lose_owner()
    cause = f"node {FAR.hex()}, which had the program that created it, is gone: it crashed"
    assert call.value[:2] == ("ActorDiedError", f"actor A ({OLD.hex()}) is dead: {cause}")


@pytest.mark.parametrize(("why", "status"), [("", m.PENDING), ("it was deleted", m.ERROR)])
def test_failed_actor_lookup_is_retried_after_a_membership_change_unless_the_error_is_permanent(driver, why, status):
    call = driver.call(driver.handle)
    driver.lose_owner()
    driver.core.actors.give_up(driver.target, why, 0)
    assert call.value[1].endswith(why or "it crashed")
    driver.receive(NODE, m.MembersChanged([CPU]))
    assert driver.call(driver.handle).status == status


@pytest.mark.parametrize(
    ("reason", "status", "lookups"),
    [(UNKNOWN, m.PENDING, 1), (OWNER_EXITED, m.PENDING, 1), (SUPERSEDED, m.PENDING, 1), ("killed", m.ERROR, 0)],
)
def test_dead_actor_is_looked_up_again_only_for_recoverable_causes_of_death(driver, reason, status, lookups):
    call = driver.call(driver.handle)
    failure = m.ERROR, ("ActorDiedError", f"actor A is dead: {reason}", {})
    driver.receive(node_peer(FAR), a.ActorState(OLD, a.ACTOR_DEAD, b"", failure))
    assert (call.status, len(driver.lookups)) == (status, lookups)


def test_actor_whose_constructor_argument_failed_is_not_looked_up_again(driver):
    call = driver.call(driver.handle)
    driver.receive(node_peer(FAR), a.ActorState(OLD, a.ACTOR_DEAD, b"", (m.FAILED, b"error")))
    assert (call.status, call.value, driver.lookups) == (m.FAILED, b"error", [])


def test_actor_replaced_by_a_newer_instance_is_killed_and_its_calls_report_the_cause():
    driver = Driver()
    handle = driver.actor(restarts=3)
    driver.core.actors.kill(handle.actor, 0, no_restart=True, superseded=True)
    assert driver.take_sent(m.Kill, NODE) == [m.Kill(W, handle.actor.creation.seq, 0, "cancel")]
    assert driver.call(handle).value[1] == f"actor A ({handle.actor.oid.hex()}) is dead: {SUPERSEDED}"


@pytest.mark.parametrize("reason", [UNKNOWN, SUPERSEDED])
def test_a_caller_is_warned_once_if_its_instance_is_superseded(driver, reason):
    driver.reach(OLD)
    failure = m.ERROR, ("ActorDiedError", f"actor A is dead: {reason}", {})
    driver.receive(NODE, a.ActorState(OLD, a.ACTOR_DEAD, b"", failure))
    warnings = driver.did(Warn)
    driver.core.effects.clear()
    driver.reach(NEW)
    warnings += driver.did(Warn)
    assert [OLD.hex() in warning.text for warning in warnings] == [True] * (reason == SUPERSEDED)


def test_actor_directory_reports_pending_alive_restarting_and_dead_states():
    directory = ActorDirectory([], gone=lambda oid: None, held=lambda oid: True)
    stages = [directory.describe(NEW)]
    for version, peer in [(0, b""), (1, W), (2, b""), (a.ACTOR_DEAD, b"")]:
        directory.update(OTHER, a.ActorState(NEW, version, peer, (), first=not version))
        stages.append(directory.describe(NEW))
    assert stages == [("dead", b""), ("pending", b""), ("alive", N), ("restarting", b""), ("dead", b"")]
