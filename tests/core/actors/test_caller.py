"""An actor's caller, server and home node, message by message, in cases that the simulator rarely reaches."""

from typing import Any

import pytest

from tests.core.actors.harness import CPU, FAR, FAR_WORKER, NODE, OTHER, W2, D, Driver, N, Server, W
from zmesh._core.actors.caller import RETIRE_S
from zmesh._core.actors.directory import ActorDirectory
from zmesh._core.actors.outgoing import SENT_MAX, SENT_SINGLY_MAX, SINGLY_PER_S
from zmesh._core.actors.server import GONE_MAX, STALL_S, ActorServer
from zmesh._core.effects import Connect, Disconnect, Effect, Interrupt, Send
from zmesh._core.records import Inputs
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._core.store.pulls import Pulls
from zmesh._core.tasks.execution import Arguments
from zmesh._core.tasks.worker_demand import DEMAND_WINDOW_S
from zmesh._runtime.node.table_sizes import table_sizes
from zmesh._wire import messages as m
from zmesh._wire.ids import actor_id, node_peer, object_id
from zmesh._wire.messages import actors as a
from zmesh._wire.messages.nodes import Followed
from zmesh._wire.messages.waiting import AskWhy, Because

DEAD = [m.ERROR, ("ActorDiedError", "gone", {})]


@pytest.fixture
def driver() -> Driver:
    return Driver()


def test_actor_gets_its_own_handle_only_after_the_node_has_counted_the_new_reference(
    driver: Driver,
) -> None:
    handle = driver.actor()
    oid = driver.core.references.oid(handle)
    driver.receive(W, a.ShareActor(5, oid))
    said = [e.message for e in driver.core.effects if isinstance(e, Send)]
    assert [type(message) for message in said] == [a.ActorState, m.Promote, m.Hold]
    assert said[2].holders == [(oid, W)]
    driver.receive(NODE, m.Ack(said[1].request))
    assert driver.take_sent(a.ActorShared, W) == []
    driver.receive(NODE, m.Ack(said[2].request))
    assert driver.take_sent(a.ActorShared, W) == [a.ActorShared(5)]
    driver.receive(W, a.ShareActor(6, oid))
    assert [type(e.message) for e in driver.core.effects if isinstance(e, Send)] == [m.Hold]


def test_actor_waiting_for_name_registration_is_reported_as_about_to_be_created(driver: Driver) -> None:
    spec = driver.core.new_spec(D, "A", CPU, num_returns=-1, options={"max_calls": 1})
    handle = driver.core.submission.new_actor(spec, b"x", None, 0, name="A", ordered=True)
    driver.receive(W, AskWhy(5, driver.core.references.oid(handle), 0, [W]))
    assert [answer.text for answer in driver.take_sent(Because, W)] == ["A is about to be created"]


def test_actor_cannot_get_a_handle_to_itself_after_all_handles_are_dropped(driver: Driver) -> None:
    handle = driver.actor()
    oid = driver.core.references.oid(handle)
    driver.core.references.drop(handle)
    for actor in (oid, actor_id(D, 99)):
        driver.receive(W, a.ShareActor(5, actor))
        assert driver.take_sent(a.ActorShared, W)[0].error == "no handle to it remains"


def test_first_actor_calls_are_sent_individually_and_later_calls_in_batches(driver: Driver) -> None:
    handle = driver.actor()
    calls = [driver.call(handle) for _ in range(SENT_MAX + 100)]
    assert [len(c.calls) for c in driver.take_sent(a.Call, W)] == [1] * SENT_SINGLY_MAX
    driver.answer(calls[0])
    batches = [len(c.calls) for c in driver.take_sent(a.Call, W)]
    assert sum(batches) == SENT_MAX - SENT_SINGLY_MAX + 1
    assert max(batches) == 256


def test_concurrent_actor_receives_all_calls_whose_arguments_are_ready(driver: Driver) -> None:
    handle = driver.actor(ordered=False)
    waiting = driver.core.submission.submit(driver.core.new_spec(D, "f", CPU), b"x", None, 0, 0.0)
    first = driver.call(handle, inputs=Inputs(deps=[waiting]))
    for _ in range(SENT_MAX + 10):
        driver.call(handle)
    driver.pass_time(0.0)
    assert sum(len(c.calls) for c in driver.take_sent(a.Call, W)) == SENT_MAX + 10
    assert driver.core.reasons.of(first) == "A.m waits for 1 of its arguments"


def test_burst_of_calls_to_a_concurrent_actor_is_batched_without_waiting_for_results(driver: Driver) -> None:
    handle = driver.actor(ordered=False)
    for _ in range(SENT_SINGLY_MAX + 300):
        driver.call(handle)
    assert [len(c.calls) for c in driver.take_sent(a.Call, W)] == [1] * SENT_SINGLY_MAX + [256]
    driver.pass_time(0.0)
    assert [len(c.calls) for c in driver.take_sent(a.Call, W)] == [44], "it waited for no result and for no time"
    driver.pass_time(2 * SENT_SINGLY_MAX / SINGLY_PER_S)
    driver.call(handle)
    assert [len(c.calls) for c in driver.take_sent(a.Call, W)] == [1]


