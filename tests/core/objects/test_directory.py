"""The object directory frees every shared object eventually, and none while it is held."""

import random
from typing import Any

import pytest

from zmesh._core.effects import DropSegments, Effect, Send
from zmesh._core.objects.directory import Directory
from zmesh._core.objects.reconciliation import Reconciliation
from zmesh._core.objects.remote_references import RemoteReferences
from zmesh._core.store.copies import Copies
from zmesh._core.store.evacuation import Evacuation
from zmesh._core.timers import Timers
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages import (
    ERROR,
    INLINE,
    PENDING,
    STORED,
    Ack,
    Fetched,
    FreeSegments,
    KeepSegments,
    RecycleSegments,
)
from zmesh._wire.messages.objects import Forget, Missing

NODE = b"n" * 8
A, B, C = (NODE + name * 8 for name in (b"a", b"b", b"c"))
DEAD = NODE + b"d" * 8
FAR = b"f" * 8


class Harness:
    """A directory with recorded effects and a fake store."""

    def __init__(self, capacity: int = 1000) -> None:
        self.effects: list[Effect] = []
        self.free = capacity
        self.living = {A: True, B: True, C: True}
        copies = Copies(NODE + bytes(8), self.effects, Timers(), reachable=lambda node: True, copied=self._copied)
        self.evacuation = Evacuation(NODE, self.effects, copies=copies, members=[FAR], clients=self.living, directly=[])
        self.directory = Directory(
            NODE,
            self.effects,
            self.evacuation,
            reconciliation=Reconciliation(
                self.effects,
                Timers(),
                alive=self.living.__contains__,
                counts=lambda holder: self.directory.counts_of(holder),
                recount=lambda oid, holder, holds: self.directory.recount(oid, holder, holds),
            ),
            remote_references=RemoteReferences(NODE, self.effects),
            alive=self.living.__contains__,
            reserve=self._reserve,
            release=self._release,
        )

    def _copied(self, oid: bytes, error: str) -> None:
        self.evacuation.copied(oid, error)

    def _reserve(self, nbytes: int) -> bool:
        if nbytes > self.free:
            return False
        self.free -= nbytes
        return True

    def _release(self, nbytes: int) -> None:
        self.free += nbytes

    def take_sent(self) -> list[Any]:
        effects = [(e.to, e.message) if isinstance(e, Send) else e for e in self.effects]
        self.effects.clear()
        self.directory.check()
        return effects


def test_freeing_a_value_that_was_rejected_as_too_large_does_not_increase_free_space() -> None:
    harness = Harness(capacity=5)
    harness.directory.promote(A, 7, [(OID, PENDING, None, [])])
    harness.directory.resolve([(OID, INLINE, b"too long", [])])
    harness.directory.release(A, [(OID, 1, True)])
    assert harness.free == 5


@pytest.fixture
def harness() -> Harness:
    return Harness()


OID = object_id(A, 1)


def test_node_sends_the_value_of_a_registered_object_to_a_client_that_fetches_it(harness: Harness) -> None:
    harness.directory.promote(A, 7, [(OID, INLINE, b"v", [])])
    harness.directory.fetch(B, [OID])
    assert harness.take_sent() == [(A, Ack(7)), (B, Fetched([(OID, INLINE, b"v")]))]


def test_the_locations_of_several_objects_share_one_reply(harness: Harness) -> None:
    objects = [(object_id(A, seq), STORED, (seq, 1000, A)) for seq in (1, 2, 3)]
    harness.directory.promote(A, 7, [(*fields, []) for fields in objects])
    harness.directory.fetch(B, [oid for oid, _, _ in objects])
    assert harness.take_sent() == [(A, Ack(7)), (B, Fetched(objects))]


def test_inline_values_are_sent_to_remote_holders_before_the_node_exits(harness: Harness) -> None:
    far, small, large, alone = FAR + b"client..", OID, object_id(A, 2), object_id(A, 3)
    harness.living[far] = True
    harness.directory.promote(
        A, 7, [(small, INLINE, b"v", []), (large, STORED, (5, 1000, A), []), (alone, INLINE, b"", [])]
    )
    harness.directory.hold(A, 0, [(small, far), (large, far), (alone, B)])
    harness.take_sent()
    harness.directory.push_inline_values()
    assert harness.take_sent() == [(far, Fetched([(small, INLINE, b"v")]))]


