"""How one node requests, stores and finds replicas, message by message."""

from typing import Any

import pytest

from zmesh._core.effects import DropCopies, Effect, FetchCopy, Send
from zmesh._core.objects.replicas import ASK_MAX, CANDIDATES, ORPHAN_S, Replicas
from zmesh._core.store.copies import Copies
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, node_peer, object_id
from zmesh._wire.messages import ERROR, STORED, Fetched
from zmesh._wire.messages.objects import AskReplica, DropReplica, KeepReplica, ReplicaAt, ReplicaCount, Replicated

US, HOME = b"us......", b"home...."
NODE = node_peer(US)
D, E = US + b"driver.d", US + b"driver.e"
OTHERS = [b"member.%d" % index for index in range(5)]
MINE, THEIRS = object_id(D, 1), object_id(HOME + b"driver..", 1)
PLACE, HERE = (7, 1000, D), (9, 1000, NODE)


class Host:
    """The part of a node that deals with replicas."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.members: dict[NodeID, Any] = {node: {"CPU": 1} for node in (HOME, *OTHERS)}
        self.copies = Copies(
            NODE, self.effects, Timers(), reachable=self.members.__contains__, copied=lambda *word: self.copied(*word)
        )
        self.known: dict[bytes, Any] = {MINE: PLACE}
        self.replicas = Replicas(self.effects, copies=self.copies, members=self.members, directory=self)
        self.refused: list[bytes] = []

    def small_value(self, oid):
        return None

    def location_of(self, oid: bytes) -> Any:
        return self.known.get(oid)

    def copied(self, oid: bytes, error: str) -> None:
        if not self.replicas.copied(oid, error):
            self.refused.append(oid)

    def take_sent(self) -> list[Any]:
        effects = [(e.to, e.message) if isinstance(e, Send) else e for e in self.effects]
        self.effects.clear()
        self.replicas.check()
        self.copies.check()
        return effects

    def asked(self) -> list[NodeID]:
        """The members that were asked for something."""
        return [to[:8] for to, _ in self.take_sent()]


@pytest.fixture
def host() -> Host:
    return Host()


def test_owner_is_notified_when_all_replicas_exist(host: Host) -> None:
    host.replicas.replicate(D, 5, MINE, 3)
    [(first, word), (second, _)] = host.take_sent()
    assert word == KeepReplica(MINE, PLACE)
    host.replicas.replicated(first[:8], MINE, "")
    assert host.take_sent() == []
    host.replicas.replicated(second[:8], MINE, "")
    [(peer, guarded)] = host.take_sent()
    assert (peer, guarded.request, guarded.copies) == (D, 5, 3)
    host.replicas.freed(MINE)
    assert host.take_sent() == [(first, DropReplica(MINE)), (second, DropReplica(MINE))]
    host.replicas.freed(MINE)
    host.replicas.replicated(first[:8], MINE, "")
    assert host.take_sent() == [], "late words of what is freed"


@pytest.mark.parametrize("without_cpus", [1, 3, 40])
def test_replicas_avoid_hosts_without_cpus_and_can_still_be_found(host: Host, without_cpus: int) -> None:
    host.members |= {b"idle.%03d" % index: {"memory": 1} for index in range(without_cpus)}
    for oid in (object_id(D, seq) for seq in range(100)):
        host.known[oid] = PLACE
        host.replicas.replicate(D, 5, oid, 2)
        [node] = host.asked()
        host.replicas.seek(E, [oid])
        searched = host.asked()  # best first
        with_cpus = [member for member in searched[:CANDIDATES] if "CPU" in host.members[member]]
        assert with_cpus or without_cpus >= CANDIDATES
        assert node == (with_cpus or searched)[0]


def test_failed_replication_is_retried_on_another_node(host: Host) -> None:
    host.replicas.replicate(D, 5, MINE, 2)
    tried = []
    for _ in host.members:
        [node] = host.asked()
        tried.append(node)
        host.replicas.replicated(node, MINE, "no room")
    assert sorted(tried) == sorted(host.members)
    assert host.take_sent() == [(D, ReplicaCount(5, 1, "no room"))]


def test_draining_node_replicates_objects_that_still_have_borrowers(host: Host) -> None:
    host.replicas.leave([MINE, THEIRS])  # the second has no known location
    [(first, word)] = host.take_sent()
    assert word == KeepReplica(MINE, PLACE)
    assert not host.replicas.complete
    host.replicas.replicated(first[:8], MINE, "it has no room")
    [(second, _)] = host.take_sent()
    host.replicas.replicated(second[:8], MINE, "")
    assert host.replicas.complete


def test_replica_on_a_dead_node_is_replaced(host: Host) -> None:
    host.replicas.replicate(D, 5, MINE, 2)
    [node] = host.asked()
    host.replicas.replicated(node, MINE, "")
    host.take_sent()
    del host.members[node]
    host.replicas.node_gone(node)
    [other] = host.asked()
    assert other != node


def test_only_stored_objects_are_replicated(host: Host) -> None:
    host.replicas.replicate(D, 5, object_id(D, 2), 3)
    [(_, guarded)] = host.take_sent()
    assert guarded.copies == 1


def test_replica_is_kept_until_the_owners_node_releases_it(host: Host) -> None:
    host.replicas.keep(THEIRS, (7, 1000, HOME + b"driver.."))
    host.replicas.keep(THEIRS, (7, 1000, HOME + b"driver.."))
    assert [type(effect) for effect in host.take_sent()] == [FetchCopy]
    host.copies.fetched(THEIRS, HERE, "", 0.0)
    assert host.take_sent() == [(node_peer(HOME), Replicated(THEIRS, ""))]
    host.replicas.free_space(0.0, can_spill=False)
    assert host.take_sent() == []
    host.replicas.drop(THEIRS)
    host.replicas.drop(THEIRS)
    assert host.take_sent() == [DropCopies([THEIRS], clean=True)]


def test_failed_replication_is_reported_to_the_owners_node(host: Host) -> None:
    host.replicas.keep(THEIRS, (7, 1000, HOME + b"driver.."))
    host.take_sent()
    host.copies.fetched(THEIRS, None, "no room", 0.0, full=True)
    [(peer, word)] = host.take_sent()
    assert (peer, "no room" in word.why) == (node_peer(HOME), True)
    assert len(host.copies) == 0


def test_ordinary_object_copy_is_not_tracked_as_a_replica(host: Host) -> None:
    host.copies.keep(MINE, *PLACE)
    host.copies.fetched(MINE, HERE, "", 0.0)
    assert host.refused == [MINE]


@pytest.mark.parametrize(("later", "can_spill"), [(ORPHAN_S, True), (1.0, False)])
def test_replica_is_kept_for_a_grace_period_after_the_owner_node_dies_unless_space_runs_out(
    host: Host, later: float, can_spill: bool
) -> None:
    host.replicas.keep(THEIRS, (7, 1000, HOME + b"driver.."))
    host.copies.fetched(THEIRS, HERE, "", 0.0)
    del host.members[HOME]
    host.replicas.node_gone(HOME)
    host.take_sent()
    assert host.copies.location_of(THEIRS) == HERE
    host.replicas.free_space(0.0, can_spill=True)
    host.replicas.free_space(later - 1, can_spill=True)
    assert host.take_sent() == []
    host.replicas.free_space(later, can_spill=can_spill)
    assert host.take_sent() == [DropCopies([THEIRS], clean=True)]


def test_client_finds_a_replica_on_any_node(host: Host) -> None:
    del host.members[HOME]
    host.replicas.seek(D, [THEIRS])
    host.replicas.seek(E, [THEIRS])
    asked = host.asked()
    assert sorted(asked) == sorted(OTHERS)[:ASK_MAX], "once, for both"
    host.replicas.located(asked[0], THEIRS, [])
    host.replicas.located(asked[1], THEIRS, [3, 1000, node_peer(asked[1])])
    place = (3, 1000, node_peer(asked[1]))
    assert host.take_sent() == [(peer, Fetched([(THEIRS, STORED, place)])) for peer in (D, E)]
    host.replicas.located(asked[2], THEIRS, [4, 1000, node_peer(asked[2])])
    assert host.take_sent() == []


def test_client_gets_an_error_when_no_replica_exists(host: Host) -> None:
    del host.members[HOME]
    host.replicas.seek(D, [THEIRS])
    first, *rest = host.asked()
    del host.members[first]
    host.replicas.node_gone(first)
    for node in rest:
        host.replicas.located(node, THEIRS, [])
    [(peer, word)] = host.take_sent()
    assert (peer, word.objects[0][1], word.objects[0][2][0]) == (D, ERROR, "OwnerDiedError")
    host.members.clear()
    host.replicas.seek(D, [THEIRS])
    assert host.take_sent()[0][1].objects[0][1] == ERROR, "nobody to ask"


def test_local_replica_is_found_by_local_clients_and_by_other_nodes(host: Host) -> None:
    host.replicas.asked(OTHERS[0], THEIRS)
    assert host.take_sent() == [(node_peer(OTHERS[0]), ReplicaAt(THEIRS, ()))]
    host.replicas.keep(THEIRS, (7, 1000, HOME + b"driver.."))
    host.copies.fetched(THEIRS, HERE, "", 0.0)
    host.take_sent()
    host.replicas.asked(OTHERS[0], THEIRS)
    host.replicas.seek(D, [THEIRS])
    assert host.take_sent() == [
        (node_peer(OTHERS[0]), ReplicaAt(THEIRS, HERE)),
        (D, Fetched([(THEIRS, STORED, HERE)])),
    ]


def test_replica_lookup_and_placement_rank_nodes_in_the_same_order(host: Host) -> None:
    host.replicas.seek(D, [MINE])
    asked = [to for to, word in host.take_sent() if isinstance(word, AskReplica)]
    host.replicas.replicate(D, 1, MINE, 3)
    assert [to for to, _ in host.take_sent()] == asked[:2]


def test_stored_errors_count_towards_the_memory_limit_for_inline_replicas(host, monkeypatch):
    monkeypatch.setattr("zmesh._core.objects.replicas.SMALL_BYTES_MAX", 15_000)
    for oid in (MINE, THEIRS):
        host.replicas._keep_small(oid, (ERROR, ("WorkerCrashedError", "x" * 10_000, {})))
    assert list(host.replicas._small) == [THEIRS]
