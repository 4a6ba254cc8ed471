"""Sockets between hosts that cannot be opened, bound or connected."""

import errno
from unittest.mock import Mock

import pytest
import zmq

from tests.runtime.network.support import A, B, Peer, new_keys, until
from zmesh._runtime.network import mesh_sockets


@pytest.fixture
def peers():
    keys = new_keys()
    pair = Peer(A, keys), Peer(B, keys)
    yield pair
    for peer in pair:
        peer.close()


def exhaust_descriptors(monkeypatch):
    monkeypatch.setattr(mesh_sockets, "open_monitor", Mock(side_effect=zmq.ZMQError(errno.EMFILE)))


def test_connections_are_made_once_there_are_descriptors_again(peers, monkeypatch):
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
