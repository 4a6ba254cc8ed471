"""The one connection of a guest, and the members that pass on what is from and for it."""

from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any

import pytest

from tests.runtime.network.test_mesh_sockets import A, B, C, Peer, new_keys, until
from zmesh._core.timers import Timers
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.network.guest_sockets import OTHER_KEY, GuestSockets
from zmesh._runtime.network.link_frames import ReceivedFrames
from zmesh._runtime.network.local_sockets import new_context

G, H = b"g" * 8, b"h" * 8


class Guest:
    """One guest's sockets, and what it heard."""

    def __init__(self, me: bytes, seeds: list[tuple[str, int]], keys: list[CurveKeys], give_up_s: float = 60.0) -> None:
        self.heard: list[Any] = []
        self.relays: list[bytes] = []
        self.context = new_context()
        self.timers = Timers()

        def note(kind: str) -> Callable[..., None]:
            return lambda *args: self.heard.append((kind, *args))

        heard = ReceivedFrames(*map(note, ("parcel", "ack", "word", "bulk", "up", "down", "bad")))
        self.sockets = GuestSockets(self.context, me, seeds, keys, heard, self.timers, give_up_s, self.relays.append)

    def has(self, kind: str) -> list[Any]:
        return [heard for heard in self.heard if heard[0] == kind]

    def drain(self) -> None:
        """As a loop does that saw everything readable."""
        self.timers.tick(monotonic())
        self.sockets.descriptors()
        self.sockets.drain()

    def close(self) -> None:
        self.sockets.close()
        self.context.term()


@pytest.fixture
def made() -> Iterator[Callable[..., Any]]:
    ends: list[Any] = []

    def make(kind: Any, *args: Any) -> Any:
        ends.append(kind(*args))
        return ends[-1]

    yield make
    for one in ends:
        one.close()


def passes(sender: Any, to: bytes, parcel: Any, receiver: Any) -> bool:
    """Send a parcel again, as links do, and see whether it has come: members dial each other when they must."""
    epoch, seq, ack, more, source, target, frame = parcel
    sender.sockets.post(to, epoch, seq, ack, more, source + target, frame)
    return any(heard[2] == parcel for heard in receiver.has("parcel"))


def test_a_relay_passes_on_what_is_from_and_for_its_guests(made: Any) -> None:
    keys = new_keys()
    a, b = made(Peer, A, keys), made(Peer, B, keys)
    a.sockets.knows(B, b.address, keys.id)
    b.sockets.knows(A, a.address, keys.id)
    g, h = made(Guest, G, [a.address], [keys]), made(Guest, H, [b.address], [keys])
    until(lambda: g.relays == [A] and h.relays == [B], a, b, g, h)
    for one in (a, b):
        one.sockets.knows(G, ("guest", 1), keys.id, A)
        one.sockets.knows(H, ("guest", 1), keys.id, B)
    ways = [(g, G, b, B), (b, B, g, G), (a, A, g, G), (g, G, h, H), (h, H, g, G)]
    for number, (sender, source, receiver, to) in enumerate(ways):
        parcel = (0, number, 0, False, source + b"client..", to + b"worker..", b"frame")
        until(lambda way=(sender, to, parcel, receiver): passes(*way), a, b, g, h)  # type: ignore[misc]
    assert not [one.has("bad") for one in (a, b, g, h) if one.has("bad")]


def test_a_guest_publishes_to_its_relay_and_hears_what_that_publishes(made: Any) -> None:
    keys = new_keys()
    a = made(Peer, A, keys)
    g = made(Guest, G, [a.address], [keys])
    until(lambda: g.relays, a, g)
    g.sockets.publish(b"mine")
    a.sockets.publish(b"yours")
    until(lambda: a.has("word") and g.has("word"), a, g)
    assert (a.has("word"), g.has("word")) == ([("word", G, b"mine")], [("word", A, b"yours")])


def test_another_member_takes_over_when_the_relay_is_gone(made: Any) -> None:
    keys = new_keys()
    a, b = Peer(A, keys), made(Peer, B, keys)
    g = made(Guest, G, [a.address], [keys])
    until(lambda: g.relays, a, g)
    g.sockets.knows(B, b.address, keys.id)
    a.close()
    until(lambda: g.relays == [A, B], b, g)
    assert g.has("up") == [("up", B)]  # what is on the links goes again
    g.sockets.tell(B, b.address, b"word")
    until(lambda: b.has("word"), b, g)


def test_a_guest_that_finds_no_other_relay_gives_up(made: Any) -> None:
    keys = new_keys()
    a = Peer(A, keys)
    g = made(Guest, G, [a.address], [keys], 0.0)
    until(lambda: g.relays, a, g)
    assert not g.sockets.forlorn
    a.close()
    until(lambda: "for 0 s" in g.sockets.forlorn, g)


@pytest.mark.slow
def test_a_relay_from_which_nothing_comes_is_left(made: Any) -> None:
    keys = new_keys()
    a, b = made(Peer, A, keys), made(Peer, B, keys)
    g = made(Guest, G, [a.address], [keys])
    until(lambda: g.relays, a, g)
    g.sockets.knows(B, b.address, keys.id)
    g.sockets.redial(B)
    assert not g.sockets.why, "that was not the relay"
    g.sockets.redial(A)
    until(lambda: B in g.relays, b, g)


def test_a_guest_says_why_nobody_takes_it_in(made: Any) -> None:
    keys = new_keys()
    a = made(Peer, A, keys)
    stranger = made(Guest, G, [a.address], [new_keys()], 0.0)
    until(lambda: stranger.sockets.shut_out([]), a, stranger)
    assert stranger.sockets.why == OTHER_KEY
    assert not stranger.sockets.forlorn, "that is for those that had a relay"
    second = made(Guest, H, [a.address], [new_keys(), keys])
    until(lambda: second.relays == [A], a, second)
    assert not second.sockets.forlorn
    assert made(Guest, C, [("127.0.0.1", 1)], [keys]).sockets.link_to(A) == "no answer"
