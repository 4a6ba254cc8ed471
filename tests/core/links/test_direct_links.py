"""Both sides of a direct link: when each switches routes, and what it buffers until then."""

import random
from typing import Any

import pytest

from zmesh._core import effects as fx
from zmesh._core.links import direct_links
from zmesh._core.links.direct_links import LINK_NAME, DirectLinks, OfferedLinks
from zmesh._core.links.reliable_link import Links
from zmesh._core.timers import Timers
from zmesh._wire.codec import decode
from zmesh._wire.ids import node_peer
from zmesh._wire.messages.links import Carry, OfferDirectLink, Switch

LOCAL, REMOTE = b"driverAA", b"farnodeB"
DRIVER = LOCAL + b"driver.."
WORKER = REMOTE + b"worker.."
ADDRESS = ("10.0.0.2", 27700)


class Driver:
    def __init__(self) -> None:
        self.effects: list[Any] = []
        self.half = DirectLinks(DRIVER, self.effects, Links(self.effects, Timers()))

    def take(self) -> list[Any]:
        taken, self.effects[:] = self.effects[:], []
        return taken


class Node:
    def __init__(self, address: Any = ADDRESS) -> None:
        self.effects: list[Any] = []
        self.links = Links(self.effects, Timers())
        self.half = OfferedLinks(REMOTE, random.Random(1), self.effects, self.links, address=lambda: address)

    take = Driver.take

    def offer(self) -> OfferDirectLink:
        self.half.offer(DRIVER)
        (effect,) = self.take()
        assert effect.to == DRIVER
        message: OfferDirectLink = effect.message
        return message


def opened() -> tuple[Driver, Node, OfferDirectLink]:
    """Return a driver and a node that have exchanged Switch messages, and the node's offer."""
    driver, node = Driver(), Node()
    offer = node.offer()
    driver.half.offered(node_peer(REMOTE), offer, 0.0)
    driver.half.connected(REMOTE, offer.token, 0.0)
    node.half.switch(DRIVER, Switch(offer.token), 0.0)
    driver.half.switch(node_peer(REMOTE), Switch(offer.token), 0.0)
    driver.take()
    node.take()
    return driver, node, offer


def parcel(effect: fx.Post) -> Any:
    return (effect.epoch, effect.seq, effect.ack, effect.more, effect.source, effect.to, effect.frame)


def test_driver_connects_to_the_offered_address_before_switching_to_the_direct_link() -> None:
    driver, offer = Driver(), Node().offer()
    driver.half.offered(node_peer(REMOTE), offer, 0.0)
    assert driver.take() == [fx.DialNode(REMOTE, ADDRESS, offer.token)]
    assert not driver.half.open
    driver.half.connected(REMOTE, offer.token, 0.0)
    assert driver.take() == [fx.SendByNode(node_peer(REMOTE), Switch(offer.token))]
    assert driver.half.open == {REMOTE: True}
    driver.half.connected(REMOTE, offer.token, 1.0)
    assert driver.take() == [], "reconnecting does not switch again"
    driver.half.check()


def test_only_a_listening_node_offers_a_direct_link_and_only_once_per_driver() -> None:
    node = Node()
    node.offer()
    node.half.offer(DRIVER)
    assert node.take() == []
    nowhere = Node(address=None)
    nowhere.half.offer(DRIVER)
    assert nowhere.take() == []


def test_node_confirms_the_switch_to_a_direct_link_over_the_indirect_route() -> None:
    node = Node()
    offer = node.offer()
    node.half.switch(DRIVER, Switch(offer.token), 0.0)
    (post,) = node.take()
    assert (post.node, post.to, decode(post.frame)) == (LOCAL, DRIVER, Switch(offer.token))
    assert node.half.names == {DRIVER: LINK_NAME + offer.token}
    node.half.switch(DRIVER, Switch(offer.token), 0.0)
    assert node.take() == []
    node.half.check()


def test_node_buffers_direct_link_messages_until_the_driver_announces_the_switch() -> None:
    driver, node = Driver(), Node()
    offer = node.offer()
    driver.half.offered(node_peer(REMOTE), offer, 0.0)
    driver.half.connected(REMOTE, offer.token, 0.0)
    driver.take()
    driver.half.send(WORKER, b"work", 0.0)
    (post,) = driver.take()
    node.half.parcel(LINK_NAME + offer.token, parcel(post), 0.0)
    assert node.take() == []
    node.half.switch(DRIVER, Switch(offer.token), 0.0)
    assert fx.Relay(DRIVER, WORKER, b"work") in node.take()


