"""An actor returns a call with lost arguments together with all later calls, and the caller resends them in order."""

from typing import Any

import pytest

from tests.core.actors.harness import FAR, FAR_WORKER, NODE, W2, D, Driver, Server, W
from zmesh._core.effects import Send
from zmesh._core.records import Entry, Inputs, Task
from zmesh._wire import messages as m
from zmesh._wire.messages import actors as a

PLACE = (3, 1000, FAR_WORKER)


@pytest.fixture
def driver() -> Driver:
    return Driver()


def lose(server: Server, *copies: int) -> None:
    """Fail the requested copies with these indexes."""
    for index in copies:
        server.pulls.wanted[index][0].status = m.ERROR
        server.pulls.wanted[index][0].value = ("ObjectLostError", "gone", {})
    server.core.pulled(0.0)
    server.core.check()


def told(server: Server) -> list[Any]:
    results = [(e.to, [tuple(r) for r in e.message.results]) for e in server.effects if isinstance(e, Send)]
    server.effects.clear()
    return results


def lost(seq: int, key: Any) -> tuple[Any, ...]:
    return (seq, 0, m.LOST, [(key, 3, FAR_WORKER)])


def test_call_with_a_lost_argument_is_returned_to_the_caller_and_blocks_later_calls() -> None:
    server = Server()
    server.called(1)
    server.called(2, deps=[(m.STORED, PLACE, (9, 0))])
    server.called(3)
    server.called(1, peer=W2)
    lose(server, 0)
    assert told(server) == [(D, [lost(2, (9, 0))])]
    assert len(server.pulls.dropped) == 1
    server.called(4)  # sent before the caller received LOST
    ran = []
    while (running := server.next()) is not None:
        ran.append((running.victim, running.seq))
        server.finish(running)
    assert ran == [(D, 1), (W2, 1)]
    server.core.called(D, a.Call([], [[2, 0, 0, 0, b"x"], [3, 0, 0, 0, b"x"]], 1), 0.0)
    assert [server.next().seq] == [2]


def test_only_the_first_of_two_calls_with_lost_arguments_is_reported() -> None:
    server = Server()
    server.called(1, deps=[(m.STORED, PLACE, (9, 0))])
    server.called(2, deps=[(m.STORED, PLACE, (8, 0))])
    lose(server, 0, 1)
    assert told(server) == [(D, [lost(1, (9, 0))])]
    assert server.core.idle


def test_full_store_is_not_reported_as_a_lost_argument() -> None:
    server = Server()
    server.called(1, deps=[(m.STORED, PLACE, (9, 0))])
    server.pulls.wanted[0][0].status = m.ERROR
    server.pulls.wanted[0][0].value = ("StoreFullError", "full", {})
    server.core.pulled(0.0)
    assert told(server) == []
    assert server.next().seq == 1


def test_concurrent_actor_rejects_only_the_call_whose_argument_is_lost() -> None:
    server = Server(io=1)
    server.called(1, deps=[(m.STORED, PLACE, (9, 0))])
    server.called(2)
    lose(server, 0)
    assert told(server) == [(D, [lost(1, (9, 0))])]
    assert server.next().seq == 2


@pytest.fixture
def stored(driver: Driver) -> Entry:
    """A result that is stored on another host and has lineage."""
    driver.receive(NODE, m.MembersChanged([{"CPU": m.UNIT}, {"CPU": m.UNIT}]))
    task = driver.core.submission.submit(driver.core.new_spec(D, "f", {"CPU": m.UNIT}), b"x", None, 0, 0.0)
    driver.receive(FAR_WORKER, m.Steal(1, {"CPU": m.UNIT}, 0.005))
    driver.answer(task, m.STORED, PLACE, peer=FAR_WORKER)
    driver.receive(FAR_WORKER, m.Unsteal(1))
    driver.core.effects.clear()
    return task


def starve(driver: Driver, call: Task, entry: Entry) -> None:
    driver.answer(call, m.LOST, [((entry.seq, 0), 3, FAR_WORKER)])


def sent(driver: Driver) -> list[Any]:
    return [(c.lost, [call[0] for call in c.calls]) for c in driver.take_sent(a.Call, W)]


def gone(driver: Driver) -> None:
    """Kill the result's host, and fail the attempt to copy it."""
    driver.receive(NODE, m.NodeGone(FAR, "killed"))
    pull = driver.take_sent(m.Pull, NODE)[-1]
    driver.receive(NODE, m.Pulled([(pull.objects[0][0], m.ERROR, ("ObjectLostError", "gone", {}))]))


def test_later_calls_wait_for_reconstruction_and_are_resent_in_order(driver: Driver, stored: Entry) -> None:
    handle = driver.actor()
    calls = [driver.call(handle, inputs=Inputs(deps=[stored]) if i == 1 else None) for i in range(4)]
    assert [seqs for _, seqs in sent(driver)] == [[call.seq] for call in calls]
    driver.core.unresolved.cancel(calls[3], 0.0)
    starve(driver, calls[1], stored)
    assert calls[3].value[0] == "TaskCancelledError", "it was given back and did not start"
    later = driver.call(handle)
    gone(driver)
    driver.pass_time(0.1)
    assert sent(driver) == []
    driver.answer(calls[0])
    again = next(driver.core.references.seqs) - 1
    driver.receive(NODE, m.Ack(0))
    driver.receive(W2, m.Steal(2, {"CPU": m.UNIT}, 0.005))
    driver.receive(W2, m.Done([(again, 1, m.STORED, (4, 1000, W2))], [], []))
    assert sent(driver) == [(1, [calls[1].seq, calls[2].seq, later.seq])]
    assert [call.status for call in calls] == [m.INLINE, m.PENDING, m.PENDING, m.ERROR]


def test_call_is_resent_at_once_if_its_argument_has_a_new_location(driver: Driver, stored: Entry) -> None:
    handle = driver.actor(ordered=False)
    call, behind = driver.call(handle, inputs=Inputs(deps=[stored])), driver.call(handle)
    sent(driver)
    stored.value = (5, 1000, W2)  # it was reconstructed meanwhile
    starve(driver, call, stored)
    assert sent(driver) == [(0, [call.seq])]
    driver.answer(behind)
    assert behind.status == m.INLINE


def test_unrecoverable_argument_fails_the_call_and_unblocks_later_ones(driver: Driver, stored: Entry) -> None:
    handle = driver.actor()
    call, behind = driver.call(handle, inputs=Inputs(deps=[stored])), driver.call(handle)
    driver.core.lineage._recipes[stored.seq].attempt = 3
    sent(driver)
    starve(driver, call, stored)
    gone(driver)
    driver.pass_time(0.1)
    assert call.value[0] == "ObjectLostError"
    assert sent(driver) == [(1, [behind.seq])]


def test_caller_clears_its_lost_argument_counters_when_the_actor_process_dies(driver: Driver, stored: Entry) -> None:
    handle = driver.actor(restarts=1)
    call = driver.call(handle, inputs=Inputs(deps=[stored]))
    sent(driver)
    stored.value = (5, 1000, W2)
    starve(driver, call, stored)
    assert sent(driver) == [(1, [call.seq])]
    driver.died(W, handle.actor.creation)
    assert driver.core.actors.outgoing._losses == {}