@pytest.mark.parametrize("ordered", [True, False])
def test_calls_from_one_event_loop_iteration_share_a_message(driver: Driver, ordered: bool) -> None:
    handle = driver.actor(ordered=ordered)
    outgoing = driver.core.actors.outgoing
    for end in (outgoing.end_round, lambda: driver.pass_time(0.0)):
        for _ in range(SENT_SINGLY_MAX // 2):
            outgoing.defer(handle.actor, driver.now)
            driver.call(handle)
        assert driver.take_sent(a.Call) == []
        end()
        assert [len(c.calls) for c in driver.take_sent(a.Call, W)] == [SENT_SINGLY_MAX // 2]
    driver.pass_time(2 * SENT_SINGLY_MAX / SINGLY_PER_S)
    driver.call(handle)
    assert len(driver.take_sent(a.Call, W)) == 1 - ordered


def test_buffered_calls_to_a_killed_actor_fail_without_being_sent(driver: Driver) -> None:
    handle = driver.actor(ordered=False)
    calls = [driver.call(handle) for _ in range(SENT_SINGLY_MAX + 5)]
    driver.core.effects.clear()
    driver.core.unresolved.kill(handle.actor, driver.now, no_restart=True)
    driver.pass_time(0.0)
    assert {call.status for call in calls} == {m.ERROR}
    assert driver.take_sent(a.Call) == []


def test_large_batch_of_actor_calls_is_split_into_several_messages(driver: Driver) -> None:
    handle = driver.create()
    spec = driver.core.new_spec(D, "A.m", {}, options={"method": "m"})
    for _ in range(12):
        driver.core.submission.call(handle.actor, handle, spec, bytes(50_000), None, 0, 0.0)
    driver.made(handle)
    assert [len(c.calls) for c in driver.take_sent(a.Call, W)] == [6, 6]


def test_explain_reports_why_an_actor_call_is_pending(driver: Driver) -> None:
    handle = driver.create(restarts=1)
    call = driver.call(handle)
    assert driver.core.reasons.of(call).startswith("A.m waits for its actor to be created: A is queued behind 0 others")
    driver.made(handle)
    assert driver.core.reasons.of(call).startswith("A.m was sent to worker")
    behind = [driver.call(handle) for _ in range(SENT_SINGLY_MAX)][-1]
    assert driver.core.reasons.of(behind) == "A.m is queued behind 16 calls of the same actor"
    driver.died(W, handle.actor.creation)
    assert driver.core.reasons.of(behind).startswith("A.m waits for its actor to be created again: A is queued")


def test_call_with_a_failed_argument_fails_and_unblocks_the_next(driver: Driver) -> None:
    handle = driver.actor()
    spec = driver.core.new_spec(D, "f", CPU)
    argument = driver.core.submission.submit(spec, b"x", None, 0, 0.0)
    call = driver.call(handle, inputs=Inputs(deps=[argument]))
    behind = driver.call(handle)
    assert driver.take_sent(a.Call) == []
    driver.core.unresolved.cancel(argument, 0.0)
    assert call.status == m.ERROR
    assert [c.calls[0][0] for c in driver.take_sent(a.Call, W)] == [behind.seq]


def test_an_actor_whose_argument_failed_fails_its_calls_with_the_same_error(driver: Driver) -> None:
    argument = driver.core.submission.submit(driver.core.new_spec(D, "f", CPU), b"x", None, 0, 0.0)
    handle = driver.create(inputs=Inputs(deps=[argument]))
    call = driver.call(handle)
    driver.receive(W2, m.Steal(1, CPU, 0.005))
    driver.receive(W2, m.Done([(argument.seq, 0, m.FAILED, b"error")], [], []))
    assert (call.status, call.value) == (m.FAILED, b"error")
    assert driver.call(handle).value == b"error"


def test_actor_call_can_return_a_nested_ref_or_multiple_values_or_a_stream(driver: Driver) -> None:
    handle = driver.actor()
    oid = object_id(W, 1)
    one, two, stream = driver.call(handle), driver.call(handle, returns=2), driver.call(handle, returns=-1)
    driver.answer(one, inside=([oid],))
    driver.answer(two, m.MANY, [(m.INLINE, b"a", []), (m.INLINE, b"b", [])])
    driver.answer(stream, m.ITEM, (0, m.INLINE, b"i", []))
    driver.answer(stream, m.END, 1)
    assert [one.status, two.status, stream.status] == [m.INLINE] * 3
    assert len(driver.take_sent(m.Hold)) == 1
    driver.answer(one)
    assert one.value == b"r", "a result that nobody waits for is dropped"


def test_retryable_error_resends_the_call(driver: Driver) -> None:
    handle = driver.actor()
    call = driver.call(handle, retries=1)
    driver.core.effects.clear()
    driver.answer(call, m.RETRYABLE, b"e")
    assert driver.take_sent(a.Call)[0].calls[0][:2] == (call.seq, 1)
    driver.answer(call, m.RETRYABLE, b"e")
    assert call.status == m.FAILED


def test_late_result_of_the_first_attempt_completes_a_call_that_is_waiting_to_be_retried(driver: Driver) -> None:
    handle = driver.actor(restarts=1)
    call = driver.call(handle, retries=1)
    driver.died(W, handle.actor.creation)
    assert driver.core.reasons.of(call).startswith("A.m waits for its actor to be created again: A is queued")
    driver.answer(call, attempt=0)
    assert call.value == b"r"
    driver.core.effects.clear()
    driver.made(handle, W2)
    assert driver.take_sent(a.Call) == []


def test_a_cancelled_call_is_not_sent_again(driver: Driver) -> None:
    handle = driver.actor(restarts=1)
    call = driver.call(handle, retries=1)
    driver.core.unresolved.cancel(call, 0.0)
    assert driver.take_sent(m.Cancel, W)[0].seq == call.seq
    driver.died(W, handle.actor.creation)
    assert call.value[0] == "TaskCancelledError"


def test_actor_dies_with_its_placement_group_and_its_calls_report_the_cause(driver: Driver) -> None:
    handle = driver.actor(restarts=1)
    call = driver.call(handle)
    creation = handle.actor.creation
    assert creation is not None
    driver.receive(NODE, m.WorkerDied(W, 1, 9, D, creation.seq, creation.attempt, "group", ""))
    driver.pass_time(DRAIN_S)
    assert call.value[0] == driver.call(handle).value[0] == "ActorPlacementGroupRemovedError"


def test_consuming_a_stream_item_sends_nothing_while_the_actor_is_down(driver: Driver) -> None:
    handle = driver.borrow()
    spec = driver.core.new_spec(D, "A.m", {}, num_returns=-1, options={"method": "m", "backpressure": 1})
    actor = driver.core.actors.find(handle, "A", ordered=True)
    task = driver.core.submission.call(actor, handle, spec, b"x", None, 0, driver.now)
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 7), 1, W))
    driver.receive(NODE, Followed(W))
    driver.receive(W, m.Done([(task.seq, 0, m.ITEM, (0, m.INLINE, b"i", []))], [], []))
    driver.core.tasks.streams.consumed(task, 1)
    assert driver.take_sent(m.Consumed) == [m.Consumed(task.seq, 1)]
    driver.died(W)
    driver.core.tasks.streams.consumed(task, 1)
    assert driver.take_sent(m.Consumed) == []


