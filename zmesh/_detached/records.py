"""The client of the supervisors: adds records, and finds where a durable actor or placement group is now."""

import contextlib
import json
import time
from collections.abc import Iterator
from typing import Any

from zmesh._core.actors.caller import KILLED
from zmesh._core.actors.directory import may_continue
from zmesh._core.records import Actor
from zmesh._core.shapes import group_of, host_of
from zmesh._jobs.record import COPIES, RUNNING, Record, merged, ranked
from zmesh._runtime.session.detached import name_hash, suitable_hosts
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import DURABLE_MARK, NODE_ID_BYTES, NodeID, detached_key, is_durable
from zmesh._wire.messages import Shape
from zmesh._wire.messages.actors import NAME_FIND, SUPERSEDED, SUPERVISORS
from zmesh._wire.messages.groups import GroupState
from zmesh.actor import ActorHandle
from zmesh.exceptions import GetTimeoutError, MeshError

HOSTS_QUERIED_MAX = 2 * COPIES  # for a lookup by name; more than COPIES, as new hosts may rank before the holders
CALL_TIMEOUT_S = 10.0
HOME_TIMEOUT_S = 5.0  # how long to wait for the node of an actor that is not durable to return
RECORD_TIMEOUT_S = 20.0  # how long to look for a record that no host seems to have
MOVE_TIMEOUT_S = 60.0  # how long a lookup waits for another node to take over


def supervisor_name(node: str) -> str:
    """Return the actor name of a host's supervisor."""
    return f"supervisor on {node}"


def record_id(instance_id: bytes) -> str:
    """Return the record ID for the ID of an actor or group. The hash of its name selects the holders."""
    key = detached_key(instance_id).removeprefix(DURABLE_MARK)
    return f"{key[:1].hex()}/{key[1:].hex()}"


def record_name(full_name: tuple[str, str]) -> str:
    """Return the record name for a (namespace, name). It has the same holders as the record ID."""
    return f"{name_hash(full_name).hex()}/{full_name[0]}\0{full_name[1]}"


