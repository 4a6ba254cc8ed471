"""Sockets between hosts: authentication, delivery and connection events."""

import contextlib
import secrets
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest
import zmq

from tests.relay import Relay
from tests.runtime.network.support import A, B, C, Peer, drain_for, new_keys, until
from zmesh._runtime.network import link_frames as parcels
from zmesh._runtime.network import mesh_sockets, tcp
from zmesh._runtime.network.bulk import Bulk
from zmesh._runtime.network.curve import CurveKeys, check_library, secure_client
from zmesh._runtime.network.local_sockets import new_context
from zmesh._runtime.network.mesh_sockets import MeshSockets
from zmesh.exceptions import ConfigError


@pytest.fixture
def peers() -> Iterator[Callable[..., Peer]]:
    created: list[Peer] = []

    def make(*args: Any) -> Peer:
        created.append(Peer(*args))
        return created[-1]

    yield make
    for peer in created:
        peer.close()


def test_data_frames_and_acks_and_gossip_messages_all_arrive_unchanged(peers: Any) -> None:
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    a.sockets.add_member(B, b.address, b.key.id)
    a.sockets.post(B, 1, 7, 3, True, A + b"client.." + B + b"worker..", b"frame")  # not connected yet: lost
    until(lambda: a.events_of("up"), a, b)
    a.sockets.post(B, 1, 8, 3, True, A + b"client.." + B + b"worker..", b"frame")
    a.sockets.post_ack(B, 1, 9, True)
    a.sockets.send_gossip(B, b.address, b"gossip")
    until(lambda: len(b.events) == 3, a, b)
    assert b.events == [
        ("parcel", A, (1, 8, 3, True, A + b"client..", B + b"worker..", b"frame")),
        ("ack", A, 1, 9, True),
        ("gossip", A, b"gossip"),
    ]


def test_unread_burst_is_not_dropped(peers: Any) -> None:
    """The link's window already bounds the data in flight, and a dropped parcel would wait for retransmission."""
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    a.sockets.add_member(B, b.address, keys.id)
    until(lambda: a.sockets.post(B, 0, 1, 0, False, A + bytes(8) + B + bytes(8), b""), a, b)
    ids, frame = A + bytes(8) + B + bytes(8), bytes(200)
    assert all(a.sockets.post(B, 0, number, 0, False, ids, frame) for number in range(2, 40_000))


def test_published_gossip_reaches_subscribers(peers: Any) -> None:
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    b.sockets.subscribe(A, a.address)

    def is_delivered() -> bool:
        a.sockets.publish(b"news")
        return bool(b.events_of("gossip"))

    until(is_delivered, a, b)
    assert b.events_of("gossip")[0] == ("gossip", A, b"news")


def test_gossip_that_arrives_before_the_handshake_event_is_still_read(peers: Any) -> None:
    """The descriptor of a subscription with an unread message never becomes readable again."""
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    b.sockets.subscribe(A, a.address)
    b.drain()
    subscription = b.sockets._publishers[A]

    def arrived() -> bool:
        a.sockets.publish(b"news")
        return bool(subscription.socket.poll(0) and subscription.monitor.poll(0))

    until(arrived, a)
    b.sockets.ready(subscription.monitor.getsockopt(zmq.FD))
    while b.sockets.is_touched:
        b.sockets.drain()
    assert b.events_of("gossip")


def test_gossip_to_a_seed_waits_for_the_connection(peers: Any) -> None:
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    a.sockets.send_gossip(b"", b.address, b"join")
    until(lambda: b.events_of("gossip"), a, b)
    assert b.events_of("gossip") == [("gossip", A, b"join")]


def test_gossip_to_an_address_does_not_disturb_an_existing_link_to_that_address(peers: Any) -> None:
    """A dead member is redialled, and a restarted node may be at its address: it must not lose its connection."""
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    a.sockets.add_member(B, b.address, b.key.id)
    a.sockets.post_ack(B, 1, 1, False)
    until(lambda: a.events_of("up"), a, b)
    a.sockets.send_gossip(C, b.address, b"are you back?")
    until(lambda: b.events_of("gossip"), a, b)
    assert b.events_of("gossip") == [("gossip", A, b"are you back?")]
    a.sockets.post_ack(B, 1, 2, False)
    until(lambda: ("ack", A, 1, 2, False) in b.events, a, b)
    assert not a.events_of("down")