def test_cancelling_calls_keeps_actors_alive(driver: Driver) -> None:
    handle = driver.actor()
    queued = driver.create()
    call, waiting = driver.call(handle), driver.call(queued)
    driver.core.effects.clear()
    driver.core.unresolved.cancel(call, 0.0)
    driver.core.unresolved.cancel(waiting, 0.0)
    assert [c.seq for c in driver.take_sent(m.Cancel)] == [call.seq]
    assert waiting.value[0] == "TaskCancelledError"
    assert handle.actor.failure is queued.actor.failure is None


def test_kill_stops_a_queued_starting_or_running_actor(driver: Driver) -> None:
    queued = driver.create()
    driver.core.unresolved.kill(queued.actor, 0.0, no_restart=True)
    assert "killed" in driver.call(queued).value[1]
    leased = driver.create()
    driver.receive(W, m.Steal(1, CPU, 0.005))
    driver.core.effects.clear()
    driver.core.unresolved.kill(leased.actor, 0.0, no_restart=True)
    assert [type(e.message) for e in driver.core.effects if isinstance(e, Send)][:2] == [m.Cancel, m.Kill]
    serving = driver.create()
    driver.made(serving, W2)
    driver.core.effects.clear()
    call = driver.call(serving)
    driver.core.unresolved.kill(serving.actor, 0.0, no_restart=True)
    assert driver.take_sent(m.Kill, NODE)[0].worker == W2
    assert call.value[0] == "ActorDiedError"
    driver.core.unresolved.kill(serving.actor, 0.0, no_restart=True)
    driver.died(W2, serving.actor.creation)
    assert "killed" in driver.call(serving).value[1]


def test_driver_requests_no_further_worker_once_its_actor_is_created(driver: Driver) -> None:
    driver.made(driver.create())
    for _ in range(3):
        driver.pass_time(DEMAND_WINDOW_S)
    assert [said.workers for said in driver.take_sent(m.Demand)] == [1, 0]


def test_actor_is_killed_again_if_its_constructor_finishes_after_the_first_kill(driver: Driver) -> None:
    """The first Kill arrived before the worker started the creation task, and Cancel after the constructor ended."""
    handle = driver.create()
    driver.receive(W, m.Steal(1, CPU, 0.005))
    call = driver.call(handle)
    driver.core.unresolved.kill(handle.actor, 0.0, no_restart=True)
    driver.core.effects.clear()
    driver.receive(W, m.Done([(handle.actor.creation.seq, 0, m.ITEM, (0, m.INLINE, b"", []))], [], []))
    assert [(order.worker, order.seq) for order in driver.take_sent(m.Kill, NODE)] == [(W, handle.actor.creation.seq)]
    assert driver.take_sent(a.Call) == []
    assert call.value[0] == "ActorDiedError"
    driver.died(W, handle.actor.creation)
    assert "killed" in driver.call(handle).value[1]
    driver.core.check()