def test_fetch_of_a_pending_object_is_answered_when_the_object_becomes_ready(harness: Harness) -> None:
    harness.directory.promote(A, 7, [(OID, PENDING, None, [])])
    harness.directory.fetch(B, [OID])
    assert harness.take_sent() == [(A, Ack(7))]
    harness.directory.resolve([(OID, INLINE, b"v", [])])
    assert harness.take_sent() == [(B, Fetched([(OID, INLINE, b"v")]))]
    assert harness.free == 999


def test_fetching_an_unknown_object_returns_an_error(harness: Harness) -> None:
    harness.directory.fetch(B, [OID])
    ((to, message),) = harness.take_sent()
    assert to == B
    assert message.objects[0][1] == ERROR
    assert message.objects[0][2][0] == "ObjectLostError"


def test_a_value_that_does_not_fit_is_refused_and_nothing_is_kept(harness: Harness) -> None:
    harness.directory.promote(A, 7, [(OID, INLINE, b"v" * 1001, [])])
    ((_, ack),) = harness.take_sent()
    assert "1,001 bytes" in ack.error
    assert len(harness.directory) == 0


def test_releasing_the_last_reference_frees_the_object_and_recycles_its_unmapped_segment(harness: Harness) -> None:
    harness.directory.promote(A, 0, [(OID, STORED, (5, 100, B), [])])
    harness.directory.hold(A, 0, [(OID, C)])
    harness.directory.release(A, [(OID, 1, True)])
    assert harness.take_sent() == [(A, Ack(0))]
    assert harness.directory.segments_in_use() == [5]
    harness.directory.release(C, [(OID, 1, True)])
    assert harness.take_sent() == [(B, RecycleSegments([5]))]


@pytest.mark.parametrize("why", ["unclean", "producer dead", "holder died"])
def test_segment_that_a_dead_process_may_have_read_is_not_reused(harness: Harness, why: str) -> None:
    harness.directory.promote(A, 0, [(OID, STORED, (5, 100, B), [])])
    harness.directory.hold(A, 9, [(OID, C)])
    harness.take_sent()
    if why == "producer dead":
        del harness.living[B]
    harness.directory.release(A, [(OID, 1, why != "unclean")])
    if why == "holder died":
        harness.directory.holder_died(C)
    else:
        harness.directory.release(C, [(OID, 1, True)])
    assert harness.take_sent() == [DropSegments([5])]


def test_refcount_decrement_may_arrive_before_its_increment(harness: Harness) -> None:
    harness.directory.promote(A, 0, [(OID, INLINE, b"v", [])])
    harness.directory.release(C, [(OID, 1, True)])
    harness.directory.release(A, [(OID, 1, True)])
    assert len(harness.directory) == 1, "a hold for C is on its way"
    harness.directory.hold(B, 0, [(OID, C)])
    assert len(harness.directory) == 0
    assert harness.free == 1000


def test_negative_refcount_is_cleared_when_a_client_dies(harness: Harness) -> None:
    harness.directory.promote(A, 0, [(OID, INLINE, b"v", [])])
    harness.directory.release(C, [(OID, 1, True)])
    harness.directory.release(A, [(OID, 1, True)])
    harness.directory.holder_died(B)
    assert len(harness.directory) == 0


def test_nested_object_lives_as_long_as_its_container(harness: Harness) -> None:
    inner, outer = object_id(A, 2), object_id(A, 3)
    harness.directory.promote(A, 0, [(inner, INLINE, b"i", [])])
    harness.directory.promote(A, 0, [(outer, INLINE, b"o", [inner])])
    harness.directory.release(A, [(inner, 1, True)])
    assert len(harness.directory) == 2
    harness.directory.release(A, [(outer, 1, True)])
    assert len(harness.directory) == 0


def test_a_chain_of_ten_thousand_values_is_freed_without_recursion(harness: Harness) -> None:
    below: list[bytes] = []
    for seq in range(10_000):
        oid = object_id(A, seq + 1)
        harness.directory.promote(A, 0, [(oid, PENDING, None, below)])
        for inner in below:
            harness.directory.release(A, [(inner, 1, True)])
        below = [oid]
    harness.directory.release(A, [(below[0], 1, True)])
    assert len(harness.directory) == 0


def test_owner_death_fails_pending_objects_and_keeps_resolved_ones(harness: Harness) -> None:
    ready = object_id(A, 2)
    harness.directory.promote(A, 0, [(OID, PENDING, None, []), (ready, INLINE, b"v", [])])
    harness.directory.hold(A, 0, [(OID, B), (ready, B)])
    harness.directory.fetch(B, [OID])
    harness.take_sent()
    del harness.living[A]
    harness.directory.owner_died(A)
    harness.directory.holder_died(A)
    ((to, told),) = harness.take_sent()
    assert to == B
    assert told.objects[0][2][0] == "OwnerDiedError"
    harness.directory.fetch(B, [ready])
    assert harness.take_sent() == [(B, Fetched([(ready, INLINE, b"v")]))]


