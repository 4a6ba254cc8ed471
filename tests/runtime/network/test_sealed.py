"""Chunks on the AES-GCM connection arrive intact, and whatever goes wrong there costs only the return to CURVE."""

import errno
import itertools
import os
import random
import secrets
from unittest.mock import Mock

import pytest
import zmq

from tests.relay import Relay
from tests.runtime.network.bulk_harness import Side, run_until
from tests.runtime.network.support import new_keys
from tests.until import until
from zmesh._core.store import object_transfer
from zmesh._core.store.object_transfer import CHUNK_BYTES, Ask
from zmesh._runtime.network import bulk_frames, sealed, sealed_links
from zmesh._runtime.network.sealed import Seal, SealedLink, SealedServer, TamperedError
from zmesh._system import linux

MARK = b"a secret that must never be on the wire"


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setattr(sealed_links, "AFTER_BYTES", 0)
    monkeypatch.setattr(sealed_links, "RATE_MIN", 0)
    monkeypatch.setattr(object_transfer, "LANES_ABOVE_BYTES", 1 << 40)
    keys = new_keys()
    source, receiver = Side(b"a", keys), Side(b"b", keys)
    source.add_member(receiver)
    receiver.add_member(source)
    yield source, receiver
    source.close()
    receiver.close()


def transfer(pair, data):
    source, receiver = pair
    oid, segment = secrets.token_bytes(28), len(receiver.finished) + 100_000
    source.offer(data, segment)
    receiver.fetch(source, len(data), oid, segment)
    run_until(list(pair), lambda: receiver.finished and receiver.finished[-1].oid == oid)
    assert receiver.finished[-1].error == ""
    assert receiver.bytes_of(oid) == data


def connection(pair):
    return pair[1].bulk._bulk_receiver._sealed.links.get((pair[0].me, 0))


def connect(pair):
    transfer(pair, b"x")
    until(lambda: connection(pair) and connection(pair).dialled.connected)
    return connection(pair)


def redirect(monkeypatch, port_of):
    def link(context, host, grant, buffer):
        kind, port, key, token = bulk_frames.GRANT_FRAME.unpack(grant)
        return SealedLink(context, host, bulk_frames.GRANT_FRAME.pack(kind, port_of(port), key, token), buffer)

    monkeypatch.setattr(sealed_links, "SealedLink", link)


@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("nbytes", [1, CHUNK_BYTES, 5 * CHUNK_BYTES + 17])
def test_objects_arrive_intact(pair, nbytes, compresses):
    link = connect(pair)
    for _ in range(2):
        transfer(pair, bytes(nbytes) if compresses else os.urandom(nbytes))
    assert connection(pair) is link
    assert link.seal.nbytes >= (1 if compresses else nbytes)


def test_nothing_crosses_the_link_unencrypted(pair, monkeypatch):
    relays = []
    redirect(monkeypatch, lambda port: relays.append(Relay("127.0.0.1", port)) or relays[0].port)
    connect(pair)
    with relays[0] as relay:
        sent = []
        monkeypatch.setattr(Seal, "seal", lambda *args, seal=Seal.seal: sent.append(seal(*args)) or sent[-1])
        transfer(pair, os.urandom(3 * CHUNK_BYTES) + MARK)
        assert relay.bytes_forwarded > sum(map(len, sent)) > CHUNK_BYTES
        assert not any(MARK in frame for frame in sent)


def flipped(data, rng):
    changed = bytearray(data)
    changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    return bytes(changed)