def test_shared_actor_killed_before_submission_is_never_created(driver: Driver) -> None:
    spec = driver.core.new_spec(D, "A", CPU, num_returns=-1, options={"max_calls": 1})
    handle = driver.core.submission.new_actor(spec, b"x", None, 0, name="A", ordered=True)
    driver.core.nested.promote([handle])
    driver.receive(NODE, m.Ack(1))
    oid = driver.core.references.oid(handle)
    driver.receive(NODE, a.KillActor(oid, no_restart=False))
    assert handle.actor.failure is None
    driver.receive(NODE, a.KillActor(oid, no_restart=True))
    driver.core.submission.start_actor(handle, driver.now)
    assert "killed by zmesh.kill()" in handle.actor.failure[1][1]
    assert driver.take_sent(m.Demand) == []
    assert driver.call(handle).value[0] == "ActorDiedError"
    driver.core.check()


def test_actor_exits_after_creation_if_its_handles_were_dropped_before_submission(driver: Driver) -> None:
    spec = driver.core.new_spec(D, "A", CPU, num_returns=-1, options={"max_calls": 1})
    handle = driver.core.submission.new_actor(spec, b"x", None, 0, name="A", ordered=True)
    driver.core.nested.promote([handle])
    driver.receive(NODE, a.NoHandles(driver.core.references.oid(handle)))
    driver.pass_time(0.0)
    driver.core.submission.start_actor(handle, driver.now)
    driver.made(handle)
    assert driver.take_sent(a.Retire, W) == [a.Retire()]


def test_borrower_kills_an_actor_through_the_owners_node(driver: Driver) -> None:
    handle = driver.actor()
    oid = driver.core.references.oid(handle)
    driver.receive(NODE, a.KillActor(oid, False))
    assert driver.take_sent(m.Kill, NODE)[0].worker == W
    assert handle.actor.failure is None
    driver.receive(NODE, a.KillActor(actor_id(D, 99), True))
    theirs = driver.borrow()
    actor = driver.core.actors.find(theirs, "A", ordered=True)
    driver.core.unresolved.kill(actor, 0.0, no_restart=True)
    assert driver.take_sent(a.KillActor, NODE)[0].actor == actor_id(OTHER, 7)


def test_actor_without_handles_is_asked_to_exit_and_killed_if_it_does_not(driver: Driver) -> None:
    handle = driver.actor()
    driver.core.references.drop(handle)
    driver.pass_time(0.0)
    assert driver.take_sent(a.Retire, W)
    driver.pass_time(RETIRE_S)
    assert driver.take_sent(m.Kill, NODE)
    assert driver.core.actors.known == {}


def test_dropping_all_handles_discards_a_queued_actor_and_stops_a_starting_actor(driver: Driver) -> None:
    queued = driver.create()
    driver.core.references.drop(queued)
    driver.pass_time(0.0)
    assert driver.core.actors.known == {}
    leased = driver.create()
    driver.receive(W, m.Steal(1, CPU, 0.005))
    driver.core.references.drop(leased)
    driver.pass_time(0.0)
    assert driver.take_sent(a.Retire) == []
    creation = leased.actor.creation
    assert creation is not None
    driver.answer(creation, m.ITEM, (0, m.INLINE, b"", []))
    assert driver.take_sent(a.Retire, W)


def test_pending_call_keeps_the_actor_handle_alive(driver: Driver) -> None:
    handle = driver.actor()
    call = driver.call(handle)
    driver.core.references.drop(handle)
    driver.pass_time(0.0)
    assert driver.take_sent(a.Retire) == []
    driver.answer(call)
    driver.pass_time(0.0)
    assert driver.take_sent(a.Retire, W)


def test_exiting_process_stops_its_unshared_actors_once_their_calls_have_finished(driver: Driver) -> None:
    """They retire after their last call. Shared and borrowed actors are unaffected."""
    own, shared, theirs = driver.actor(), driver.create(), driver.borrow()
    driver.core.nested.promote([shared])
    driver.core.actors.find(theirs, "A", ordered=True)
    call = driver.call(own)
    driver.core.actors.dismiss(driver.now)
    assert driver.take_sent(a.Retire) == []
    driver.answer(call)
    driver.core.actors.dismiss(driver.now)
    driver.core.actors.dismiss(driver.now)
    assert len(driver.take_sent(a.Retire, W)) == 1
    assert [actor.retiring for actor in driver.core.actors.known.values()] == [True, False, False]


def test_abandoning_an_unstarted_actor_frees_its_arguments(driver: Driver) -> None:
    spec = driver.core.new_spec(D, "A", CPU, num_returns=-1)
    big = driver.core.references.put(m.STORED, (1, 100_000, D), [])
    big.refs = 0
    handle = driver.core.submission.new_actor(
        spec, (1, 100_000, D, big.seq), Inputs(held=[big]), 0, name="A", ordered=True
    )
    driver.core.actors.abandon(handle, "no reason")
    driver.core.references.drop(handle)
    driver.pass_time(0.0)
    assert driver.core.actors.known == {}
    assert big.value is None, "its arguments are freed"


