"""The single-threaded mesh of local mode: runs the state machines of a node and its workers while the driver waits.

There are no other processes and no sockets: messages pass through in-memory queues. Tasks run inside the driver's
call to zmesh, in the same thread, so breakpoints, prints and profilers work as in any function.
"""

import os
import random
import signal
import threading
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any, Protocol

from zmesh._base.log import warn
from zmesh._core import effects as fx
from zmesh._core.host_calls import HostCalls
from zmesh._core.records import Executing, Limits
from zmesh._core.roles.node import NodeCore
from zmesh._core.timers import Timers
from zmesh._runtime.host.processes import WallClock
from zmesh._runtime.network.local_sockets import ClientSockets, Deliver
from zmesh._runtime.node.recordings import Recordings
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.forkserver import WorkerStart
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import PeerID, node_peer
from zmesh._wire.messages import UNIT

NODE = b"inline\0\0"


class LocalLinks(ClientSockets):
    """An in-memory message queue that replaces the sockets of the driver or a worker."""

    # This does not call `super().__init__()`, because none of the base class's socket state is used.
    def __init__(self, me: PeerID, mesh: "LocalMesh[Any]") -> None:
        self.inbox: deque[tuple[PeerID, bytes]] = deque()
        self.changed = False
        self._me = me
        self.mesh = mesh

    @property
    def touched(self) -> bool:
        """Whether messages are waiting."""
        return bool(self.inbox)

    def send(self, to: PeerID, frame: bytes) -> None:
        """Send a frame to a peer."""
        self.mesh.post(self._me, to, frame)

    def drain(self, deliver: Deliver) -> None:
        """Deliver all queued messages."""
        while self.inbox:
            deliver(*self.inbox.popleft())

    take_seen = drain_touched = drain

    def take_some(self, deliver: Deliver, *, of_all: bool) -> None:
        """Deliver all queued messages, like `drain`."""
        self.drain(deliver)

    def listen(self) -> None:
        """Do nothing: all clients are connected."""

    def connect(self, peer: PeerID) -> None:
        """Do nothing: local mode needs no connections."""

    def disconnect(self, peer: PeerID) -> None:
        """Do nothing: local mode has no connections to close."""

    def close(self, linger_ms: int = 0) -> None:
        """Do nothing: local mode has no sockets to close."""


class LocalClient:
    """The driver or a worker in local mode. It handles its messages and timers only when the mesh calls it."""

    def __init__(self, links: LocalLinks, reactor: Reactor) -> None:
        self.inbox = links.inbox
        self._reactor = reactor

    def run_until_idle(self) -> bool:
        """Handle messages, timers and effects. Return whether there were any."""
        reactor, now = self._reactor, monotonic()
        with reactor.lock:
            due = reactor.core.timers.next_deadline()
            waiting = self.inbox or reactor.core.effects or reactor.dropped or reactor.unpinned
            if not waiting and (due is None or due > now):
                return False
            Reactor.pump(reactor, now)
        return True


class LocalNode:
    """Runs the node's state machine in local mode."""

    def __init__(
        self,
        mesh: "LocalMesh[Any]",
        me: PeerID,
        core: NodeCore,
        effects: list[fx.Effect],
        timers: Timers,
        handlers: dict[type[Any], Callable[[Any], None]],
    ) -> None:
        self.inbox: deque[tuple[PeerID, bytes]] = deque()
        self._core = core
        self._effects = effects
        self._timers = timers
        self._handlers = handlers | {
            fx.Send: lambda effect: mesh.post(me, effect.to, encode(effect.message)),
            fx.Warn: lambda effect: warn(effect.name, effect.text, key=effect.key),
        }

    def run_until_idle(self) -> bool:
        """Handle the node's messages, timers and effects. Return whether there were messages or effects."""
        self._timers.tick(monotonic())
        had_work = bool(self.inbox or self._effects)
        while self.inbox or self._effects:
            effects, self._effects[:] = self._effects[:], []
            for effect in effects:
                handle = self._handlers.get(type(effect))
                if handle is not None:  # other effects concern files and processes, which do not exist here
                    handle(effect)
            if self.inbox:
                source, frame = self.inbox.popleft()
                self._core.receive(source, decode(frame), monotonic())
        return had_work


class SteppedWorker(Protocol):
    """What the mesh needs of a worker; see worker.py."""

    slot: int
    reactor: Reactor

    def lend(self) -> None: ...
    def take(self) -> Callable[[], None] | None: ...
    def is_stuck(self) -> bool: ...
    def close(self) -> None: ...


