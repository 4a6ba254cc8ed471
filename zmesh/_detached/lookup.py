"""Looks up durable actors and placement groups by querying the supervisors that hold their records."""

import contextlib
import time
from collections.abc import Iterator

from zmesh._core.shapes import host_of
from zmesh._detached import durable
from zmesh._detached.durable import Durable, DurableActor
from zmesh._detached.relocation import RECORD_TIMEOUT_S
from zmesh._replication.record import COPIES, merged, ranked
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NodeID
from zmesh._wire.messages.actors import NAME_FIND, SUPERSEDED, SUPERVISORS
from zmesh.actor import ActorHandle
from zmesh.exceptions import GetTimeoutError, MeshError

HOSTS_QUERIED_MAX = 2 * COPIES  # for a lookup by name; more than COPIES, as new hosts may rank before the holders
CALL_TIMEOUT_S = 10.0
MOVE_TIMEOUT_S = 60.0  # how long a lookup waits for another node to take over


def supervisor_name(node: str) -> str:
    """Return the actor name of a host's supervisor."""
    return f"supervisor on {node}"


class Lookup:
    """Reads the records of a mesh. Thread-safe.

    It uses only the given session and never reconnects, because the threads that use it may outlive that session.
    """

    def __init__(self, session: Session) -> None:
        self._session = session

    def find(self, instance_id: bytes, *, stop: bool = False) -> Durable | None:
        """Return the record of an actor or group, optionally marking it as killed. None if no host has it."""
        key = durable.record_id(instance_id)
        return next(iter(self._query(ranked(key, self._hosts()), key, stop=stop)), None)

    def find_actor(self, actor_id: bytes, *, stop: bool = False) -> DurableActor | None:
        """Like `find`, for an actor."""
        record = self.find(actor_id, stop=stop)
        return record if isinstance(record, DurableActor) else None

    def await_name(self, full_name: tuple[str, str]) -> bool:
        """If a live record has this (namespace, name), wait until the name is registered, and return True.

        Raises:
            GetTimeoutError: No host has taken it over in time.
        """
        prefix = durable.id_prefix(full_name)
        for waited_s in poll_times():
            hosts = ranked(prefix, self._hosts())[:HOSTS_QUERIED_MAX]
            if all(record.stop for record in self._query(hosts, full_name)):
                return False
            if self._session.actors.ask_name(NAME_FIND, *full_name):
                return True
            if waited_s > MOVE_TIMEOUT_S:
                break
        raise GetTimeoutError(
            f"the node of {full_name[1]!r} is gone, and no other has taken it over yet; try again later"
        )

    def locate_group(self, group: bytes) -> NodeID:
        """Wait until a group has a coordinator, and return that node, or b"" if it was removed or gets none."""
        for waited_s in poll_times():
            record = self.find(group)
            if record is not None and (record.is_finished or record.stop):
                break
            # Without a record, query all nodes. An owner whose driver has exited cannot call supervisors, so it finds
            # no record even if the group exists.
            for node in self._hosts():
                if record is None or record.running_on == node:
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

    def _query(self, hosts: list[str], id_or_name: str | tuple[str, str], *, stop: bool = False) -> list[Durable]:
        """Return the merged replies of the first COPIES hosts that have such records; see `DetachedTable.request`."""
        session, holders = self._session, 0
        by_id: dict[str, Durable] = {}
        for node in hosts:
            with contextlib.suppress(MeshError):  # the host has just died
                if supervisor := session.actors.find(SUPERVISORS, supervisor_name(node)):
                    reply = ActorHandle(supervisor[0], session, supervisor[1]).request.remote(id_or_name, stop=stop)
                    records = session.get([reply._entry], CALL_TIMEOUT_S)[0]
                    by_id |= {record.id: merged(by_id.get(record.id, record), record) for record in records}
                    holders += bool(records)
            if holders == COPIES:
                break
        return list(by_id.values())


def poll_times() -> Iterator[float]:
    """Yield the seconds since the first attempt, with a growing pause before each further attempt."""
    started = time.monotonic()
    while True:
        yield (waited_s := time.monotonic() - started)
        time.sleep(min(1.0, 0.1 + waited_s / 10))
