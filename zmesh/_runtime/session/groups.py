"""Make, find and remove placement groups, for the public functions. The rules are in _core/groups/."""

import os
from typing import TYPE_CHECKING, Any

from zmesh._base.log import Log
from zmesh._core.shapes import GROUP_ID_BYTES
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import serialization
from zmesh._wire.ids import NODE_ID_BYTES, NodeID
from zmesh._wire.messages import PENDING, UNIT
from zmesh._wire.messages.actors import GROUPS, NAME_FIND
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh._runtime.session.session import Session

_log = Log("zmesh.detached")


class Groups:
    """The placement groups of one session. Any thread."""

    def __init__(self, session: "Session") -> None:
        self._session = session
        self._core, self._reactor = session.core, session.reactor
        self._warned = False  # see warn_if_private

    def create(
        self, name: str, strategy: str, bundles: list[dict[str, int]], *, detached: bool = False, own: bool = False
    ) -> bytes:
        """Make a placement group, and return its ID when its node has accepted it.

        Args:
            detached: it outlives the program.
            own: it ends with this process.

        Raises:
            ConfigError: the node refused; the text says why.
        """
        session, reactor, core = self._session, self._reactor, self._core
        reactor.check_usable()
        specs = [{one: amount / UNIT for one, amount in shape.items()} for shape in bundles]
        told = serialization.to_inline(serialization.pack(specs))
        job = b"" if detached else core.me if own else session.job
        if detached:
            self.warn_if_private()
        home = self.lasting_node() if detached else core.node[:NODE_ID_BYTES]
        tries = 0
        while True:
            with reactor.lock:
                group: bytes = home + os.urandom(GROUP_ID_BYTES - NODE_ID_BYTES)
                ticket = core.groups.create(group, job, name, strategy, bundles, told)
            try:
                session.redeem(ticket)
                return group
            except ConfigError as error:
                holder = getattr(error, "holder", b"")
                if not holder or self._lives(holder):
                    raise
            session.actors.await_name(name, tries)
            tries += 1

    def _lives(self, group: bytes) -> bool:
        """Ask the coordinator of a group whether it still exists."""
        told = self._session.status()
        node = group[:NODE_ID_BYTES].hex()
        if node != told["node"]:
            living = [one["node"] for one in told["members"] if one["state"] in ("alive", "suspect")]
            told = self._session.status(node=node) if node in living else {}
        table = told.get("placement_groups", {}).get(group.hex(), {"state": "REMOVED"})
        return bool(table["state"] != "REMOVED")

    def find(self, name: str) -> tuple[bytes, list[dict[str, float]]] | None:
        """Return (ID, resources of each bundle) of the group with this name; None if the mesh has none."""
        found = self._session.actors.ask_name(NAME_FIND, GROUPS, name)
        if not found or not self._lives(found[2]):
            return None
        return found[2], serialization.unpack_inline(found[3])

    def lasting_node(self) -> NodeID:
        """Return the node for detached actors and groups: that of this program, or if it is a guest, another member."""
        relay = self._session.information.get("relay")
        if not relay:
            return self._core.node[:NODE_ID_BYTES]
        members = self._session.status(brief=True)["members"]
        living = [one["node"] for one in members if one["total"] and one["state"] == "alive"]
        return bytes.fromhex(relay if relay in living or not living else living[0])

    def warn_if_private(self) -> None:
        """Warn once that detached actors and groups end with this program, if its node is private."""
        here = self._session.information
        if here.get("private") and not (here.get("relay") or self._warned):
            self._warned = True
            _log.warning(
                "detached actors and placement groups end with their node, and the node of this program is private and "
                "ends with the program. To keep them longer, run `zmesh up` before the program starts"
            )

    def remove(self, group: bytes) -> None:
        """Remove a placement group. Waits until its coordinator has done so, or has died."""
        self._reactor.check_usable()
        with self._reactor.lock:
            ticket = self._core.groups.remove(group)
        self._session.redeem(ticket)

    def ready(self, group: bytes, value: Any) -> ObjectRef[Any]:
        """Return a ref that gets `value` when all bundles of the group are reserved."""
        _, packed, _, _ = self._session.values.pack(value, "a placement group")
        with self._reactor.turn() as now:
            entry = self._core.references.put(PENDING, None, [])
            self._core.groups.await_ready(group, entry, packed, now)
        return ObjectRef(entry, self._session)
