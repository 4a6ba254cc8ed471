"""Decides where a caller should send its calls after the node of a detached actor has disappeared. No I/O.

The caller repeatedly looks up the actor's record and the live hosts, and passes them to `Relocation.step`.
"""

from collections.abc import Collection
from dataclasses import dataclass

from zmesh._core.actors.caller import KILLED
from zmesh._detached.durable import DurableActor
from zmesh._replication.record import LOST
from zmesh._wire.ids import NODE_ID_BYTES

HOME_TIMEOUT_S = 5.0  # how long to wait for the node of an actor that is not durable to return
RECORD_TIMEOUT_S = 20.0  # how long to look for a record that no host seems to have


@dataclass(slots=True, frozen=True)
class Found:
    """The actor can be reached under this ID."""

    actor_id: bytes


@dataclass(slots=True, frozen=True)
class Dead:
    """The actor will not return. If `why` is empty, its calls fail with the error that started the search."""

    why: str


class Relocation:
    """One search for an actor.

    As long as some host has an unfinished record of the actor, the search has no time limit, because another node will
    take over. The timeouts count from the last time that the record was seen.

    Args:
        is_durable: Whether the actor has a record. If not, it can only reappear on the same node.
    """

    def __init__(self, *, is_durable: bool) -> None:
        self._is_durable = is_durable
        self._record_seen_s = 0.0

    def step(
        self,
        waited_s: float,
        record: DurableActor | None,
        hosts: Collection[str],
        known_id: bytes,
        *,
        has_instance_ended: bool,
    ) -> Found | Dead | None:
        """Return the result of the search, or None if it must continue.

        Args:
            waited_s: The time since the search started.
            record: The actor's record, or None if no host has returned it.
            hosts: The IDs of the live nodes.
            known_id: The ID under which the caller last knew the actor.
            has_instance_ended: Whether the node of `known_id` has reported that this instance is gone. Otherwise the
                caller has only lost contact with that node, and can use the same ID if the node returns.
        """
        actor_id = known_id
        if record is not None:
            if record.stop:
                return Dead(KILLED)
            if record.is_finished:
                return Dead(f"{record.why}, and it has no restarts left" if record.over == LOST else record.why)
            actor_id, self._record_seen_s = record.actor_id, waited_s
        if actor_id[:NODE_ID_BYTES].hex() in hosts and not (actor_id == known_id and has_instance_ended):
            return Found(actor_id)
        # A caller that sees no hosts at all is itself disconnected, so it gets the longer timeout.
        timeout_s = HOME_TIMEOUT_S if hosts and not self._is_durable else RECORD_TIMEOUT_S
        return Dead("") if waited_s - self._record_seen_s > timeout_s else None