class LocalMesh[W: SteppedWorker]:
    """One node with its workers.

    Args:
        cpus: the number of CPUs that the node reports.
    """

    def __init__(self, new_worker: Callable[[WorkerStart, LocalLinks], W], cpus: float) -> None:
        self._new_worker = new_worker
        # Guards the state machines of the node, the driver and all workers; not held while user code runs.
        self.lock = threading.RLock()
        self.entered: list[W] = []  # workers whose user code is on the call stack, innermost last
        # Callbacks that must run without the lock, such as those that complete futures.
        self.later: deque[Callable[[], None]] = deque()
        self._workers: dict[PeerID, W] = {}
        self.may_wait = True  # whether a wait may block when nothing can run; False during shutdown
        self._boxes = BlackBoxes(Limits().workers_max)
        effects: list[fx.Effect] = []
        timers = Timers()
        self.node = NodeCore(
            NODE,
            {"CPU": round(cpus * UNIT)},
            random.Random(0),
            effects,
            timers,
            Limits(),
            HostCalls(
                pid=os.getpid(),
                black_box=self._black_box,
                label=lambda slot: self._boxes.label(slot).function,
                is_own_work=lambda slot: self._boxes.label(slot).is_own_work,
                clock=WallClock(),
                recorded=lambda *query: recordings.query(*query),
                keep=lambda rows, now: recordings.keep(rows, now),
            ),
        )
        recordings = Recordings(NODE, self._boxes, lambda: list(self.node.matchmaking.workers.values()))
        handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.Spawn: self._spawn,
            fx.KillProcess: lambda effect: self.remove_worker(effect.peer, signal.SIGKILL),
        }
        me = node_peer(NODE)
        self._roles: dict[PeerID, LocalClient | LocalNode] = {
            me: LocalNode(self, me, self.node, effects, timers, handlers)
        }

    def join(self, peer: PeerID, role: LocalClient | LocalNode) -> None:
        """Connect a client or the node to the mesh."""
        self._roles[peer] = role

    def post(self, source: PeerID, to: PeerID, frame: bytes) -> None:
        """Queue a message for a peer, or drop it if the peer has exited."""
        if to in self._roles:
            self._roles[to].inbox.append((source, frame))

    # Delivering messages and running user code.

    def stop_waiting(self) -> None:
        """Make waits return as soon as nothing can run, because the driver is shutting down."""
        self.may_wait = False

    def run_until_idle(self) -> None:
        """Deliver messages until none is left. Runs no user code."""
        with self.lock:
            while any(role.run_until_idle() for role in list(self._roles.values())) or self._add_missing_resources():
                pass

    def step(self) -> bool:
        """Run one ready task, actor call, generator step or callback. Return False if nothing was ready."""
        with self.lock:
            for worker in self.entered:
                worker.lend()
            self.run_until_idle()
            steps = (worker.take() for worker in list(self._workers.values()))
            step = self.later.popleft() if self.later else next(filter(None, steps), None)
        if step is not None:
            step()
        return step is not None

    def run(self) -> None:
        """Run tasks, actor calls and callbacks until none is ready."""
        while self.step():
            pass

    def is_stuck(self) -> bool:
        """Return whether no progress is possible unless the driver itself acts."""
        with self.lock:
            return threading.active_count() == 1 and all(worker.is_stuck() for worker in self._workers.values())

    def _add_missing_resources(self) -> bool:
        """Give the node whatever resources pending tasks are waiting for. Return whether a task can now start."""
        matchmaking, resources = self.node.matchmaking, self.node.resources
        can_start = False
        for demand in list(matchmaking.demands.values()):
            if demand.deficit > 0 and not resources.fits(demand.needs):
                resources.grow(demand.needs)
                can_start = can_start or resources.fits(demand.needs)
        if can_start:
            matchmaking.match(monotonic())
        return can_start

    # Workers, which are objects rather than processes here.

    def _black_box(self, slot: int) -> Executing | None:
        box = self._boxes.read(slot)
        if box is None:
            return None
        return Executing(box.owner, box.seq, box.attempt, box.job, box.finished, box.start_s, box.caller, box.call)

    def _spawn(self, effect: fx.Spawn) -> None:
        links = LocalLinks(effect.peer, self)
        self._boxes.clear(effect.slot)
        worker = self._new_worker(WorkerStart(effect.peer, effect.slot, self._boxes), links)
        self._workers[effect.peer] = worker
        self.join(effect.peer, LocalClient(links, worker.reactor))

    def remove_worker(self, peer: PeerID, status: int) -> None:
        """Remove a worker. Its running task may still finish, but the result is discarded."""
        worker = self._workers.pop(peer, None)
        if worker is not None:
            del self._roles[peer]
            self.node.worker_ended(peer, status, monotonic(), "", "")
            self._boxes.clear(worker.slot)
            self.later.append(worker.close)
