"""When the references of a dead client may be released."""

from typing import Any

import pytest

from zmesh._core.effects import Effect, Send
from zmesh._core.objects.dead_holders import CYCLE_WAIT_S, REMOTE_CYCLE_WAIT_S, DeadHolders, lends
from zmesh._core.timers import Timers
from zmesh._wire.codec import encode
from zmesh._wire.ids import node_peer
from zmesh._wire.messages import DeathHandled, Done, Hold, Work
from zmesh._wire.messages.actors import Call, Follow
from zmesh._wire.messages.nodes import PeersDied

N, F, G = b"n" * 8, b"f" * 8, b"g" * 8
D, W, W2 = N + b"driver..", N + b"worker..", N + b"worker2."
FAR_CLIENT, FAR_WORKER = F + b"driver..", F + b"worker.."


class Node:
    """One node's DeadHolders, with its messages and releases recorded."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.members: dict[bytes, bool] = {F: True, G: True}
        self.released: list[bytes] = []
        self.timers = Timers()
        self.all = DeadHolders(N, self.effects, self.timers, members=self.members, release=self.released.append)

    def take_sent(self) -> list[tuple[bytes, Any]]:
        """Return and clear the sent (node, message) pairs."""
        self.all.check()
        messages = [(e.to[:8], e.message) for e in self.effects if isinstance(e, Send)]
        self.effects.clear()
        return messages

    def lose(self, node: bytes, borrowers: dict[bytes, dict[bytes, int]], *holders: bytes) -> None:
        del self.members[node]
        self.all.node_died(node, borrowers, list(holders))


@pytest.fixture
def node() -> Node:
    return Node()


def test_refs_of_a_dead_client_without_borrowers_are_released_at_once(node: Node) -> None:
    node.all.client_died(D, {})
    assert node.released == [D]
    assert node.take_sent() == []


def test_refs_of_a_dead_client_are_released_after_all_borrowers_acknowledge_its_death(node: Node) -> None:
    node.all.sent_to(D, F)
    node.all.sent_to(D, b"z" * 8)  # it is not a member any more
    node.all.client_died(D, {W: 2}, [F, G])
    assert node.take_sent() == [(F, PeersDied([D])), (G, PeersDied([D]))]
    node.all.handled(W, D)
    node.all.handled(node_peer(F), D)
    node.all.handled(node_peer(G), D)
    node.all.handled(W2, D)  # was not asked
    assert node.released == []
    assert D in node.all
    node.all.handled(W, D)
    assert node.released == [D]
    node.all.handled(W, D)
    assert node.released == [D]
    assert len(node.all) == 0


def test_refs_of_a_dead_client_are_released_only_after_the_refs_of_its_dead_borrower(node: Node) -> None:
    node.all.client_died(D, {W: 1})
    node.all.client_died(W, {W2: 1})
    assert node.released == []
    node.all.handled(W2, W)
    assert node.released == [W, D]


def test_refs_of_a_dead_driver_are_kept_until_the_death_of_its_worker_is_acknowledged(node: Node) -> None:
    """The worker may have passed the program's references to a remote actor that is still registering them."""
    node.all.client_died(W, {D: 1}, [F])
    node.all.client_died(D, {W2: 1})
    node.all.handled(W2, D)
    assert node.released == []
    node.all.handled(node_peer(F), W)
    assert sorted(node.released) == [D, W]


def test_circular_wait_between_dead_clients_times_out(node: Node) -> None:
    node.all.client_died(W, {D: 1}, [F])
    node.all.client_died(D, {})
    node.timers.tick(0.0)
    node.timers.tick(CYCLE_WAIT_S)
    assert node.released == [D]
    node.all.handled(node_peer(F), W)
    assert node.released == [D, W]


def test_refs_are_released_when_workers_on_two_hosts_that_borrow_from_each_other_both_die(node: Node) -> None:
    """The other node is in the same position, so neither would ever report the release of its worker."""
    node.all.client_died(D, {W: 1})
    node.all.client_died(W, {FAR_WORKER: 1}, [F])
    node.all.remote_client_died(FAR_WORKER, {})
    node.all.handled(node_peer(F), W)
    node.timers.tick(0.0)
    node.timers.tick(REMOTE_CYCLE_WAIT_S - 1)
    assert node.released == []
    node.timers.tick(REMOTE_CYCLE_WAIT_S)
    assert node.released == [W, D]


def test_refs_of_a_dead_remote_client_are_kept_until_its_node_confirms_the_release(node: Node) -> None:
    node.all.remote_client_died(FAR_CLIENT, {W: 1})
    assert node.take_sent() == []
    node.all.handled(W, FAR_CLIENT)
    assert node.take_sent() == [(F, DeathHandled(FAR_CLIENT))]
    assert node.released == []
    node.all.client_died(D, {FAR_WORKER: 1})
    node.all.released(FAR_WORKER)
    assert node.released == [D]


