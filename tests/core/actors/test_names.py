"""Names of actors, on one node and on many that exchange nothing but the messages of names."""

import random
from collections import deque
from typing import Any

import pytest

from zmesh._core.actors.names import SETTLE_S, Names
from zmesh._core.effects import Effect, Send
from zmesh._core.timers import Timers
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, actor_id, node_peer
from zmesh._wire.messages import actors as m


class Net:
    """Nodes that know each other, and links that deliver in order when told to."""

    def __init__(self, count: int, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.living: list[NodeID] = []
        self.names: dict[NodeID, Names] = {}
        self.effects: dict[NodeID, list[Effect]] = {}
        self.links: dict[tuple[NodeID, NodeID], deque[bytes]] = {}
        self.told: dict[int, Any] = {}  # {request: the reply that the client received}
        self.dead_clients: list[PeerID] = []
        self.requests = 0
        self.timers: dict[NodeID, Timers] = {}
        self.lost: list[bytes] = []  # actors that lost their name
        self.apart: dict[tuple[NodeID, NodeID], bool] = {}  # pairs that consider each other dead
        for _ in range(count):
            self.join()
        self.pass_time(SETTLE_S)

    def join(self) -> NodeID:
        node = self.rng.randbytes(NODE_ID_BYTES)
        self.effects[node] = []
        self.timers[node] = Timers()
        self.names[node] = Names(
            node,
            self.effects[node],
            self.timers[node],
            members=lambda: [other for other in self.living if other != node and (other, node) not in self.apart],
            alive=lambda peer: peer not in self.dead_clients,
            lost=lambda namespace, name, actor: self._lose(node, actor),
        )
        others, self.living = self.living, [node]
        for other in others:  # it discovers the members one at a time
            self.living.append(other)
            self.names[node].members_changed(self.now)
        self.living = [*others, node]
        for other in others:
            self.names[other].members_changed(self.now)
        self._collect()
        return node

    def die(self, *nodes: NodeID) -> None:
        self.living = [node for node in self.living if node not in nodes]
        for link in [link for link in self.links if link[0] in nodes or link[1] in nodes]:
            del self.links[link]
        for other in self.living:
            for node in nodes:
                self.names[other].members_changed(self.now, node)
        self._collect()

    def _lose(self, node: NodeID, actor: bytes) -> None:
        """Kill an actor that has lost its name, as its owner would."""
        self.lost.append(actor)
        self.names[node].actor_gone(actor)

    def part(self, some: list[NodeID], *, stopped: bool = False) -> None:
        """Partition these nodes from the rest. If they are `stopped` (suspended), only the rest notice."""
        others = [node for node in self.living if node not in some]
        for one in some:
            for other in others:
                for pair in ((one, other), (other, one)):
                    self.apart[pair] = True
                    self.links.pop(pair, None)
                self.names[other].members_changed(self.now, one)
                if not stopped:
                    self.names[one].members_changed(self.now, other)
        self._collect()

    def meet(self, stopped: NodeID = b"") -> None:
        """Heal the partition. A `stopped` node learns from each member that it was declared dead."""
        pairs = [pair for pair in self.apart if pair[0] == stopped or (not stopped and pair[0] < pair[1])]
        for one, other in self.rng.sample(pairs, len(pairs)):
            if stopped:
                self.names[one].members_changed(self.now, other)
            del self.apart[one, other], self.apart[other, one]
            if stopped:
                self.names[one].declared_dead(self.now)
            else:
                self.names[one].met(self.now)
            self.names[other].met(self.now)
            for node in (one, other):
                self.names[node].members_changed(self.now)
            self._collect()
            if self.rng.random() < 0.5:
                self.step()

    def client(self, node: NodeID) -> PeerID:
        return node + b"client.."

    def ask(self, node: NodeID, kind: int, name: str, actor: bytes = b"") -> int:
        self.requests += 1
        self.names[node].ask(self.client(node), m.NameRequest(self.requests, kind, "ns", name, actor, b"told"))
        self._collect()
        return self.requests

    def take(self, node: NodeID, name: str, seq: int = 1) -> int:
        return self.ask(node, m.NAME_TAKE, name, actor_id(self.client(node), seq))

    def find(self, name: str) -> list[Any]:
        """Look up a name on every node, and return the replies after all messages have been delivered."""
        requests = [self.ask(node, m.NAME_FIND, name) for node in self.living]
        self.pass_time(SETTLE_S)
        return [self.told[request] for request in requests]

    def _collect(self) -> None:
        for node in self.living:
            for effect in self.effects[node]:
                assert isinstance(effect, Send)
                target = effect.to[:NODE_ID_BYTES]
                if effect.to != node_peer(target):
                    self.told[effect.message.request] = effect.message.found
                elif target in self.living and (node, target) not in self.apart:
                    self.links.setdefault((node, target), deque()).append(encode(effect.message))
            self.effects[node].clear()
            self.names[node].check()

    def step(self) -> bool:
        """Deliver the first message of some link."""
        links = sorted(link for link, queue in self.links.items() if queue)
        if not links:
            return False
        source, target = self.rng.choice(links)
        message = decode(self.links[source, target].popleft())
        if isinstance(message, m.NameRequest):
            self.names[target].ask(node_peer(source), message)
        else:
            self.names[target].answered(message)
        self._collect()
        return True

    def settle(self) -> None:
        while self.step():
            pass

    def pass_time(self, seconds: float) -> None:
        self.settle()
        self.now += seconds
        for node in self.living:
            self.timers[node].tick(self.now)
            self._collect()
        self.settle()

    def holders(self, name: str) -> list[NodeID]:
        return [node for node in self.living if ("ns", name) in self.names[node]._entries]


def test_name_requests_are_answered_immediately_in_a_single_node_mesh() -> None:
    net = Net(1)
    node = net.living[0]
    actor = actor_id(net.client(node), 1)
    assert net.told[net.take(node, "a")][2] == actor
    assert net.told[net.ask(node, m.NAME_FIND, "a")] == ("ns", "a", actor, b"told")
    assert net.told[net.take(node, "a", seq=2)][2] == actor
    assert net.names[node].listed() == [("ns", "a")]
    net.names[node].actor_gone(actor_id(net.client(node), 2))
    assert net.told[net.ask(node, m.NAME_FIND, "a")] != ()
    net.names[node].actor_gone(actor)
    assert net.told[net.ask(node, m.NAME_FIND, "a")] == ()


@pytest.mark.parametrize("seed", range(5))
def test_name_lookup_takes_one_round_trip_from_any_node(seed: int) -> None:
    net = Net(9, seed)
    net.take(net.living[3], "a")
    net.settle()
    for name, exists in (("a", True), ("b", False)):
        message_counts = []
        for node in net.living:
            request, count = net.ask(node, m.NAME_FIND, name), 0
            while net.step():
                count += 1
            assert bool(net.told[request]) == exists
            message_counts.append(count)
        assert sorted(message_counts) == [0, *[2] * 8], "its home need ask nobody, all others ask it"
    assert len(net.holders("a")) == 1


@pytest.mark.parametrize("seed", range(20))
def test_exactly_one_concurrent_registration_of_a_name_succeeds(seed: int) -> None:
    net = Net(5, seed)
    requests = [net.take(node, "a") for node in net.living]
    net.settle()
    assert len({bytes(net.told[request][2]) for request in requests}) == 1


@pytest.mark.parametrize("seed", range(40))
def test_names_are_found_while_nodes_die_and_join(seed: int) -> None:
    net = Net(6, seed)
    owner = net.living[0]
    for i in range(10):
        net.take(owner, f"a{i}", seq=i)
    net.settle()
    for _ in range(8):
        others = [node for node in net.living if node != owner]
        if net.rng.random() < 0.5 and others:
            net.die(*net.rng.sample(others, net.rng.randrange(1, len(others) + 1)))
        else:
            net.join()
        for _ in range(net.rng.randrange(10)):
            net.step()
        finds = [net.ask(net.rng.choice(net.living), m.NAME_FIND, f"a{i}") for i in range(10)]
        net.pass_time(SETTLE_S * net.rng.choice([0.2, 1.0]))
        asked = [net.told[find][1] for find in finds if find in net.told]
        assert all(asked), "no name was said to be free"
    net.pass_time(SETTLE_S)
    assert all(len(net.holders(f"a{i}")) == 1 for i in range(10))


@pytest.mark.parametrize("seed", range(30))
def test_every_request_is_answered_while_nodes_die_and_join(seed: int) -> None:
    net = Net(5, seed)
    owner = net.living[0]
    takes = [net.take(owner, f"a{i}", seq=i) for i in range(10)]
    for _ in range(3):
        for _ in range(net.rng.randrange(12)):
            net.step()
        if net.rng.random() < 0.5:
            net.die(net.living[1])
        else:
            net.join()
    net.pass_time(SETTLE_S)
    assert [net.told[take][2] for take in takes] == [actor_id(net.client(owner), i) for i in range(10)]
    assert all(net.find("a3"))


@pytest.mark.parametrize("seed", range(40))
def test_name_stays_reserved_while_its_registration_moves_to_another_node(seed: int) -> None:
    net = Net(4, seed)
    owner = net.living[0]
    first = net.take(owner, "a")
    net.settle()
    net.die(net.names[owner].home(("ns", "a"))) if net.names[owner].home(("ns", "a")) != owner else net.join()
    second = net.take(net.living[-1], "a", seq=2)
    net.pass_time(SETTLE_S)
    assert net.told[second][2] == net.told[first][2]


def test_names_are_freed_when_their_actors_node_dies() -> None:
    net = Net(4)
    net.take(net.living[0], "a")
    net.settle()
    net.die(net.living[0])
    assert net.find("a") == [()] * 3


def test_name_is_freed_if_its_driver_dies_during_registration() -> None:
    net = Net(4)
    node = next(one for one in net.living if net.names[one].home(("ns", "a")) != one)
    net.take(node, "a")
    net.dead_clients.append(net.client(node))
    net.settle()
    assert net.holders("a") == []


@pytest.mark.parametrize("seed", range(10))
def test_placement_group_names_are_unique_and_not_listed_as_actors(seed: int) -> None:
    net = Net(5, seed)
    heard: list[Any] = []
    for node in net.living:
        net.names[node].take(m.GROUPS, "g", node + b"group...", b"told", heard.append)
    net._collect()
    net.settle()
    assert len(heard) == 5
    assert len({entry[2] for entry in heard}) == 1
    owner = heard[0][2][:NODE_ID_BYTES]
    assert all(net.names[node].listed() == net.names[node].of_actors() == [] for node in net.living)
    net.names[owner].actor_gone(heard[0][2])
    net._collect()
    net.settle()
    net.names[net.living[0]].take(m.GROUPS, "g", net.living[0] + b"another.", b"told", heard.append)
    net._collect()
    net.settle()
    assert heard[-1][2] == net.living[0] + b"another."


@pytest.mark.parametrize("seed", range(20))
def test_name_is_freed_if_its_node_dies_during_registration(seed: int) -> None:
    net = Net(4, seed)
    dying = net.living[1]
    net.take(dying, "a")
    for _ in range(net.rng.randrange(6)):
        net.step()
    net.die(dying)
    assert net.find("a") == [()] * 3


def test_stale_name_reply_is_ignored_and_the_name_of_a_dead_actor_is_released() -> None:
    net = Net(2)
    node, home = sorted(net.living, key=lambda node: net.names[node].home(("ns", "a")) == node)
    net.names[node].answered(m.NameReply(99, ()))
    net._collect()
    assert net.told == {}
    entry = ("ns", "a", actor_id(net.client(node), 1), b"told")
    net.names[home].ask(node_peer(node), m.NameRequest(99, m.NAME_KEEP, *entry))
    assert net.holders("a") == [home]
    net._collect()
    net.settle()
    assert net.holders("a") == []


@pytest.mark.parametrize("seed", range(60))
def test_released_name_stays_available_while_nodes_join_and_die(seed: int) -> None:
    net = Net(5, seed)
    owner = net.living[0]
    net.take(owner, "a")
    net.settle()
    for change in net.rng.sample(["drop", "die", "join"], 3):
        if change == "drop":
            net.names[owner].actor_gone(actor_id(net.client(owner), 1))
            net._collect()
        elif change == "die":
            net.die(net.rng.choice(net.living[1:]))
        else:
            net.join()
        for _ in range(net.rng.randrange(6)):
            net.step()
    net.pass_time(SETTLE_S)
    assert net.holders("a") == []


def stopped(net: Net) -> tuple[NodeID, bytes]:
    """Stop a node with an actor called "a" for so long that the others consider it dead; returns both."""
    node = net.living[2]
    request = net.take(node, "a")
    net.settle()
    net.part([node], stopped=True)
    return node, net.told[request][2]


@pytest.mark.parametrize("seed", range(40))
def test_actor_keeps_its_name_while_its_node_is_wrongly_presumed_dead(seed: int) -> None:
    net = Net(5, seed)
    node, actor = stopped(net)
    net.pass_time(SETTLE_S)
    find = net.ask(next(one for one in net.living if one != node), m.NAME_FIND, "a")
    net.settle()
    assert net.told[find] == ()
    net.meet(stopped=node)
    net.pass_time(SETTLE_S)
    assert [found[2] for found in net.find("a")] == [actor] * 5
    assert net.lost == []


@pytest.mark.parametrize("seed", range(40))
def test_actor_loses_a_name_that_was_reassigned_while_its_node_was_presumed_dead(seed: int) -> None:
    net = Net(5, seed)
    node, actor = stopped(net)
    second = net.take(next(one for one in net.living if one != node), "a")
    net.pass_time(SETTLE_S)
    assert net.told[second][2] != actor
    net.meet(stopped=node)
    net.pass_time(SETTLE_S)
    assert [found[2] for found in net.find("a")] == [net.told[second][2]] * 5
    assert net.lost == [actor]


@pytest.mark.parametrize("seed", range(40))
def test_each_name_has_one_holder_after_a_partition_heals(seed: int) -> None:
    net = Net(6, seed)
    sides = net.living[:3], net.living[3:]
    net.part(sides[0])
    net.pass_time(SETTLE_S)
    takes = [net.take(side[net.rng.randrange(3)], f"a{i}", seq=i) for i in range(8) for side in sides]
    net.settle()
    actors = [bytes(net.told[take][2]) for take in takes]
    net.meet()
    net.pass_time(SETTLE_S)
    winners = [bytes(net.find(f"a{i}")[0][2]) for i in range(8)]
    assert sorted(net.lost + winners) == sorted(actors)


@pytest.mark.parametrize("seed", range(40))
def test_name_is_freed_if_its_actor_exits_during_reregistration(seed: int) -> None:
    net = Net(4, seed)
    node, actor = stopped(net)
    net.meet(stopped=node)
    for _ in range(net.rng.randrange(12)):
        net.step()
    net.names[node].actor_gone(actor)
    net._collect()
    net.pass_time(SETTLE_S)
    net.pass_time(SETTLE_S)
    assert net.holders("a") == []
    assert net.lost == []


@pytest.mark.parametrize("is_settled", [True, False])
@pytest.mark.parametrize("index", range(3))
def test_name_is_free_if_its_actor_is_gone_before_the_request_is_answered(index: int, is_settled: bool) -> None:
    net = Net(3)
    for node in () if is_settled else net.living:
        net.names[node].met(net.now)
    node = net.living[index]
    request = net.take(node, "a")
    net.names[node].actor_gone(actor_id(net.client(node), 1))
    net.pass_time(SETTLE_S)
    assert request in net.told
    assert net.find("a") == [()] * 3
