"""A guest's single connection, and the members that relay its messages."""

from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any

import pytest

from tests.runtime.network.support import A, B, C, Peer, new_keys, recording_handlers, until
from zmesh._core.timers import Timers
from zmesh._runtime.network import guest_sockets, refusals
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.network.guest_sockets import OTHER_KEY, GuestSockets
from zmesh._runtime.network.local_sockets import new_context

G, H = b"g" * 8, b"h" * 8


class Guest:
    """One guest's sockets, and the events that they reported."""

    def __init__(self, me: bytes, seeds: list[tuple[str, int]], keys: list[CurveKeys], give_up_s: float = 60.0) -> None:
        self.events: list[Any] = []
        self.relays: list[bytes] = []
        self.context = new_context()
        self.timers = Timers()
        handlers = recording_handlers(self.events)
        self.sockets = GuestSockets(self.context, me, seeds, keys, handlers, self.timers, give_up_s, self.relays.append)

    def events_of(self, kind: str) -> list[Any]:
        return [(name, *args) for name, *args in self.events if name == kind]

    def drain(self) -> None:
        """Read every socket, as if a poll had found them all readable."""
        self.timers.tick(monotonic())
        self.sockets.descriptors()
        self.sockets.drain()

    def close(self) -> None:
        self.sockets.close()
        self.context.term()


@pytest.fixture
def create() -> Iterator[Callable[..., Any]]:
    nodes: list[Any] = []

    def make(kind: Any, *args: Any) -> Any:
        nodes.append(kind(*args))
        return nodes[-1]

    yield make
    for node in nodes:
        node.close()


def is_delivered(sender: Any, to: bytes, parcel: Any, receiver: Any) -> bool:
    """Resend a parcel, as a link would, and return whether it has arrived. Members connect on demand."""
    epoch, seq, ack, more, source, target, frame = parcel
    sender.sockets.post(to, epoch, seq, ack, more, source + target, frame)
    return any(received == parcel for _, _, received in receiver.events_of("parcel"))


def test_relay_forwards_messages_from_and_to_its_remote_clients(create: Any) -> None:
    keys = new_keys()
    a, b = create(Peer, A, keys), create(Peer, B, keys)
    a.sockets.add_member(B, b.address, keys.id)
    b.sockets.add_member(A, a.address, keys.id)
    g, h = create(Guest, G, [a.address], [keys]), create(Guest, H, [b.address], [keys])
    until(lambda: g.relays == [A] and h.relays == [B], a, b, g, h)
    for node in (a, b):
        node.sockets.add_member(G, ("guest", 1), keys.id, A)
        node.sockets.add_member(H, ("guest", 1), keys.id, B)
    routes = [(g, G, b, B), (b, B, g, G), (a, A, g, G), (g, G, h, H), (h, H, g, G)]
    for number, (sender, source, receiver, to) in enumerate(routes):
        parcel = (0, number, 0, False, source + b"client..", to + b"worker..", b"frame")
        until(lambda route=(sender, to, parcel, receiver): is_delivered(*route), a, b, g, h)  # type: ignore[misc]
    assert not [node.events_of("invalid") for node in (a, b, g, h) if node.events_of("invalid")]


def test_remote_client_and_relay_receive_each_others_gossip(create: Any) -> None:
    keys = new_keys()
    a = create(Peer, A, keys)
    g = create(Guest, G, [a.address], [keys])
    until(lambda: g.relays, a, g)
    g.sockets.publish(b"mine")
    a.sockets.publish(b"yours")
    until(lambda: a.events_of("gossip") and g.events_of("gossip"), a, g)
    assert (a.events_of("gossip"), g.events_of("gossip")) == ([("gossip", G, b"mine")], [("gossip", A, b"yours")])


def test_another_member_takes_over_when_the_relay_is_gone(create: Any) -> None:
    keys = new_keys()
    a, b = Peer(A, keys), create(Peer, B, keys)
    g = create(Guest, G, [a.address], [keys])
    until(lambda: g.relays, a, g)
    g.sockets.add_member(B, b.address, keys.id)
    a.close()
    until(lambda: g.relays == [A, B], b, g)
    assert g.events_of("up") == [("up", B)]  # makes the links retransmit
    g.sockets.send_gossip(B, b.address, b"gossip")
    until(lambda: b.events_of("gossip"), b, g)


def test_remote_client_gives_up_if_it_finds_no_other_relay(create: Any) -> None:
    keys = new_keys()
    a = Peer(A, keys)
    g = create(Guest, G, [a.address], [keys], 0.0)
    until(lambda: g.relays, a, g)
    assert not g.sockets.give_up_reason
    a.close()
    until(lambda: "for 0 s" in g.sockets.give_up_reason, g)


@pytest.mark.parametrize("doubt", ["", "tunnel", "another network", "one host listens"])
def test_remote_client_gives_up_early_only_if_every_member_refuses(doubt: str, create: Any, monkeypatch: Any) -> None:
    for name, value in (("NO_MEMBERS_S", 0.0), ("PAUSE_S", 0.01), ("is_loopback", lambda host: doubt == "tunnel")):
        monkeypatch.setattr(guest_sockets, name, value)
    keys = new_keys()
    a, b = Peer(A, keys), create(Peer, B, new_keys())
    g = create(Guest, G, [a.address], [keys], 86400.0)
    until(lambda: g.relays, a, g)
    g.sockets.add_member(A, a.address, keys.id)
    if doubt == "one host listens":
        g.sockets.add_member(B, b.address, keys.id)
    elif doubt == "another network":
        monkeypatch.setattr(refusals, "_source_for", lambda address: "another address")
    a.close()
    until(lambda: g.sockets.give_up_reason or g.sockets._rounds > 8, b, g)
    assert bool(g.sockets.give_up_reason) == (not doubt)


@pytest.mark.slow
def test_remote_client_replaces_an_unresponsive_relay(create: Any) -> None:
    keys = new_keys()
    a, b = create(Peer, A, keys), create(Peer, B, keys)
    g = create(Guest, G, [a.address], [keys])
    until(lambda: g.relays, a, g)
    g.sockets.add_member(B, b.address, keys.id)
    g.sockets.redial(B)
    assert not g.sockets.problem, "that was not the relay"
    g.sockets.redial(A)
    until(lambda: B in g.relays, b, g)


def test_remote_client_reports_why_it_was_rejected(create: Any) -> None:
    keys = new_keys()
    a = create(Peer, A, keys)
    stranger = create(Guest, G, [a.address], [new_keys()], 0.0)
    until(lambda: stranger.sockets.is_rejected([]), a, stranger)
    assert stranger.sockets.problem == OTHER_KEY
    assert not stranger.sockets.give_up_reason, "only a guest that once had a relay gives up"
    second = create(Guest, H, [a.address], [new_keys(), keys])
    until(lambda: second.relays == [A], a, second)
    assert not second.sockets.give_up_reason
    assert create(Guest, C, [("127.0.0.1", 1)], [keys]).sockets.link_state(A) == "no answer"
