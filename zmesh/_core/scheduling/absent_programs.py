"""Gives what an offline program is not using to the programs that wait for it. Running work is never interrupted.

The resources of idle workers and actors are lent at once, which costs their program nothing, and so are those of work
that waits for its shared directories. GPUs and placement groups cannot be lent. They are taken from a program that has
been offline for RECLAIM_AFTER_S, if another one waits for them.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._core.effects import Effect, KillProcess, Send
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import Worker
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import Shape
from zmesh._wire.messages.waiting import AskIdle, Idle

RECLAIM_AFTER_S = 600.0
IDLE_S = 10.0  # a shorter pause may just be one between two calls
KILL_OFFLINE = "offline"
RECLAIMED = "was stopped, because this program's machine was offline and another program needed the GPU"


class AbsentPrograms:
    """The offline remote clients, as one host sees them.

    Args:
        wanted: Returns the (job, resources) for which programs anywhere are waiting. The job may be unknown, b"".
        reserved: Returns the resources that the placement groups of a node hold here.
        waits_for_share: See HostCalls.
        evict: Called with (node, now) to release everything that a node's program has here.

    Attributes:
        nodes: Since when each of their nodes has been offline.
    """

    def __init__(
        self,
        effects: list[Effect],
        matchmaking: Matchmaking,
        resources: Resources,
        *,
        wanted: Callable[[float], Iterable[tuple[PeerID, Shape]]],
        reserved: Callable[[NodeID], Shape],
        waits_for_share: Callable[[PeerID, int], bool],
        evict: Callable[[NodeID, float], None],
    ) -> None:
        self.nodes: dict[NodeID, float] = {}
        self._effects = effects
        self._matchmaking = matchmaking
        self._resources = resources
        self._wanted = wanted
        self._reserved = reserved
        self._waits_for_share = waits_for_share
        self._evict = evict
        self._asked: dict[PeerID, bool] = {}  # the actors whose Idle message is outstanding
        self._idle_s: dict[PeerID, float] = {}  # since when each worker of these programs has been idle
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {Idle: self._replied}

    def __contains__(self, peer: bytes) -> bool:
        return peer[:NODE_ID_BYTES] in self.nodes

    def is_paused(self, worker: Worker) -> bool:
        """Return whether a worker waits for the shared directories of an offline program."""
        return worker.job in self and self._waits_for_share(worker.job, worker.pid)

    def update(self, nodes: dict[NodeID, float], now: float) -> None:
        """Replace `nodes`, and examine their workers. Called about once a second."""
        before, self.nodes = self.nodes, nodes
        if not (before or nodes):
            return
        workers = [worker for worker in self._matchmaking.workers.values() if worker.allocation is not None]
        self._poll_actors([worker for worker in workers if worker.hosts_actor], now)
        theirs = [worker for worker in workers if worker.job in self]
        self._idle_s = {worker.peer: self._idle_s.get(worker.peer, now) for worker in theirs if self._is_idle(worker)}
        for node, since_s in nodes.items():
            if now - since_s >= RECLAIM_AFTER_S:
                self._reclaim(node, [worker for worker in theirs if worker.job.startswith(node)], now)

    def _poll_actors(self, workers: list[Worker], now: float) -> None:
        """Ask the actors of absent programs whether they are idle, unless the last question is still open."""
        for worker in workers:
            if worker.job not in self or worker.peer in self._asked:
                # An actor that is too busy to reply is not idle.
                self._matchmaking.set_stalled(worker, self.is_paused(worker), now)
        actors = [worker.peer for worker in workers if worker.job in self]
        self._effects += [Send(peer, AskIdle()) for peer in actors if peer not in self._asked]
        self._asked = dict.fromkeys(actors, True)

    def _replied(self, peer: PeerID, message: Idle, now: float) -> None:
        worker = self._matchmaking.workers.get(peer)
        if self._asked.pop(peer, False) and worker is not None:
            self._matchmaking.set_stalled(worker, message.is_idle or self.is_paused(worker), now)

    def _is_idle(self, worker: Worker) -> bool:
        if worker.hosts_actor:
            return worker.is_stalled and not self.is_paused(worker)
        return not self._matchmaking.executes(worker)

    def _reclaim(self, node: NodeID, workers: list[Worker], now: float) -> None:
        idle = [worker for worker in workers if now - self._idle_s.get(worker.peer, now) >= IDLE_S]
        # Work that still runs may call an idle actor later.
        unused = idle if len(idle) == len(workers) else [worker for worker in idle if not worker.hosts_actor]
        holder = next((worker for worker in unused if worker.allocated.shape.get("GPU")), None)
        if holder is not None and not holder.reason and self._is_wanted({"GPU": 1}, now):
            holder.reason, holder.detail = KILL_OFFLINE, RECLAIMED
            self._effects.append(KillProcess(holder.peer))
        elif len(idle) == len(workers) and (reserved := self._reserved(node)) and self._is_wanted(reserved, now):
            self._evict(node, now)

    def _is_wanted(self, held: Shape, now: float) -> bool:
        """Return whether another program waits for work that this host could run, but for resources of these kinds."""
        return any(
            held.get(name) and amount > self._resources.free(name)
            for job, needs in self._wanted(now)
            if job not in self and not self._resources.missing(needs)
            for name, amount in needs.items()
        )
