"""Frames arrive once and in order, whichever way they take and whatever happens to the lane."""

import contextlib
import random
import socket

import pytest

from zmesh._runtime.share import lanes
from zmesh._runtime.share.export.leases import Leases
from zmesh._runtime.share.protocol import LEASE_S


class End:
    def __init__(self, host):
        self.messages, self.sent, self.received, self.node_bytes = [], [], [], 0
        self.lanes = lanes.Lanes(lambda node, frame: self.messages.append(frame), host, lambda node: True)

    def send(self, frame):
        self.sent.append(frame)
        self.lanes.send(b"peer", frame)

    def take_messages(self, other, count=None):
        for frame in other.messages[:count]:
            self.node_bytes += len(frame)
            self.received += self.lanes.receive(b"peer", frame)
        del other.messages[:count]

    def turn(self, seconds=0.0):
        self.lanes.now += seconds
        self.lanes.poll()
        self.received += self.lanes.read(b"peer")


@pytest.fixture
def ends():
    pair = End("127.0.0.1"), End("")
    yield pair
    for end in pair:
        end.lanes.send(b"peer", b"")


def settle(ends):
    for _ in range(100_000):
        for end, other in ends, ends[::-1]:
            end.take_messages(other), end.turn(0.001)
        if [len(end.received) for end in ends] == [len(end.sent) for end in ends[::-1]]:
            break
    assert [end.received for end in ends] == [end.sent for end in ends[::-1]]


def test_a_large_transfer_leaves_the_nodes_out(ends):
    for _ in range(200):
        ends[1].send(b"\x90" + bytes(100_000)), settle(ends)
    assert ends[0].node_bytes < 2 * lanes.OFFER_BYTES


def test_a_frame_can_be_kept_behind_the_messages_of_the_node(ends):
    test_a_large_transfer_leaves_the_nodes_out(ends)
    ends[0].lanes.follow_messages(b"peer"), ends[0].send(b"\x90first"), ends[0].send(b"\x90second")
    for _ in range(20):
        ends[0].turn(), ends[1].turn()
    assert not ends[1].received
    settle(ends)


@pytest.mark.parametrize("seed", range(10))
def test_faults_lose_and_repeat_nothing(ends, seed, monkeypatch):
    monkeypatch.setattr(lanes, "OFFER_BYTES", 1000)
    rng = random.Random(seed)
    for _ in range(1500):
        end, other = rng.sample(ends, 2)
        step, lane = rng.random(), end.lanes._lanes.get(b"peer")
        if step < 0.25:
            end.send(b"\x90" + rng.randbytes(rng.choices([9, 200_000, 3 << 20], [80, 19, 1])[0]))
        elif step < 0.5:
            end.take_messages(other, rng.randrange(5))
        elif step < 0.993 or lane is None:
            end.turn(0.001)
        elif step < 0.995:
            end.turn(lanes.STALL_S)
        else:
            with contextlib.suppress(OSError):
                lane.link.shutdown(socket.SHUT_RDWR) if step < 0.998 else lane.link.send(rng.randbytes(50))
    settle(ends)


def test_a_publication_waits_for_the_hosts_that_may_have_a_cache():
    sent = []
    leases = Leases(lambda node, message: sent.append((node, *message[:2])))
    leases.renew(b"idle", -LEASE_S), leases.renew(b"reader", 0.0), leases.renew(b"writer", 0.0)
    leases.publish(b"writer", 7, 0.1), leases.poll(0.2)
    assert sent == [(b"reader", "outdate", 1)]
    leases.renew(b"reader", 0.3), leases.confirmed(b"reader", 1), leases.poll(0.3)
    leases.publish(b"writer", 8, 0.4), leases.poll(0.5)
    assert sent[1:] == [(b"writer", "reply", 7), (b"reader", "outdate", 2)]
    assert leases.poll(0.4 + LEASE_S) is None
    assert sent[3:] == [(b"writer", "reply", 8)]
