"""A real node survives valid and malformed messages from other hosts, and can still report its status."""

import pathlib
import random
import sys
from collections.abc import Iterator
from time import monotonic
from typing import Any

import msgpack
import pytest

from cli import status as report
from tests.core.roles.fuzzing import MessageGenerator, mutated
from tests.ports import free_ports
from zmesh._core import effects as fx
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._runtime.network.keyring import Keyring
from zmesh._runtime.network.link_frames import BULK, GOSSIP, envelope, parcel_header
from zmesh._runtime.network.mesh_sockets import GUEST_ID, ROUTING_ID
from zmesh._runtime.node.mesh import Mesh
from zmesh._runtime.store.server import SegmentServer
from zmesh._version import __version__
from zmesh._wire import gossip as g
from zmesh._wire import messages as m
from zmesh._wire.codec import checked, encode
from zmesh._wire.ids import node_peer
from zmesh.exceptions import RemoteProtocolError

ME, DRIVER = b"n" * 8, b"n" * 8 + b"driver.."
OTHERS = [bytes([letter]) * 8 for letter in b"fgh"]
META = {
    "total": {"CPU": 4 * m.UNIT, "label:zone=a": 1 << 40}, "version": __version__, "python": "3.11.2",
    "pid": 7, "key": "k1", "keys": ["k1"],
}  # fmt: skip
LOAD = {
    "backlog": [({"CPU": m.UNIT}, 3, b"")], "available": {"CPU": 1.5}, "held": {}, "workers": 2, "store": [10, 100],
    "objects": 1,
}  # fmt: skip
# These effects are discarded, because the members in these tests do not exist.
OUTPUTS = (fx.Publish, fx.Subscribe, fx.Unsubscribe, fx.SendGossip, fx.Post, fx.PostAck, fx.Redial)


class Node:
    """The cores of a node and _runtime/node/mesh.py, wired as in _runtime/node/main.py, with one driver."""

    def __init__(self, directory: pathlib.Path) -> None:
        port = free_ports()
        keyring = Keyring.load_or_create(str(directory / "key" / "keyring.json"))
        self.cluster = keyring.cluster
        self.effects: list[fx.Effect] = []
        self.sent: list[Any] = []  # to the driver
        self.warnings: list[str] = []
        self.timers = Timers()
        self.segments = SegmentServer(str(directory / "segments"), 1 << 20)
        self.core = NodeCore(
            ME, {"CPU": 4 * m.UNIT}, random.Random(1), self.effects, self.timers, Limits(workers_max=4),
            HostCalls(
                pid=77, members=lambda: self.mesh.describe(monotonic()),
                announce=lambda load, now, urgent: self.mesh.announce(load, now, urgent),
            ),
        )  # fmt: skip
        self.mesh = Mesh(
            {"host": "127.0.0.1", "port": port, "name": "n"}, keyring, self.core, self.effects, self.timers,
            random.Random(1), self.segments, lambda to, source, frame: None, self.arrived,
        )  # fmt: skip
        self.mesh._on_invalid = self.warnings.append  # type: ignore[method-assign]
        self.mesh.start(monotonic())
        self.core.receive(DRIVER, m.Hello("driver", 5, {"cwd": "/"}), monotonic())
        self.run_effects()

    def arrived(self, source: bytes, frame: bytes) -> None:
        try:
            message = checked(frame)
        except RemoteProtocolError as error:
            self.warnings.append(str(error))
        else:
            self.core.receive(source, message, monotonic())

    def run_effects(self) -> None:
        while self.effects:
            taken, self.effects[:] = self.effects[:], []
            for effect in taken:
                if isinstance(effect, fx.Send):
                    encode(effect.message)
                    self.sent += [effect.message] if effect.to == DRIVER else []
                elif isinstance(effect, fx.Warn):
                    self.warnings.append(effect.text)
                elif type(effect) in self.mesh.handlers and not isinstance(effect, OUTPUTS):
                    self.mesh.handlers[type(effect)](effect)

    def receive_frames(self, sender: bytes, *frames: bytes) -> None:
        """Handle frames as if they came from the socket, and run the resulting effects."""
        self.mesh._sockets._received([ROUTING_ID + sender + b"dial", *frames])
        self.run_effects()
        self.timers.tick(monotonic())
        self.run_effects()

    def receive_gossip(self, message_type: type[Any], sender: bytes, *fields: Any) -> None:
        """Handle a well-formed gossip message."""
        self.receive_frames(sender, GOSSIP, g.GOSSIP_CODEC.encode(message_type(self.cluster, sender, *fields)))

    def status(self) -> str:
        """Return what `zmesh status` prints."""
        self.sent.clear()
        self.core.receive(DRIVER, m.StatusRequest(1), monotonic())
        self.run_effects()
        (reply,) = (message for message in self.sent if isinstance(message, m.StatusReply))
        _code, _request, status, *_ = msgpack.unpackb(encode(reply))
        return report.describe("n", status)

    def close(self) -> None:
        self.mesh.close()
        self.segments.close()


