"""Reference counting of references nested in values, message by message."""

import pytest

from tests.core.roles.client_harness import NODE, D, Driver, N, W, Worker
from zmesh._core.objects.holds import REPORT_INTERVAL_S
from zmesh._core.records import Entry, Inputs
from zmesh._wire import messages as m
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages.actors import Call, CallerGone
from zmesh._wire.messages.objects import AllHolds, HoldAtLeast, HoldsChecksum, Recount, Uncounted

FAR = b"f" * 8
HOME = node_peer(FAR)
BOX, INNER = object_id(FAR + b"driver..", 1), object_id(FAR + b"driver..", 2)


@pytest.fixture
def driver() -> Driver:
    return Driver()


def borrowed(driver: Driver, oid: bytes = BOX) -> Entry:
    entry = driver.core.references.borrow(oid, counted=True)
    driver.take_sent()
    return entry


def test_outer_object_stays_referenced_until_the_refs_extracted_from_it_are_registered(driver: Driver) -> None:
    references = driver.core.references
    box = borrowed(driver)
    inner, new = driver.core.nested.borrow_inside(INNER)
    assert new
    again, new = driver.core.nested.borrow_inside(INNER)
    assert (again, new) == (inner, False)
    driver.core.nested.claim_inside(box, [inner])
    (hold,) = driver.take_sent(HOME)
    assert hold.holders == [(INNER, D)]
    references.drop(box)
    assert driver.take_sent() == []
    driver.receive(HOME, m.Ack(hold.request))
    assert driver.take_sent(HOME) == [m.Release([(BOX, 1, True)])]
    references.drop(inner)
    references.drop(inner)
    assert driver.take_sent(HOME) == [m.Release([(INNER, 1, True)])]
    assert driver.core.borrowed.nothing


def test_owner_becomes_a_borrower_of_its_own_released_object_by_deserializing_a_nested_ref(driver: Driver) -> None:
    references = driver.core.references
    own = driver.core.references.put(m.INLINE, b"v", [])
    driver.core.nested.promote([own])
    oid = references.oid(own)
    assert driver.core.nested.borrow_inside(oid) == (own, False)
    references.drop(own)
    references.drop(own)
    driver.take_sent()
    found, new = driver.core.nested.borrow_inside(oid)
    assert new
    assert found is not own
    driver.core.nested.claim_inside(borrowed(driver), [found])
    assert driver.take_sent(NODE)[0].holders == [(oid, D)]


def test_node_death_aborts_pending_borrower_registrations(driver: Driver) -> None:
    box = borrowed(driver)
    driver.core.nested.claim_inside(box, [driver.core.nested.borrow_inside(INNER)[0]])
    found, ticket = driver.core.nested.claim_by_id(object_id(FAR + b"driver..", 3))
    here, waiting = driver.core.nested.claim_by_id(object_id(N + b"other...", 3))
    driver.receive(NODE, m.NodeGone(FAR, "it is gone"))
    assert box.refs == 1
    assert ticket.value[0] == "OwnerDiedError"
    assert waiting.status == m.PENDING
    driver.core.nested.unclaim(found)
    driver.core.nested.claim_inside(box, [driver.core.nested.borrow_inside(INNER)[0]])
    driver.core.node_lost("it crashed", driver.now)
    assert box.refs == 1
    assert here.status == m.ERROR
    assert waiting.status == m.ERROR


def test_node_is_registered_as_a_borrower_of_remote_refs_nested_in_its_objects(driver: Driver) -> None:
    inner = borrowed(driver, INNER)
    box = driver.core.references.put(m.INLINE, b"box", [inner])
    driver.core.nested.promote([box])
    assert [type(word) for word in driver.take_sent()] == [m.Promote, m.Hold]
    driver.core.nested.promote([driver.core.references.put(m.INLINE, b"box", [inner])])
    hold = driver.take_sent(HOME)[0]
    assert hold.holders == [(INNER, NODE)]
    task = driver.submit()
    driver.core.nested.promote([task])
    driver.steal()
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r", [INNER])], [], []))
    said = driver.take_sent(HOME)
    assert said[0].holders == [(INNER, NODE)]
    assert said[1].holders == [(INNER, D)]


