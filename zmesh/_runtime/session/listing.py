"""Lists all objects in the mesh.

Each node reports the objects of its own processes, and the copies that it keeps of remote objects.
"""

import contextlib
from typing import Any

from zmesh._core.effects import Send
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NODE_ID_BYTES, node_peer
from zmesh._wire.messages.nodes import ACTIVE_STATES
from zmesh._wire.messages.objects import ListObjects
from zmesh.exceptions import GetTimeoutError

TIMEOUT_S = 5.0


def list_objects(session: Session) -> list[dict[str, Any]]:
    """Return a dict per object, largest first; see zmesh.util.state. A busy process delays the result by 1 s."""
    status = session.status()
    if "store" not in status:
        return []  # local mode has no shared memory
    members = [member for member in status["members"] if member["state"] in ACTIVE_STATES]
    nodes = [member["node"] for member in members] or [status["node"]]
    if (of_driver := session.job[:NODE_ID_BYTES].hex()) not in nodes:
        nodes.append(of_driver)  # the node of a remote client is not a member
    rows: list[dict[str, Any]] = []
    copies: dict[str, int] = {}
    for node in nodes:
        with contextlib.suppress(GetTimeoutError):
            *objects, rest = _request_objects(session, bytes.fromhex(node))
            rows += objects
            for oid in rest["copies"]:
                copies[oid] = copies.get(oid, 0) + 1
    for row in rows:
        row["copies"] = copies.get(row["object_id"], 0) + (row["state"] in ("memory", "disk", "elsewhere", "inline"))
    return sorted(rows, key=lambda row: -row["size"])


def _request_objects(session: Session, node: bytes) -> list[dict[str, Any]]:
    with session.reactor.lock:
        ticket = session.core.tickets.ask()
        session.core.effects.append(Send(node_peer(node), ListObjects(ticket.seq)))
    rows: list[dict[str, Any]] = session.redeem(ticket, TIMEOUT_S)
    return rows
