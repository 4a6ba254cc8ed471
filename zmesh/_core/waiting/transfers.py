"""Describes object transfers for the user."""

from collections.abc import Mapping

from zmesh._core.host_names import host_name, node_text, shared_names
from zmesh._core.object_values import node_of
from zmesh._wire.ids import NODE_ID_BYTES, ObjectID, PeerID
from zmesh._wire.messages import Location

NAMED_MAX = 2  # how many objects and hosts are named


def transfer_text(objects: Mapping[ObjectID, Location], receiver: PeerID) -> str:
    """Return which objects are on their way to a process's host, and from where. The largest come first.

    The text has full object IDs, so that whoever knows their functions can apply `name_objects`.
    """
    largest = sorted(objects, key=lambda oid: -objects[oid][1])
    sources, shared = dict.fromkeys(node_of(objects[oid]) for oid in largest), shared_names()
    here, *there = (shared.get(one) or host_name(one) or node_text(one) for one in (receiver[:NODE_ID_BYTES], *sources))
    megabytes = sum(nbytes for _, nbytes, _ in objects.values()) / 1e6
    link = f"from {_listed(there)} to {here}"
    ids = f"object{'s' * (len(objects) > 1)} {_listed([oid.hex() for oid in largest])}"
    return f"{megabytes:,.{2 if megabytes < 1 else 1}f} MB {link} ({ids})"


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
