"""Creates, finds and removes placement groups on behalf of the public API. The rules are in _core/groups/."""

import os
from typing import TYPE_CHECKING, Any

from zmesh._base.log import warn
from zmesh._core.shapes import BUNDLE, GROUP_ID_BYTES, bundle_names, group_of
from zmesh._runtime.session.detached import GroupRequest, new_key, records_of
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import serialization
from zmesh._wire.constraints import is_label
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, is_durable
from zmesh._wire.messages import PENDING, UNIT, Shape
from zmesh._wire.messages.actors import GROUPS, NAME_FIND
from zmesh._wire.messages.nodes import ACTIVE_STATES
from zmesh.exceptions import ConfigError, MeshError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface


class Groups:
    """The placement groups of one session. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._core, self._reactor = session.core, session.reactor

    def create(
        self, name: str, strategy: str, bundles: list[dict[str, int]], *, detached: bool = False, own: bool = False
    ) -> bytes:
        """Create a placement group, wait for the managing node to accept it, and return the group's ID.

        Args:
            detached: whether the group outlives the job.
            own: whether the group is removed when this process exits.

        Raises:
            ConfigError: the node refused; the message says why.
        """
        session, reactor, core = self._session, self._reactor, self._core
        reactor.check_usable()
        specs = [
            {resource: amount / UNIT for resource, amount in shape.items() if not is_label(resource)}
            for shape in bundles
        ]
        description = serialization.to_inline(serialization.pack(specs))
        job = b"" if detached else core.me if own else session.job
        home = self.persistent_node() if detached else core.node[:NODE_ID_BYTES]
        durable = detached and session.actors.detached.is_in_mesh
        if durable and name:
            session.actors.detached.await_move(GROUPS, name)
        attempts = 0
        while True:
            key = new_key((GROUPS, name), durable=True) if durable else os.urandom(GROUP_ID_BYTES - NODE_ID_BYTES)
            group: bytes = home + key
            with reactor.lock:
                ticket = core.groups.create(group, job, name, strategy, bundles, description)
            try:
                session.redeem(ticket)
                break
            except ConfigError as error:
                holder = getattr(error, "holder", b"")
                if not holder or self._live_group(holder) is not None:
                    raise
            session.actors.await_name(name, attempts)
            attempts += 1
        if durable:
            request = GroupRequest(group, name, strategy, bundles, description)
            if why := self._supervise(home, request):
                warn(
                    "detached.cannot_move",
                    f"the detached placement group {name or group.hex()} will stop with its node: {why}",
                )
        return group

    def _supervise(self, home: bytes, request: GroupRequest) -> str:
        """Have a detached group outlive its node. Return why it cannot, or ""."""
        detached = self._session.actors.detached
        try:
            detached.call(detached.owner_on(home), "keep_group", request)
        except MeshError as error:
            return str(error)
        return ""

    def _live_group(self, holder: bytes) -> dict[str, Any] | None:
        """Return a placement group's status, or None if the group no longer exists.

        `holder` is the ID of the managing node followed by the group's key.
        """
        status = self._session.status()
        node, key = holder[:NODE_ID_BYTES].hex(), holder[NODE_ID_BYTES:].hex()
        if node != status["node"]:
            alive = [member["node"] for member in status["members"] if member["state"] in ACTIVE_STATES]
            status = self._session.status(node=node) if node in alive else {}
        rows = status.get("placement_groups", {}).items()
        return next((row for group, row in rows if group.endswith(key) and row["state"] != "REMOVED"), None)

    def find(self, name: str) -> tuple[bytes, list[dict[str, float]]] | None:
        """Return (ID, resources of each bundle) for the named group, or None if there is no such group."""
        return self._find(name) or (
            self._find(name) if self._session.actors.detached.await_move(GROUPS, name) else None
        )

    def _find(self, name: str) -> tuple[bytes, list[dict[str, float]]] | None:
        holder = self._session.actors.ask_name(NAME_FIND, GROUPS, name)
        if holder is None or (row := self._live_group(holder.id)) is None:
            return None
        group = bytes.fromhex(row["placement_group_id"])
        if is_durable(group):
            with self._reactor.turn():
                self._core.groups.relocated(group, holder.id[:NODE_ID_BYTES])
        return group, serialization.unpack_inline(holder.description)

    def coordinator(self, group: bytes) -> NodeID:
        """Return the node that manages, or last managed, a placement group. Blocks while a detached group moves."""
        node = self._core.groups.coordinator(group)
        is_missing = is_durable(group) and self._live_group(node + group[NODE_ID_BYTES:]) is None
        if is_missing and (new_node := records_of(self._session).locate_group(group)):
            with self._reactor.turn():
                self._core.groups.relocated(group, new_node)
            return new_node
        return node

    def only_host(self, shape: Shape) -> NodeID | None:
        """Return the node on which a placement group request must run.

        Return None unless all the bundles that the request may use are on the same node.
        """
        group = group_of(shape)
        row = self._live_group(self.coordinator(group) + group[NODE_ID_BYTES:])
        nodes = row["bundles_to_node_id"] if row is not None else {}
        named = {node for index, node in nodes.items() if bundle_names(group, index, BUNDLE)[0] in shape}
        hosts = named or set(nodes.values())
        return bytes.fromhex(hosts.pop()) if len(hosts) == 1 else None

    def persistent_node(self) -> NodeID:
        """Return the default node for detached actors and placement groups.

        This is the driver's own node, unless the driver reaches the mesh through a relay, as a program on a laptop
        does. Its node then exits with the driver, so a member of the mesh is chosen instead, preferably the relay.
        """
        relay = self._session.information.get("relay")
        if not relay:
            return self._core.node[:NODE_ID_BYTES]
        members = self._session.status(brief=True)["members"]
        alive = [member["node"] for member in members if member["total"] and member["state"] == "alive"]
        return bytes.fromhex(relay if relay in alive or not alive else alive[0])

    def remove(self, group: bytes) -> None:
        """Remove a placement group. Blocks until the managing node confirms the removal or dies."""
        self._reactor.check_usable()
        if is_durable(group):
            self.coordinator(group)
            records_of(self._session).find(group, stop=True)
        with self._reactor.lock:
            ticket = self._core.groups.remove(group)
        self._session.redeem(ticket)

    def ready(self, group: bytes, value: Any) -> ObjectRef[Any]:
        """Return a ref that resolves to `value` when all bundles of the group are reserved."""
        _, packed, _, _ = self._session.values.pack(value, "a placement group")
        with self._reactor.turn() as now:
            entry = self._core.references.put(PENDING, None, [])
            self._core.groups.await_ready(group, entry, packed, now)
        return ObjectRef(entry, self._session)
