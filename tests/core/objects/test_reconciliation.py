"""Detection and repair of reference counts on which a home node and a holder disagree."""

from typing import Any

import pytest

from zmesh._core.effects import Effect, Send
from zmesh._core.objects.holds import REPORT_INTERVAL_S, SKIPPED_REPORTS, HoldReporter, added, weight
from zmesh._core.objects.reconciliation import CONFIRM_AFTER_S, Reconciliation
from zmesh._core.objects.remote_references import RemoteReferences
from zmesh._core.timers import Timers
from zmesh._runtime.node.table_sizes import table_sizes
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages import Release
from zmesh._wire.messages.objects import AllHolds, HoldsChecksum, Recount, Uncounted

N, M = b"n" * 8, b"m" * 8
HOME, A, B = node_peer(N), N + b"a" * 8, M + b"b" * 8
X, Y, Z = (object_id(N + b"o" * 8, seq) for seq in (1, 2, 3))
FAR = object_id(M + b"o" * 8, 1)


class Harness:
    """A home node's Reconciliation over a plain table of counts."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.timers = Timers()
        self.now = 0.0
        self.dead: dict[bytes, bool] = {}
        self.counts: dict[bytes, dict[bytes, int]] = {oid: {} for oid in (X, Y, Z)}
        self.reconciliation = Reconciliation(
            self.effects,
            self.timers,
            alive=lambda holder: holder not in self.dead,
            counts=lambda holder: {oid: by[holder] for oid, by in self.counts.items() if by.get(holder)},
            recount=self._recount,
        )

    def _recount(self, oid: bytes, holder: bytes, holds: int) -> bool:
        if oid not in self.counts:
            return not holds
        self.count(oid, holder, holds - self.counts[oid].get(holder, 0))
        return True

    def count(self, oid: bytes, holder: bytes, change: int = 1) -> None:
        holds = self.counts[oid].get(holder, 0) + change
        self.counts[oid][holder] = holds
        self.reconciliation.changed(oid, holder, change)

    def send(self, holder: bytes, **holds: int) -> list[Any]:
        """Send a holder's checksum, and its full list if requested. Return the home's further replies."""
        objects = [({"x": X, "y": Y, "z": Z, "far": FAR}[name], count) for name, count in holds.items()]
        total = 0
        for oid, count in objects:
            total = added(total, oid, count)
        handlers = self.reconciliation.client_handlers
        handlers[HoldsChecksum](holder, HoldsChecksum(total), self.now)
        if self.take_sent() == [Recount()]:
            handlers[AllHolds](holder, AllHolds(objects), self.now)
        self.reconciliation.check()
        return self.take_sent()

    def take_sent(self) -> list[Any]:
        messages = [effect.message for effect in self.effects if isinstance(effect, Send)]
        self.effects.clear()
        return messages

    def pass_time(self, seconds: float = REPORT_INTERVAL_S) -> None:
        self.now += seconds
        self.timers.tick(self.now)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_matching_refcount_checksum_needs_no_reply(harness: Harness) -> None:
    harness.count(X, A, 2)
    harness.count(Y, A)
    assert harness.send(A, x=2, y=1) == []
    harness.reconciliation.client_handlers[HoldsChecksum](A, HoldsChecksum(added(added(0, X, 2), Y, 1)), harness.now)
    assert harness.take_sent() == []


def test_refcount_errors_on_sequential_ids_do_not_cancel_out_in_the_checksum() -> None:
    oids = [object_id(A, seq) for seq in range(10)]
    assert len({weight(oid) for oid in oids}) == 10
    total = 0
    for oid, change in zip(oids, (1, -1, -1, 1, 0, 0, 1, -1, -1, 1), strict=True):
        total = added(total, oid, change)
    assert total


def test_missing_refcount_is_repaired_after_two_reconciliation_rounds(harness: Harness) -> None:
    harness.count(X, A)
    harness.send(A, x=1, y=1)
    assert not harness.counts[Y].get(A)
    harness.pass_time()
    harness.send(A, x=1, y=1)
    assert harness.counts[Y][A] == 1
    assert harness.reconciliation.repaired == 1
    harness.pass_time()
    assert harness.send(A, x=1, y=1) == []
    assert harness.reconciliation.repaired == 1


def test_excess_refcount_is_lowered_after_two_reconciliation_rounds(harness: Harness) -> None:
    harness.count(X, A, 3)
    harness.send(A, x=1)
    assert harness.counts[X][A] == 3
    harness.pass_time()
    harness.send(A, x=1)
    assert harness.counts[X][A] == 1


def test_negative_refcount_is_dropped_if_its_increment_never_arrives(harness: Harness) -> None:
    harness.count(X, A, -1)
    harness.pass_time(0.0)
    harness.pass_time()
    assert harness.take_sent() == [Recount()], "who holds nothing tells nothing, so it is asked"
    harness.reconciliation.compare(A, [], harness.now)
    harness.pass_time()
    harness.reconciliation.compare(A, [], harness.now)
    assert not harness.counts[X][A]


@pytest.mark.parametrize("change", [1, -1])
def test_refcount_that_changed_between_reconciliation_rounds_is_not_repaired(harness: Harness, change: int) -> None:
    """A Hold overtakes the first report and a Release precedes the second, so both show the same mismatch."""
    harness.count(X, A, 2)
    harness.send(A, x=1)
    harness.count(X, A, change)
    harness.count(X, A, -change)
    harness.pass_time()
    harness.send(A, x=1)
    assert harness.counts[X][A] == 2, "it is a suspect only now"
    harness.pass_time()
    harness.send(A, x=1)
    assert harness.counts[X][A] == 1


def test_refcount_reports_in_quick_succession_count_as_one_reconciliation_round(harness: Harness) -> None:
    harness.send(A, x=1)
    harness.pass_time(CONFIRM_AFTER_S / 2)
    harness.send(A, x=1)
    assert not harness.counts[X].get(A)
    harness.pass_time(CONFIRM_AFTER_S / 2)
    harness.send(A, x=1)
    assert harness.counts[X][A] == 1


def test_refcount_is_repaired_again_if_a_delayed_increment_arrives_after_a_repair(harness: Harness) -> None:
    """The sender of the Hold was suspended for two checks."""
    for _ in range(2):
        harness.send(A, x=1)
        harness.pass_time()
    harness.count(X, A)
    assert harness.counts[X][A] == 2
    for _ in range(2):
        harness.send(A, x=1)
        harness.pass_time()
    assert harness.counts[X][A] == 1


def test_holder_of_a_freed_object_is_notified_after_two_reconciliation_rounds(harness: Harness) -> None:
    assert harness.send(A, far=1) == []
    harness.pass_time()
    assert harness.send(A, far=1) == [Uncounted([FAR])]
    harness.pass_time()
    assert harness.send(A) == []


def test_matching_checksum_clears_earlier_mismatches(harness: Harness) -> None:
    harness.send(A, x=1)
    harness.pass_time()
    harness.send(A)
    harness.pass_time()
    harness.send(A, x=1)
    assert not harness.counts[X].get(A)


def test_dead_reference_holders_get_no_reconciliation_messages(harness: Harness) -> None:
    harness.count(X, A)
    harness.dead[A] = True
    harness.pass_time(0.0)
    harness.pass_time()
    assert harness.take_sent() == []
    harness.reconciliation.compare(A, [(Y, 1)], harness.now)
    harness.reconciliation.holder_gone(A)
    harness.counts[X].clear()
    harness.reconciliation.check()
    harness.pass_time()
    assert harness.timers.next_deadline() is None, "there is nobody to look after"


def test_refcount_reconciliation_skips_references_held_by_containing_objects(harness: Harness) -> None:
    harness.reconciliation.changed(X, Y, 1)
    harness.pass_time()
    harness.pass_time()
    assert harness.take_sent() == []


# The holder's half.


def test_holder_sends_periodic_checksums_only_while_it_holds_references() -> None:
    effects: list[Effect] = []
    timers = Timers()
    held = {X: 1, Y: 2, FAR: 1}
    holder = HoldReporter(effects, timers, lambda: held.items())
    assert timers.next_deadline() is None
    holder.wake()
    holder.wake()
    timers.tick(0.0)
    assert not effects
    timers.tick(REPORT_INTERVAL_S)
    assert effects == [
        Send(node_peer(N), HoldsChecksum(added(added(0, X, 1), Y, 2))),
        Send(node_peer(M), HoldsChecksum(added(0, FAR, 1))),
    ]
    effects.clear()
    holder.recount(node_peer(N))
    assert effects == [Send(node_peer(N), AllHolds([(X, 1), (Y, 2)]))]
    effects.clear()
    held.clear()
    timers.tick(2 * REPORT_INTERVAL_S)
    assert not effects
    assert timers.next_deadline() is None


def test_refcount_reports_to_a_lost_node_are_paused() -> None:
    effects: list[Effect] = []
    timers = Timers()
    holder = HoldReporter(effects, timers, lambda: [(FAR, 1)])
    holder.wake()
    timers.tick(0.0)
    holder.home_gone(M)
    told = []
    for look in range(1, SKIPPED_REPORTS + 2):
        timers.tick(look * REPORT_INTERVAL_S)
        told.append(len(effects))
    assert told == [0] * SKIPPED_REPORTS + [1]


def test_refcount_reporter_forgets_a_dead_node_even_if_the_client_holds_no_refs() -> None:
    timers = Timers()
    holder = HoldReporter([], timers, list)
    holder.home_gone(M)
    for look in range(SKIPPED_REPORTS + 1):
        assert table_sizes(holder)["_gone"] == 1
        timers.tick(look * REPORT_INTERVAL_S)
    assert table_sizes(holder)["_gone"] == 0
    assert timers.next_deadline() is None


# Nested references.


def test_node_holds_remote_nested_objects_until_their_containers_are_freed() -> None:
    effects: list[Effect] = []
    remote_references = RemoteReferences(N, effects)
    remote_references.added([X, FAR])
    remote_references.added([FAR])
    assert list(remote_references.held()) == [(FAR, 2)]
    remote_references.removed([X, FAR], clean=False)
    assert effects == [Send(node_peer(M), Release([(FAR, 1, False)]))]
    remote_references.removed([FAR], clean=True)
    remote_references.removed([FAR], clean=True)
    assert not list(remote_references.held())
    assert len(effects) == 2
    remote_references.refused([X, FAR])
    assert effects[2:] == [Send(node_peer(M), Release([(FAR, 1, True)]))]
    remote_references.added([FAR])
    remote_references.lost([FAR, X])
    assert not list(remote_references.held())


def test_refcount_report_sums_multiple_counts_for_the_same_object():
    effects = []
    HoldReporter(effects, Timers(), lambda: [(X, 2), (Y, 1), (X, 1)]).recount(HOME)
    assert effects == [Send(HOME, AllHolds([(X, 3), (Y, 1)]))]
