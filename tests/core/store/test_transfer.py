"""Chunked object transfer between nodes: flow control, failover and tree broadcast."""

import random
import sys
from collections import deque
from typing import Any

import pytest

from zmesh._core.store import object_transfer
from zmesh._core.store.bandwidth import MEMORY_S, BandwidthMeter
from zmesh._core.store.object_transfer import CHUNK_BYTES, Ask, Finished, Receiver, Server

S = b"source.."  # both the producer's node and the home node
OID = S + b"o" * 20
SMALL_AT_ONCE = object_transfer.WINDOW_BYTES_MIN // object_transfer.TRANSFER_BYTES_MIN


class Net:
    """Nodes with a Receiver each, one source with a Server; `lose` drops a part of all answers."""

    def __init__(self, receivers: int, chunks: int, *, lose: float = 0.0, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.lose = lose
        self.nbytes = chunks * CHUNK_BYTES - 7
        self.now = 0.0
        self.server = Server()
        self.names = [b"node%04d" % index for index in range(receivers)]
        self.effects: dict[bytes, list[Any]] = {name: [] for name in self.names}
        self.gone: dict[bytes, bool] = {}
        self.nodes = {
            name: Receiver(self.effects[name], reachable=lambda node: node not in self.gone) for name in self.names
        }
        self.here: dict[bytes, dict[int, bool]] = {name: {} for name in self.names}
        self.parked: dict[bytes, list[tuple[bytes, int]]] = {name: [] for name in self.names}
        self.ended: dict[bytes, str] = {}
        self.sent: dict[bytes, int] = {S: 0} | dict.fromkeys(self.names, 0)
        self.known, self.share = True, 9
        self.wire: deque[Any] = deque()
        self.most_asked = 0

    def start(self, name: bytes) -> None:
        self.nodes[name].start(OID, 1, self.nbytes, S, self.now)

    def run(self, steps: int = 100_000) -> None:
        for _ in range(steps):
            for name in self.names:
                if name not in self.gone:
                    self._carry_out(name)
            if self.wire:
                self.wire.popleft()()
            elif all(name in self.ended or name in self.gone for name in self.names):
                return
            else:
                self.now += 1.0
                if self.now > 300:
                    return
                for name in self.names:
                    if name not in self.gone:
                        self.nodes[name].poll(self.now)
                self.server.poll(self.now)

    def _carry_out(self, name: bytes) -> None:
        taken, self.effects[name][:] = self.effects[name][:], []
        for effect in taken:
            if isinstance(effect, Finished):
                self.ended[name] = effect.error
            elif isinstance(effect, Ask):
                self.wire.append(lambda effect=effect: self._asked(name, effect))
        for transfer in self.nodes[name].transfers.values():
            self.most_asked = max(self.most_asked, len(transfer.asked))

    def _asked(self, name: bytes, ask: Ask) -> None:
        if ask.node in self.gone or self.rng.random() < self.lose:
            return
        if ask.node != S:
            if name not in self.gone and ask.offset in self.here[ask.node]:
                self._send(ask.node, name, ask.offset)
            elif self.ended.get(ask.node) == "dropped":
                self.wire.append(lambda: self.nodes[name].refused(ask.node, OID, "gone", self.now))
            else:
                self.parked[ask.node].append((name, ask.offset))
            return
        parent = [] if ask.insist else self.server.ancestors(name, OID, self.now, chunks_per_host=self.share)
        if not self.known:
            self.wire.append(lambda: self.nodes[name].refused(S, OID, "", self.now))
        elif parent:
            self.wire.append(lambda: self.nodes[name].referred(S, OID, parent, self.now))
        else:
            self._send(S, name, ask.offset)

    def _send(self, source: bytes, name: bytes, offset: int) -> None:
        self.sent[source] += 1
        if self.rng.random() >= self.lose:
            self.wire.append(lambda: self._arrive(source, name, offset))

    def _arrive(self, source: bytes, name: bytes, offset: int) -> None:
        if name in self.gone or OID not in self.nodes[name].transfers:
            return
        self.here[name][offset] = True
        self.nodes[name].arrived(source, OID, offset, self.now)
        for child, wanted in [one for one in self.parked[name] if one[1] == offset]:
            self.parked[name].remove((child, wanted))
            self._send(name, child, wanted)

    def kill(self, name: bytes) -> None:
        self.gone[name] = True
        self.server.node_gone(name)
        for other in self.names:
            if other not in self.gone:
                self.nodes[other].node_gone(name, self.now)


def whole(net: Net, name: bytes) -> bool:
    return net.ended.get(name) == "" and len(net.here[name]) == -(-net.nbytes // CHUNK_BYTES)


def test_single_receiver_gets_each_chunk_once_and_limits_its_outstanding_requests() -> None:
    net = Net(1, 40)
    net.start(net.names[0])
    net.run()
    assert whole(net, net.names[0])
    assert net.sent[S] == 40
    assert object_transfer.WINDOW_BYTES_MIN < net.most_asked * CHUNK_BYTES <= object_transfer.WINDOW_BYTES_MAX


@pytest.mark.parametrize(
    ("gap_s", "window", "lanes"),
    [(0.1, 2, {0}), (0.001, 64, {0, 1, 2})],
)
def test_transfer_uses_a_large_window_and_several_connections_only_if_the_source_is_fast(gap_s, window, lanes):
    effects = []
    receiver = Receiver(effects, reachable=lambda node: True, lanes=3)
    receiver.start(OID, 1, 200 * CHUNK_BYTES, S, 0.0)
    for index in range(50):
        receiver.arrived(S, OID, index * CHUNK_BYTES, (index + 1) * gap_s)
    asks = [effect for effect in effects if isinstance(effect, Ask)]
    assert (len(asks) - 50, {ask.lane for ask in asks}) == (window, lanes)


@pytest.mark.parametrize("copies", [1, 2])
def test_no_host_sends_more_than_one_copy_in_a_chain_or_two_in_a_tree(copies) -> None:
    net = Net(7, 64)
    net.share = 9 if copies == 1 else 1
    for name in net.names:
        net.start(name)
    net.run()
    assert all(whole(net, name) for name in net.names)
    assert net.sent[S] == max(net.sent.values()) == copies * 64


@pytest.mark.parametrize("seed", range(10))
def test_broadcast_routes_around_dead_receivers(seed: int) -> None:
    net = Net(7, 16, seed=seed)
    for name in net.names:
        net.start(name)
    net.run(steps=net.rng.randrange(20, 300))
    dead = net.rng.sample(net.names, 3)
    for name in dead:
        net.kill(name)
    net.run()
    assert all(whole(net, name) for name in net.names if name not in dead)


@pytest.mark.parametrize("seed", range(5))
def test_lost_chunks_are_requested_again(seed: int) -> None:
    net = Net(3, 10, lose=0.2, seed=seed)
    for name in net.names:
        net.start(name)
    net.run()
    assert all(whole(net, name) for name in net.names)


def test_transfer_fails_with_a_reason_if_the_source_dies_or_lacks_the_object() -> None:
    net = Net(2, 10)
    net.start(net.names[0])
    net.run(steps=5)
    net.kill(S)
    net.start(net.names[1])
    net.run()
    assert all("gone" in net.ended[name] for name in net.names)
    net = Net(1, 10)
    net.known = False
    net.start(net.names[0])
    net.run()
    assert net.ended[net.names[0]] == "its node does not know it"


def test_receiver_falls_back_to_the_source_if_its_broadcast_parent_drops_the_object() -> None:
    net = Net(3, 4)
    for name in net.names[:2]:
        net.start(name)
    net.run(steps=200)
    for name in net.names[:2]:
        net.here[name].clear()
        net.ended[name] = "dropped"
    net.start(net.names[2])
    net.run()
    assert whole(net, net.names[2])


@pytest.mark.parametrize("seed", range(100))
def test_chunks_grow_with_the_measured_rate_and_cover_each_byte_once(seed):
    """The link speeds up while replies are lost, repeated and reordered."""
    rng, effects, pending, written, now = random.Random(seed), [], [], [], 0.0
    receiver, nbytes = Receiver(effects, reachable=lambda node: True), rng.randrange(40 << 20, 60 << 20)
    receiver.start(OID, 1, nbytes, S, now, first := rng.choice([32, 128]) << 10)
    rate = rng.choice([1e7, 1e9])
    while receiver.transfers:
        pending += [effect for effect in effects if isinstance(effect, Ask) and rng.random() < 0.99]
        effects.clear()
        if not pending or rng.random() < 0.002:
            receiver.reconnected(S, now)
            continue
        ask = pending[index := rng.randrange(min(8, len(pending)))]
        del pending[index : index + (rng.random() < 0.95)]
        if receiver.expected_bytes(OID, ask.offset) == ask.length:
            now, rate = now + ask.length / rate, rate * 1.2
            written.append((ask.offset, ask.offset + ask.length))
            receiver.arrived(S, OID, ask.offset, now)
    starts, ends = zip(*sorted(written), strict=True)
    assert (*starts, nbytes) == (0, *ends)
    assert max(end - start for start, end in written) > first


def test_stopping_a_transfer_starts_the_next_queued_one() -> None:
    effects: list[Any] = []
    receiver = Receiver(effects, reachable=lambda node: True)
    oids = [bytes([index]) * 28 for index in range(3)]
    for oid in oids:
        receiver.start(oid, 1, CHUNK_BYTES * 30, S, 0.0)
    asked = [effect.oid for effect in effects]
    assert asked == oids[:1]
    receiver.stop(oids[0], 1.0)
    receiver.stop(b"unknown" * 4, 1.0)
    assert [effect.oid for effect in effects if isinstance(effect, Ask)][-1] == oids[1]
    receiver.arrived(S, b"unknown" * 4, 0, 1.0)
    receiver.arrived(S, oids[1], 0, 1.0)
    receiver.arrived(S, oids[1], 0, 1.0)
    receiver.referred(b"stranger", oids[1], [S], 1.0)
    receiver.refused(b"stranger", oids[1], "", 1.0)
    assert oids[1] in receiver.transfers
    receiver.reconnected(S, 2.0)
    assert receiver.transfers[oids[1]].asked


def test_redirect_to_an_unknown_node_is_declined() -> None:
    effects: list[Any] = []
    receiver = Receiver(effects, reachable=lambda node: node == S)
    receiver.start(OID, 1, CHUNK_BYTES * 2, S, 0.0)
    receiver.referred(S, OID, [b"unknown."], 0.0)
    assert effects[-1].node == S
    assert effects[-1].insist


HOME = b"home...."
MOVED = HOME + bytes(20)  # produced on S, with another home node


def test_transfer_falls_back_to_the_owner_node_if_its_source_dies() -> None:
    effects: list[Any] = []
    members = {S: True, HOME: True}
    receiver = Receiver(effects, reachable=members.__contains__)
    receiver.start(MOVED, 1, CHUNK_BYTES * 2, S, 0.0)
    receiver.arrived(S, MOVED, 0, 0.0)
    del members[S]
    receiver.node_gone(S, 1.0)
    assert effects[-1] == Ask(HOME, MOVED, 1, CHUNK_BYTES, CHUNK_BYTES, True)
    receiver.arrived(HOME, MOVED, CHUNK_BYTES, 1.0)
    assert effects[-1] == Finished(MOVED, "")
    receiver.start(MOVED, 1, CHUNK_BYTES, S, 2.0)
    assert effects[-1].node == HOME
    receiver.refused(HOME, MOVED, "never heard of it", 2.0)
    assert effects[-1] == Finished(MOVED, object_transfer.GONE)


def test_transfer_fails_on_a_full_source_store_unless_the_owner_node_has_a_copy() -> None:
    effects: list[Any] = []
    receiver = Receiver(effects, reachable=lambda node: True)
    for home_has_it in (False, True):
        receiver.start(MOVED, 1, CHUNK_BYTES, S, 0.0)
        receiver.refused(S, MOVED, "its store is full", 1.0, full=True)
        if home_has_it:
            receiver.arrived(HOME, MOVED, 0, 2.0)
        else:
            receiver.refused(HOME, MOVED, "never heard of it", 2.0)
    ends = [effect for effect in effects if isinstance(effect, Finished)]
    assert ends == [Finished(MOVED, "its store is full", full=True), Finished(MOVED, "")]


def test_queued_transfer_falls_back_to_the_owners_node_when_its_source_leaves() -> None:
    effects: list[Any] = []
    members = {S: True, HOME: True}
    receiver = Receiver(effects, reachable=members.__contains__)
    oids = [HOME + bytes([index]) * 20 for index in range(SMALL_AT_ONCE + 1)]
    for oid in oids:
        receiver.start(oid, 1, 1000, S, 0.0)
    del members[S]
    receiver.node_gone(S, 1.0)
    assert [ask.oid for ask in effects if ask.node == HOME] == oids[:-1]
    for oid in oids:
        receiver.arrived(HOME, oid, 0, 1.0)
    assert [ask.oid for ask in effects if isinstance(ask, Ask) and ask.node == HOME] == oids
    assert not receiver.transfers


def test_broadcast_tree_expires_when_its_object_is_no_longer_requested() -> None:
    server = Server()
    chain = [server.ancestors(name, OID, 0.0, chunks_per_host=9) for name in (b"a", b"b", b"c")]
    assert chain == [[], [b"a"], [b"b", b"a"]]
    server.poll(object_transfer.FORGET_S + 1)
    assert server.ancestors(b"c", OID, 100.0, chunks_per_host=9) == []


def start_small_objects(count):
    effects = []
    receiver = Receiver(effects, reachable=lambda node: True)
    oids = [S + index.to_bytes(20) for index in range(count)]
    for oid in oids:
        receiver.start(oid, 1, 10_000, S, 0.0)
    return receiver, effects, oids


def lines_executed_to_fetch(count):
    lines = 0

    def trace(frame, event, arg):
        nonlocal lines
        lines += 1
        assert lines < 1000 * count
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        receiver, effects, oids = start_small_objects(count)
        for oid in oids:
            receiver.arrived(S, oid, 0, 0.0)
    finally:
        sys.settrace(previous)
    assert [effect for effect in effects if isinstance(effect, Finished)] == [Finished(oid, "") for oid in oids]
    return lines


def test_the_work_to_fetch_objects_is_linear_in_their_number():
    assert lines_executed_to_fetch(2000) < 4.2 * lines_executed_to_fetch(500)


def test_many_small_objects_are_requested_in_one_round_trip():
    _, effects, oids = start_small_objects(1000)
    assert [ask.oid for ask in effects] == oids[:SMALL_AT_ONCE]


def test_chunk_requests_are_not_resent_while_earlier_chunks_keep_arriving_over_a_slow_link():
    receiver, effects, oids = start_small_objects(300)
    for second, oid in enumerate(oids, 1):
        receiver.arrived(S, oid, 0, second)
        receiver.poll(second)
    assert [ask.oid for ask in effects if isinstance(ask, Ask)] == oids


def test_lost_chunk_request_is_resent_even_while_later_chunks_keep_arriving():
    receiver, effects, (lost, *others) = start_small_objects(300)
    for second, oid in enumerate(others[:200], 1):
        receiver.arrived(S, oid, 0, second)
        receiver.poll(second)
    assert sum(isinstance(ask, Ask) and ask.oid == lost for ask in effects) == 2


def test_objects_of_one_size_arrive_in_order_and_a_small_one_does_not_wait_for_them():
    effects = []
    receiver = Receiver(effects, reachable=lambda node: True)
    for index, nbytes in enumerate([50 * CHUNK_BYTES, 50 * CHUNK_BYTES, 1000]):
        receiver.start(S + index.to_bytes(20), 1, nbytes, S, 0.0)
    assert [ask.oid[-1] for ask in effects] == [0, 2]


@pytest.mark.parametrize(("wire_bytes", "rate"), [(None, CHUNK_BYTES), (CHUNK_BYTES // 4, CHUNK_BYTES // 4)])
def test_bandwidth_is_measured_in_bytes_on_the_wire(wire_bytes, rate):
    effects = []
    receiver = Receiver(effects, reachable=lambda node: True)
    receiver.start(OID, 1, 8 * CHUNK_BYTES, S, 100.0)
    for index in range(8):
        receiver.arrived(S, OID, index * CHUNK_BYTES, 101.0 + index, wire_bytes)
    assert [effect.rate for effect in effects if isinstance(effect, object_transfer.Measured)] == [rate]


def test_a_lower_bandwidth_is_believed_only_when_the_higher_one_is_old():
    meter = BandwidthMeter()
    for start_s, rate, expected in [(0, 8e6, 8e6), (10, 1e6, 8e6), (20, 9e6, 8e6), (20 + MEMORY_S + 1, 1e6, 1e6)]:
        meter.begin(start_s)
        meter.received(int(rate), start_s + 1)
        assert meter.rate == expected