def test_number_of_seed_connections_is_limited(peers: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_sockets, "SEEDS_MAX", 2)
    a = peers(A, new_keys())
    addresses = [("127.0.0.1", 1), ("127.0.0.1", 2), ("127.0.0.1", 3)]
    for address in addresses:
        a.sockets.send_gossip(b"", address, b"join")
    assert a.sockets.seed_state(addresses[:1]) == "not dialled"
    assert a.sockets.seed_state(addresses[2:]) != "not dialled"


def test_lost_connection_and_refused_reconnect_are_reported(peers: Any) -> None:
    keys = new_keys()
    a, b = peers(A, keys), Peer(B, keys)
    a.sockets.add_member(B, b.address, b.key.id)
    a.sockets.post_ack(B, 0, 0, False)
    until(lambda: a.events_of("up"), a, b)
    b.close()
    until(lambda: ("down", B, True) in a.events, a)
    assert ("down", B, False) in a.events


@pytest.mark.parametrize("wrong", ["client", "server"])
def test_messages_sent_with_the_wrong_key_are_not_delivered(peers: Any, wrong: str) -> None:
    right, other = new_keys("right"), new_keys("other")
    mixed = CurveKeys(
        "mixed",
        (other if wrong == "server" else right).server_public,
        right.server_secret,
        (other if wrong == "client" else right).client_public,
        (other if wrong == "client" else right).client_secret,
    )
    a, b = peers(A, mixed), peers(B, right)
    a.sockets.send_gossip(b"", b.address, b"let me in")
    b.sockets.subscribe(A, a.address)
    drain_for(a, b, seconds=0.7)
    assert not b.events
    if wrong == "client":
        assert b.authenticator.denied


def test_messages_are_rejected_without_a_zap_handler(peers: Any) -> None:
    """libzmq accepts every connection if there is no ZAP handler, so each frame's User-Id must be checked."""
    right, other = new_keys("right"), new_keys("other")
    b = peers(B, right)
    b.authenticator.close()
    b.authenticator.serve = b.authenticator.fileno = lambda: False
    a = peers(A, CurveKeys("mixed", right.server_public, right.server_secret, other.client_public, other.client_secret))
    a.sockets.send_gossip(b"", b.address, b"let me in")
    until(lambda: b.authenticator.denied, a, b)  # it is refused frame by frame
    drain_for(a, b)
    assert not b.events


def test_retired_key_is_rejected_on_an_existing_connection(peers: Any) -> None:
    old, new = new_keys("old"), new_keys("new")
    a, b = peers(A, old), peers(B, old, [old, new])
    a.sockets.send_gossip(b"", b.address, b"before")
    until(lambda: b.events_of("gossip"), a, b)
    b.authenticator.accept([new])
    a.sockets.send_gossip(b"", b.address, b"after")
    drain_for(a, b)
    assert b.events_of("gossip") == [("gossip", A, b"before")]


def test_key_rotation_does_not_change_the_ports_of_a_node(peers: Any) -> None:
    old, new = new_keys("old"), new_keys("new")
    a, b = peers(A, old, [old, new]), peers(B, old, [old, new])
    a.sockets.add_member(B, b.address, b.key.id)
    a.sockets.send_gossip(B, b.address, b"1")
    until(lambda: b.events_of("gossip"), a, b)
    for peer in (a, b):
        peer.sockets.set_keys([new, old])
    b.sockets.rekey(new)
    a.sockets.add_member(B, b.address, new.id)
    until(lambda: len(a.events_of("up")) == 2, a, b)
    a.sockets.send_gossip(B, b.address, b"2")
    until(lambda: len(b.events_of("gossip")) == 2, a, b)


def test_port_in_use_error_names_the_port(peers: Any) -> None:
    a = peers(A, new_keys())
    with pytest.raises(ConfigError, match=f"port {a.port} is in use"):
        MeshSockets(a.context, a.authenticator, B, "127.0.0.1", a.port, [new_keys()], a.sockets._handlers)


# Invalid input.


def greeting(mechanism: bytes) -> bytes:
    """Return a ZMTP 3.1 greeting. Source: RFC 37."""
    return b"\xff" + bytes(8) + b"\x7f" + b"\x03\x01" + mechanism.ljust(20, b"\0") + b"\x00" + bytes(31)


