"""The runtime's client for durable actors and placement groups: adds their records, and follows them to new nodes.

The runtime does not import this module. zmesh/__init__.py injects it; see `RecordsInterface`.
"""

import contextlib
import time
from typing import Any

from zmesh._core.actors.directory import may_continue
from zmesh._core.records import Actor
from zmesh._core.shapes import group_of
from zmesh._detached.lookup import CALL_TIMEOUT_S, Lookup, poll_times
from zmesh._detached.relocation import Found, Relocation
from zmesh._runtime.session.detached import ActorRequest, GroupRequest, RecordsInterface, suitable_hosts
from zmesh._wire.ids import NODE_ID_BYTES, is_durable
from zmesh._wire.messages import Shape
from zmesh._wire.messages.groups import GroupState
from zmesh.exceptions import MeshError

MEMBERSHIP_LAG_S = 0.1  # the list of members is updated slightly after the notice that a node is gone


class Records(Lookup, RecordsInterface):
    """Adds records, and applies the results of lookups to the session's core. Thread-safe."""

    def add_actor(self, actor_id: bytes, request: ActorRequest, deps: list[Any], held: list[Any]) -> None:
        """Replicate an actor of this node.

        Raises:
            MeshError: It cannot be replicated.
        """
        reply = _supervisor_of(actor_id).add_actor.remote(actor_id, request, deps, held)
        if error := self._session.get([reply._entry], None)[0]:
            raise MeshError(error)

    def add_group(self, request: GroupRequest) -> None:
        """Replicate a group of this node."""
        reply = _supervisor_of(request.group).add_group.remote(request)
        self._session.get([reply._entry], None)

    def current_id(self, actor_id: bytes, *, stop: bool) -> bytes:
        """Return an actor's ID under its current owner, or b"" if unknown. With `stop`, also mark it as killed."""
        record = self.find_actor(actor_id, stop=stop)
        return b"" if record is None else record.actor_id

    def relocate(self, lost: Actor | bytes) -> None:
        """Look for an actor or group whose node is gone, and report the outcome to the core."""
        session = self._session
        with contextlib.suppress(MeshError):  # the session has ended
            if isinstance(lost, Actor):
                self._relocate_actor(lost)
                return
            node = self.locate_group(lost)
            with session.reactor.turn() as now:
                session.actors.detached.relocating.discard(lost)
                if node:
                    session.core.groups.relocated(lost, node)
                else:
                    text = "it was removed, or its node is gone and no other has taken it over"
                    session.core.groups.state_changed(GroupState(lost, "REMOVED", text, []), now)

    def _relocate_actor(self, actor: Actor) -> None:
        session, has_record = self._session, is_durable(actor.oid)
        relocation = Relocation(is_durable=has_record)
        time.sleep(MEMBERSHIP_LAG_S)
        for waited_s in poll_times():
            record = self.find_actor(actor.oid) if has_record else None
            hosts = self._hosts()
            with session.reactor.turn() as now:
                if actor.homeless and actor.open:  # otherwise no call is waiting for this search any longer
                    has_ended = may_continue(actor.homeless)
                    result = relocation.step(waited_s, record, hosts, actor.oid, has_instance_ended=has_ended)
                    if result is None:
                        continue
                    if isinstance(result, Found):
                        session.core.actors.relocated(actor, result.actor_id)
                    else:
                        session.core.actors.give_up(actor, result.why, now)
                session.actors.detached.relocating.discard(actor)
                return

    def fail_if_stranded(self, actor: Actor) -> None:
        """Fail this process's calls to an actor if no member can run it. The actor itself keeps waiting."""
        session = self._session
        with contextlib.suppress(MeshError):  # the session has ended, or the next check tries again
            record = self.find_actor(actor.oid)
            if record is not None and not self._can_run(record.order.shapes):
                with session.reactor.turn() as now:
                    session.core.actors.strand(actor, now)

    def _can_run(self, shapes: list[Shape]) -> bool:
        if not (group := group_of(shapes[0])):
            hosts, _ = suitable_hosts(shapes, self._session.core.victim.totals)
            return bool(hosts)
        node = self.locate_group(group) if is_durable(group) else group[:NODE_ID_BYTES]
        groups = self._session.status(CALL_TIMEOUT_S, node.hex())["placement_groups"] if node else {}
        return bool(groups.get(group.hex(), {}).get("state") != "INFEASIBLE")


def _supervisor_of(instance_id: bytes) -> Any:
    """Return the supervisor of the node that has created an actor or group."""
    from zmesh._detached.supervisor import ensure_supervisor  # only owners need this large module

    return ensure_supervisor(instance_id[:NODE_ID_BYTES].hex())
