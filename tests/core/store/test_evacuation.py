"""Objects stored only on a departing node are copied to their owner or home node, and losses are reported."""

import random
from typing import Any

import pytest

from zmesh._core.effects import DropCopies, Effect, FetchCopy, Send, Warn
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Limits, Task
from zmesh._core.roles.client import ClientCore
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages.objects import Missing

US, LEAVER, THIRD = b"us......", b"leaver..", b"third..."
NODE, GOING = node_peer(US), node_peer(LEAVER)
D, E = US + b"driver.d", US + b"driver.e"
MAKER = LEAVER + b"worker.."
FAR = THIRD + b"driver.."
PLACE = (7, 100_000, MAKER)
HERE = (8, 100_000, NODE)
CPU = {"CPU": m.UNIT}


class Host:
    """The node `US` with two drivers and two neighbours."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.timers = Timers()
        self.core = NodeCore(US, dict(CPU), random.Random(1), self.effects, self.timers, Limits(), HostCalls())
        for driver in (D, E):
            self.core.receive(driver, m.Hello("driver", 5), 0.0)
        for node in (LEAVER, THIRD):
            self.core.member_up(node, dict(CPU), 0.0)
        self.effects.clear()

    def receive(self, peer: bytes, message: Any) -> None:
        self.core.receive(peer, decode(encode(message)), 0.0)
        self.core.check()

    def promote(self, seq: int, status: int = m.STORED, value: Any = PLACE, inside: Any = ()) -> bytes:
        oid = object_id(D, seq)
        self.receive(D, m.Promote(1, [(oid, status, value, list(inside))]))
        self.effects.clear()
        return oid

    def take_sent(self, to: bytes) -> list[Any]:
        return [effect.message for effect in self.effects if isinstance(effect, Send) and effect.to == to]

    def did(self, kind: type[Effect]) -> list[Any]:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def fetched(self, oid: bytes, error: str = "") -> None:
        self.core.copies.fetched(oid, None if error else HERE, error, 0.0)
        self.core.check()

    def answers(self) -> None:
        """Make both drivers reply that they have nothing to evacuate."""
        for driver in (D, E):
            self.receive(driver, m.Evacuated(LEAVER, 0, 0))


@pytest.fixture
def host() -> Host:
    return Host()


def test_node_confirms_a_drain_only_after_all_its_clients_have_copied_their_objects(host: Host) -> None:
    host.receive(GOING, m.Leaving(LEAVER))
    assert host.take_sent(D) == host.take_sent(E) == [m.Leaving(LEAVER)]
    host.receive(GOING, m.Leaving(LEAVER))
    assert len(host.take_sent(D)) == 1
    host.receive(D, m.Evacuated(LEAVER, 3, 1, "no room"))
    host.receive(D, m.Evacuated(LEAVER, 3, 1, "no room"))
    host.receive(D, m.Evacuated(THIRD, 3, 1, "never asked"))
    assert host.take_sent(GOING) == []
    host.receive(E, m.Evacuated(LEAVER, 2, 2, "no time"))
    assert host.take_sent(GOING) == [m.Evacuated(LEAVER, 5, 3, "no room")]


def test_evacuation_does_not_wait_for_a_dead_client(host: Host) -> None:
    host.receive(GOING, m.Leaving(LEAVER))
    host.receive(D, m.Evacuated(LEAVER, 1, 0))
    host.core.client_ended(E, 0.0)
    assert host.take_sent(GOING) == [m.Evacuated(LEAVER, 1, 0)]


def test_owner_node_copies_shared_objects_from_a_draining_node(host: Host) -> None:
    oid, inline = host.promote(1), host.promote(2, m.INLINE, b"x")
    elsewhere = host.promote(3, value=(9, 100_000, FAR))
    host.receive(GOING, m.Leaving(LEAVER))
    assert host.did(FetchCopy) == [FetchCopy(oid, *PLACE)]
    host.answers()
    assert host.take_sent(GOING) == []
    host.fetched(oid)
    assert host.take_sent(GOING) == [m.Evacuated(LEAVER, 1, 0)]
    host.core.member_down(LEAVER, "it left", 0.0)
    host.effects.clear()
    host.receive(E, m.Fetch([oid, inline, elsewhere]))
    statuses = [status for answer in host.take_sent(E) for _, status, _ in answer.objects]
    assert statuses == [m.STORED, m.INLINE, m.STORED]
    host.receive(E, m.Pull([(oid, *PLACE)]))
    assert host.take_sent(E)[-1] == m.Pulled([(oid, m.STORED, HERE)])
    host.receive(E, m.ReleaseCopies([(oid, True)]))
    host.timers.tick(100_000.0)
    assert host.did(DropCopies) == []
    host.receive(D, m.Release([(oid, 1, True)]))
    assert host.did(DropCopies) == [DropCopies([oid], clean=True)]


def test_object_that_cannot_be_copied_is_reported_as_lost(host: Host) -> None:
    oid = host.promote(1)
    host.receive(GOING, m.Leaving(LEAVER))
    host.answers()
    host.fetched(oid, "no room")
    (told,) = host.take_sent(GOING)
    assert (told.moved, told.lost) == (0, 1)
    assert "no room" in told.why
    assert len(host.core.copies) == 0
    host.core.member_down(LEAVER, "it left", 0.0)
    host.core.client_ended(D, 0.0)
    host.receive(E, Missing([(oid, PLACE[0], PLACE[2])]))
    assert host.take_sent(E)[-1].objects[0][1] == m.ERROR


def test_object_freed_during_evacuation_counts_as_neither_moved_nor_lost(host: Host) -> None:
    oid = host.promote(1)
    host.receive(GOING, m.Leaving(LEAVER))
    host.answers()
    host.receive(D, m.Release([(oid, 1, True)]))
    assert m.Evacuated(LEAVER, 0, 0) in host.take_sent(GOING)
    host.fetched(oid)
    assert host.did(DropCopies) == [DropCopies([oid], clean=True)]


def test_object_registered_after_a_drain_starts_is_copied_immediately(host: Host) -> None:
    host.receive(GOING, m.Leaving(LEAVER))
    host.answers()
    oid = object_id(D, 1)
    host.receive(D, m.Promote(1, [(oid, m.STORED, PLACE, [])]))
    assert host.did(FetchCopy) == [FetchCopy(oid, *PLACE)]
    host.fetched(oid)
    pending = host.promote(2, m.PENDING, None)
    copied = host.promote(3, m.PENDING, None)
    host.receive(E, m.Pull([(copied, *PLACE)]))
    host.fetched(copied)
    host.core.member_down(LEAVER, "it left", 0.0)
    host.effects.clear()
    host.receive(D, m.Resolve([(pending, m.STORED, PLACE, []), (copied, m.STORED, PLACE, [])]))
    assert host.did(FetchCopy) == [], "there is nobody to ask"
    host.receive(E, m.ReleaseCopies([(copied, True)]))
    host.timers.tick(100_000.0)
    assert host.did(DropCopies) == [], "its owner's host keeps it, as it is all there is"


def test_evacuation_waits_for_an_object_that_becomes_ready_during_the_drain(host: Host) -> None:
    oid = host.promote(1, m.PENDING, None)
    host.receive(GOING, m.Leaving(LEAVER))
    host.receive(D, m.Resolve([(oid, m.STORED, PLACE, [])]))
    host.answers()
    assert m.Evacuated(LEAVER, 0, 0) not in host.take_sent(GOING)
    host.fetched(oid)
    assert host.take_sent(GOING)[-1] == m.Evacuated(LEAVER, 1, 0)


def test_objects_not_yet_copied_are_lost_if_the_draining_node_dies(host: Host) -> None:
    here, away = host.promote(1), host.promote(2)
    host.receive(GOING, m.Leaving(LEAVER))
    host.fetched(here)
    host.core.member_down(LEAVER, "killed", 0.0)
    host.core.check()
    host.fetched(away, "its host is gone")
    host.answers()
    assert host.take_sent(GOING) == []
    host.effects.clear()
    host.receive(E, m.Fetch([here, away]))
    statuses = [status for answer in host.take_sent(E) for _, status, _ in answer.objects]
    assert statuses == [m.STORED, m.STORED], "its owner lives"
    host.effects.clear()
    host.receive(E, Missing([(away, PLACE[0], PLACE[2])]))
    assert host.take_sent(D) == [Missing([(away, PLACE[0], PLACE[2])])]
    host.receive(D, m.Resolve([(away, m.ERROR, ("ObjectLostError", "it was put", {}), [])]))
    assert host.take_sent(E)[-1].objects[0][1] == m.ERROR


def test_draining_node_waits_for_all_live_members_to_finish_copying(host: Host) -> None:
    evacuation = host.core.evacuation
    assert not evacuation.done
    host.receive(GOING, m.Evacuated(US, 1, 0))  # we did not ask
    evacuation.leave()
    assert host.take_sent(GOING) == [m.Leaving(US)]
    host.receive(GOING, m.Evacuated(US, 2, 1, "no room"))
    assert not evacuation.done
    told = evacuation.report(0)
    assert (told.moved, told.lost, len(told.notes)) == (2, 1, 2)
    assert "no room" in told.notes[0]
    assert THIRD.hex() in told.notes[1]
    host.core.member_down(THIRD, "killed", 0.0)
    assert evacuation.done
    assert len(evacuation.report(0).notes) == 1


def test_draining_node_reports_its_objects_that_have_remote_borrowers_as_lost(host: Host) -> None:
    inner = host.promote(1, m.INLINE, b"inner")
    outer = host.promote(2, m.INLINE, b"outer", inside=[inner])
    host.promote(3, m.INLINE, b"mine")
    host.receive(D, m.Hold(0, [(outer, FAR)]))
    lost = host.core.directory.held_elsewhere()
    assert sorted(lost) == sorted([inner, outer])
    told = host.core.evacuation.report(len(lost))
    assert told.lost == 2
    assert "will be lost with the programs on this node" in told.notes[0]


def test_drain_notice_is_accepted_only_from_a_node(host: Host) -> None:
    host.receive(D, m.Leaving(LEAVER))
    assert isinstance(host.effects[-1], Warn)
    assert host.take_sent(E) == []


class Owner:
    """A driver of `US` whose tasks run on the node that leaves."""

    def __init__(self) -> None:
        self.core = ClientCore(D, [], Timers(), lambda status: (None, None, "ended"))
        self.receive(NODE, m.MembersChanged([CPU, CPU]))
        self.spec = self.core.new_spec(D, "f", CPU)
        self.receive(MAKER, m.Steal(1, CPU, 0.05))

    def receive(self, peer: bytes, message: Any) -> None:
        self.core.receive(peer, decode(encode(message)), 0.0)
        self.core.check()

    def result(self, segment: int) -> Task:
        """Return a task whose result is stored on the departing node."""
        task = self.core.submission.submit(self.spec, b"args", None, 0, 0.0)
        self.receive(MAKER, m.Done([(task.seq, 0, m.STORED, (segment, 100_000, MAKER))], [], []))
        return task

    def oid(self, task: Task) -> bytes:
        return object_id(D, task.seq)

    def take_sent(self) -> list[Any]:
        """Return and clear the messages sent to the node."""
        messages = [e.message for e in self.core.effects if isinstance(e, Send) and e.to == NODE]
        self.core.effects.clear()
        return [message for message in messages if not isinstance(message, m.Demand)]


@pytest.fixture
def owner() -> Owner:
    return Owner()


def test_client_copies_its_task_results_from_a_draining_node(owner: Owner) -> None:
    task, shared = owner.result(7), owner.result(9)
    owner.core.nested.promote([shared])
    owner.take_sent()
    owner.receive(NODE, m.Leaving(THIRD))
    assert owner.take_sent() == [m.Evacuated(THIRD, 0, 0)]
    owner.receive(NODE, m.Leaving(LEAVER))
    assert owner.take_sent() == [m.Pull([(owner.oid(task), 7, 100_000, MAKER)])], "the other is the node's to copy"
    owner.receive(NODE, m.Pulled([(owner.oid(task), m.STORED, HERE)]))
    assert owner.take_sent() == [m.Evacuated(LEAVER, 1, 0)]
    owner.receive(NODE, m.NodeGone(LEAVER, "it left"))
    assert owner.core.locations.localize([task]) is None
    assert owner.core.locations.location(task) == (m.STORED, HERE)
    owner.core.references.drop(task)
    assert m.ReleaseCopies([(owner.oid(task), True)], [owner.oid(task)]) in owner.take_sent()


def test_client_reports_the_objects_that_it_could_not_evacuate(owner: Owner) -> None:
    task = owner.result(7)
    owner.take_sent()
    owner.receive(NODE, m.Leaving(LEAVER))
    owner.receive(NODE, m.Pulled([(owner.oid(task), m.ERROR, ("ObjectLostError", "no room", {}))]))
    assert [effect.text for effect in owner.core.effects if isinstance(effect, Warn)]
    assert owner.take_sent()[-1] == m.Evacuated(LEAVER, 0, 1, "no room")


def test_evacuation_completes_if_a_result_is_dropped_meanwhile(owner: Owner) -> None:
    task, known = owner.result(7), owner.result(9)
    owner.core.locations.localize([known])
    owner.receive(NODE, m.Pulled([(owner.oid(known), m.STORED, HERE)]))
    owner.receive(NODE, m.Leaving(LEAVER))
    owner.core.references.drop(task)
    owner.take_sent()
    owner.receive(NODE, m.Pulled([(owner.oid(task), m.STORED, HERE)]))
    told = owner.take_sent()
    assert m.Evacuated(LEAVER, 2, 0) in told
    assert m.ReleaseCopies([(owner.oid(task), True)], [owner.oid(task)]) in told


def test_result_that_arrives_after_a_drain_starts_is_copied_immediately(owner: Owner) -> None:
    owner.receive(NODE, m.Leaving(LEAVER))
    owner.take_sent()
    task = owner.result(7)
    assert m.Pull([(owner.oid(task), 7, 100_000, MAKER)]) in owner.take_sent()
    owner.receive(NODE, m.Pulled([(owner.oid(task), m.STORED, HERE)]))
    owner.receive(NODE, m.NodeGone(LEAVER, "it left"))
    assert owner.core.locations.location(task) == (m.STORED, HERE)


def test_client_reports_the_loss_if_its_own_node_dies_during_evacuation(owner: Owner) -> None:
    owner.result(7)
    owner.receive(NODE, m.Leaving(LEAVER))
    owner.core.node_lost("the node is gone", 0.0)
    owner.core.check()
    assert owner.take_sent()[-1].lost == 1


def test_objects_are_evacuated_from_two_draining_nodes_concurrently(host: Host) -> None:
    here, there = host.promote(1), host.promote(2, value=(9, 100_000, FAR))
    host.receive(GOING, m.Leaving(LEAVER))
    host.receive(node_peer(THIRD), m.Leaving(THIRD))
    host.receive(D, m.Evacuated(THIRD, 0, 0))
    host.core.client_ended(E, 0.0)
    host.fetched(there)
    assert host.take_sent(node_peer(THIRD))[-1] == m.Evacuated(THIRD, 1, 0)
    host.receive(D, m.Evacuated(LEAVER, 0, 0))
    host.fetched(here)
    assert host.take_sent(GOING)[-1] == m.Evacuated(LEAVER, 1, 0)


def test_object_evacuated_twice_is_freed_by_a_single_release(host: Host) -> None:
    host.receive(GOING, m.Leaving(LEAVER))
    host.answers()
    oid = host.promote(1)
    host.fetched(oid)
    host.core.evacuation.stored(oid, PLACE)
    host.receive(D, m.Release([(oid, 1, True)]))
    assert host.did(DropCopies) == [DropCopies([oid], clean=True)]
    assert len(host.core.copies) == 0