@pytest.mark.parametrize("port", [0, 1])
@pytest.mark.parametrize(
    "data",
    [
        secrets.token_bytes(4096),
        b"GET / HTTP/1.1\r\nHost: zmesh\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500),
        greeting(b"NULL") + b"\x04\x19\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER",
        greeting(b"PLAIN") + b"\x04\x0d\x05HELLO\x03bob\x02pw",
        greeting(b"CURVE") + b"\x06" + struct.pack(">Q", 1 << 32) + bytes(1 << 16),
        greeting(b"CURVE") + b"\x04\xff" + bytes(255),
    ],
    ids=["random", "http", "tls", "null", "plain", "4 GiB frame", "garbage hello"],
)
def test_invalid_handshake_is_disconnected_and_members_can_still_connect(peers: Any, data: bytes, port: int) -> None:
    keys = new_keys()
    b = peers(B, keys)
    with socket.create_connection(("127.0.0.1", b.port + port)) as stranger:
        stranger.sendall(data)
        stranger.settimeout(0.01)
        closed = False

        def cut() -> bool:
            nonlocal closed
            try:
                while True:
                    if not stranger.recv(65536):
                        closed = True
                        break
            except TimeoutError:
                pass
            except OSError:
                closed = True
            return closed

        until(cut, b, seconds=2 * tcp.HANDSHAKE_MS / 1000)
    a = peers(A, keys)
    a.sockets.send_gossip(b"", b.address, b"hello")
    until(lambda: b.events_of("gossip"), a, b)
    assert b.events == [("gossip", A, b"hello")]


@pytest.mark.slow
def test_a_thousand_half_open_connections_do_not_keep_members_out(peers: Any) -> None:
    keys = new_keys()
    b = peers(B, keys)
    strangers = []
    try:
        for index in range(1000):
            strangers.append(socket.create_connection(("127.0.0.1", b.port)))
            strangers[-1].sendall(greeting(b"CURVE")[: index % 64])
            if index % 100 == 0:
                b.drain()
        a = peers(A, keys)
        a.sockets.send_gossip(b"", b.address, b"hello")
        until(lambda: b.events_of("gossip"), a, b, seconds=5.0)
    finally:
        for stranger in strangers:
            stranger.close()


def raw_dealer(context: Any, keys: CurveKeys, identity: bytes, address: tuple[str, int]) -> Any:
    dealer = context.socket(zmq.DEALER)
    dealer.linger = 0
    dealer.routing_id = identity
    secure_client(dealer, keys)
    dealer.connect(tcp.endpoint(*address))
    return dealer


@pytest.mark.parametrize(
    "frames",
    [
        [b""],
        [b"", b""],
        [b"X", b"frame"],
        [b"P"],
        [b"P" * 54, b"short"],
        [b"W"],
        [b"W", b"gossip", b"more"],
        [parcels._HEADER.pack(b"A", 0, 1, 0, False), b"more"],
        [b"x"] * 1000,
        [parcels._HEADER.pack(b"P", 0, 1, 0, False) + bytes(32), b"from nobody"],
        [parcels._HEADER.pack(b"P", 0, 1, 0, False) + C + bytes(8) + B + bytes(8), b"in the name of another"],
    ],
    ids=lambda frames: f"{len(frames)} frames of {len(frames[0])}",
)
def test_malformed_message_from_a_member_is_dropped(peers: Any, frames: list[bytes]) -> None:
    keys = new_keys()
    b = peers(B, keys)
    context = new_context()
    dealer = raw_dealer(context, keys, mesh_sockets.ROUTING_ID + A, b.address)
    dealer.send_multipart(frames)
    dealer.send_multipart([b"W", b"sense"])
    until(lambda: b.events_of("gossip"), b)
    assert b.events_of("gossip") == [("gossip", A, b"sense")]
    assert not b.events_of("parcel")
    dealer.close()
    context.term()


def test_messages_from_a_remote_client_with_a_spoofed_node_id_are_ignored(peers: Any) -> None:
    keys = new_keys()
    b = peers(B, keys)
    context = new_context()
    dealer = raw_dealer(context, keys, mesh_sockets.GUEST_ID + A, b.address)
    head = parcels.parcel_header(0, 1, 0, False, C + bytes(8) + B + bytes(8))
    dealer.send_multipart([parcels.envelope(C, B), head, b"frame"])
    dealer.send_multipart([parcels.envelope(A, B), head, b"frame"])
    until(lambda: len(b.events_of("invalid")) == 2, b)
    assert not b.events_of("parcel")
    dealer.close()
    context.term()


