"""Routes the frames of shared directories, and what their mounts report about workers."""

from collections.abc import Callable
from typing import Any

from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.roles.clients import Clients
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.workers import Worker
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import (
    InputChanged,
    NameWrites,
    ShareFrame,
    WritesLost,
    WritesNamed,
)


class Shares:
    """One node's part in shared directories."""

    def __init__(
        self,
        host: HostCalls,
        effects: list[Effect],
        clients: Clients,
        remote_nodes: RemoteNodes,
        matchmaking: Matchmaking,
    ) -> None:
        self._host = host
        self._effects = effects
        self._clients = clients
        self._remote_nodes = remote_nodes
        self._matchmaking = matchmaking
        self.node_handlers: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            ShareFrame: self._frame,
            InputChanged: self._pass_on,
        }
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            InputChanged: self._child_changed_input,
            NameWrites: self._name_writes,
        }

    def _frame(self, node: NodeID, message: ShareFrame, now: float) -> None:
        if self._clients.alive(message.job):
            self._host.share_frame(message.job, node, message.frame)
        elif message.frame:
            self.send(message.job, node, b"")

    def send(self, job: PeerID, node: NodeID, frame: bytes) -> bool:
        """Send a frame to a job's agent on another node. Return False if that is not a member."""
        if is_member := node in self._remote_nodes.totals:
            self._effects.append(Send(node_peer(node), ShareFrame(job, frame)))
        return is_member

    # What a job's mount reports about its workers.

    def changes_input(self, job: PeerID, pid: int, path: str) -> None:
        """Keep a worker's task from being retried. Actors are restarted only on request, so they are exempt."""
        worker = self._worker(job, pid)
        if worker is not None and not worker.hosts_actor and (box := self._host.executing(worker.slot)) is not None:
            self._tell_owner(job, InputChanged(box.owner, worker.peer, box.seq, path))

    def explain_death(self, job: PeerID, pid: int, detail: str) -> None:
        """Record why a worker may be about to die."""
        if (worker := self._worker(job, pid)) is not None:
            worker.detail = detail

    def writes_lost(self, job: PeerID, problem: str) -> None:
        """Make a program fail when it ends."""
        self._effects.append(Send(job, WritesLost(problem)))

    def _worker(self, job: PeerID, pid: int) -> Worker | None:
        workers = self._matchmaking.workers.values()
        return next((worker for worker in workers if (worker.job, worker.pid) == (job, pid)), None)

    def _tell_owner(self, job: PeerID, message: InputChanged) -> None:
        """The copy for the program's node is ahead of the change on its link, so it survives the death of this host."""
        self._effects.append(Send(message.owner, message))
        origin = job[:NODE_ID_BYTES]
        if origin not in (message.owner[:NODE_ID_BYTES], message.worker[:NODE_ID_BYTES]):
            self._effects.append(Send(node_peer(origin), message))

    def _child_changed_input(self, peer: PeerID, message: InputChanged, now: float) -> None:
        if (worker := self._matchmaking.workers.get(peer)) is not None and worker.job:
            self._tell_owner(worker.job, message)

    def _pass_on(self, node: NodeID, message: InputChanged, now: float) -> None:
        self._effects.append(Send(message.owner, message))

    def _name_writes(self, peer: PeerID, message: NameWrites, now: float) -> None:
        def reply(paths: list[str]) -> None:
            self._effects.append(Send(peer, WritesNamed(message.request, paths)))

        self._host.name_writes(peer, message.hosts, reply)