class Records:
    """Reads and adds the records of a mesh. Thread-safe.

    It uses only the given session and never reconnects, because the threads that use it may outlive that session.
    """

    def __init__(self, session: Session) -> None:
        self._session = session

    def add(self, instance_id: bytes, order: dict[str, Any], deps: list[Any], held: list[Any]) -> None:
        """Replicate an actor or group of this node.

        Raises:
            MeshError: It cannot be replicated.
        """
        from zmesh._detached.supervisor import ensure_supervisor

        reply = ensure_supervisor(instance_id[:NODE_ID_BYTES].hex()).add.remote(instance_id, order, deps, held)
        if error := self._session.get([reply._entry], None)[0]:
            raise MeshError(error)

    def find(self, instance_id: bytes, *, stop: bool = False) -> Record | None:
        """Return the record of an actor or group, optionally marking it as killed. None if no host has it."""
        key = record_id(instance_id)
        return next(iter(self._query(ranked(key, self._hosts()), key, stop=stop)), None)

    def await_name(self, full_name: tuple[str, str]) -> bool:
        """If a live record has this (namespace, name), wait until the name is registered, and return True.

        Raises:
            GetTimeoutError: No host has taken it over in time.
        """
        name = record_name(full_name)
        for waited_s in _poll_times():
            if all(record.stop for record in self._query(ranked(name, self._hosts())[:HOSTS_QUERIED_MAX], name)):
                return False
            if self._session.actors.ask_name(NAME_FIND, *full_name):
                return True
            if waited_s > MOVE_TIMEOUT_S:
                break
        raise GetTimeoutError(
            f"the node of {full_name[1]!r} is gone, and no other has taken it over yet; try again later"
        )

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
        session, durable, seen_s = self._session, is_durable(actor.oid), 0.0
        time.sleep(0.1)  # the list of members lags behind the notice that a node is gone
        for waited_s in _poll_times():
            record, hosts = self.find(actor.oid) if durable else None, self._hosts()
            oid, seen_s = (actor.oid, seen_s) if record is None else (record.output, waited_s)
            timeout_s = HOME_TIMEOUT_S if hosts and not durable else RECORD_TIMEOUT_S
            with session.reactor.turn() as now:
                if not (actor.homeless and actor.open):
                    pass
                elif record is not None and (record.is_finished or record.stop):
                    why = f"{record.why}, and it has no restarts left" if record.over == "lost" else record.why
                    session.core.actors.give_up(actor, KILLED if record.stop else why, now)
                elif oid[:NODE_ID_BYTES].hex() in hosts and (oid != actor.oid or not may_continue(actor.homeless)):
                    session.core.actors.relocated(actor, oid)
                elif waited_s - seen_s > timeout_s:
                    session.core.actors.give_up(actor, "", now)
                else:
                    continue
                session.actors.detached.relocating.discard(actor)
                return

    def fail_if_stranded(self, actor: Actor) -> None:
        """Fail this process's calls to an actor if no member can run it. The actor itself keeps waiting."""
        session = self._session
        with contextlib.suppress(MeshError):  # the session has ended, or the next check tries again
            record = self.find(actor.oid)
            if record is not None and not self._can_run(json.loads(record.order.metadata["shapes"])):
                with session.reactor.turn() as now:
                    session.core.actors.strand(actor, now)

    def _can_run(self, shapes: list[Shape]) -> bool:
        if not (group := group_of(shapes[0])):
            hosts, _ = suitable_hosts(shapes, self._session.core.victim.totals)
            return bool(hosts)
        node = self.locate_group(group) if is_durable(group) else group[:NODE_ID_BYTES]
        groups = self._session.status(CALL_TIMEOUT_S, node.hex())["placement_groups"] if node else {}
        return bool(groups.get(group.hex(), {}).get("state") != "INFEASIBLE")

    def locate_group(self, group: bytes) -> NodeID:
        """Wait until a group has a coordinator, and return that node, or b"" if it was removed or gets none."""
        for waited_s in _poll_times():
            record = self.find(group)
            if record is not None and (record.is_finished or record.stop):
                break
            # Without a record, query all nodes. An owner whose driver has exited cannot call supervisors, so it finds
            # no record even if the group exists.
            for node in self._hosts():
                if record is None or (record.node, record.state) == (node, RUNNING):
                    with contextlib.suppress(GetTimeoutError):
                        row = self._session.status(2.0, node)["placement_groups"].get(group.hex())
                        if row is not None and row["why"] != SUPERSEDED:
                            return bytes.fromhex(node)
            if waited_s > (RECORD_TIMEOUT_S if record is None else MOVE_TIMEOUT_S):
                break
        return b""

    def _hosts(self) -> list[str]:
        self._session.check_open()
        return [host_of(total).hex() for total in self._session.core.victim.totals if total]

    def _query(self, hosts: list[str], id_or_name: str, *, stop: bool = False) -> list[Record]:
        """Return the merged replies of the first COPIES hosts that have such records; see `DetachedTable.request`."""
        session, holders = self._session, 0
        by_id: dict[str, Record] = {}
        for node in hosts:
            with contextlib.suppress(MeshError):  # the host has just died
                if supervisor := session.actors.find(SUPERVISORS, supervisor_name(node)):
                    reply = ActorHandle(supervisor[0], session, supervisor[1]).request.remote(id_or_name, stop=stop)
                    records = session.get([reply._entry], CALL_TIMEOUT_S)[0]
                    by_id |= {record.job_id: merged(by_id.get(record.job_id, record), record) for record in records}
                    holders += bool(records)
            if holders == COPIES:
                break
        return list(by_id.values())


def _poll_times() -> Iterator[float]:
    """Yield the seconds since the first attempt, with a growing pause before each further attempt."""
    started = time.monotonic()
    while True:
        yield (waited_s := time.monotonic() - started)
        time.sleep(min(1.0, 0.1 + waited_s / 10))
