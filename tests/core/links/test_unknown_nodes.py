"""Messages for unknown nodes are buffered until the node is announced or a timeout expires."""

from typing import Any

from zmesh._core.effects import Send
from zmesh._core.links import unknown_nodes
from zmesh._core.links.unknown_nodes import UnknownNodes
from zmesh._core.timers import Timers

NODE, DEAD = b"newcomer", b"deceased"
D, R = b"node....driver..", b"node....reader.."
PEER = NODE + b"actor..."


class Desk:
    def __init__(self) -> None:
        self.effects: list[Any] = []
        self.timers = Timers()
        self.sent: list[tuple[bytes, bytes]] = []
        self.unknown_nodes = UnknownNodes(
            self.effects, self.timers, dead=lambda node: node == DEAD,
            send=lambda source, to, frame, now: self.sent.append((source, frame)),
        )  # fmt: skip

    def send(self, frame: bytes, source: bytes = D, node: bytes = NODE) -> None:
        self.unknown_nodes.keep(node, source, PEER, frame, 0.0)
        self.unknown_nodes.check()

    def told(self) -> list[tuple[bytes, bytes]]:
        """Return and clear the NodeGone messages, as (recipient, node)."""
        taken, self.effects[:] = self.effects[:], []
        assert all(isinstance(effect, Send) for effect in taken)
        return [(effect.to, effect.message.node) for effect in taken]


def test_frames_for_an_unknown_node_are_forwarded_in_order_once_it_is_known() -> None:
    desk = Desk()
    desk.send(b"first")
    desk.send(b"other", R)
    desk.send(b"second")
    desk.unknown_nodes.met(NODE, 1.0)
    assert desk.sent == [(D, b"first"), (R, b"other"), (D, b"second")]
    desk.timers.tick(unknown_nodes.DISCOVERY_TIMEOUT_S)
    assert desk.told() == []
    desk.unknown_nodes.check()


def test_each_sender_is_notified_once_if_the_destination_node_is_not_discovered_in_time() -> None:
    desk = Desk()
    for source in (D, R, D):
        desk.send(b"frame", source)
    desk.timers.tick(unknown_nodes.DISCOVERY_TIMEOUT_S)
    assert desk.told() == [(D, NODE), (R, NODE)]
    desk.unknown_nodes.met(NODE, 6.0)
    assert desk.sent == []


def test_sender_is_notified_immediately_if_the_destination_is_dead_or_the_buffer_is_full(monkeypatch: Any) -> None:
    desk = Desk()
    monkeypatch.setattr(unknown_nodes, "FRAMES_MAX", 2)
    desk.send(b"late", node=DEAD)
    assert desk.told() == [(D, DEAD)]
    for _ in range(3):
        desk.send(b"frame")
    assert desk.told() == [(D, NODE)]
