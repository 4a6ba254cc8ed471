"""The node's side of actors: handles messages about their state and names, and sends death notifications."""

from collections.abc import Callable
from typing import Any

from zmesh._core.actors.directory import ActorDirectory
from zmesh._core.actors.names import Names
from zmesh._core.effects import Effect, Send
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.workers import SERVING
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, ObjectID, PeerID
from zmesh._wire.messages import WorkerDied
from zmesh._wire.messages.actors import (
    ActorQuery,
    ActorState,
    BecomeActor,
    CallerGone,
    Follow,
    KillActor,
    NameReply,
    NameRequest,
)
from zmesh._wire.messages.nodes import Followed


class NodeActors:
    """A node's actor directory and name registry, with their message handlers.

    Args:
        node: This node's ID.
        matchmaking: The scheduler that manages this node's workers.
        alive: Returns whether a local or remote client is alive.
        members: the other living members.
        held: Returns whether an object is still referenced, according to this node's reference counts.
        name_lost: Called with (namespace, name, ID) when a local actor or placement group loses its name to another
            holder.
        homes: see Names.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        matchmaking: Matchmaking,
        *,
        alive: Callable[[PeerID], bool],
        members: Callable[[], list[NodeID]],
        held: Callable[[ObjectID], bool],
        name_lost: Callable[[str, str, ObjectID], None],
        homes: Callable[[], list[NodeID]] | None = None,
    ) -> None:
        self._effects = effects
        self._matchmaking = matchmaking
        self._alive = alive
        self.names = Names(node, effects, timers, members=members, alive=alive, lost=name_lost, homes=homes)
        self.directory = ActorDirectory(effects, gone=self.names.actor_gone, held=held)
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            BecomeActor: self._become_actor,
            Follow: self._follow,
            ActorState: lambda peer, m, now: self.directory.update(peer, m),
            ActorQuery: lambda peer, m, now: self.directory.query(peer, m.actor, m.version),
            KillActor: lambda peer, m, now: self.directory.kill(m),
            NameRequest: lambda peer, m, now: self.names.ask(peer, m),
            NameReply: lambda peer, m, now: self.names.answered(m),
        }

    def _become_actor(self, peer: PeerID, message: BecomeActor, now: float) -> None:
        worker = self._matchmaking.workers.get(peer)
        if worker is not None:
            self._matchmaking.became_actor(worker, message.shape, now)

    def _follow(self, peer: PeerID, message: Follow, now: float) -> None:
        """Subscribe a caller and an actor to notifications of each other's death."""
        del now
        worker = self._matchmaking.workers.get(message.worker)
        if worker is not None and self._alive(peer):
            worker.victims[peer] = True
            self._effects.append(Send(peer, Followed(message.worker)))
        else:
            self._effects.append(Send(peer, WorkerDied(message.worker, 0, 0, b"", 0, 0, "", "")))

    def freed(self, oid: ObjectID) -> None:
        """Tell the actor directory that an object, which may be an actor handle, has no references left."""
        self.directory.freed(oid)

    def client_gone(self, peer: PeerID) -> list[PeerID]:
        """Mark a dead client's actors as dead.

        Notify the actors that the client called, and return the workers of those actors.
        """
        called = []
        for worker in self._matchmaking.workers.values():
            if worker.state is SERVING and worker.victim != peer and worker.victims.pop(peer, False):
                self._effects.append(Send(worker.peer, CallerGone(peer)))
                called.append(worker.peer)
        self.directory.client_gone(peer)
        return called

    def node_gone(self, node: NodeID, now: float) -> None:
        """Remove a lost node from the actor directory and the name registry."""
        self.directory.node_gone(node)
        self.names.members_changed(now, node)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        self.directory.check()
        self.names.check()
