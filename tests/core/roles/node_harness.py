"""A node core that tests drive one message at a time."""

import random
from typing import Any

from zmesh._core.effects import Effect, Send, Spawn
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Executing, Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._wire import messages as m

NODE = b"n" * 8
DRIVER, OTHER = NODE + b"driver..", NODE + b"other..."
CPU = {"CPU": m.UNIT}


class Host:
    """A node core under test, with access to its effects, black boxes and workers."""

    def __init__(self, cpus: int = 2, gpus: int = 1, **limits: Any) -> None:
        self.effects: list[Effect] = []
        self.timers = Timers()
        self.boxes: dict[int, Executing] = {}
        total = {"CPU": cpus * m.UNIT, "GPU": gpus * m.UNIT}
        self.core = NodeCore(
            NODE,
            total,
            random.Random(1),
            self.effects,
            self.timers,
            Limits(**limits),
            HostCalls(pid=77, python="3.11", black_box=self.boxes.get),
        )
        self.now = 0.0

    def driver(self, peer: bytes = DRIVER) -> None:
        self.core.receive(peer, m.Hello("driver", 5, {"cwd": "/here", "sys_path": []}), self.now)
        self.effects.clear()

    def demand(self, workers: int, shape: dict[str, int] | None = None, peer: bytes = DRIVER, **fields: Any) -> None:
        self.core.receive(peer, m.Demand(peer, CPU if shape is None else shape, workers, **fields), self.now)

    def take_sent(self, to: bytes | None = None) -> list[Any]:
        """Return and forget the messages (to one peer)."""
        messages = [e.message for e in self.effects if isinstance(e, Send) and to in (None, e.to)]
        self.effects.clear()
        self.core.check()
        return messages

    def start_workers(self) -> list[bytes]:
        """Start and register all workers that the core has requested, and return them."""
        spawned = [effect for effect in self.effects if isinstance(effect, Spawn)]
        self.effects.clear()
        for effect in spawned:
            self.core.job_workers.started(effect.peer, 100 + effect.slot)
            self.core.receive(effect.peer, m.Hello("worker", 100 + effect.slot), self.now)
        return [effect.peer for effect in spawned]

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.timers.tick(self.now)