def test_refcount_increment_is_ignored_for_a_dead_holder_and_refused_for_a_freed_object(harness: Harness) -> None:
    harness.directory.promote(A, 0, [(OID, INLINE, b"v", [])])
    harness.directory.hold(A, 3, [(OID, DEAD)])
    harness.directory.release(A, [(OID, 1, True)])
    assert len(harness.directory) == 0
    harness.take_sent()
    harness.directory.hold(A, 4, [(OID, B)])
    ((_, ack),) = harness.take_sent()
    assert "freed" in ack.error


def test_segment_of_an_unreferenced_result_is_freed_on_arrival(harness: Harness) -> None:
    harness.directory.resolve([(OID, STORED, (5, 100, B), [])])
    assert harness.take_sent() == [(B, RecycleSegments([5]))]


def test_client_waiting_for_an_object_gets_an_error_if_the_object_is_freed(harness: Harness) -> None:
    harness.directory.promote(A, 0, [(OID, PENDING, None, [])])
    harness.directory.fetch(B, [OID])
    harness.directory.release(A, [(OID, 1, True)])
    assert harness.take_sent()[-1][1].objects[0][1] == ERROR


@pytest.mark.parametrize("seed", range(30))
def test_reordered_refcount_updates_never_leak_an_object_or_free_it_early(seed: int) -> None:
    """Each peer's own messages keep their order; those of different peers mix as they like."""
    rng = random.Random(seed)
    harness = Harness()
    oids = [object_id(A, seq) for seq in range(1, 6)]
    harness.directory.promote(A, 0, [(oid, STORED, (n, 10, A), []) for n, oid in enumerate(oids)])
    queues: dict[bytes, list[Any]] = {peer: [] for peer in (A, B, C)}
    expected = dict.fromkeys(oids, 1)  # holds minus releases
    for _ in range(40):
        oid, giver, taker = rng.choice(oids), *rng.sample([A, B, C], 2)
        queues[giver].append(("hold", oid, taker))
        queues[taker].append(("release", oid, taker))
    for oid in oids:
        queues[A].append(("release", oid, A))
    while any(queues.values()):
        peer = rng.choice([peer for peer, queue in queues.items() if queue])
        verb, oid, who = queues[peer].pop(0)
        if verb == "hold":
            expected[oid] += 1
            harness.directory.hold(peer, 0, [(oid, who)])
        else:
            expected[oid] -= 1
            harness.directory.release(who, [(oid, 1, True)])
        harness.directory.check()
    assert len(harness.directory) == 0
    assert set(expected.values()) == {0}


# Lost data.

AWAY = (7, 1000, FAR + b"worker..")
ELSEWHERE = (8, 1000, FAR + b"other...")


def lose(harness: Harness) -> bytes:
    """Make B report an object of A as missing from its location."""
    oid = object_id(A, 1)
    harness.directory.promote(A, 1, [(oid, STORED, AWAY, [])])
    harness.directory.hold(A, 0, [(oid, B)])
    harness.take_sent()
    harness.directory.missing(B, [(oid, 7, AWAY[2])])
    return oid


def test_segment_of_a_lost_object_is_kept_until_the_owner_supplies_a_new_value(harness: Harness) -> None:
    oid = lose(harness)
    assert harness.directory.segments_in_use() == [7], "somebody may still read it there"
    harness.directory.resolve([(oid, INLINE, b"small", [])])
    assert harness.directory.segments_in_use() == []
    assert harness.free == 995
    harness.directory.release(A, [(oid, 1, True)])
    harness.directory.release(B, [(oid, 1, True)])
    assert harness.free == 1000


def test_node_asks_the_owner_once_about_a_lost_object_and_sends_the_new_location_to_all_waiters(
    harness: Harness,
) -> None:
    oid = lose(harness)
    harness.directory.missing(C, [(oid, 7, AWAY[2])])
    harness.directory.fetch(B, [oid])
    assert harness.take_sent() == [(A, Missing([(oid, 7, AWAY[2])]))]
    harness.directory.resolve([(oid, STORED, ELSEWHERE, [])])
    told = harness.take_sent()
    assert told[0] == (node_peer(FAR), FreeSegments([(AWAY[2], 7, False)])), "somebody may still read it there"
    assert [(peer, message.objects[0][2]) for peer, message in told[-2:]] == [(B, ELSEWHERE), (C, ELSEWHERE)]
    harness.directory.missing(C, [(oid, 7, AWAY[2])])
    assert harness.take_sent() == [(C, Fetched([(oid, STORED, ELSEWHERE)]))], "it asked for the old place"