def test_owners_node_receives_every_state_change_of_a_shared_actor(driver: Driver) -> None:
    handle = driver.actor(restarts=1)
    driver.core.nested.promote([handle])
    sent = [e.message for e in driver.core.effects if isinstance(e, Send)]
    assert [type(message) for message in sent] == [a.ActorState, m.Promote]
    assert (sent[0].version, sent[0].peer, sent[0].first) == (1, W, True)
    driver.core.effects.clear()
    driver.died(W, handle.actor.creation)
    assert [(s.version, s.peer, s.first) for s in driver.take_sent(a.ActorState)] == [(2, b"", False)]
    driver.made(handle, W2)
    assert [(s.version, s.peer) for s in driver.take_sent(a.ActorState)] == [(3, W2)]
    driver.core.references.drop(handle)
    assert driver.take_sent(m.Release, NODE)
    driver.pass_time(0.0)
    assert driver.take_sent(a.Retire) == []
    driver.receive(NODE, a.NoHandles(actor_id(D, 1)))
    driver.pass_time(0.0)
    assert driver.take_sent(a.Retire, W2)


def test_borrower_tracks_an_actor_through_restart_and_death(driver: Driver) -> None:
    handle = driver.borrow()
    oid = actor_id(OTHER, 7)
    call = driver.call(handle, retries=1)
    assert [q.version for q in driver.take_sent(a.ActorQuery, NODE)] == [-1]
    driver.receive(NODE, a.ActorState(oid, 0))
    assert [q.version for q in driver.take_sent(a.ActorQuery, NODE)] == [0]
    driver.receive(NODE, a.ActorState(oid, 1, W))
    assert driver.core.effects[1] == Connect(W)
    assert [type(e.message) for e in driver.core.effects if isinstance(e, Send)] == [a.Follow]
    driver.core.effects.clear()
    driver.receive(NODE, Followed(W))
    assert driver.take_sent(a.Call, W), "only now: what it lends outlives the caller"
    driver.died(W)
    assert [q.version for q in driver.take_sent(a.ActorQuery, NODE)] == [1]
    driver.receive(NODE, a.ActorState(oid, 3, FAR_WORKER))
    assert call.attempt == 1
    assert driver.take_sent(a.Follow, node_peer(FAR))
    driver.receive(NODE, a.ActorState(oid, 2))
    assert driver.take_sent(a.ActorQuery) == [], "older than what is known"
    driver.receive(NODE, a.ActorState(oid, a.ACTOR_DEAD, b"", DEAD))
    assert call.value[1] == "gone"
    assert driver.call(handle).value[1] == "gone"
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 8), 1, W))  # an actor that is no longer tracked


def test_caller_looks_up_the_actor_again_if_the_actor_dies_or_moves_during_connection(driver: Driver) -> None:
    handle, oid = driver.borrow(), actor_id(OTHER, 7)
    call = driver.call(handle)
    driver.receive(NODE, a.ActorState(oid, 1, W))
    driver.take_sent(a.ActorQuery)
    driver.died(W)
    assert [q.version for q in driver.take_sent(a.ActorQuery, NODE)] == [1]
    driver.receive(NODE, a.ActorState(oid, 3, W2))
    driver.receive(NODE, a.ActorState(oid, 4))
    driver.receive(NODE, Followed(W2))
    assert driver.take_sent(a.Call) == [], "it is not there any more"
    driver.receive(NODE, a.ActorState(oid, 5, FAR_WORKER))
    driver.receive(node_peer(FAR), Followed(FAR_WORKER))
    assert driver.take_sent(a.Call, FAR_WORKER)
    assert call.attempt == 0


def test_caller_queries_the_location_again_after_a_partial_partition(driver: Driver) -> None:
    handle, oid = driver.borrow(), actor_id(OTHER, 7)
    call = driver.call(handle)
    driver.receive(NODE, a.ActorState(oid, 3, FAR_WORKER))
    driver.take_sent(a.ActorQuery)
    driver.receive(NODE, m.NodeGone(FAR, "silent"))
    assert [q.version for q in driver.take_sent(a.ActorQuery, NODE)] == [3]
    driver.receive(NODE, m.MembersChanged([CPU]))
    assert [q.version for q in driver.take_sent(a.ActorQuery, NODE)] == [2], "it may be there still"
    driver.receive(NODE, a.ActorState(oid, 3, FAR_WORKER))
    driver.receive(node_peer(FAR), Followed(FAR_WORKER))
    assert driver.take_sent(a.Call, FAR_WORKER)
    driver.receive(NODE, m.MembersChanged([CPU]))
    assert driver.take_sent(a.ActorQuery) == []
    assert call.attempt == 0


def test_in_flight_calls_through_a_borrowed_handle_fail_when_the_actor_restarts(driver: Driver) -> None:
    handle = driver.borrow()
    call = driver.call(handle)
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 7), 1, W))
    driver.receive(NODE, Followed(W))
    driver.core.effects.clear()
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 7), 2))
    assert call.value[0] == "ActorUnavailableError"
    assert driver.did(Disconnect) == []
    driver.died(W)
    assert driver.did(Disconnect) == [Disconnect(W)]


def test_borrower_forgets_an_actor_only_when_it_no_longer_holds_any_handle_to_the_actor(driver: Driver) -> None:
    handle = driver.borrow()
    driver.answer(driver.call(handle), peer=W)
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 7), 1, W))
    driver.receive(NODE, Followed(W))
    again = driver.borrow()
    assert again is handle
    call = driver.call(handle)
    driver.core.references.drop(handle)
    driver.core.references.drop(handle)
    assert driver.core.actors.known
    for task in driver.core.unresolved.all():
        driver.answer(task)
    assert call.status == m.INLINE
    driver.call(driver.borrow())  # before the cleanup timer fires
    driver.pass_time(0.0)
    assert driver.core.actors.known
    for task in driver.core.unresolved.all():
        driver.answer(task)
    driver.core.references.drop(driver.core.references._borrowed[actor_id(OTHER, 7)])
    driver.core.effects.clear()
    driver.pass_time(0.0)
    assert driver.core.actors.known == {}
    driver.call(driver.borrow())
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 7), 1, W))
    assert driver.did(Connect) == [], "the link is still there"
    driver.died(W)
    assert driver.did(Disconnect) == [Disconnect(W)]


