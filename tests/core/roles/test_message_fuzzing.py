"""Fuzzes a node with valid and malformed messages. It must survive and keep serving other clients."""

import random
from typing import Any

import msgpack
import pytest

from tests.core.roles.fuzzing import CPU, FAR, NODE, MessageGenerator, mutated
from zmesh._core.effects import Effect, KillProcess, Send, Spawn
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Executing, Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.codec import checked, encode
from zmesh._wire.ids import node_peer, object_id
from zmesh.exceptions import RemoteProtocolError, UnknownWordError

RIVAL = NODE + b"rival..."


class Host:
    """A node core whose clients send arbitrary frames."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.effects: list[Effect] = []
        self.timers = Timers()
        self.now = 0.0
        self.boxes: dict[int, Executing] = {}
        self.told: list[tuple[bytes, Any]] = []
        self.dead: list[bytes] = []
        self.core = NodeCore(
            NODE, {"CPU": 4 * m.UNIT, "GPU": m.UNIT}, random.Random(seed), self.effects, self.timers,
            Limits(workers_max=6), HostCalls(pid=77, black_box=self.boxes.get),
        )  # fmt: skip
        self.core.member_up(FAR, dict(CPU), 0.0)
        self.drivers = [NODE + bytes([index]) * 8 for index in (1, 2, 3)]
        self.hello(RIVAL)

    def hello(self, peer: bytes) -> None:
        self.core.receive(peer, m.Hello("driver", 5, {"cwd": "/"}), self.now)
        self.carry_out()

    def carry_out(self) -> None:
        """Perform the core's effects, and check that each message can be encoded."""
        while self.effects:
            taken, self.effects[:] = self.effects[:], []
            for effect in taken:
                self.one(effect)
        self.core.check()

    def one(self, effect: Effect) -> None:
        if isinstance(effect, Send):
            encode(effect.message)
            self.told.append((effect.to, effect.message))
        elif isinstance(effect, Spawn):
            self.core.job_workers.started(effect.peer, 100)
            self.core.receive(effect.peer, m.Hello("worker", 100), self.now)
        elif isinstance(effect, KillProcess):
            self.dead.append(effect.peer)
            self.core.worker_ended(effect.peer, 9, self.now, "tail", "")

    def send(self, peer: bytes, frame: bytes) -> str:
        """Validate and deliver a frame as the runtime does. Return "taken", "refused" or "unknown"."""
        try:
            message = checked(frame)
        except UnknownWordError:
            return "unknown"
        except RemoteProtocolError as error:
            self.core.expel(peer, str(error), self.now)
            self.carry_out()
            return "refused"
        self.core.receive(peer, message, self.now)
        self.carry_out()
        return "taken"

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.timers.tick(self.now)
        self.carry_out()

    def serves(self) -> None:
        """Check that the well-behaved client is still served."""
        assert RIVAL in self.core.clients.local
        self.told.clear()
        oid = object_id(RIVAL, 99)
        for request in (
            m.Promote(7, [(oid, m.INLINE, b"v", [])]), m.Fetch([oid]), m.Release([(oid, 1, True)]),
            m.StatusRequest(8),
        ):  # fmt: skip
            assert self.send(RIVAL, encode(request)) == "taken"
        replies = [message for peer, message in self.told if peer == RIVAL]
        assert m.Ack(7) in replies
        assert m.Fetched([(oid, m.INLINE, b"v")]) in replies
        assert any(isinstance(reply, m.StatusReply) for reply in replies)


def senders(host: Host) -> list[bytes]:
    return [*host.drivers, *host.core.matchmaking.workers, FAR + bytes([7]) * 8, node_peer(FAR)]


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("worse", [False, True])
def test_node_survives_arbitrary_messages_and_serves_other_clients(seed: int, worse: bool) -> None:
    host = Host(seed)
    rng = host.rng
    words = MessageGenerator(rng, host).words()
    outcomes: dict[str, int] = {}
    for index in range(1000):
        for driver in host.drivers:
            if driver not in host.core.clients.local:
                host.hello(driver)
        peer = rng.choice(senders(host))
        kinds = list(words)
        kind = rng.choice([m.Demand, m.BecomeActor, m.Outlive]) if rng.random() < 0.1 else rng.choice(kinds)
        fields = msgpack.unpackb(encode(words[kind]()), strict_map_key=False)
        at = rng.randrange(1, len(fields)) if worse and len(fields) > 1 and rng.random() < 0.7 else 0
        if at:
            fields[at] = mutated(rng, fields[at])
        frame = msgpack.packb(fields)
        if worse and rng.random() < 0.05:
            frame = rng.choice([frame[:-1], b"", rng.randbytes(rng.randrange(40))])
        outcome = host.send(peer, frame)
        outcomes[outcome] = outcomes.get(outcome, 0) + 1
        if host.core.matchmaking.workers and rng.random() < 0.05:
            worker = rng.choice(list(host.core.matchmaking.workers.values()))
            host.boxes[worker.slot] = Executing(rng.choice(host.drivers), rng.randrange(4), 0, worker.job)
        if index % 10 == 0:
            host.pass_time(rng.choice([0.0, 0.01, 1.0]))
        if index % 100 == 0:
            host.serves()
    host.serves()
    assert outcomes["taken"] > 100
    assert ("refused" in outcomes) == worse