# Each takes the (header, sealed data) of the messages so far, and returns the frames to send in place of the last.
FAULTS = {
    "altered data": lambda sent, rng: [sent[-1][0], flipped(sent[-1][1], rng)],
    "altered header": lambda sent, rng: [flipped(sent[-1][0], rng), sent[-1][1]],
    "repeated": lambda sent, rng: [*sent[-2]],
    "reordered": lambda sent, rng: None,  # the next one arrives first
    "cut": lambda sent, rng: [sent[-1][0], sent[-1][1][: rng.choice([0, 5, 16, -1])]],
    "without data": lambda sent, rng: [sent[-1][0]],
    "another key": lambda sent, rng: [
        sent[-1][0],
        Seal(os.urandom(16)).seal(sent[-1][0], bytes(len(sent[-1][1]) - 16)),
    ],
}


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("fault", FAULTS)
def test_a_damaged_message_ends_the_connection_and_the_object_still_arrives(pair, monkeypatch, fault, seed):
    rng, sent, send = random.Random(seed), [], SealedServer.send
    at = rng.choice([2, 3])

    def send_damaged(server, client, header, data):
        if len(sent) >= at:
            return send(server, client, header, data)
        token, seal = server.grants[client]
        sent.append((header, seal.seal(header, data)))
        if frames := FAULTS[fault](sent, rng) if len(sent) == at else sent[-1]:
            server.router.send_multipart([token, *frames])
        return True

    connect(pair)
    monkeypatch.setattr(SealedServer, "send", send_damaged)
    transfer(pair, rng.randbytes(8 * CHUNK_BYTES))
    assert (len(sent), connection(pair)) == (at, None)


def test_a_seal_opens_only_the_next_message():
    sender = Seal(key := os.urandom(16))
    first, second = sender.seal(b"h", b"same"), sender.seal(b"h", b"same")
    buffer = memoryview(bytearray(4))
    assert first != second
    assert Seal(key).open(b"h", first, buffer) == b"same"
    for header, message in ((b"h", second), (b"other", first), (b"h", first[:-1]), (b"h", first * 2), (b"h", b"")):
        with pytest.raises(TamperedError):
            Seal(key).open(header, message, buffer)


@pytest.mark.parametrize("password", ["none", "wrong", "used"])
def test_a_peer_without_a_grant_is_not_admitted(pair, password):
    port, server = connect(pair).dialled.address[1], pair[0].bulk._bulk_server.sealed
    ((token, _),) = server.grants.values()
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger, socket.routing_id = 0, token
        if password != "none":
            socket.plain_username, socket.plain_password = token, token if password == "used" else b"0" * 32
        with socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED) as monitor:
            socket.connect(f"tcp://127.0.0.1:{port}")
            assert int.from_bytes(monitor.recv_multipart()[0][:2], "little") == zmq.EVENT_DISCONNECTED
            socket.disable_monitor()
    transfer(pair, os.urandom(2 * CHUNK_BYTES))


@pytest.mark.parametrize("obstacle", ["firewall", "no AES", "no grant", "few descriptors", "no port", "no socket"])
def test_without_the_connection_no_chunk_is_requested_twice(pair, monkeypatch, obstacle):
    with Relay("127.0.0.1", 1) as firewall:
        firewall.refuse()
        if obstacle == "firewall":
            redirect(monkeypatch, lambda port: firewall.port)
        elif obstacle == "no AES":
            monkeypatch.setattr(sealed, "is_fast", lambda: False)
        elif obstacle == "few descriptors":
            monkeypatch.setattr(sealed, "descriptors", Mock(shortage=lambda: "raise the limit"))
        elif obstacle == "no port":
            monkeypatch.setattr(sealed, "listen", Mock(side_effect=zmq.ZMQError(errno.EADDRINUSE)))
        elif obstacle == "no socket":
            monkeypatch.setattr(sealed, "Dialled", Mock(side_effect=zmq.ZMQError(errno.EMFILE)))
        else:
            monkeypatch.setattr(SealedServer, "grant", lambda *_: b"")
        for _ in range(3):
            transfer(pair, os.urandom(3 * CHUNK_BYTES))
    assert pair[0].bulk.sent_bytes == 9 * CHUNK_BYTES
    assert (pair[0].bulk._bulk_server.sealed.router is None) == (obstacle not in ("firewall", "no socket"))


