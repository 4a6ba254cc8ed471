"""Pools of simulated hosts: the real autoscaler on each node, and a cloud that starts and stops hosts by command.

Nodes detect deaths after a delay. Messages across a partition are lost, as they are when a link is reset.
"""

import heapq
import random
import re
from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._core.autoscaling.autoscaler import Autoscaler
from zmesh._core.autoscaling.member_status import parse_members
from zmesh._core.effects import Effect, LeaveNow, RunCommand, Send
from zmesh._core.timers import Timers
from zmesh._wire.codec import checked, encode
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import Pool, PoolReply, PoolRequest

WALL_S = 1_800_000_000.0
CLIENT = b"client.."
SLOTS = 4


@dataclass(slots=True)
class Node:
    """A simulated node with its autoscaler."""

    id: NodeID
    name: str
    core: Autoscaler
    effects: list[Effect]
    timers: Timers
    slots: int
    labels: dict[str, str] = field(default_factory=dict)
    alive: bool = True
    left: bool = False  # whether it is leaving or has left


class Cloud:
    """Seeds, the hosts that pools start, and tasks of one CPU each."""

    def __init__(
        self, seed: int, seeds: int = 3, *, boot_s: float = 20.0, failing: float = 0.0, can_fail=("start", "stop")
    ) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.nodes: dict[NodeID, Node] = {}
        self.views: dict[tuple[NodeID, NodeID], str] = {}  # {(observer, node): the node's state in the observer's view}
        self.tasks: list[float] = []  # the remaining seconds of each queued or running task
        self.groups: list[Any] = []  # pending placement groups, as in a load report
        self.started: list[str] = []  # the host name of each start command
        self.running: dict[str, bool] = {}  # {host that costs money: True}
        self.most = 0  # the peak number of running hosts
        self.replies: list[PoolReply] = []
        self._side: dict[NodeID, int] = {}
        self._boot_s, self._failing, self._can_fail = boot_s, failing, can_fail
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._arrived: dict[tuple[PeerID, PeerID], float] = {}
        for index in range(seeds):
            self.join(f"seed{index}", 0)
        self._work()

    def at(self, seconds: float, then: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._events, (self.now + seconds, self._count, then))

    def join(self, name: str, slots: int = SLOTS, labels: dict[str, str] | None = None) -> None:
        """Start a node, and introduce it to all reachable nodes."""
        node, effects, timers = self.rng.randbytes(8), [], Timers()  # type: ignore[var-annotated]
        core = Autoscaler(
            node, effects, timers, members=lambda: parse_members(self._rows(node)), clock=lambda: WALL_S,
            others=lambda: [one for (viewer, one), state in self.views.items() if viewer == node and state == "alive"],
        )  # fmt: skip
        self.nodes[node] = Node(node, name, core, effects, timers, slots, labels or {})
        for other in self.nodes.values():
            if other.alive and not self._apart(node, other.id):
                self.views[node, other.id] = self.views[other.id, node] = "alive"

    def _rows(self, node: NodeID) -> list[dict[str, Any]]:
        others = [member for (observer, member) in self.views if observer == node and member != node]
        rows = []
        for index, member in enumerate([node, *others]):
            host = self.nodes[member]
            work = [({"CPU": UNIT}, len(self.tasks), sum(self.tasks))] if host.name == "seed0" and self.tasks else []
            state = self.views[node, member] if index else "alive"
            rows.append({
                "node": member.hex(), "name": host.name, "state": state,
                "labels": host.labels, "total": {"CPU": host.slots} if host.slots else {}, "store": [0, 1],
                "work": work,
                "available": {}, "kept": {}, "stalled": [], "groups": self.groups if host.name == "seed0" else [],
                "busy": len(self.tasks) > 0 or not host.slots, "address": host.name,
            })  # fmt: skip
        return rows

    def _work(self) -> None:
        """Advance as many tasks as there are CPUs by one second, and repeat every second."""
        for index in range(min(len(self.tasks), sum(node.slots for node in self.nodes.values() if node.alive))):
            self.tasks[index] -= 1.0
        self.tasks = [left for left in self.tasks if left > 0]
        self.at(1.0, self._work)

    def leave(self, node: Node) -> None:
        """Shut a node down gracefully. It exits a second after the hosts that only it can stop are gone."""
        node.left = True
        node.core.leave()
        hurry_s = self.now + 30.0

        def poll() -> None:
            if node.alive and node.core.abandoned() and self.now < hurry_s + 30.0:
                if self.now >= hurry_s:
                    node.core.hurry(self.now)
                    self._carry_out(node)
                self.at(1.0, poll)
            elif node.alive:
                self.at(1.1, lambda: self.die(node, left=True))

        poll()

    def die(self, node: Node, *, left: bool = False) -> None:
        """Stop a node. The others notice after a delay."""
        node.alive, node.left = False, left
        for other in self.nodes.values():
            if (other.id, node.id) in self.views:
                self.at(self.rng.uniform(0.1, 2.0), lambda other=other: self._lose(other.id, node.id, left=left))

    def _lose(self, observer: NodeID, node: NodeID, *, left: bool = False) -> None:
        self.views[observer, node] = "left" if left else "dead"

    def cut(self, *names: str) -> None:
        """Cut these nodes off from all others, which both sides notice some seconds later."""
        self._side = {node.id: int(node.name in names) for node in self.nodes.values()}
        for pair in self.views:
            if self._apart(*pair) and self.views[pair] == "alive":
                self.at(self.rng.uniform(6.0, 9.0), lambda pair=pair: self._apart(*pair) and self._lose(*pair))

    def heal(self) -> None:
        """End the partition."""
        self._side = {}
        living = [node.id for node in self.nodes.values() if node.alive]
        self.views |= {(one, other): "alive" for one in living for other in living}

    def _apart(self, one: NodeID, other: NodeID) -> bool:
        return self._side.get(one, 0) != self._side.get(other, 0)

    def ask(self, node_name: str, /, **settings: Any) -> list[Pool]:
        """Send a request as a client does, following redirects to the leader. Returns the pools in the reply."""
        node = next(one for one in self.nodes.values() if one.name == node_name)
        while True:
            self._receive(node, CLIENT, PoolRequest(1, **settings))
            reply = self.replies.pop()
            if not reply.ask:
                return [Pool(*row) for row in reply.pools]
            node = self.nodes[reply.ask]

    def _receive(self, node: Node, peer: PeerID, message: Any) -> None:
        message = checked(encode(message))
        handlers = node.core.client_handlers if peer == CLIENT else node.core.node_handlers
        handlers[type(message)](peer[:8], message, self.now)  # type: ignore[index]
        self._carry_out(node)

    def _carry_out(self, node: Node) -> None:
        node.core.check()
        effects, node.effects[:] = node.effects[:], []
        for effect in effects:
            if isinstance(effect, Send):
                self._send(node, effect)
            elif isinstance(effect, RunCommand):
                self._command(node, effect)
            elif isinstance(effect, LeaveNow) and node.alive:
                self.leave(node)

    def _send(self, node: Node, effect: Send) -> None:
        if effect.to == CLIENT or effect.to[:8] == CLIENT[:8]:
            self.replies.append(effect.message)
            return
        to = self.nodes[effect.to[:8]]
        pair = node.id, to.id
        self._arrived[pair] = max(self._arrived.get(pair, 0.0), self.now + self.rng.uniform(0.001, 0.2))

        def arrive() -> None:
            if to.alive and not self._apart(*pair) and self.views.get((to.id, node.id)) == "alive":
                self._receive(to, node.id + bytes(8), effect.message)

        self.at(self._arrived[pair] - self.now, arrive)

    def _command(self, node: Node, effect: RunCommand) -> None:
        """Run a start or stop command, with a delay. A start that reports failure may still create the host."""
        what, name = effect.text.split()[:2]
        failed = self.rng.random() < self._failing and what in self._can_fail

        def boot() -> None:
            if self.running.get(name):
                self.join(name, labels=dict(re.findall(r"--label (.+)=(.+)", effect.text)))

        if what == "start":
            self.started.append(name)
            if name not in self.running and (not failed or self.rng.random() < 0.5):
                self.running[name] = True
                self.most = max(self.most, len(self.running))
                self.at(self._boot_s * self.rng.uniform(0.5, 1.5), boot)
        elif not failed:
            self.running.pop(name, None)
            for one in self.nodes.values():
                if one.name == name and one.alive:
                    self.die(one)

        def ended() -> None:
            if node.alive:
                node.core.command_finished(
                    effect.pool, effect.number, effect.state, int(failed), "no room" * failed, self.now
                )
                self._carry_out(node)

        self.at(self.rng.uniform(0.1, 3.0), ended)

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.until(lambda: False, seconds)

    def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Run until the condition holds or the time is up. Returns whether it holds."""
        end = self.now + seconds
        while not condition():
            due = [(node.timers.next_deadline(), node) for node in self.nodes.values() if node.alive]
            times = [(at, node) for at, node in due if at is not None]
            first, node = min(times, key=lambda pair: pair[0], default=(end, None))
            if self._events and self._events[0][0] <= first:
                self.now, _, then = heapq.heappop(self._events)
                then()
            elif first >= end or node is None:
                self.now = end
                return condition()
            else:
                self.now = max(self.now, first)
                node.timers.tick(self.now)
                self._carry_out(node)
            if self.now >= end:
                return condition()
        return True
