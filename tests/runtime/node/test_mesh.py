"""What other hosts say to a real node, well or badly made: it lives on, and can say what it knows."""

import pathlib
import random
import sys
from collections.abc import Iterator
from time import monotonic
from typing import Any

import msgpack
import pytest

from cli import status as report
from tests.core.roles.test_any_words import Talk, bent
from tests.ports import free_ports
from zmesh._core import effects as fx
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._runtime.network.keyring import Keyring
from zmesh._runtime.network.link_frames import BULK, WORD, letter_head, parcel_head
from zmesh._runtime.network.mesh_sockets import GUEST_ID, ROUTING_ID
from zmesh._runtime.node.mesh import Mesh
from zmesh._runtime.store.server import SegmentServer
from zmesh._wire import gossip as g
from zmesh._wire import messages as m
from zmesh._wire.codec import checked, encode
from zmesh._wire.ids import node_peer
from zmesh.exceptions import RemoteProtocolError

ME, DRIVER = b"n" * 8, b"n" * 8 + b"driver.."
OTHERS = [bytes([letter]) * 8 for letter in b"fgh"]
META = {
    "total": {"CPU": 4 * m.UNIT, "label:zone=a": 1 << 40}, "version": "0.2", "protocol": 2, "python": "3.11.2",
    "pid": 7, "key": "k1", "keys": ["k1"], "major": g.GOSSIP_MAJOR, "minor": 0,
}  # fmt: skip
LOAD = {
    "backlog": [({"CPU": m.UNIT}, 3, b"")], "available": {"CPU": 1.5}, "held": {}, "workers": 2, "store": [10, 100],
    "objects": 1,
}  # fmt: skip
# What a node sends is lost: nobody is at the addresses it hears of.
OUTPUTS = (fx.Publish, fx.Subscribe, fx.Unsubscribe, fx.SendGossip, fx.Post, fx.PostAck, fx.Redial)


class Node:
    """The cores of a node and _runtime/node/mesh.py, wired as in _runtime/node/main.py, with one driver."""

    def __init__(self, directory: pathlib.Path) -> None:
        port = free_ports()
        keyring = Keyring.load_or_create(str(directory / "key" / "keyring.json"))
        self.cluster = keyring.cluster
        self.effects: list[fx.Effect] = []
        self.told: list[Any] = []  # to the driver
        self.warned: list[str] = []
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
        self.mesh._bad = self.warned.append  # type: ignore[method-assign]
        self.mesh.start(monotonic())
        self.core.receive(DRIVER, m.Hello("driver", 5, {"cwd": "/"}), monotonic())
        self.carry_out()

    def arrived(self, source: bytes, frame: bytes) -> None:
        try:
            message = checked(frame)
        except RemoteProtocolError as error:
            self.warned.append(str(error))
        else:
            self.core.receive(source, message, monotonic())

    def carry_out(self) -> None:
        while self.effects:
            taken, self.effects[:] = self.effects[:], []
            for effect in taken:
                if isinstance(effect, fx.Send):
                    encode(effect.message)
                    self.told += [effect.message] if effect.to == DRIVER else []
                elif isinstance(effect, fx.Warn):
                    self.warned.append(effect.text)
                elif type(effect) in self.mesh.handlers and not isinstance(effect, OUTPUTS):
                    self.mesh.handlers[type(effect)](effect)

    def hears(self, sender: bytes, *frames: bytes) -> None:
        """Take frames as they come from the socket, and do what follows from them."""
        self.mesh._sockets._received([ROUTING_ID + sender + b"dial", *frames])
        self.carry_out()
        self.timers.tick(monotonic())
        self.carry_out()

    def says(self, word: type[Any], sender: bytes, *fields: Any) -> None:
        """Hear a well-made word of membership."""
        self.hears(sender, WORD, g.GOSSIP_CODEC.encode(word(self.cluster, sender, *fields)))

    def status(self) -> str:
        """Return what `zmesh status` prints."""
        self.told.clear()
        self.core.receive(DRIVER, m.StatusRequest(1), monotonic())
        self.carry_out()
        (reply,) = (message for message in self.told if isinstance(message, m.StatusReply))
        return report.describe("n", msgpack.unpackb(encode(reply))[2])

    def close(self) -> None:
        self.mesh.close()
        self.segments.close()