def test_calls_fail_if_the_actor_owners_node_dies_but_wait_if_only_the_actors_node_dies(driver: Driver) -> None:
    driver.core.victim.totals = [CPU, CPU]
    theirs = driver.core.references.borrow(actor_id(FAR + b"other...", 1))
    lost = driver.call(theirs)
    moved = driver.borrow()
    kept = driver.call(moved, retries=1)
    driver.receive(NODE, a.ActorState(actor_id(OTHER, 7), 1, FAR_WORKER))
    driver.core.effects.clear()
    driver.receive(NODE, m.NodeGone(FAR, "silence"))
    assert lost.value[0] == "ActorDiedError"
    assert kept.status == m.PENDING
    assert [q.actor for q in driver.take_sent(a.ActorQuery)] == [actor_id(OTHER, 7)]


def test_actor_calls_fail_when_the_local_node_is_lost(driver: Driver) -> None:
    handle = driver.actor(restarts=9)
    unmade = driver.create()
    argument = driver.core.submission.submit(driver.core.new_spec(D, "f", CPU), b"x", None, 0, 0.0)
    calls = [driver.call(handle), driver.call(unmade), driver.call(handle, inputs=Inputs(deps=[argument]))]
    calls += [driver.call(handle), driver.call(driver.borrow())]
    driver.core.node_lost("gone", 0.0)
    driver.core.check()
    assert all(call.status == m.ERROR for call in calls)
    assert driver.call(handle, returns=2).value[0] == "NodeDiedError"
    assert driver.call(driver.create()).value[0] in ("NodeDiedError", "ActorDiedError")


def test_normal_actor_exit_causes_no_restart_even_if_the_exit_message_is_lost(driver: Driver) -> None:
    handle = driver.actor(restarts=5)
    driver.died(W, handle.actor.creation, over=True)
    assert "exited normally" in driver.call(handle).value[1]


def test_unschedulable_actor_is_reported_as_unschedulable(driver: Driver) -> None:
    handle = driver.create()
    call = driver.call(handle)
    driver.receive(NODE, m.Infeasible(CPU, "no CPU"))
    driver.pass_time(1.1)
    assert call.value[0] == "TaskUnschedulableError"
    assert call.value[2]["class_name"] == "A"


def test_name_lookup_goes_to_the_node_and_registers_a_handle(driver: Driver) -> None:
    oid = actor_id(OTHER, 7)
    ticket = driver.core.actors.ask_name(a.NAME_FIND, "ns", "a")
    question = driver.take_sent(a.NameRequest, NODE)[0]
    assert (question.kind, question.namespace, question.name) == (a.NAME_FIND, "ns", "a")
    driver.receive(NODE, a.NameReply(question.request, ["ns", "a", oid, b"told"]))
    assert ticket.value == ("ns", "a", oid, b"told")
    entry, held = driver.core.nested.claim_by_id(oid)
    request = driver.take_sent(m.Hold, NODE)[0].request
    driver.receive(NODE, m.Ack(request))
    assert held.status == m.INLINE
    driver.core.references.drop(entry)
    assert driver.take_sent(m.Release, NODE)[0].objects == [(oid, 1, True)]
    entry, held = driver.core.nested.claim_by_id(oid)
    driver.receive(NODE, m.Ack(driver.take_sent(m.Hold, NODE)[0].request, "it is gone"))
    assert held.status == m.ERROR
    driver.core.nested.unclaim(entry)
    assert driver.take_sent(m.Release) == []
    far = driver.core.nested.claim_by_id(actor_id(FAR_WORKER, 7))
    near = driver.core.nested.claim_by_id(oid)
    driver.receive(NODE, m.NodeGone(FAR, "it was killed"))
    assert far[1].value[0] == "OwnerDiedError", "nobody else will answer"
    assert near[1].status == m.PENDING


# The actor's half.


def test_actor_batches_short_results_until_its_call_queue_is_empty() -> None:
    server = Server()
    server.called(1, 2, 3)
    server.finish(server.next())
    server.finish(server.next())
    assert server.done() == [], "the third is about to run, and short"
    server.finish(server.next())
    assert server.next() is None
    assert server.done() == [(D, [1, 2, 3])]


def test_actor_sends_finished_results_before_starting_a_call_that_may_be_slow() -> None:
    server = Server()
    server.called(1, 2, 3)
    server.finish(server.next())
    running = server.next()
    server.finish(running, now=1.0)
    server.next(1.0)
    assert server.done() == [(D, [1, 2])]
    server.called(4, peer=W2)
    server.core.stalled(1.0 + STALL_S)
    assert server.done() == []


