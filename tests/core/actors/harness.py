"""The caller and the server of an actor, which tests drive one message at a time."""

from typing import Any

from zmesh._core.actors.server import ActorServer
from zmesh._core.effects import Effect, Send
from zmesh._core.records import Entry, Handle, Inputs, Task
from zmesh._core.roles.client import ClientCore
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import actor_id, node_peer
from zmesh._wire.messages import actors as a

N, FAR = b"n" * 8, b"f" * 8
NODE = node_peer(N)
D, W, W2, OTHER = N + b"driver..", N + b"worker..", N + b"worker2.", N + b"other..."
FAR_WORKER = FAR + b"worker.."
CPU = {"CPU": m.UNIT}


class Driver:
    """A client core with recorded effects and a manual clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.core = ClientCore(D, [], Timers(), lambda status: (status >> 8, None, "ended"))
        self.receive(NODE, m.Welcome(N, 1, {"CPU": 2 * m.UNIT}))

    def receive(self, peer: bytes, message: Any) -> None:
        self.core.receive(peer, decode(encode(message)), self.now)
        self.core.check()

    def take_sent(self, kind: type[Any], to: bytes | None = None) -> list[Any]:
        """Return the sent messages of one type, and clear all recorded effects."""
        sent = [e for e in self.core.effects if isinstance(e, Send)]
        self.core.effects.clear()
        return [e.message for e in sent if isinstance(e.message, kind) and to in (None, e.to)]

    def did(self, kind: type[Effect]) -> list[Any]:
        effects = [effect for effect in self.core.effects if isinstance(effect, kind)]
        self.core.effects.clear()
        return effects

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.core.timers.tick(self.now)
        self.core.check()

    def create(self, restarts: int = 0, *, ordered: bool = True, inputs: Inputs | None = None) -> Handle:
        spec = self.core.new_spec(D, "A", CPU, num_returns=-1, max_retries=restarts, options={"max_calls": 1})
        handle = self.core.submission.new_actor(spec, b"x", inputs, 0, name="A", ordered=ordered)
        self.core.submission.start_actor(handle, self.now)
        return handle

    def made(self, handle: Handle, peer: bytes = W) -> None:
        """A worker takes the creation task and says that the actor is ready."""
        creation = handle.actor.creation
        assert creation is not None
        self.receive(peer, m.Steal(1, CPU, 0.005))
        self.receive(peer, m.Done([(creation.seq, creation.attempt, m.ITEM, (0, m.INLINE, b"", []))], [], []))

    def actor(self, **options: Any) -> Handle:
        handle = self.create(**options)
        self.made(handle)
        self.core.effects.clear()
        return handle

    def call(self, handle: Entry, retries: int = 0, *, inputs: Inputs | None = None, returns: int = 1) -> Task:
        spec = self.core.new_spec(D, "A.m", {}, num_returns=returns, max_retries=retries, options={"method": "m"})
        actor = self.core.actors.find(handle, "A", ordered=True)
        task = self.core.submission.call(actor, handle, spec, b"x", inputs, 0, self.now)
        self.core.check()
        return task

    def answer(self, task: Task, status: int = m.INLINE, value: Any = b"r", peer: bytes = W, **more: Any) -> None:
        result = (task.seq, more.get("attempt", task.attempt), status, value, *more.get("inside", ()))
        self.receive(peer, m.Done([result], [], more.get("kept", [])))

    def borrow(self) -> Entry:
        """Get a handle of an actor that another program made."""
        return self.core.references.borrow(actor_id(OTHER, 7))

    def died(self, worker: bytes = W, task: Task | None = None, **more: Any) -> None:
        seq, attempt = (task.seq, task.attempt) if task is not None else (0, 0)
        self.receive(NODE, m.WorkerDied(worker, 1, 9, D if task else b"", seq, attempt, "", "", **more))
        self.pass_time(DRAIN_S)


class Copies:
    """A fake of _core/store/pulls.py."""

    def __init__(self) -> None:
        self.dropped: list[Any] = []
        self.wanted: list[Any] = []

    def is_remote(self, place: Any) -> bool:
        return bool(place[2][:8] == FAR)

    def want(self, oid: bytes, place: Any) -> Any:
        from zmesh._core.records import Copy

        copy = Copy(oid, place)
        self.wanted.append((copy, place))
        return copy

    def drop(self, copy: Any, is_final=False) -> None:
        self.dropped.append(copy)


class Server:
    """An ActorServer with recorded effects."""

    def __init__(self, **places: int) -> None:
        self.effects: list[Effect] = []
        self.pulls = Copies()
        self.core = ActorServer(NODE, self.effects, keeps=lambda peer: [], pulls=self.pulls)
        self.core.open({"": 1, **places})

    def called(self, *seqs: int, peer: bytes = D, args: Any = b"x", deps: Any = None, group: str = "") -> None:
        options = {"method": "m", "concurrency_group": group} if group else {"method": "m"}
        spec = [len(group), D, "A.m", 1, options, b"", b""]
        records = [[seq, 0, len(group), 0, args, *([] if deps is None else [deps])] for seq in seqs]
        self.core.called(peer, a.Call([spec], records), 0.0)
        self.core.check()

    def next(self, now: float = 0.0) -> Any:
        running = self.core.next(now)
        self.core.check()
        return running

    def finish(self, running: Any, now: float = 0.0) -> None:
        self.core.finished(running, m.INLINE, b"r", [], 10, now)
        self.core.check()

    def done(self) -> list[Any]:
        results = [(e.to, [r[0] for r in e.message.results]) for e in self.effects if isinstance(e, Send)]
        self.effects.clear()
        return results