def test_death_acknowledgements_are_neither_awaited_from_nor_sent_to_a_dead_node(node: Node) -> None:
    node.all.sent_to(D, F)
    node.all.client_died(D, {FAR_WORKER: 1})
    node.all.remote_client_died(FAR_CLIENT, {W: 1})
    node.all.request(G + b"client..", F, back=False)
    node.take_sent()
    node.lose(F, {})
    assert node.released == [D]
    assert node.take_sent() == []
    node.all.handled(W, FAR_CLIENT)
    assert node.released == [D, FAR_CLIENT]
    node.lose(G, {})
    assert node.take_sent() == []


def test_refs_held_on_a_dead_node_are_released_only_after_all_members_acknowledge_the_death(node: Node) -> None:
    node.lose(F, {FAR_CLIENT: {W: 1}, FAR_WORKER: {}}, FAR_CLIENT)
    assert node.released == [FAR_WORKER], "nothing is counted for it"
    assert node.take_sent() == [(G, PeersDied([FAR_CLIENT]))]
    node.all.request(FAR_CLIENT, G, back=False)
    node.all.handled(node_peer(G), FAR_CLIENT)
    assert node.take_sent() == []
    node.all.handled(W, FAR_CLIENT)
    assert node.take_sent() == [(G, DeathHandled(FAR_CLIENT))]
    assert node.released == [FAR_WORKER, FAR_CLIENT]
    node.all.request(FAR_CLIENT, G, back=False)
    assert node.take_sent() == [(G, DeathHandled(FAR_CLIENT))]


def test_two_nodes_that_request_death_acknowledgements_from_each_other_do_not_deadlock(node: Node) -> None:
    node.lose(F, {FAR_CLIENT: {}}, FAR_CLIENT)
    node.take_sent()
    node.all.request(FAR_CLIENT, G, back=False)
    assert node.take_sent() == [(G, DeathHandled(FAR_CLIENT))]
    assert node.released == []


def test_death_of_a_remote_client_is_not_acknowledged_before_its_node_is_declared_dead(node: Node) -> None:
    node.all.request(FAR_CLIENT, G, back=False)
    assert node.take_sent() == []
    node.lose(F, {FAR_CLIENT: {W: 1}})
    assert node.take_sent() == []
    node.all.handled(W, FAR_CLIENT)
    assert node.take_sent() == [(G, DeathHandled(FAR_CLIENT))]


def test_client_death_is_acknowledged_as_soon_as_its_refs_are_released(node: Node) -> None:
    node.all.request(FAR_CLIENT, G, back=False)
    node.all.released(FAR_CLIENT)
    assert node.take_sent() == [(G, DeathHandled(FAR_CLIENT))]


def test_refs_of_a_dead_client_are_not_released_early_when_its_node_dies_too(node: Node) -> None:
    node.all.remote_client_died(FAR_CLIENT, {W: 1})
    node.lose(F, {FAR_CLIENT: {}}, FAR_CLIENT)
    node.all.handled(node_peer(G), FAR_CLIENT)
    assert node.released == []
    node.all.handled(W, FAR_CLIENT)
    assert node.released == [FAR_CLIENT]


def test_pending_death_acknowledgements_are_cancelled_when_a_node_presumed_dead_rejoins(node: Node) -> None:
    node.all.remote_client_died(G + b"client..", {W: 1})
    node.lose(F, {FAR_CLIENT: {W: 1}}, FAR_CLIENT, FAR_WORKER)
    node.take_sent()
    node.all.request(FAR_CLIENT, G, back=False)
    node.members[F] = True
    node.all.node_came_back(F)
    node.all.node_came_back(G)  # never declared dead
    assert node.released == [FAR_CLIENT, FAR_WORKER]
    back = PeersDied([FAR_CLIENT, FAR_WORKER], back=True)
    assert node.take_sent() == [(G, back), (F, back), (G, DeathHandled(FAR_CLIENT))]
    node.all.request(FAR_CLIENT, G, back=False)
    node.all.request(FAR_CLIENT, G, back=True)
    node.all.request(FAR_CLIENT, G, back=True)
    node.all.released(FAR_CLIENT)
    assert node.take_sent() == []


def test_only_messages_that_can_carry_refs_make_the_recipient_a_borrower() -> None:
    assert [lends(encode(sample)) for sample in (Call([], []), Follow(W), Work([], []))] == [True] * 3
    assert [lends(encode(sample)) for sample in (Done([], [], []), Hold(0, []))] == [False] * 2
    assert not lends(b"no message")
