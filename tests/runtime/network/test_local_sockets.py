"""Sockets within a host: which side connects, and what happens to messages for a closed peer."""

import pathlib
import select
from collections.abc import Iterator

import pytest
import zmq

from zmesh._runtime.network.local_sockets import SOME_FRAMES, ClientSockets
from zmesh._wire.ids import node_peer

N = b"n" * 8
A, B = N + b"peer..aa", N + b"peer..bb"


class Pair:
    """The sockets of two processes, without a node."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.sides = {me: ClientSockets(node_peer(N), lambda peer: str(directory / peer.hex())) for me in (A, B)}
        for me, side in self.sides.items():
            side.open(me)
            side.listen()

    def receive(self, me: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Wait for `count` frames, and return them as (sender, frame)."""
        frames: list[tuple[bytes, bytes]] = []
        side = self.sides[me]
        poll = select.poll()
        for fd in side.descriptors():
            poll.register(fd, select.POLLIN)
        for _ in range(6_000):  # a minute
            side.drain(lambda peer, frame: frames.append((peer, frame)))
            if len(frames) >= count:
                break
            poll.poll(10)
        return frames


@pytest.fixture
def pair(tmp_path: pathlib.Path) -> Iterator[Pair]:
    pair = Pair(tmp_path)
    yield pair
    for side in pair.sides.values():
        side.close(0)


def test_accepting_side_reuses_the_inbound_connection(pair: Pair) -> None:
    a, b = pair.sides[A], pair.sides[B]
    a.connect(B)
    a.send(B, b"one")
    assert pair.receive(B, 1) == [(A, b"one")]
    before = len(b.descriptors())
    b.connect(A)
    assert len(b.descriptors()) == before, "a second connection could overtake the first"
    for i in range(20):
        b.send(A, b"%d" % i)
    assert pair.receive(A, 20) == [(B, b"%d" % i) for i in range(20)]


def test_peers_that_connect_to_each_other_simultaneously_each_use_their_own_connection(pair: Pair) -> None:
    a, b = pair.sides[A], pair.sides[B]
    a.connect(B)
    b.connect(A)
    a.send(B, b"one")
    b.send(A, b"two")
    assert pair.receive(B, 1) == [(A, b"one")]
    assert pair.receive(A, 1) == [(B, b"two")]
    b.send(A, b"three")
    assert pair.receive(A, 1) == [(B, b"three")]


def test_frames_left_by_a_partial_read_are_delivered_by_later_reads(pair: Pair) -> None:
    a, b = pair.sides[A], pair.sides[B]
    a.connect(B)
    a.send(B, b"first")
    pair.receive(B, 1)
    for i in range(SOME_FRAMES + 1):
        a.send(B, b"%d" % i)
    poll = select.poll()
    poll.register(b.descriptors()[-1], select.POLLIN)
    frames: list[bytes] = []
    reads = 0
    while len(frames) <= SOME_FRAMES:
        assert b.touched or poll.poll(60_000), "an edge was swallowed"
        before = len(frames)
        b.take_some(lambda peer, frame: frames.append(frame), of_all=not b.touched)
        assert len(frames) - before <= SOME_FRAMES
        reads += 1
    assert reads > 1
    assert frames == [b"%d" % i for i in range(SOME_FRAMES + 1)]


def test_message_to_a_closed_peer_is_dropped_silently(pair: Pair) -> None:
    a, b = pair.sides[A], pair.sides[B]
    a.connect(B)
    a.send(B, b"one")
    pair.receive(B, 1)
    b.close(0)
    for _ in range(50):
        a.send(B, b"lost")
        pair.receive(A, 0)
        select.select([], [], [], 0.002)
    del pair.sides[B]


def test_message_forwarded_through_a_closed_node_is_dropped_silently(tmp_path: pathlib.Path) -> None:
    context = zmq.Context()
    node = context.socket(zmq.ROUTER)
    node.bind(f"ipc://{tmp_path}/{node_peer(N).hex()}")
    a = ClientSockets(node_peer(N), lambda peer: str(tmp_path / peer.hex()))
    a.open(A)
    remote = b"m" * 8 + b"peer..cc"
    a.send(remote, b"one")
    assert node.recv_multipart() == [A, remote, b"one"]
    context.destroy(0)
    for _ in range(50):
        a.send(remote, b"lost")
        a.drain(lambda peer, frame: None)
        select.select([], [], [], 0.002)
    a.close(0)