def test_driver_buffers_direct_link_messages_until_the_node_confirms_the_switch() -> None:
    driver, node = Driver(), Node()
    offer = node.offer()
    driver.half.offered(node_peer(REMOTE), offer, 0.0)
    driver.half.connected(REMOTE, offer.token, 0.0)
    node.half.switch(DRIVER, Switch(offer.token), 0.0)
    node.take()
    driver.take()
    node.links.send(node.half.names[DRIVER], WORKER, DRIVER, b"done", 0.0)
    (post,) = node.take()
    driver.half.parcel(REMOTE, offer.token, parcel(post), 0.0)
    assert driver.take() == []
    driver.half.switch(node_peer(REMOTE), Switch(offer.token), 0.0)
    assert driver.take() == [fx.Relay(WORKER, DRIVER, b"done")]


def test_messages_fall_back_to_the_indirect_route_while_the_direct_link_is_down() -> None:
    driver, node, offer = opened()
    driver.half.send(WORKER, b"work", 0.0)
    (post,) = driver.take()
    driver.half.unsent(post)
    (detour,) = driver.take()
    assert detour.to == node_peer(REMOTE)
    node.half.carried(DRIVER, detour.message, 0.0)
    assert node.take() == [fx.Relay(DRIVER, WORKER, b"work")]
    node.links.send(node.half.names[DRIVER], WORKER, DRIVER, b"done", 0.0)
    (post,) = node.take()
    node.half.unsent(post, 0.0)
    (by_node,) = node.take()
    assert by_node.node == LOCAL
    driver.half.carried(node_peer(REMOTE), decode(by_node.frame), 0.0)
    assert driver.take() == [fx.Relay(WORKER, DRIVER, b"done")]
    driver.half.unsent(fx.PostAck(REMOTE, 0, 1, False))
    (detour,) = driver.take()
    node.half.carried(DRIVER, detour.message, 0.0)
    node.half.acknowledged(LINK_NAME + offer.token, 0, 1, False, 0.0)
    driver.half.acknowledged(REMOTE, offer.token, 0, 1, False, 0.0)
    driver.half.check()
    node.half.check()


@pytest.mark.parametrize("token", [b"", b"another.", b"x" * 8])
def test_direct_link_ignores_messages_with_the_wrong_token(token: bytes) -> None:
    driver, node, _ = opened()
    carry = Carry(token, 0, 1, 0, False, DRIVER, WORKER, b"work")
    node.half.carried(DRIVER, carry, 0.0)
    node.half.switch(DRIVER, Switch(token), 0.0)
    node.half.parcel(LINK_NAME + token, (0, 1, 0, False, DRIVER, WORKER, b"work"), 0.0)
    node.half.acknowledged(LINK_NAME + token, 0, 1, False, 0.0)
    node.half.unsent(fx.PostAck(LINK_NAME + token, 0, 1, False), 0.0)
    driver.half.carried(node_peer(REMOTE), carry, 0.0)
    driver.half.switch(node_peer(REMOTE), Switch(token), 0.0)
    for there in (REMOTE, b"stranger"):
        driver.half.parcel(there, token, (0, 1, 0, False, WORKER, DRIVER, b"done"), 0.0)
        driver.half.acknowledged(there, token, 0, 1, False, 0.0)
        driver.half.connected(there, token, 0.0)
    driver.half.unsent(fx.PostAck(b"stranger", 0, 1, False))
    driver.half.node_gone(b"stranger")
    assert driver.take() == node.take() == []


def test_node_ignores_direct_messages_with_another_driver_as_source() -> None:
    _, node, offer = opened()
    forged = LOCAL + b"another."
    node.half.parcel(LINK_NAME + offer.token, (0, 1, 0, False, forged, WORKER, b"work"), 0.0)
    node.half.carried(DRIVER, Carry(offer.token, 0, 1, 0, False, forged, WORKER, b"work"), 0.0)
    assert node.take() == []


def test_each_end_of_a_direct_link_closes_when_its_peer_is_gone() -> None:
    driver, node, offer = opened()
    driver.half.node_gone(REMOTE)
    assert driver.take() == [fx.HangUp(REMOTE)]
    assert not driver.half.open
    node.half.client_gone(DRIVER)
    node.half.client_gone(DRIVER)
    assert not node.half.names
    node.half.parcel(LINK_NAME + offer.token, (0, 1, 0, False, DRIVER, WORKER, b"work"), 0.0)
    assert node.take() == []
    assert node.offer().token != offer.token, "a new life of that client has a new one"