@pytest.mark.parametrize(("features", "is_used"), [("fp aes pmull", True), ("fp asimd crc32", False), (None, True)])
def test_a_cpu_that_is_known_to_lack_aes_uses_curve(monkeypatch, tmp_path, features, is_used):
    if features:
        (tmp_path / "cpu").write_text(f"Features\t: {features}\n")
    monkeypatch.setattr(linux, "open", lambda _: open(tmp_path / "cpu"), raising=False)  # noqa: SIM115
    monkeypatch.setattr(sealed._system, "cpu_lacks_aes", linux.cpu_lacks_aes)
    assert sealed.is_fast.__wrapped__() == is_used


@pytest.mark.parametrize(
    ("rate", "excess", "asks"),
    [(sealed_links.RATE_MIN, 1, True), (sealed_links.RATE_MIN - 1, 1, False), (1e9, 0, False)],
)
def test_a_grant_is_requested_once_and_only_for_much_data_on_a_fast_link(rate, excess, asks):
    links, socket = sealed_links.SealedLinks(None, print, print), Mock()
    for length in sealed_links.AFTER_BYTES, excess, 0:
        links.prepare(Ask(b"source", b"object", 1, 0, length, insist=False), socket, rate)
        assert not links.is_connected((b"source", 0))
    assert socket.send.call_count == asks


def test_each_lane_has_its_own_connection_and_key(pair, monkeypatch):
    receiver = pair[1].bulk._bulk_receiver
    monkeypatch.setattr(object_transfer, "LANES_ABOVE_BYTES", 0)
    receiver._lanes, receiver._receiver._lanes = 3, itertools.cycle(range(3))
    transfer(pair, os.urandom(8 * CHUNK_BYTES))
    until(lambda: sum(link.dialled.connected for link in [*receiver._sealed.links.values()]) == 3)
    transfer(pair, os.urandom(8 * CHUNK_BYTES))
    assert all(link.seal.nbytes for link in receiver._sealed.links.values())
    ciphers = [link.seal._cipher for link in receiver._sealed.links.values()]
    assert len({cipher.encrypt(bytes(12), b"same", None) for cipher in ciphers}) == 3


def test_a_broken_connection_returns_to_curve(pair, monkeypatch):
    relays = []
    redirect(monkeypatch, lambda port: relays.append(Relay("127.0.0.1", port)) or relays[0].port)
    connect(pair)
    relays[0].close()
    transfer(pair, os.urandom(3 * CHUNK_BYTES))
    until(lambda: connection(pair) is None)


def test_a_silent_connection_delays_only_one_transfer(pair, monkeypatch):
    connect(pair)
    monkeypatch.setattr(object_transfer, "CHUNK_TIMEOUT_S", 0.2)
    monkeypatch.setattr(SealedServer, "send", lambda *_: True)
    transfer(pair, os.urandom(3 * CHUNK_BYTES))
    assert connection(pair) is None


def test_a_key_is_replaced_within_its_limit(pair, monkeypatch):
    monkeypatch.setattr(sealed, "BYTES_PER_KEY_MAX", 2 * CHUNK_BYTES)
    seals = [connect(pair).seal]
    for _ in range(3):
        transfer(pair, os.urandom(3 * CHUNK_BYTES))
        transfer(pair, b"x")
        seals.append(connect(pair).seal)
    assert len(set(seals)) > 2
    assert max(seal.nbytes for seal in seals) <= 2 * sealed.BYTES_PER_KEY_MAX + CHUNK_BYTES


def test_a_server_stops_using_a_key_that_its_receiver_does_not_replace(pair, monkeypatch):
    link = connect(pair)
    monkeypatch.setattr(sealed, "BYTES_PER_KEY_MAX", CHUNK_BYTES)
    monkeypatch.setattr(sealed_links.SealedLinks, "prepare", lambda *_: None)
    transfer(pair, os.urandom(8 * CHUNK_BYTES))
    assert 2 * CHUNK_BYTES < link.seal.nbytes <= 3 * CHUNK_BYTES


def test_a_stranger_to_the_mesh_gets_no_grant(pair):
    source, _ = pair
    source.bulk._to_bulk.put(lambda: source.bulk._bulk_server._on_request(b"\x01stranger\0", bulk_frames.GRANT))
    connect(pair)
    assert [client[1:-1] for client in source.bulk._bulk_server.sealed.grants] == [pair[1].me]
