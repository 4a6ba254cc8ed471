"""The public functions that show what is in the mesh: its nodes, resources and objects. Any thread."""

from typing import Any

from zmesh import api
from zmesh._tracebacks import shortened
from zmesh.runtime.host.machine import python_minor


@shortened
def status() -> dict[str, Any]:
    """Return what the node knows of its resources, workers, store and members. docs/api.md lists the keys.

    Raises:
        GetTimeoutError: the node did not answer within 10 s.

    Example:
        >>> zmesh.status()["resources"]["total"]["CPU"] > 0
        True
    """
    return api.auto_init().status()


@shortened
def objects() -> list[dict[str, Any]]:
    """Return a dict for each object that takes memory, the largest first; see zmesh.util.state.list_objects."""
    from zmesh.runtime.session import listing

    return listing.list_objects(api.auto_init())


@shortened
def nodes() -> list[dict[str, Any]]:
    """Return a dict for each node of the mesh, the node of this process first.

    The keys are NodeID, NodeName, Alive, NodeManagerAddress, NodeManagerPort (0 for a private node), NodePid, Resources
    (the total; {} for a dead node) and Labels.

    Example:
        >>> [node["Alive"] for node in zmesh.nodes()]
        [True]
    """
    return [
        {
            "NodeID": member["node"],
            "NodeName": member["name"],
            "Alive": _lives(member),
            "NodeManagerAddress": host_of(member["address"]),
            "NodeManagerPort": int(member["address"].rpartition(":")[2]),
            "NodePid": member["pid"],
            "Resources": dict(member["total"]) if _lives(member) else {},
            "Labels": dict(member["labels"]),
        }
        for member in _members()
    ]


def compatible_node_ids() -> list[str]:
    """Return the IDs of the living nodes that can run tasks and actors of this process, its own node first."""
    return [member["node"] for member in _members() if _lives(member) and not other_python(member)]


def other_python(member: dict[str, Any]) -> str:
    """Return the minor Python version of a member, e.g. "3.12", if it is not that of this process; else ""."""
    minor = ".".join(member.get("python", "").split(".")[:2])
    return "" if minor == python_minor() else minor


def host_of(address: str) -> str:
    """Return the host in "host:port"; that of IPv6 without its brackets."""
    return address.rpartition(":")[0].strip("[]")


def _lives(member: dict[str, Any]) -> bool:
    return member["state"] in ("alive", "suspect", "leaving")


def _members() -> list[dict[str, Any]]:
    """Return what the node of this process knows of each member. A private node knows itself only."""
    told = status()
    others = [one["node"] for one in told.get("members", ()) if one["total"] and one["state"] == "alive"]
    if others and not told["resources"]["total"]:  # a guest: a member that has resources knows the others' load better
        told = api.auto_init().status(node=others[0])
    resources, store = told["resources"], told.get("store")
    alone = {"node": told["node"], "name": "", "state": "alive", "address": "127.0.0.1:0", "pid": told["pid"]}
    alone |= {"labels": told.get("labels", {}), "store": [store["used"], store["capacity"]] if store else []}
    members: list[dict[str, Any]] = told.get("members") or []
    return [member for member in members if member["total"]] or [alone | resources]  # guests have no resources


@shortened
def cluster_resources() -> dict[str, float]:
    """Return the total resources of all living nodes, e.g. {"CPU": 8.0, "object_store_memory": 1e9}.

    Memory is in bytes. What placement groups have reserved is included.

    Example:
        >>> zmesh.cluster_resources()["CPU"] > 0
        True
    """
    living = [member for member in _members() if _lives(member)]
    return _sum([member["total"] | _store(member, 0) for member in living])


@shortened
def available_resources() -> dict[str, float]:
    """Return the resources of all living nodes that neither tasks nor placement groups have booked.

    A program keeps its workers, and what they have booked, for 2 s after their last task. Others get them at once if
    they need them. The figures of other nodes may be 1 s old.

    Example:
        >>> zmesh.available_resources()["CPU"] <= zmesh.cluster_resources()["CPU"]
        True
    """
    living = [member for member in _members() if _lives(member)]
    # Tasks that go on after a wait may book more than there is, until others end.
    free = [{name: max(0.0, amount) for name, amount in member["available"].items()} for member in living]
    return _sum([one | _store(member, 1) for one, member in zip(free, living, strict=True)])


def _store(member: dict[str, Any], share: int) -> dict[str, float]:
    """Return the shared memory of a member in bytes: all of it for `share` 0, the free part for 1; {} if unknown."""
    if not member["store"]:
        return {}
    used, capacity = member["store"]
    return {"object_store_memory": float(capacity - share * used)}


def _sum(amounts: list[dict[str, float]]) -> dict[str, float]:
    total: dict[str, float] = {}
    for one in amounts:
        for name, amount in one.items():
            total[name] = total.get(name, 0.0) + amount
    return total