def test_messages_from_a_closed_direct_link_do_not_reach_its_replacement() -> None:
    """NodeGone and a new offer can both arrive before the old link's socket is closed."""
    driver, _, old = opened()
    driver.half.node_gone(REMOTE)
    offer = Node().offer()
    offer.token = b"newtoken"
    driver.half.offered(node_peer(REMOTE), offer, 0.0)
    driver.take()
    driver.half.connected(REMOTE, old.token, 0.0)
    driver.half.parcel(REMOTE, old.token, (0, 1, 0, False, WORKER, DRIVER, b"stale"), 0.0)
    driver.half.acknowledged(REMOTE, old.token, 0, 1, False, 0.0)
    assert not driver.half.open
    driver.half.switch(node_peer(REMOTE), Switch(offer.token), 0.0)
    driver.half.parcel(REMOTE, offer.token, (0, 1, 0, False, WORKER, DRIVER, b"fresh"), 0.0)
    assert driver.take() == [fx.Relay(WORKER, DRIVER, b"fresh")]


def test_driver_ignores_direct_messages_with_a_source_on_another_host() -> None:
    driver, _, offer = opened()
    forged = b"anothern" + b"worker.."
    driver.half.parcel(REMOTE, offer.token, (0, 1, 0, False, forged, DRIVER, b"done"), 0.0)
    driver.half.carried(node_peer(REMOTE), Carry(offer.token, 0, 1, 0, False, forged, DRIVER, b"done"), 0.0)
    assert driver.take() == []


def test_direct_link_ignores_frames_from_another_connection_epoch() -> None:
    """A higher epoch would reset the underlying reliable link without notifying anyone."""
    driver, node, offer = opened()
    name = LINK_NAME + offer.token
    driver.half.parcel(REMOTE, offer.token, (1, 1, 0, False, WORKER, DRIVER, b"done"), 0.0)
    driver.half.acknowledged(REMOTE, offer.token, 1, 1, False, 0.0)
    driver.half.carried(node_peer(REMOTE), Carry(offer.token, 1, 1, 0, False, WORKER, DRIVER, b"done"), 0.0)
    node.half.parcel(name, (1, 1, 0, False, DRIVER, WORKER, b"work"), 0.0)
    node.half.acknowledged(name, 1, 1, False, 0.0)
    node.half.carried(DRIVER, Carry(offer.token, 1, 1, 0, False, DRIVER, WORKER, b"work"), 0.0)
    assert driver.take() == node.take() == []


@pytest.mark.parametrize(("size", "kept"), [(0, direct_links.HELD_MAX), (1024 * 1024, 9)])
def test_messages_buffered_during_direct_link_setup_are_bounded_and_deduplicated(size: int, kept: int) -> None:
    driver, node = Driver(), Node()
    offer = node.offer()
    driver.half.offered(node_peer(REMOTE), offer, 0.0)
    driver.take()
    name = LINK_NAME + offer.token
    for number in [1, *range(1, kept + 10)]:
        driver.half.parcel(REMOTE, offer.token, (0, number, 0, False, WORKER, DRIVER, bytes(size)), 0.0)
        node.half.parcel(name, (0, number, 0, False, DRIVER, WORKER, bytes(size)), 0.0)
    driver.half.switch(node_peer(REMOTE), Switch(offer.token), 0.0)
    node.half.switch(DRIVER, Switch(offer.token), 0.0)
    for half in (driver, node):
        assert sum(isinstance(effect, fx.Relay) for effect in half.take()) == kept


def test_driver_has_a_limited_number_of_direct_links_at_a_time() -> None:
    driver = Driver()
    nodes = [b"node%04d" % number for number in range(direct_links.DIRECT_LINKS_MAX + 1)]
    for node in nodes:
        driver.half.offered(node_peer(node), OfferDirectLink(b"token...", *ADDRESS), 0.0)
    assert [effect.node for effect in driver.take()] == nodes[:-1]
    driver.half.offered(node_peer(nodes[0]), OfferDirectLink(b"another.", *ADDRESS), 0.0)
    assert len(driver.take()) == 1
    driver.half.node_gone(nodes[0])
    driver.half.offered(node_peer(nodes[-1]), OfferDirectLink(b"token...", *ADDRESS), 0.0)
    driver.half.check()
    assert [type(effect) for effect in driver.take()] == [fx.HangUp, fx.DialNode]
