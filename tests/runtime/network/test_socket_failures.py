"""Sockets between hosts that cannot be opened, bound or connected."""

import errno
from unittest.mock import Mock

import pytest
import zmq

from tests.ports import free_ports
from tests.runtime.network.bulk_harness import Side, run_until
from tests.runtime.network.support import A, B, Peer, new_keys, until
from zmesh._runtime.network import bulk_server, mesh_sockets
from zmesh.exceptions import ConfigError


@pytest.fixture
def peers():
    keys = new_keys()
    pair = Peer(A, keys), Peer(B, keys)
    yield pair
    for peer in pair:
        peer.close()


def exhaust_descriptors(monkeypatch):
    monkeypatch.setattr(mesh_sockets, "open_monitor", Mock(side_effect=zmq.ZMQError(errno.EMFILE)))


def test_connections_succeed_once_file_descriptors_are_available_again(peers, monkeypatch):
    a, b = peers
    a.sockets.warn = Mock()
    a.sockets.add_member(B, b.address, b.key.id)
    with monkeypatch.context() as patch:
        exhaust_descriptors(patch)
        a.sockets.subscribe(B, b.address)
        a.sockets.send_gossip(B, b.address, b"lost")
        assert not a.sockets.post_ack(B, 1, 1, False)
    a.sockets.warn.assert_called_once_with(mesh_sockets.NO_DESCRIPTORS)
    until(lambda: a.sockets.post_ack(B, 1, 1, False), a, b)
    until(lambda: b.sockets.publish(b"news") or a.events_of("gossip"), a, b)


@pytest.fixture
def sides():
    keys = new_keys()
    a, b = Side(b"a", keys), Side(b"b", keys)
    a.tunnels[b.me], b.tunnels[a.me] = b, a
    a.offer(b"data")
    yield [a, b]
    a.close()
    b.close()


def test_object_transfer_falls_back_to_the_control_connection_when_file_descriptors_run_out(sides, monkeypatch):
    a, b = sides
    exhaust_descriptors(monkeypatch)
    b.add_member(a)
    b.fetch(a, 4)
    run_until(sides, lambda: b.finished)
    assert b.bytes_of() == b"data"


def test_failure_of_the_object_transfer_thread_is_reported(sides, monkeypatch):
    a, _ = sides
    monkeypatch.setattr(bulk_server, "rebind", Mock(side_effect=ConfigError("the port is in use")))
    a.bulk.rekey(new_keys("k2"))
    run_until(sides, lambda: "the port is in use" in a.bulk.failure)


def test_an_unreachable_gossip_port_is_reported(peers, monkeypatch):
    a, b = peers
    monkeypatch.setattr(mesh_sockets, "BLOCKED_S", 0.0)
    port = free_ports()
    a.sockets.add_member(B, b.address, b.key.id)
    a.sockets.redial(B)
    a.sockets.subscribe(B, ("127.0.0.1", port))
    until(lambda: a.sockets.connected(B), a, b)
    assert a.sockets.link_state(B) == f"its gossip port {port + 1} cannot be reached"
    a.sockets.subscribe(B, b.address)
    until(lambda: a.sockets.link_state(B) == "connected", a, b)


def test_unreachable_object_transfer_port_is_reported(sides, monkeypatch):
    a, b = sides
    monkeypatch.setattr("zmesh._core.store.object_transfer.CHUNK_TIMEOUT_S", 0.5)
    b.add_member(a, free_ports())
    assert not b.bulk.is_blocked(a.me)
    b.fetch(a, 4)
    run_until(sides, lambda: b.finished)
    assert b.bulk.is_blocked(a.me)