@pytest.fixture
def node(tmp_path: pathlib.Path) -> Iterator[Node]:
    one = Node(tmp_path)
    yield one
    one.close()


def row(node: bytes, inc: int = 0, **meta: Any) -> list[Any]:
    return [node, inc, g.ALIVE, "name", "10.0.0.9", 1000 + node[0], META | meta]


@pytest.mark.parametrize(
    "meta",
    [{"keys": 5}, {"keys": [5]}, {"total": {"CPU": "x"}}, {"total": {7: 1}}, {"total": 3}, {"pid": "x"}, {"key": b"k"}],
    ids=str,
)
def test_a_member_whose_row_makes_no_sense_is_not_taken_in(node: Node, meta: dict[str, Any]) -> None:
    node.says(g.Join, OTHERS[0], row(OTHERS[0], **meta))
    assert not node.mesh.membership.members
    assert any("dropped an invalid" in text for text in node.warned)
    assert "members" not in node.status()


@pytest.mark.parametrize(
    "load",
    [{"backlog": 5}, {"backlog": [5]}, {"backlog": [[{"CPU": "x"}, 1]]}, {"backlog": [[{}, "x"]]}, {"store": 3},
     {"store": [1]}, {"available": [1]}, {"available": {"CPU": "x"}}, {"available": {"CPU": 1e308}}, {"held": {1: 1}}],
    ids=str,
)  # fmt: skip
def test_a_load_that_makes_no_sense_is_dropped_and_its_member_lives(node: Node, load: dict[str, Any]) -> None:
    node.says(g.Join, OTHERS[0], row(OTHERS[0]))
    node.says(g.Heartbeat, OTHERS[0], 1, 0, 0.0, LOAD)
    node.says(g.Heartbeat, OTHERS[0], 2, 0, 0.0, LOAD | load)
    assert any("dropped an invalid" in text for text in node.warned)
    assert "CPU 2.5 of 4" in node.status()


def test_what_a_newer_version_adds_is_ignored(node: Node) -> None:
    """So hosts can be upgraded one after the other."""
    newer = [*row(OTHERS[0], new={"a": [1]}), "new"]
    load = LOAD | {"backlog": [({"CPU": m.UNIT}, 3, b"", "new")], "store": [10, 100, "new"], "new": 1}
    node.says(g.Join, OTHERS[0], newer, g.GOSSIP_MAJOR, 7)
    node.hears(OTHERS[0], WORD, msgpack.packb([0, node.cluster, OTHERS[0], 1, 0, 0.0, load, "new"]))
    rumours = [[g.ROW, [*row(OTHERS[1]), "new"], b"", 0, False, "new"], [g.LOAD, OTHERS[1], 5, load, "new"]]
    rumours += [[9, b"of a kind", "that is", "new"], [g.VOUCH, OTHERS[1], 0, 1, 0.5, "new"]]
    node.says(g.News, OTHERS[0], 2, rumours)
    node.hears(OTHERS[0], WORD, msgpack.packb([99, node.cluster, OTHERS[0], "a new word"]))
    assert list(node.mesh.membership.members) == OTHERS[:2]
    assert node.status().count("CPU 2.5 of 4") == 2
    for number, word in enumerate((m.FreeResources({"CPU": m.UNIT}), m.WatchPeers([DRIVER])), 1):
        fields = [*msgpack.unpackb(encode(word)), "new"]
        ids = node_peer(OTHERS[0]) + node_peer(ME)
        node.warned.clear()
        node.hears(OTHERS[0], parcel_head(0, number, 0, False, ids), msgpack.packb(fields))
        assert not node.warned
    assert node.core.node_leases._offers


