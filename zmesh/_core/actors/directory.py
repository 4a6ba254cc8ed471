"""The directory in which an owner's node tracks the locations of actors.

The directory serves callers that hold a handle to an actor but did not create that actor.

The owner reports each state change. A caller sends the state version that it knows, and gets a reply once a newer
version exists. _core/objects/directory.py counts handles like any other reference, and reports when no handle is left.
"""

from collections.abc import Callable

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.object_values import error_text
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, ObjectID, PeerID
from zmesh._wire.messages import ERROR, Outcome
from zmesh._wire.messages.actors import ACTOR_DEAD, SUPERSEDED, ActorState, KillActor, NoHandles

# `may_continue` looks for these messages, and for SUPERSEDED, in the errors of actors.
UNKNOWN, OWNER_EXITED = "no handle to it remains", "the program that created it has exited"


@dataclass(slots=True)
class ActorRecord:
    """The latest state of an actor, as reported by its owner."""

    state: ActorState
    # Maps each caller that is waiting for a state change to the state version that the caller already knows.
    waiters: dict[PeerID, int] = field(default_factory=dict)


class ActorDirectory:
    """The actors whose owners run on this node.

    Args:
        gone: Called with each actor that has died or has no handles left.
        held: Returns whether this node has counted any handle to an actor.
    """

    def __init__(
        self, effects: list[Effect], *, gone: Callable[[ObjectID], None], held: Callable[[ObjectID], bool]
    ) -> None:
        self._effects = effects
        self._gone = gone
        self._held = held
        self._records: dict[ObjectID, ActorRecord] = {}

    def update(self, peer: PeerID, state: ActorState) -> None:
        """Record an actor's new state, unless the sender is not its owner."""
        if peer != state.actor[:PEER_ID_BYTES]:
            return
        actor_record = self._records.get(state.actor)
        if actor_record is None:
            if state.first:
                # Only the first report creates a record. A later report about an unknown actor is ignored: the actor's
                # last handle has been released, and the owner does not know that yet.
                self._records[state.actor] = ActorRecord(state)
        elif state.version > actor_record.state.version:
            self._change(actor_record, state)

    def _change(self, actor_record: ActorRecord, state: ActorState) -> None:
        actor_record.state = state
        if state.version == ACTOR_DEAD:
            self._gone(state.actor)
        waiters, actor_record.waiters = actor_record.waiters, {}
        for peer in waiters:
            self._effects.append(Send(peer, actor_record.state))

    def query(self, peer: PeerID, oid: ObjectID, version: int) -> None:
        """Send a caller the actor's state as soon as that state is newer than `version`."""
        actor_record = self._records.get(oid)
        if actor_record is None:
            self._effects.append(Send(peer, ActorState(oid, ACTOR_DEAD, b"", _failure(oid, UNKNOWN))))
        elif actor_record.state.version > version:
            self._effects.append(Send(peer, actor_record.state))
        else:
            actor_record.waiters[peer] = actor_record.state.version

    def kill(self, message: KillActor) -> None:
        """Forward a kill request to the actor's owner."""
        self._effects.append(Send(message.actor[:PEER_ID_BYTES], message))

    def freed(self, oid: ObjectID) -> None:
        """Handle an object that has no holders left.

        If the object is an actor, tell the owner that no handles remain.
        """
        actor_record = self._records.pop(oid, None)
        if actor_record is not None:
            self._gone(oid)
            self._effects.append(Send(oid[:PEER_ID_BYTES], NoHandles(oid)))

    def client_gone(self, peer: PeerID) -> None:
        """Remove a dead client from the waiters, and mark the client's actors as dead."""
        for oid, actor_record in list(self._records.items()):
            actor_record.waiters.pop(peer, None)
            if oid[:PEER_ID_BYTES] == peer and actor_record.state.version < ACTOR_DEAD:
                why = _failure(oid, OWNER_EXITED)
                self._change(actor_record, ActorState(oid, ACTOR_DEAD, b"", why))
            if oid[:PEER_ID_BYTES] == peer and not self._held(oid):
                # The owner died before any handle was counted, so `freed` will never be called to remove this record.
                del self._records[oid]

    def node_gone(self, node: NodeID) -> None:
        """Remove the waiters on a node that is gone."""
        for actor_record in self._records.values():
            for peer in [peer for peer in actor_record.waiters if peer[:NODE_ID_BYTES] == node]:
                del actor_record.waiters[peer]

    def describe(self, oid: ObjectID) -> tuple[str, NodeID]:
        """Return an actor's state and node.

        The state is "pending", "alive", "restarting" or "dead". The node is b"" unless the actor is alive.
        """
        actor_record = self._records.get(oid)
        if actor_record is None or actor_record.state.version == ACTOR_DEAD:
            return "dead", b""
        if actor_record.state.peer:
            return "alive", actor_record.state.peer[:NODE_ID_BYTES]
        return "restarting" if actor_record.state.version else "pending", b""

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(actor_record.state.actor == oid for oid, actor_record in self._records.items())
        assert all(version == p.state.version for p in self._records.values() for version in p.waiters.values())


def may_continue(failure: Outcome) -> bool:
    """Return whether a detached actor that failed with this error may still fail over to another owner."""
    return _reason(failure) in (UNKNOWN, OWNER_EXITED, SUPERSEDED)


def is_superseded(failure: Outcome) -> bool:
    """Return whether a detached actor that failed with this error was stopped in favor of another instance."""
    return _reason(failure) == SUPERSEDED


def _reason(failure: Outcome) -> str:
    status, value = failure
    return error_text(value).partition(" is dead: ")[2] if status == ERROR else ""


def _failure(oid: ObjectID, why: str) -> Outcome:
    return ERROR, ("ActorDiedError", f"actor {oid.hex()} is dead: {why}", {"actor_id": oid.hex()})