def test_oversized_frame_closes_the_connection_and_the_next_frame_is_delivered(peers: Any) -> None:
    keys = new_keys()
    b = peers(B, keys)
    context = new_context()
    dealer = raw_dealer(context, keys, mesh_sockets.ROUTING_ID + A, b.address)
    dealer.send_multipart([b"W", bytes(mesh_sockets.CONTROL_BYTES_MAX + 1)])
    drain_for(b)
    again = raw_dealer(context, keys, mesh_sockets.ROUTING_ID + C, b.address)
    again.send_multipart([b"W", b"sense"])
    until(lambda: b.events_of("gossip"), b)
    assert b.events_of("gossip") == [("gossip", C, b"sense")]
    dealer.close()
    again.close()
    context.term()


def test_messages_replayed_from_a_recorded_connection_are_not_delivered(peers: Any) -> None:
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    with Relay("127.0.0.1", b.port) as relay:
        relay.record()
        a.sockets.send_gossip(b"", ("127.0.0.1", relay.port), b"once")
        until(lambda: b.events_of("gossip"), a, b)
        (recorded,) = relay.recorded()
        assert len(recorded) > 300
        replay = threading.Thread(target=relay.replay, args=(recorded,), kwargs={"wait_s": 0.5})
        replay.start()
        drain_for(b, seconds=0.7)
        replay.join()
    assert b.events_of("gossip") == [("gossip", A, b"once")]


def test_flipped_bit_closes_the_connection_and_reconnecting_works(peers: Any) -> None:
    keys = new_keys()
    a, b = peers(A, keys), peers(B, keys)
    with Relay("127.0.0.1", b.port) as relay:
        address = ("127.0.0.1", relay.port)
        a.sockets.send_gossip(b"", address, b"before")
        until(lambda: b.events_of("gossip"), a, b)
        relay.flip_bit("up")
        a.sockets.send_gossip(b"", address, b"x" * 500)
        drain_for(a, b)
        assert all(frame in (b"before", b"x" * 500) for _, _, frame in b.events_of("gossip")), "nothing arrives changed"

        def is_delivered() -> bool:
            a.sockets.send_gossip(b"", address, b"after")
            return ("gossip", A, b"after") in b.events

        until(is_delivered, a, b)
        assert relay.flips == 1


def test_an_old_libzmq_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    check_library()
    monkeypatch.setattr(zmq, "zmq_version_info", lambda: (4, 3, 4))
    with pytest.raises(ConfigError, match=r"needs libzmq 4\.3\.5"):
        check_library()
    monkeypatch.undo()
    monkeypatch.setattr(zmq, "has", lambda feature: False)
    with pytest.raises(ConfigError, match="without it"):
        check_library()


def test_new_connection_with_the_same_zmq_routing_id_replaces_the_old_connection(peers: Any) -> None:
    """This requires the mesh's key. Parcels are numbered, so none is delivered twice; see reliable_link.py."""
    keys = new_keys()
    b = peers(B, keys)
    context = new_context()
    first = raw_dealer(context, keys, mesh_sockets.ROUTING_ID + A, b.address)
    first.send_multipart([b"W", b"1"])
    until(lambda: b.events_of("gossip"), b)
    second = raw_dealer(context, keys, mesh_sockets.ROUTING_ID + A, b.address)
    second.send_multipart([b"W", b"2"])
    until(lambda: len(b.events_of("gossip")) == 2, b)
    assert b.events_of("gossip") == [("gossip", A, b"1"), ("gossip", A, b"2")]
    first.close()
    second.close()
    context.term()


def test_second_connection_from_a_node_does_not_block_messages_on_the_first(peers: Any) -> None:
    """On a lossy network, messages on a node's old connection can arrive after it has reconnected."""
    keys = new_keys()
    old, new, b = peers(A, keys), peers(A, keys), peers(B, keys)
    for sockets, frame in ((old.sockets, b"1"), (new.sockets, b"2"), (old.sockets, b"3")):
        sockets.add_member(B, b.address, b.key.id)
        sockets.send_gossip(B, b.address, frame)
        until(lambda frame=frame: ("gossip", A, frame) in b.events, old, new, b)  # type: ignore[misc]