def words(node: Node, rng: Any, number: int) -> tuple[bytes, Any]:
    """Return the sender and the unpacked form of something another node says, well made."""
    sender, other = rng.choice(OTHERS), rng.choice([*OTHERS, ME])
    theirs = row(other, number)
    theirs[2] = rng.randrange(5)
    rumours = [
        [g.ROW, theirs, rng.choice([b"", *OTHERS]), number, rng.random() < 0.5],
        [g.VOUCH, other, number, number, 0.5],
        [g.LOAD, other, number, LOAD],
    ]
    kind, *fields = rng.choice(
        [
            (g.Heartbeat, number, number, 0.0, LOAD), (g.News, number, rumours), (g.Join, row(sender, number)),
            (g.JoinRefused, ME, "why"), (g.Busy, 3, [["10.0.0.9", 1000]]), (g.Rows, [theirs], [1], True, False),
            (g.Digest, row(sender, number), bytes(2048)), (g.Ping, ME, number, number - 1), (g.Pong, ME, 1, 1, number),
        ]
    )  # fmt: skip
    return sender, [kind.CODE, node.cluster, sender, *fields]


@pytest.mark.parametrize("seed", range(4))
def test_whatever_other_nodes_say_a_node_lives_and_tells_its_status(node: Node, seed: int) -> None:
    rng = random.Random(seed)
    talk = Talk(rng, node)  # type: ignore[arg-type]
    between = [word for kind, word in talk.words().items() if kind in node.core._of_nodes]
    for number in range(1, 300):
        sender, fields = words(node, rng, number)
        if rng.random() < 0.5:
            at = rng.randrange(3, len(fields))
            fields[at] = bent(rng, fields[at])
        node.hears(sender, WORD, msgpack.packb(fields))
        fields = msgpack.unpackb(encode(rng.choice(between)()), strict_map_key=False)
        head = parcel_head(0, number, 0, False, node_peer(OTHERS[0]) + node_peer(ME))
        node.hears(OTHERS[0], head, msgpack.packb(bent(rng, fields) if rng.random() < 0.5 else fields))
        letter = letter_head(OTHERS[1], rng.choice([ME, OTHERS[0], b"nobody.."]))
        rest = rng.choice([[], [WORD, b"x"], [BULK], [BULK, b"R"], [BULK, rng.randbytes(38), b"chunk"], [b""]])
        node.mesh._sockets._received([GUEST_ID + OTHERS[1] + b"dial", letter, *rest])
    assert node.mesh.membership.members
    node.status()
    node.core.check()
    node.mesh.membership.check()


def steps_to_hear_of(node: Node, count: int) -> int:
    """Return how many instructions it takes a node to hear at once that so many members came, and that they left."""
    steps = 0

    def trace(frame: Any, event: str, arg: Any) -> Any:
        nonlocal steps
        del arg
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        steps += event == "opcode"
        return trace

    rows = [row(index.to_bytes(8, "big")) for index in range(1, count)]
    for number, one in enumerate(rows):
        one[4], one[5] = f"10.0.{number // 200}.1", 1000 + number % 200
    sys.settrace(trace)
    try:
        node.says(g.Rows, OTHERS[0], [row(OTHERS[0]), *rows], [], False, False)
        assert len(node.core.remote_nodes.totals) == count
        for one in rows:
            one[1], one[2] = 1, g.LEFT
        node.says(g.Rows, OTHERS[0], rows, [], False, False)
        assert len(node.core.remote_nodes.totals) == 1
    finally:
        sys.settrace(None)
    return steps


def test_to_hear_of_four_times_the_members_takes_four_times_the_work(tmp_path: pathlib.Path) -> None:
    """A node that was busy with this for seconds would be dead to the others."""
    found = []
    for count in (50, 200):
        (tmp_path / str(count)).mkdir()
        node = Node(tmp_path / str(count))
        found.append(steps_to_hear_of(node, count))
        node.close()
    assert found[1] < 5 * found[0]
