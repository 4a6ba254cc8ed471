"""Node cores on an in-memory network that can drop messages, for tests of placement groups."""

import random
from collections.abc import Callable
from typing import Any

from zmesh._core.actors.names import SETTLE_S
from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Executing, Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.ids import node_peer
from zmesh._wire.messages import groups as g

NODES = [bytes([97 + index]) * 8 for index in range(4)]
DRIVER, OTHER = NODES[0] + b"driver..", NODES[1] + b"other..."
GROUP = NODES[0] + b"group..."
CPU = {"CPU": m.UNIT}


class Net:
    """Node cores whose messages to each other arrive immediately, unless `drop` returns True for them."""

    def __init__(self, count: int = 3, cpus: int = 2) -> None:
        self.now = 0.0
        self.drop: Callable[[Any], bool] = lambda message: False
        self.to_clients: list[tuple[bytes, Any]] = []
        self.effects: dict[bytes, list[Effect]] = {node: [] for node in NODES[:count]}
        self.timers = {node: Timers() for node in self.effects}
        self.boxes: dict[bytes, dict[int, Executing]] = {node: {} for node in self.effects}
        self.others: list[Effect] = []
        self.between_nodes: list[Any] = []
        total = {"CPU": cpus * m.UNIT, "GPU": 0}
        self.cores = {
            node: NodeCore(
                node,
                total,
                random.Random(1),
                self.effects[node],
                self.timers[node],
                Limits(),
                HostCalls(black_box=self.boxes[node].get),
            )
            for node in self.effects
        }
        for core in self.cores.values():
            for node, other in self.cores.items():
                core.member_up(node, other.resources.total, -SETTLE_S)
        for peer in (DRIVER, OTHER)[:count]:
            self.send(peer, m.Hello("driver", 5, {}))
        self.to_clients.clear()

    def send(self, peer: bytes, message: Any, to: bytes = b"") -> None:
        self.cores[to or peer[:8]].receive(peer, message, self.now)
        self.settle()

    def settle(self) -> None:
        busy = True
        while busy:
            busy = False
            for node, effects in self.effects.items():
                self.timers[node].tick(self.now)
                taken, effects[:] = effects[:], []
                for effect in taken:
                    busy = True
                    self._carry_out(node, effect)
        for core in self.cores.values():
            core.check()

    def _carry_out(self, node: bytes, effect: Effect) -> None:
        if not isinstance(effect, Send):
            self.others.append(effect)
        elif effect.to == node_peer(effect.to[:8]):
            self.between_nodes.append(effect.message)
            if effect.to[:8] in self.cores and not self.drop(effect.message):
                self.cores[effect.to[:8]].receive(node_peer(node), effect.message, self.now)
        else:
            self.to_clients.append((effect.to, effect.message))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 0.05)
            self.settle()

    def lose(self, node: bytes) -> None:
        """A node dies."""
        del self.cores[node]
        del self.effects[node]
        for core in self.cores.values():
            core.member_down(node, "killed", self.now)
        self.settle()

    def create(self, *bundles: dict[str, int], strategy: str = "PACK", group: bytes = GROUP, **fields: Any) -> str:
        message = g.CreateGroup(7, group, fields.pop("job", DRIVER), fields.pop("name", ""), strategy, list(bundles))
        self.send(DRIVER, message)
        return next(
            sent.error for to, sent in reversed(self.to_clients) if isinstance(sent, g.GroupReply) and to == DRIVER
        )

    def state(self, group: bytes = GROUP) -> str:
        return self.cores[group[:8]].groups.coordinator.describe()[group.hex()]["state"]

    def nodes(self, group: bytes = GROUP) -> list[str]:
        table = self.cores[group[:8]].groups.coordinator.describe()[group.hex()]
        return [bytes.fromhex(node)[:1].decode() for node in table["bundles_to_node_id"].values()]

    @property
    def held(self) -> list[int]:
        return [core.resources.held.get("CPU", 0) // m.UNIT for core in self.cores.values()]

    def states_sent(self, peer: bytes) -> list[str]:
        return [sent.state for to, sent in self.to_clients if to == peer and isinstance(sent, g.GroupState)]
