"""The home node's record of each actor's location, for callers that hold a handle but did not create the actor.

The owner reports each change. Callers ask for a newer state than they know. Handles are counted like any other object,
by _core/objects/directory.py, which reports when there is none left.
"""

from collections.abc import Callable
from dataclasses import field
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, ObjectID, PeerID
from zmesh._wire.messages import ERROR
from zmesh._wire.messages.actors import ACTOR_DEAD, SUPERSEDED, ActorState, KillActor, NoHandles

UNKNOWN, OWNER_EXITED = "no handle to it remains", "the program that created it has exited"


@dataclass(slots=True)
class ActorRecord:
    """One actor, as its owner last told."""

    state: ActorState
    waiters: dict[PeerID, int] = field(default_factory=dict)  # {caller: the version it knows, which is the latest}


class ActorDirectory:
    """The actors of one home.

    Args:
        gone: called with each that is dead, or that has no handle left.
        held: whether an actor has a handle that is counted here.
    """

    def __init__(
        self, effects: list[Effect], *, gone: Callable[[ObjectID], None], held: Callable[[ObjectID], bool]
    ) -> None:
        self._effects = effects
        self._gone = gone
        self._held = held
        self._places: dict[ObjectID, ActorRecord] = {}

    def tell(self, peer: PeerID, state: ActorState) -> None:
        """Take the state that an owner reports. Only the owner may report it."""
        if peer != state.actor[:PEER_ID_BYTES]:
            return
        place = self._places.get(state.actor)
        if place is None:
            if state.first:  # else no handle is left, which its owner did not know
                self._places[state.actor] = ActorRecord(state)
        elif state.version > place.state.version:
            self._change(place, state)

    def _change(self, place: ActorRecord, state: ActorState) -> None:
        place.state = state
        if state.version == ACTOR_DEAD:
            self._gone(state.actor)
        waiters, place.waiters = place.waiters, {}
        for peer in waiters:
            self._effects.append(Send(peer, place.state))

    def ask(self, peer: PeerID, oid: ObjectID, version: int) -> None:
        """Send a caller the first state that is newer than `version`, now or when there is one."""
        place = self._places.get(oid)
        if place is None:
            self._effects.append(Send(peer, ActorState(oid, ACTOR_DEAD, b"", _failure(oid, UNKNOWN))))
        elif place.state.version > version:
            self._effects.append(Send(peer, place.state))
        else:
            place.waiters[peer] = place.state.version

    def kill(self, message: KillActor) -> None:
        """Pass a request to kill an actor on to its owner."""
        self._effects.append(Send(message.actor[:PEER_ID_BYTES], message))

    def freed(self, oid: ObjectID) -> None:
        """An object has no holder left; if it is an actor, its owner is told."""
        place = self._places.pop(oid, None)
        if place is not None:
            self._gone(oid)
            self._effects.append(Send(oid[:PEER_ID_BYTES], NoHandles(oid)))

    def client_gone(self, peer: PeerID) -> None:
        """A client is dead: it asks nothing, and its actors die with it."""
        for oid, place in list(self._places.items()):
            place.waiters.pop(peer, None)
            if oid[:PEER_ID_BYTES] == peer and place.state.version < ACTOR_DEAD:
                why = _failure(oid, OWNER_EXITED)
                self._change(place, ActorState(oid, ACTOR_DEAD, b"", why))
            if oid[:PEER_ID_BYTES] == peer and not self._held(oid):
                del self._places[oid]  # it died before its handle was counted, so no Release will follow

    def node_gone(self, node: NodeID) -> None:
        """A member is gone, with all callers there."""
        for place in self._places.values():
            for peer in [peer for peer in place.waiters if peer[:NODE_ID_BYTES] == node]:
                del place.waiters[peer]

    def describe(self, oid: ObjectID) -> tuple[str, NodeID]:
        """Return ("pending", "alive", "restarting" or "dead", the node it lives on or b"") of an actor."""
        place = self._places.get(oid)
        if place is None or place.state.version == ACTOR_DEAD:
            return "dead", b""
        if place.state.peer:
            return "alive", place.state.peer[:NODE_ID_BYTES]
        return "restarting" if place.state.version else "pending", b""

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(place.state.actor == oid for oid, place in self._places.items())
        assert all(version == p.state.version for p in self._places.values() for version in p.waiters.values())


def may_continue(failure: tuple[int, Any]) -> bool:
    """Return whether a durable actor with this failure may continue under another owner."""
    return failure[0] == ERROR and failure[1][1].partition(" is dead: ")[2] in (UNKNOWN, OWNER_EXITED, SUPERSEDED)


def _failure(oid: ObjectID, why: str) -> tuple[int, Any]:
    return ERROR, ("ActorDiedError", f"actor {oid.hex()} is dead: {why}", {"actor_id": oid.hex()})