def outlive_broken_connections() -> None:
    """Break connections whose input libzmq has paused. Runs in a subprocess, because a failure aborts it."""
    keys = new_keys()
    b = Peer(B, keys)
    bulk = Bulk(B, "127.0.0.1", b.port + 2, [keys], Mock())
    context = new_context()
    full = raw_dealer(context, keys, mesh_sockets.ROUTING_ID + C, b.address)
    full.send_multipart([b"W", b"once"])
    until(lambda: b.events_of("gossip"), b)
    # Two connections share a routing ID. The first is no longer read, but keeps sending.
    taken_over = []
    for port in (b.port, b.port + 2):
        for _ in range(2):
            taken_over.append(raw_dealer(context, keys, mesh_sockets.ROUTING_ID + A, ("127.0.0.1", port)))
            taken_over[-1].send_multipart([b"W", b"mine"])
            drain_for(b)
        taken_over[-2].send_multipart([b"W", b"still mine"])
    # Another sends more than libzmq's default queue holds, while the node is not reading.
    for _ in range(5000):
        full.send_multipart([b"W", b"again"])
    time.sleep(1.0)
    for dealer in (full, *taken_over):
        dealer.close()
    until(lambda: len(b.events_of("gossip")) > 5000, b)
    # With ZeroMQ's heartbeats enabled, the second one from now would abort the process.
    router = tcp.tune(context.socket(zmq.ROUTER), "127.0.0.1", 1000)
    assert router.getsockopt(zmq.HEARTBEAT_IVL) == 0
    router.close()
    bulk.close()


@pytest.mark.slow
def test_node_survives_connections_that_break_while_their_input_is_paused() -> None:
    code = "from tests.runtime.network.test_mesh_sockets import outlive_broken_connections as outlive; outlive()"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_handshake_timeout_is_not_reported_as_a_wrong_key(peers, monkeypatch):
    for module in (tcp, mesh_sockets):
        monkeypatch.setattr(module, "HANDSHAKE_MS", 1000)
    a, accepted = peers(A, new_keys()), []
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as stack:
        seed = server.getsockname()
        server.setblocking(False)

        def was_dialled_often():
            with contextlib.suppress(BlockingIOError):
                accepted.append(stack.enter_context(server.accept()[0]))
            return len(accepted) > mesh_sockets.REJECTIONS_MAX

        a.sockets.send_gossip(b"", seed, b"join")
        until(was_dialled_often, a)
        assert not a.sockets.is_rejected([seed])
        assert a.sockets.seed_is_connected()
        assert a.sockets.seed_state([seed]) == mesh_sockets.NO_HANDSHAKE


def test_node_does_not_wait_for_a_seed_node_with_a_different_key(peers):
    a, b = peers(A, new_keys()), peers(B, new_keys())
    a.sockets.send_gossip(b"", b.address, b"join")
    until(lambda: a.sockets.is_rejected([b.address]), a, b)
    assert not a.sockets.seed_is_connected()
    assert a.sockets.seed_state([b.address]) == mesh_sockets.OTHER_KEY


def test_members_reconnect_if_the_old_key_is_retired_before_they_announce_the_new_one(peers):
    old, new = new_keys("old"), new_keys("new")
    a, b = peers(A, old), peers(B, old)
    a.sockets.add_member(B, b.address, old.id)
    a.sockets.send_gossip(B, b.address, b"hello")
    until(lambda: a.events_of("up"), a, b)
    for peer in (a, b):
        peer.authenticator.accept([new])
        peer.sockets.set_keys([new])
    drain_for(a, b)
    b.sockets.rekey(new)
    until(lambda: len(a.events_of("up")) == 2, a, b)


@pytest.mark.parametrize("keeps_old_key", [False, True])
def test_member_with_a_new_key_becomes_reachable_once_that_key_is_installed_locally(peers, keeps_old_key):
    old, new = new_keys("old"), new_keys("new")
    a, b = peers(A, old), peers(B, new)
    a.sockets.add_member(B, b.address, new.id)
    a.sockets.subscribe(B, b.address)
    a.sockets.send_gossip(B, b.address, b"hello")
    drain_for(a, b)
    assert not a.events_of("up")
    a.sockets.set_keys([new, old] if keeps_old_key else [new])
    until(lambda: a.events_of("up"), a, b)
    until(lambda: b.sockets.publish(b"heartbeat") or a.events_of("gossip"), a, b)


@pytest.mark.parametrize("is_overdue", [False, True])
def test_a_slow_first_handshake_is_awaited_for_a_while_without_further_connections(peers, monkeypatch, is_overdue):
    keys = new_keys()
    a = peers(A, keys)
    a.sockets.relay_for = Mock(return_value=b"")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        a.sockets.add_member(B, silent.getsockname(), keys.id)
        a.sockets.redial(B)
        first = a.sockets._nodes[B]
        until(lambda: first.accepted_s is not None, a)
        monkeypatch.setattr(mesh_sockets, "HANDSHAKE_MS", 0 if is_overdue else 10**9)
        assert not a.sockets.send(B, b"frame")
        a.sockets.redial(B)
        assert a.sockets.relay_for.called == (a.sockets._nodes[B] is not first) == is_overdue