def test_client_sends_refcount_checksums_periodically_and_full_counts_on_request(driver: Driver) -> None:
    references = driver.core.references
    own = driver.core.references.put(m.INLINE, b"v", [])
    driver.core.nested.promote([own])
    borrowed(driver)
    driver.pass_time(0.0)
    driver.pass_time(REPORT_INTERVAL_S)
    assert [type(word) for word in driver.take_sent(NODE)] == [HoldsChecksum]
    driver.receive(NODE, Recount())
    assert driver.take_sent(NODE) == [AllHolds([(references.oid(own), 1)])]
    driver.receive(HOME, Recount())
    assert driver.take_sent(HOME) == [AllHolds([(BOX, 1)])]


def test_pending_refs_fail_if_the_node_reports_that_their_objects_were_already_freed(driver: Driver) -> None:
    references = driver.core.references
    pending, known = borrowed(driver), borrowed(driver, INNER)
    references.fetched([(INNER, m.INLINE, b"v")])
    task = driver.submit(inputs=Inputs([pending]))
    own = driver.core.references.put(m.INLINE, b"v", [])
    driver.core.nested.promote([own])
    oid = references.oid(own)
    driver.take_sent()
    driver.receive(HOME, Uncounted([BOX, INNER, object_id(FAR + b"driver..", 9)]))
    assert pending.value[0] == "ObjectLostError"
    assert task.value[0] == "ObjectLostError"
    assert known.value == b"v"
    references.drop(known)
    references.drop(pending)
    assert driver.take_sent(HOME) == []
    driver.receive(NODE, Uncounted([oid]))
    assert driver.core.nested.promote([own]) is not None, "it is announced again before it is sent"


def test_arguments_are_held_until_references_kept_by_the_worker_are_registered(driver: Driver) -> None:
    references = driver.core.references
    box, known = borrowed(driver), borrowed(driver, object_id(FAR + b"driver..", 3))
    box.status, box.value = m.INLINE, b"box"
    task = driver.submit(inputs=Inputs([box], [known]))
    driver.steal()
    references.drop(box)
    references.drop(known)
    driver.take_sent()
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], [references.oid(known), INNER]))
    sure, hold = driver.take_sent(HOME)
    assert sure == m.Hold(0, [(references.oid(known), W)])
    assert hold.holders == [(INNER, W)]
    assert not driver.core.nested.idle
    driver.receive(HOME, m.Ack(hold.request))
    assert [one for word in driver.take_sent(HOME) for one in word.objects] == [
        (BOX, 1, True),
        (references.oid(known), 1, True),
    ]


def test_task_arguments_are_released_if_the_owner_node_of_a_nested_ref_dies(driver: Driver) -> None:
    box = borrowed(driver)
    box.status, box.value = m.INLINE, b"box"
    task = driver.submit(inputs=Inputs([box]))
    driver.steal()
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], [INNER]))
    assert box.refs == 2
    driver.receive(NODE, m.NodeGone(FAR, "it is gone"))
    assert box.refs == 1


def test_worker_death_is_acknowledged_after_its_returned_references_are_registered(driver: Driver) -> None:
    """The acknowledgement releases the worker's references, and that release could overtake this process's Hold."""
    tasks = [driver.submit(), driver.submit()]
    driver.steal()
    driver.receive(W, m.Done([(tasks[0].seq, 0, m.INLINE, b"r", [INNER])], [], []))
    claim = driver.take_sent(HOME)[-1]
    driver.receive(NODE, m.WorkerDied(W, 1, 9, D, tasks[1].seq, 0, "", ""))
    driver.pass_time(1.0)
    assert m.DeathHandled(W) not in driver.take_sent(NODE)
    driver.receive(HOME, m.Ack(claim.request))
    assert m.DeathHandled(W) in driver.take_sent(NODE)


