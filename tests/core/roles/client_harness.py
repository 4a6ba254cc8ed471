"""A driver core and a worker core that tests drive one message at a time."""

from typing import Any

from zmesh._core.effects import Effect, Send
from zmesh._core.records import Inputs, Spec, Task
from zmesh._core.roles.client import ClientCore
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import node_peer

N = b"n" * 8
NODE = node_peer(N)
D, W, W2 = N + b"driver..", N + b"worker..", N + b"worker2."
CPU = {"CPU": m.UNIT}


def describe(status: int) -> tuple[int | None, str | None, str]:
    return (
        (status >> 8, None, f"exited with code {status >> 8}")
        if status > 255
        else (None, "SIGKILL", "was killed by SIGKILL")
    )


class Side:
    """A core under test, with a manual clock and access to its effects."""

    core: ClientCore

    def __init__(self) -> None:
        self.now = 0.0

    def receive(self, peer: bytes, message: Any) -> None:
        self.core.receive(peer, decode(encode(message)), self.now)
        self.core.check()

    def take_sent(self, to: bytes | None = None) -> list[Any]:
        messages = [e.message for e in self.core.effects if isinstance(e, Send) and to in (None, e.to)]
        self.core.effects.clear()
        return messages

    def did(self, kind: type[Effect]) -> list[Any]:
        effects = [effect for effect in self.core.effects if isinstance(effect, kind)]
        self.core.effects.clear()
        return effects

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.core.timers.tick(self.now)
        self.core.check()


class Driver(Side):
    def __init__(self) -> None:
        super().__init__()
        self.core = ClientCore(D, [], Timers(), describe)
        self.receive(NODE, m.Welcome(N, 1, {"CPU": 2 * m.UNIT}))
        self.spec = self.core.new_spec(D, "f", CPU)

    def submit(self, spec: Spec | None = None, inputs: Inputs | None = None, args: Any = b"x") -> Task:
        return self.core.submission.submit(spec or self.spec, args, inputs, 0, self.now)

    def steal(self, peer: bytes = W, epoch: int = 1) -> list[Any]:
        self.receive(peer, m.Steal(epoch, CPU, 0.005))
        return self.take_sent(peer)

    def done(self, task: Task, status: int = m.INLINE, value: Any = b"r", peer: bytes = W, **fields: Any) -> list[Any]:
        inside = fields.pop("inside", None)
        result = (task.seq, fields.pop("attempt", task.attempt), status, value, *([inside] if inside else []))
        self.receive(peer, m.Done([result], fields.pop("timings", []), fields.pop("kept", [])))
        return self.take_sent(peer)


def died(worker: bytes = W, task: Task | None = None, **fields: Any) -> m.WorkerDied:
    seq, attempt = (task.seq, task.attempt) if task is not None else (0, 0)
    values = {"status": 9, "reason": "", "tail": "", "over": False} | fields
    return m.WorkerDied(
        worker, 1, values["status"], D if seq else b"", seq, attempt, values["reason"], values["tail"], values["over"]
    )


class Worker(Side):
    core: WorkerCore

    def __init__(self) -> None:
        super().__init__()
        self.core = WorkerCore(W, [], Timers(), describe, lambda attach: None)
        self.thread_runs: tuple[bytes, int] | None = None  # the call of the thread that submits something

    def attach(self, epoch: int = 1, victim: bytes = D) -> None:
        self.receive(NODE, m.Attach(victim, epoch, D, CPU, [], {}))

    def work(self, count: int = 1, first: int = 1, options: dict[str, Any] | None = None, returns: int = 1) -> None:
        specs = [(0, D, "f", returns, options or {}, b"digest", b"blob")] if first == 1 else []
        self.receive(D, m.Work(specs, [(first + n, 0, 0, 0, b"x") for n in range(count)]))

    def run(self, seconds: float = 0.0001, size: int = 1) -> None:
        running = self.core.next(self.now)
        assert running is not None
        self.now += seconds
        self.core.finished(m.INLINE, b"r", [], size, self.now)