@pytest.fixture
def node(tmp_path: pathlib.Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.close()


def row(node: bytes, inc: int = 0, state: int = g.ALIVE, address: Any = None, **meta: Any) -> list[Any]:
    host, port = address or ("10.0.0.9", 1000 + node[0])
    return [node, inc, state, "name", host, port, META | meta]


@pytest.mark.parametrize(
    "meta",
    [{"keys": 5}, {"keys": [5]}, {"total": {"CPU": "x"}}, {"total": {7: 1}}, {"total": 3}, {"pid": "x"}, {"key": b"k"}],
    ids=str,
)
def test_member_with_invalid_metadata_is_not_admitted(node: Node, meta: dict[str, Any]) -> None:
    node.receive_gossip(g.Join, OTHERS[0], row(OTHERS[0], **meta))
    assert not node.mesh.membership.members
    assert any("dropped an invalid" in text for text in node.warnings)
    assert "members" not in node.status()


@pytest.mark.parametrize(
    "load",
    [{"backlog": 5}, {"backlog": [5]}, {"backlog": [[{"CPU": "x"}, 1]]}, {"backlog": [[{}, "x"]]}, {"store": 3},
     {"store": [1]}, {"available": [1]}, {"available": {"CPU": "x"}}, {"available": {"CPU": 1e308}}, {"held": {1: 1}}],
    ids=str,
)  # fmt: skip
def test_invalid_load_report_is_dropped_but_its_sender_stays_a_member(node: Node, load: dict[str, Any]) -> None:
    node.receive_gossip(g.Join, OTHERS[0], row(OTHERS[0]))
    node.receive_gossip(g.Heartbeat, OTHERS[0], 1, 0, 0.0, LOAD)
    node.receive_gossip(g.Heartbeat, OTHERS[0], 2, 0, 0.0, LOAD | load)
    assert any("dropped an invalid" in text for text in node.warnings)
    assert "CPU 2.5 of 4" in node.status()


def random_gossip(node: Node, rng: Any, number: int) -> tuple[bytes, Any]:
    """Return the sender and the fields of a well-formed gossip message."""
    sender, other = rng.choice(OTHERS), rng.choice([*OTHERS, ME])
    other_row = row(other, number, rng.randrange(5))
    rumours = [
        [g.ROW, other_row, rng.choice([b"", *OTHERS]), number, rng.random() < 0.5],
        [g.VOUCH, other, number, number, 0.5],
        [g.LOAD, other, number, LOAD],
    ]
    kind, *fields = rng.choice(
        [
            (g.Heartbeat, number, number, 0.0, LOAD), (g.News, number, rumours), (g.Join, row(sender, number)),
            (g.JoinRefused, ME, "why"), (g.Busy, 3, [["10.0.0.9", 1000]]), (g.Rows, [other_row], [1], True, False),
            (g.Digest, row(sender, number), bytes(2048)), (g.Ping, ME, number, number - 1), (g.Pong, ME, 1, 1, number),
        ]
    )  # fmt: skip
    return sender, [kind.CODE, node.cluster, sender, *fields]


@pytest.mark.parametrize("seed", range(4))
def test_node_survives_random_messages_and_reports_its_status(node: Node, seed: int) -> None:
    rng = random.Random(seed)
    talk = MessageGenerator(rng, node)  # type: ignore[arg-type]
    node_messages = [factory for kind, factory in talk.words().items() if kind in node.core._node_handlers]
    for number in range(1, 300):
        sender, fields = random_gossip(node, rng, number)
        if rng.random() < 0.5:
            index = rng.randrange(3, len(fields))
            fields[index] = mutated(rng, fields[index])
        node.receive_frames(sender, GOSSIP, msgpack.packb(fields))
        fields = msgpack.unpackb(encode(rng.choice(node_messages)()), strict_map_key=False)
        header = parcel_header(0, number, 0, False, node_peer(OTHERS[0]) + node_peer(ME))
        node.receive_frames(OTHERS[0], header, msgpack.packb(mutated(rng, fields) if rng.random() < 0.5 else fields))
        envelope_frame = envelope(OTHERS[1], rng.choice([ME, OTHERS[0], b"nobody.."]))
        rest = rng.choice([[], [GOSSIP, b"x"], [BULK], [BULK, b"R"], [BULK, rng.randbytes(38), b"chunk"], [b""]])
        node.mesh._sockets._received([GUEST_ID + OTHERS[1] + b"dial", envelope_frame, *rest])
    assert node.mesh.membership.members
    node.status()
    node.core.check()
    node.mesh.membership.check()


def count_instructions(node: Node, count: int) -> int:
    """Return the number of bytecode instructions that a node needs when `count` members join and then leave."""
    steps = 0

    def trace(frame: Any, event: str, arg: Any) -> Any:
        nonlocal steps
        del arg
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        steps += event == "opcode"
        return trace

    addresses = {(n + 1).to_bytes(8, "big"): (f"10.0.{n // 200}.1", 1000 + n % 200) for n in range(count - 1)}
    joined = [row(member, 0, g.ALIVE, address) for member, address in addresses.items()]
    left = [row(member, 1, g.LEFT, address) for member, address in addresses.items()]
    sys.settrace(trace)
    try:
        node.receive_gossip(g.Rows, OTHERS[0], [row(OTHERS[0]), *joined], [], False, False)
        assert len(node.core.remote_nodes.totals) == count
        node.receive_gossip(g.Rows, OTHERS[0], left, [], False, False)
        assert len(node.core.remote_nodes.totals) == 1
    finally:
        sys.settrace(None)
    return steps


def test_membership_updates_take_linear_time(tmp_path: pathlib.Path) -> None:
    """A node that was busy with them for seconds would be declared dead."""
    instructions = []
    for count in (50, 200):
        (tmp_path / str(count)).mkdir()
        node = Node(tmp_path / str(count))
        instructions.append(count_instructions(node, count))
        node.close()
    assert instructions[1] < 5 * instructions[0]