def test_worker_death_is_acknowledged_if_the_owner_node_of_a_returned_ref_dies(driver: Driver) -> None:
    task = driver.submit()
    driver.steal()
    driver.done(task, inside=[INNER])
    driver.receive(NODE, m.WorkerDied(W, 1, 9, b"", 0, 0, "", ""))
    driver.pass_time(1.0)
    driver.take_sent()
    driver.receive(NODE, m.NodeGone(FAR, "it is gone"))
    assert m.DeathHandled(W) in driver.take_sent(NODE)


def test_actor_registers_as_a_borrower_once_all_callers_that_passed_the_ref_are_dead() -> None:
    """Otherwise no process would register the actor as a holder, and the object would be freed while in use."""
    actor, other = Worker(), FAR + b"other..."
    entry = actor.core.references.borrow(INNER, caller=D)
    actor.core.references.borrow(INNER, caller=other)
    actor.receive(NODE, CallerGone(D))
    assert actor.take_sent() == [m.DeathHandled(D)], "the other holds it"
    actor.receive(NODE, CallerGone(other))
    assert actor.take_sent() == [HoldAtLeast(1, [(INNER, 1)])]
    actor.receive(HOME, m.Ack(1))
    assert actor.take_sent() == [m.DeathHandled(other)]
    actor.core.references.drop(entry)
    actor.core.references.drop(entry)
    assert actor.take_sent() == [m.Release([(INNER, 1, True)])]


def test_only_one_of_two_callers_is_asked_to_register_the_actor_as_a_borrower() -> None:
    actor, other = Worker(), FAR + b"other..."
    actor.core.references.borrow(INNER, caller=D)
    actor.core.references.borrow(INNER, caller=other)
    assert actor.core.borrowed.keys_for(other) == [INNER]
    assert actor.core.borrowed.keys_for(D) == []


def test_worker_registers_itself_as_a_borrower_when_the_owner_of_its_task_dies() -> None:
    worker = Worker()
    worker.attach()
    worker.take_sent()
    worker.core.references.borrow(INNER)
    worker.receive(NODE, m.Detach(FAR + b"earlier.", 0, dead=True))
    assert worker.take_sent() == [m.DeathHandled(FAR + b"earlier.")]
    worker.receive(NODE, m.Detach(D, 1, dead=True))
    assert worker.take_sent(HOME) == [HoldAtLeast(1, [(INNER, 1)])]


def test_actor_registers_itself_as_a_borrower_if_its_caller_dies_before_doing_so() -> None:
    """The caller may have died before it registered the actor as a holder."""
    actor = Worker()
    entry = actor.core.references.borrow(INNER, caller=D)
    assert actor.core.borrowed.keys_for(D) == [INNER]
    actor.receive(NODE, CallerGone(D))
    assert actor.take_sent() == [HoldAtLeast(1, [(INNER, 1)])]
    actor.receive(NODE, m.NodeGone(FAR, "its home"))
    assert m.DeathHandled(D) in actor.take_sent(NODE)
    actor.core.references.drop(entry)
    assert actor.core.borrowed._reported == {}


def test_actor_acknowledges_a_caller_death_only_after_deserializing_the_arguments() -> None:
    actor = Worker()
    actor.core.server.open({"": 1})
    actor.receive(D, Call([[0, D, "A.m", 1, {}, b"", b""]], [[1, 0, 0, 0, b"x"]]))
    call = actor.core.next_call(0.0)
    actor.receive(NODE, CallerGone(D))
    assert actor.take_sent() == []
    actor.core.references.borrow(INNER, caller=D)
    call.unpacked = True
    actor.core.dead_callers.count()
    assert actor.take_sent() == [HoldAtLeast(1, [(INNER, 1)])]


def test_actor_acknowledges_a_caller_death_even_if_argument_deserialization_fails() -> None:
    actor = Worker()
    actor.core.server.open({"": 1})
    actor.receive(D, Call([[0, D, "A.m", 1, {}, b"", b""]], [[1, 0, 0, 0, b"x"]]))
    call = actor.core.next_call(0.0)
    actor.receive(NODE, CallerGone(D))
    actor.core.call_finished(call, m.FAILED, b"e", [], 1, 0.0)
    assert actor.take_sent() == [m.DeathHandled(D)]