def test_finished_results_are_flushed_while_another_call_stalls() -> None:
    server = Server(io=1)
    server.called(1)
    server.called(2, group="io")
    slow, quick = server.next(), server.next()
    assert server.next() is None
    server.finish(quick)
    assert server.core.stalled(STALL_S / 2) == STALL_S
    assert server.done() == []
    assert server.core.stalled(STALL_S) is None
    assert server.done() == [(D, [2])]
    assert server.core.stalled(STALL_S) is None, "nothing waits"
    assert not server.core.idle
    server.finish(slow)
    assert server.core.idle


def test_unknown_concurrency_group_is_an_error() -> None:
    server = Server(io=1)
    server.called(1, group="disk")
    assert server.next() is None
    assert isinstance(server.effects[0], Send)
    assert server.effects[0].message.results[0][3][0] == "ConfigError"


def test_lost_argument_is_reported_with_its_old_location_even_if_a_newer_one_is_known() -> None:
    """An earlier call tried the old location. Reporting the new one would cause a needless second reconstruction."""
    pulls = Pulls(NODE, [])
    arguments, calls = (
        Arguments(pulls),
        [[seq, 0, 0, 0, b"x", [[m.STORED, (seq, 9, FAR_WORKER), (7, 0)]]] for seq in (1, 2)],
    )
    arguments.fetch(D, calls)
    pulls.pulled([(object_id(D, 7), m.ERROR, ("ObjectLostError", "gone", {}))])
    assert [arguments.lost(D, call) for call in calls] == [[((7, 0), 1, FAR_WORKER)]] * 2


def test_actor_discards_the_queued_calls_and_results_of_a_dead_caller() -> None:
    server = Server()
    server.called(1, 2)
    server.called(3, peer=W2)
    running = server.next()
    server.core.caller_gone(D)
    server.finish(running)
    server.called(9)
    assert server.next().seq == 3
    assert server.done() == []


def test_actor_remembers_only_a_limited_number_of_dead_callers() -> None:
    server = Server()
    for number in range(GONE_MAX + 10):
        server.core.caller_gone(N + number.to_bytes(8, "big"))
    assert table_sizes(server.core)["_gone"] == GONE_MAX


def test_remote_caller_can_call_again_after_a_temporary_disconnection() -> None:
    server = Server()
    far = FAR + b"program."
    server.called(1, peer=far)
    server.core.caller_gone(far)
    assert server.next() is None
    server.called(2, peer=far)
    assert server.next().seq == 2


def test_cancel_drops_a_queued_call_and_interrupts_a_running_call() -> None:
    server = Server()
    server.called(1, 2)
    server.next()
    assert server.core.cancel(D, m.Cancel(2, 0, False), 0.0)
    assert server.done() == [(D, [2])]
    assert server.core.cancel(D, m.Cancel(1, 1, False), 0.0), "another attempt"
    assert server.effects == []
    assert server.core.cancel(D, m.Cancel(1, 0, False), 0.0)
    assert server.effects == [Interrupt(D, 1, 0)]
    assert server.core.running[D, 1].cancelled
    assert not server.core.cancel(D, m.Cancel(7, 0, False), 0.0)


def test_calls_fail_after_the_actor_exits_and_are_ignored_before_it_is_created() -> None:
    server = Server()
    server.called(1)
    server.core.end((m.ERROR, ("ActorDiedError", "over", {})), 0.0)
    server.called(2)
    assert server.done() == [(D, [1]), (D, [2])]
    early = ActorServer(NODE, server.effects, keeps=lambda peer: [], pulls=server.pulls)
    early.called(D, a.Call([], []), 0.0)
    assert server.effects == []


@pytest.mark.parametrize("is_settled", [False, True])
def test_exit_marks_the_calls_that_may_have_had_an_effect(is_settled) -> None:
    server = Server()
    server.called(1, 2)
    server.next()
    server.core.is_settled = is_settled
    server.core.end((m.ERROR, ("ActorDiedError", "over", {})), 0.0)
    [done] = [effect.message for effect in server.effects if type(effect) is Send and type(effect.message) is m.Done]
    assert ["may_have_run" in result[3][2] for result in done.results] == [not is_settled, False]


def test_exit_fails_running_calls_exactly_once() -> None:
    server = Server(io=2)
    server.called(1, 2, group="io")
    call, stream = server.next(), server.next()
    server.core.end((m.ERROR, ("ActorDiedError", "over", {})), 0.0)
    assert server.done() == [(D, [1, 2])]
    assert stream.stopped == m.CANCELLED
    server.core.item(stream, m.INLINE, b"i", [], 0.0)
    server.finish(call)
    server.finish(stream)
    assert server.next() is None
    assert server.done() == []
    assert server.core.idle


def test_streaming_call_counts_the_items_that_its_reader_consumed() -> None:
    server = Server()
    server.called(1)
    running = server.next()
    server.core.item(running, m.INLINE, b"i", [], 0.0)
    assert server.core.taken(D, 1, 1)
    assert not server.core.taken(D, 2, 1)
    assert (running.items, running.taken) == (1, 1)


