"""Simulates the membership protocol of many nodes in one thread, with the real cores and a seeded event queue.

It models published and unicast messages, each with delay and loss; one-way partitions; pauses, after which all queued
messages arrive at once; crashes, with or without a detectable closed port; and restarts at the same address.
"""

import heapq
import random
from collections.abc import Callable
from itertools import count
from typing import Any

from zmesh._core import effects as fx
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import BaseTable
from zmesh._core.members.membership import Membership
from zmesh._core.timers import Timers
from zmesh._version import __version__
from zmesh._wire.gossip import ALIVE, GOSSIP_CODEC, GUEST_ADDRESS, Row
from zmesh._wire.versions import PROTOCOL

CLUSTER = b"cluster!"
OVERHEAD_BYTES = 101  # ZMTP, CURVE, TCP, IP and Ethernet around one frame
SUBSCRIBE_S = 0.003  # from connect to the first publication that arrives


class Node:
    """One simulated node."""

    def __init__(self, index: int, name: bytes, core: Membership, effects: list[Any], timers: Timers) -> None:
        self.index = index
        self.name = name
        self.core = core
        self.effects = effects
        self.timers = timers
        self.alive = True
        self.stopped_until = 0.0
        self.inbox: list[tuple[bytes, Any]] = []
        self.wake = -1.0
        self.joined: bool | None = None
        self.refused = ""
        self.up: dict[bytes, bool] = {}  # {member: True}, maintained from MemberUp and MemberDown
        self.downs: list[tuple[float, bytes, str]] = []
        self.sent_bytes = 0
        self.subscribed = 0  # subscriptions that it has opened
        self.sent_s, self.jitter_s = -1.0, 0.0  # the send time and jitter of the last frame

    @property
    def address(self) -> tuple[str, int]:
        return self.core.me.address


