"""How an actor finishes or returns its calls before its host leaves or its job ends."""

import pytest

from tests.core.actors.harness import FAR_WORKER, NODE, W2, D, Driver, Server, W
from zmesh._core.actors.last_state import FINISH, MOVE, LastState
from zmesh._core.effects import Send
from zmesh._wire import messages as m
from zmesh._wire.messages import actors as a
from zmesh._wire.messages.nodes import HostLeaves, StateSaved


@pytest.mark.parametrize("announced_first", [False, True])
def test_draining_actor_rejects_remote_calls_but_still_serves_local_calls(announced_first):
    server = Server()
    state = LastState(server.core, [])
    server.called(1, 2, peer=FAR_WORKER)
    server.called(3)
    running = server.next()
    if announced_first:
        state.host_leaves(NODE)
    state.set_drain(MOVE)
    if not announced_first:
        state.host_leaves(NODE)
    server.called(4, peer=FAR_WORKER)
    server.called(5)
    assert server.effects == 2 * [Send(FAR_WORKER, a.CallsPaused([1]))]
    served = []
    while running:
        served.append((running.victim, running.seq))
        server.finish(running)
        running = server.next()
    assert served == [(FAR_WORKER, 1), (D, 3), (D, 5)]


def test_draining_actor_saves_its_state_again_after_its_last_remote_call():
    server, replies = Server(), []
    state = LastState(server.core, replies)
    state.can_save()
    state.set_drain(FINISH)
    server.called(1, peer=FAR_WORKER)
    running = server.next()
    state.host_leaves(NODE)
    assert state.due
    state.begin()
    state.saved()
    assert (state.due, replies) == (False, [])
    server.finish(running)
    state.call_finished()
    assert (state.due, replies, server.done()) == (True, [], [(FAR_WORKER, [1])])
    state.begin()
    state.saved()
    assert replies == [Send(NODE, StateSaved())]


def test_calls_rejected_by_a_draining_actor_are_resent_in_order_without_using_a_retry():
    driver = Driver()
    handle = driver.actor(restarts=1)
    running, first, cancelled, second = (driver.call(handle) for _ in range(4))
    driver.core.unresolved.cancel(cancelled, 0)
    driver.core.effects.clear()
    driver.receive(W, a.CallsPaused([running.seq]))
    assert cancelled.value[0] == "TaskCancelledError"
    driver.answer(running)
    third = driver.call(handle)
    assert (running.value, driver.take_sent(a.Call)) == (b"r", [])
    driver.died(W, handle.actor.creation)
    driver.made(handle, W2)
    resent = [record[0] for sent in driver.take_sent(a.Call, W2) for record in sent.calls]
    assert resent == [first.seq, second.seq, third.seq]


def test_owner_on_a_draining_host_waits_only_for_remote_actors_to_save_their_state():
    driver = Driver()
    local, remote = driver.actor(), driver.create()
    driver.made(remote, FAR_WORKER)
    driver.core.effects.clear()
    for handle in (local, remote):
        driver.core.actors.drain(handle.actor, 9.0)
    assert driver.did(Send) == [Send(FAR_WORKER, HostLeaves(9.0))]
    assert list(driver.core.actors.draining) == [FAR_WORKER]
    driver.receive(FAR_WORKER, StateSaved())
    assert not driver.core.actors.draining


def test_job_shutdown_stops_a_busy_actor_only_if_the_job_was_interrupted():
    driver = Driver()
    busy, idle = driver.actor(), driver.create()
    driver.made(idle, W2)
    call = driver.call(busy)
    driver.core.effects.clear()
    assert driver.core.unresolved.retire_actors(0) == [busy.actor.creation, idle.actor.creation]
    assert driver.did(Send) == [Send(W2, a.Retire())]
    driver.core.unresolved.retire_actors(0, interrupt=True)
    assert driver.did(Send) == [Send(W, m.Cancel(call.seq, 0, True)), Send(W, a.Retire())]