def test_argument_transfer_blocks_only_calls_of_the_same_caller() -> None:
    server = Server()
    place = [5, 100_000, FAR_WORKER]
    server.called(1, deps=[(m.STORED, place, (3, 0))])
    server.called(2)
    server.called(3, peer=W2)
    assert server.next().seq == 3
    server.finish(next(iter(server.core.running.values())))
    assert server.next() is None
    copy = server.pulls.wanted[0][0]
    copy.status, copy.value = m.STORED, (9, 100_000, NODE)
    running = server.next()
    assert running.deps == [(m.STORED, (9, 100_000, NODE), copy)]
    server.finish(running)
    assert server.pulls.dropped == [copy]


def test_call_waits_until_the_transfer_of_its_remote_arguments_succeeds_or_fails() -> None:
    server = Server(io=5)
    for seq in (1, 2, 3):
        server.called(
            seq, args=[5, 100_000, FAR_WORKER, seq], group="io", deps=[(m.STORED, [6, 1, FAR_WORKER], b"o" * 28)]
        )
    copies = [copy for copy, _ in server.pulls.wanted]
    for copy in copies[2:]:
        copy.status, copy.value = m.ERROR, ("ObjectLostError", "gone", {})
    first = server.next()
    assert first.seq == 2, "with more than one place, calls do not wait for each other"
    assert first.args is copies[3]
    server.core.cancel(D, m.Cancel(1, 0, False), 0.0)
    assert copies[0] in server.pulls.dropped
    server.core.caller_gone(D)
    assert copies[-1] in server.pulls.dropped


# The home.


class Home:
    """One node's ActorDirectory with recorded effects."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.gone: list[bytes] = []
        self.held = True
        self.core = ActorDirectory(self.effects, gone=self.gone.append, held=lambda oid: self.held)
        self.oid = actor_id(OTHER, 7)
        self.core.update(OTHER, a.ActorState(self.oid, 0, first=True))

    def told(self) -> list[Any]:
        self.core.check()
        messages = [(e.to, e.message) for e in self.effects if isinstance(e, Send)]
        self.effects.clear()
        return messages


def test_actor_state_subscribers_get_a_reply_as_soon_as_the_state_changes() -> None:
    home = Home()
    home.core.query(D, home.oid, -1)
    assert [(to, s.version) for to, s in home.told()] == [(D, 0)]
    home.core.query(D, home.oid, 0)
    home.core.query(W, home.oid, 0)
    home.core.query(FAR_WORKER, home.oid, 0)
    assert home.told() == []
    home.core.client_gone(W)
    home.core.node_gone(FAR)
    home.core.update(OTHER, a.ActorState(home.oid, 1, W2))
    home.core.update(OTHER, a.ActorState(home.oid, 0))
    assert [(to, s.version, s.peer) for to, s in home.told()] == [(D, 1, W2)]


def test_actor_state_update_is_ignored_unless_the_actor_is_known_and_the_sender_owns_it() -> None:
    home = Home()
    home.core.update(D, a.ActorState(home.oid, 5))
    home.core.update(OTHER, a.ActorState(actor_id(OTHER, 8), 5))
    home.core.query(D, home.oid, -1)
    home.core.query(D, actor_id(OTHER, 8), -1)
    states = [state for _, state in home.told()]
    assert [state.version for state in states] == [0, a.ACTOR_DEAD]
    assert states[1].failure[1][0] == "ActorDiedError"


def test_actor_dies_with_its_owner_and_is_forgotten_when_its_last_handle_is_dropped() -> None:
    home = Home()
    home.core.query(D, home.oid, 0)
    home.core.client_gone(OTHER)
    assert [(to, s.version) for to, s in home.told()] == [(D, a.ACTOR_DEAD)]
    home.core.client_gone(OTHER)
    assert home.gone == [home.oid]
    home.core.freed(home.oid)
    home.core.freed(home.oid)
    assert home.told() == [(OTHER, a.NoHandles(home.oid))]


def test_node_forgets_an_actor_whose_owner_dies_before_any_handle_is_registered() -> None:
    home = Home()
    home.held = False
    home.core.client_gone(OTHER)
    assert home.gone == [home.oid]
    home.core.query(D, home.oid, -1)
    assert "no handle to it remains" in home.told()[0][1].failure[1][1]


def test_kill_request_is_forwarded_to_the_actors_owner() -> None:
    home = Home()
    home.core.kill(a.KillActor(home.oid, True))
    assert home.told() == [(OTHER, a.KillActor(home.oid, True))]


@pytest.mark.parametrize("answered", [False, True])
def test_actor_death_reports_calls_that_never_started_as_not_run(driver: Driver, answered: bool) -> None:
    handle = driver.actor()
    calls = [driver.call(handle) for _ in range(4)]
    if answered:
        driver.answer(calls[1])
    driver.died(task=handle.actor.creation, caller=D, call=calls[1].seq)
    failed = [call for call in calls if call.status == m.ERROR]
    assert [call.value[2].get("may_have_run", False) for call in failed] == [
        True,
        *[True] * (not answered),
        False,
        False,
    ]


def test_last_started_call_of_an_earlier_process_says_nothing_about_a_restarted_actor(driver: Driver) -> None:
    handle = driver.actor(restarts=1)
    driver.died(task=handle.actor.creation, caller=D, call=driver.call(handle).seq)
    driver.made(handle, W2)
    call = driver.call(handle)
    driver.core.actors.kill(handle.actor, 0.0, no_restart=True)
    assert call.value[2]["may_have_run"]