class Mesh:
    """Nodes and the network between them."""

    def __init__(self, seed: int, loss: float = 0.0, limits: GossipLimits | None = None) -> None:
        self.rng = random.Random(seed)
        self.seed = seed
        self.loss = loss
        self.limits = limits or GossipLimits()
        self.now = 0.0
        self.nodes: list[Node] = []
        self.by_id: dict[bytes, Node] = {}
        self.by_address: dict[tuple[str, int], Node] = {}
        self.subscribers: dict[bytes, dict[bytes, float]] = {}  # {publisher: {subscriber: since}}
        self.blocked: dict[tuple[int, int], bool] = {}  # {(from, to): True} by index
        self.closed_ports: set[tuple[bytes, bytes]] = set()  # (publisher, subscriber); direct messages still pass
        self.trace: list[str] = []
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self.checked = 0

    # Time.

    def at(self, delay: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (self.now + delay, next(self._order), action))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, action = heapq.heappop(self._heap)
            action()
        self.now = end

    def until(self, condition: Callable[[], bool], limit: float) -> float:
        """Run until it holds; returns how long that took. Fails, with the seed, after `limit` seconds."""
        start = self.now
        while not condition():
            assert self.now - start < limit, f"seed {self.seed}: not in {limit} s\n" + "\n".join(self.trace[-30:])
            self.run(0.05)
        return self.now - start

    # Nodes.

    def add(
        self, seeds: list[Node] | None = None, *, at: Node | None = None, base: BaseTable | None = None,
        address: tuple[str, int] | None = None, **meta: Any,
    ) -> Node:  # fmt: skip
        """Start a node. With `at`, it reuses the address of that dead node."""
        index = at.index if at is not None else len(self.nodes)
        own = at.address if at is not None else (f"10.{index >> 16}.{index >> 8 & 255}.{index & 255}", 27700)
        name = self.rng.randbytes(8)
        effects: list[Any] = []
        timers = Timers()
        row = Row(name, 0, ALIVE, f"n{index}", *(address or own), {"total": {"CPU": 10000}} | meta)
        core = Membership(row, random.Random(self.rng.random()), effects, timers, self.limits, CLUSTER)
        node = Node(index, name, core, effects, timers)
        self.nodes.append(node)
        self.by_id[name] = self.by_address[address or own] = node
        core.start(self.now, [seed.address for seed in seeds or []])
        self.carry_out_all(node)
        return node

    def guest(self, relay: Node, **meta: Any) -> Node:
        """Start a node that accepts no connections."""
        node = self.add([relay], address=GUEST_ADDRESS, relay=bytes(8), **meta)
        node.core.set_relay(relay.name, self.now)
        self.carry_out_all(node)
        return node

    def _passes(self, node: Node, target: Node) -> bool:
        """Whether the relays that are needed between these two nodes are alive."""
        relays = [one.core.me.relay for one in (node, target) if one.core.me.relay]
        return all(relay in self.by_id and self.by_id[relay].alive for relay in relays)

    def _find_relay(self, guest: Node) -> None:
        others = [node for node in self.living() if not node.core.me.relay]
        others = [node for node in others if (guest.index, node.index) not in self.blocked]
        if guest.alive and others:
            guest.core.set_relay(self.rng.choice(others).name, self.now)
            self.carry_out_all(guest)

    def full(self, size: int, names: list[bytes] | None = None) -> list[Node]:
        """Start `size` nodes that know each other from the beginning."""
        rows = []
        names = names or [self.rng.randbytes(8) for _ in range(size)]
        for index, name in enumerate(names):
            address = (f"10.{index >> 16}.{index >> 8 & 255}.{index & 255}", 27700)
            meta = {"total": {"CPU": 10000}, "major": PROTOCOL, "version": __version__}
            rows.append(Row(name, 0, ALIVE, f"n{index}", *address, meta))
        base = BaseTable(rows)
        for index, row in enumerate(rows):
            effects: list[Any] = []
            timers = Timers()
            core = Membership(row, random.Random(self.rng.random()), effects, timers, self.limits, CLUSTER, base)
            node = Node(index, row.node, core, effects, timers)
            self.nodes.append(node)
            self.by_id[row.node] = self.by_address[row.address] = node
        for node in self.nodes:
            node.up = {row.node: True for row in rows if row.node != node.name} if size <= 1000 else {}
            node.core.start(self.now, [])
            self.carry_out_all(node)
        return self.nodes

    def crash(self, node: Node, *, closed_port: bool = False) -> None:
        """Kill a node. With `closed_port` its host stays up, so subscribers see the port close within 200 ms."""
        node.alive = False
        subscribers = self.subscribers.pop(node.name, {})
        for subscriber in subscribers:
            other = self.by_id[subscriber]
            if closed_port and (other.index, node.index) not in self.blocked:
                self.at(self.rng.uniform(0.1, 0.2), lambda other=other: self._refuse(other, node))

    def _refuse(self, other: Node, node: Node) -> None:
        if other.alive and self.by_address.get(node.address) is node:
            other.core.link_down(node.name, True, self.now)
            self.carry_out_all(other)

    def pause(self, node: Node, seconds: float) -> None:
        """SIGSTOP for a while."""
        node.stopped_until = self.now + seconds
        self.at(seconds, lambda: self._resume(node))

    def _resume(self, node: Node) -> None:
        if node.alive and self.now >= node.stopped_until:
            inbox, node.inbox = node.inbox, []
            node.timers.tick(self.now)
            for sender, frame in inbox:
                node.core.receive(sender, GOSSIP_CODEC.decode(frame), self.now)
            self.carry_out_all(node)

    def block(self, sources: list[Node], targets: list[Node], *, both: bool = True) -> None:
        """Block traffic from `sources` to `targets`, and with `both` also in the other direction."""
        for source in sources:
            for target in targets:
                self.blocked[source.index, target.index] = True
                if both:
                    self.blocked[target.index, source.index] = True

    def heal(self) -> None:
        """Remove all partitions."""
        self.blocked.clear()

    # The simulated runtime.

    def carry_out_all(self, node: Node) -> None:
        while node.alive and node.effects:
            effects, node.effects[:] = node.effects[:], []
            for effect in effects:
                self._carry_out(node, effect)
        self.checked += 1
        # A check scans the whole member table, so larger meshes are checked less often to keep the cost bounded.
        if node.alive and self.checked % max(64, len(self.nodes)) == 0:
            node.core.check()
        deadline = node.timers.next_deadline()
        if deadline is not None and not self.now < node.wake <= deadline:
            node.wake = deadline
            self.at(max(0.0, deadline - self.now), lambda: self._ring(node))

    def _ring(self, node: Node) -> None:
        if not node.alive:
            return
        if self.now < node.stopped_until:
            self.at(node.stopped_until - self.now + 1e-6, lambda: self._ring(node))
            return
        node.timers.tick(self.now)
        self.carry_out_all(node)

    def _carry_out(self, node: Node, effect: Any) -> None:
        match effect:
            case fx.Publish():
                frame = GOSSIP_CODEC.encode(effect.message)
                me = node.core.me
                for other in self.nodes if me.relay or node.core.members.guests else ():
                    if (other.name == me.relay or other.core.me.relay == node.name) and self._passes(node, other):
                        self._send(node, other, frame)
                for subscriber, since in list(self.subscribers.get(node.name, {}).items()):
                    if self.now >= since and (node.name, subscriber) not in self.closed_ports:
                        self._send(node, self.by_id[subscriber], frame)
            case fx.SendGossip():
                guest = effect.address == GUEST_ADDRESS
                target = self.by_id.get(effect.node) if guest else self.by_address.get(effect.address)
                if target is not None and self._passes(node, target):
                    self._send(node, target, GOSSIP_CODEC.encode(effect.message))
            case fx.Subscribe():
                node.subscribed += 1
                self.subscribers.setdefault(effect.node, {})[node.name] = self.now + SUBSCRIBE_S
            case fx.Unsubscribe():
                self.subscribers.get(effect.node, {}).pop(node.name, None)
            case fx.Redial():
                self.at(0.2, lambda: self._find_relay(node))
            case fx.Joined():
                node.joined, node.refused = not effect.refused, effect.refused
            case fx.MemberUp():
                node.up[effect.row.node] = True
                self.trace.append(f"{self.now:.3f} n{node.index}: up {effect.row.name} inc {effect.row.inc}")
            case fx.MemberDown():
                assert node.up.pop(effect.node, None) or len(self.nodes) > 1000, "down without up"
                node.downs.append((self.now, effect.node, effect.why))
                self.trace.append(f"{self.now:.3f} n{node.index}: down n{self.by_id[effect.node].index} {effect.why}")

    def _send(self, node: Node, target: Node, frame: bytes) -> None:
        node.sent_bytes += len(frame) + OVERHEAD_BYTES
        if (node.index, target.index) in self.blocked or self.rng.random() < self.loss:
            return
        self._carry(node, target, frame)

    def _carry(self, node: Node, target: Node, frame: bytes, delay_s: float = 0.0) -> None:
        """Deliver a frame. As over TCP, those that a node sends at one moment stay in order."""
        if node.sent_s != self.now:
            node.sent_s, node.jitter_s = self.now, self.rng.uniform(0.0002, 0.001)
        self.at(delay_s + node.jitter_s, lambda: self._arrive(target, node.name, frame))

    def _arrive(self, target: Node, sender: bytes, frame: bytes) -> None:
        if not target.alive:
            return
        if self.now < target.stopped_until:
            target.inbox.append((sender, frame))
            return
        target.core.receive(sender, GOSSIP_CODEC.decode(frame), self.now)
        self.carry_out_all(target)

    # Inspection.

    def living(self) -> list[Node]:
        return [node for node in self.nodes if node.alive]

    def agree(self, nodes: list[Node] | None = None) -> bool:
        """Whether each of these nodes (by default, all live ones) considers exactly this set to be alive."""
        nodes = self.living() if nodes is None else nodes
        names = sorted(node.name for node in nodes)
        return all(sorted(row.node for row in node.core.living()) == names for node in nodes)

    def false_deaths(self) -> list[str]:
        """Describe each time that a node that is still alive was declared dead."""
        return [
            f"{when:.1f} s: n{node.index} of n{self.by_id[name].index}: {why}"
            for node in self.nodes
            for when, name, why in node.downs
            if self.by_id[name].alive
        ]