def test_object_wrongly_reported_as_lost_keeps_its_data(harness: Harness) -> None:
    oid = lose(harness)
    harness.take_sent()
    harness.directory.resolve([(oid, STORED, AWAY, [])])
    assert harness.take_sent() == [
        (node_peer(FAR), KeepSegments([7])),
        (B, Fetched([(oid, STORED, AWAY)])),
    ]


@pytest.mark.parametrize("when", ["before", "after"])
def test_lost_object_is_unrecoverable_if_its_owner_is_dead(harness: Harness, when: str) -> None:
    if when == "before":
        oid = object_id(A, 1)
        harness.directory.promote(A, 1, [(oid, STORED, AWAY, [])])
        harness.directory.hold(A, 0, [(oid, B)])
        del harness.living[A]
        harness.take_sent()
        harness.directory.missing(B, [(oid, 7, AWAY[2])])
    else:
        oid = lose(harness)
        harness.take_sent()
        del harness.living[A]
        harness.directory.owner_died(A)
    freed, (peer, answer) = harness.take_sent()
    assert freed == (node_peer(FAR), FreeSegments([(AWAY[2], 7, False)]))
    assert (peer, answer.objects[0][1], answer.objects[0][2][0]) == (B, ERROR, "ObjectLostError")


def test_node_loss_fails_only_objects_whose_owner_is_dead(harness: Harness) -> None:
    mine, orphan = object_id(A, 1), object_id(DEAD, 1)
    for oid in (mine, orphan):
        harness.directory.promote(A, 1, [(oid, STORED, AWAY, [])])
    harness.directory.node_died(FAR)
    harness.take_sent()
    harness.directory.fetch(A, [mine, orphan])
    assert [message.objects[0][1] for _, message in harness.take_sent()] == [STORED, ERROR]


def test_segments_are_released_when_an_object_is_freed_during_reconstruction(harness: Harness) -> None:
    oid = lose(harness)
    harness.take_sent()
    for peer in (A, B):
        harness.directory.release(peer, [(oid, 1, True)])
    assert (node_peer(FAR), FreeSegments([(AWAY[2], 7, False)])) in harness.take_sent()
    harness.directory.resolve([(oid, STORED, ELSEWHERE, [])])
    assert harness.take_sent() == [(node_peer(FAR), FreeSegments([(ELSEWHERE[2], 8, True)]))]


def test_reconstruction_replaces_nested_references(harness: Harness) -> None:
    old, new, outer = object_id(B, 1), object_id(B, 2), object_id(A, 1)
    harness.directory.promote(B, 1, [(old, INLINE, b"old", []), (new, INLINE, b"new", [])])
    harness.directory.promote(A, 1, [(outer, STORED, AWAY, [old])])
    harness.directory.release(B, [(old, 1, True)])
    harness.directory.resolve([(outer, STORED, ELSEWHERE, [new])])
    harness.directory.release(B, [(new, 1, True)])
    assert len(harness.directory) == 2, "the old one went with the old value"
    harness.take_sent()
    harness.directory.resolve([(outer, ERROR, ("ObjectLostError", "late", {}), [])])
    harness.directory.resolve([(outer, INLINE, b"small", [])])
    assert len(harness.directory) == 1
    harness.directory.fetch(A, [outer])
    assert harness.take_sent()[-1] == (A, Fetched([(outer, INLINE, b"small")]))


def test_owner_is_notified_when_the_last_borrower_releases_its_result(harness: Harness) -> None:
    oid, gone = object_id(A, 1), object_id(A, 2)
    harness.directory.promote(A, 1, [(oid, STORED, AWAY, [])])
    harness.directory.hold(A, 0, [(oid, B)])
    harness.take_sent()
    harness.directory.remember(A, [oid, gone])
    assert harness.take_sent() == [(A, Forget([gone]))]
    harness.directory.release(A, [(oid, 1, True)])
    assert harness.take_sent() == []
    harness.directory.release(B, [(oid, 1, True)])
    assert (A, Forget([oid])) in harness.take_sent()
