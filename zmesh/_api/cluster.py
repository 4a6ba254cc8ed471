"""The public functions that describe the mesh: its nodes, resources and objects. Thread-safe."""

import os
from math import inf
from typing import Any

from zmesh._api.connection import auto_init
from zmesh._base.tracebacks import shortened
from zmesh._options.limits import HEAD_LABEL, HEAD_RESOURCE, is_address_resource
from zmesh._runtime.host.machine import python_minor
from zmesh._runtime.program import ray_mode
from zmesh._wire.constraints import NODE
from zmesh._wire.constraints import amounts_of as amounts_of
from zmesh._wire.messages.nodes import LIVE_STATES
from zmesh.exceptions import GetTimeoutError, TaskUnschedulableError


@shortened
def status() -> dict[str, Any]:
    """Return the node's view of its resources, workers, object store and members.

    The dict has these keys:

    - `node`: The node's ID, 16 hexadecimal digits.
    - `pid`: Its process ID.
    - `labels`: Its labels, as `{label: value}`.
    - `resources`: `{"total": {name: amount}, "available": {name: amount}}`, with memory in bytes. An available amount
      may briefly be negative when blocked tasks resume.
    - `workers`: A list of dicts with the keys `peer`, `pid`, `state`, `job`, `victim`, `executing` and `internal`.
      `state` is "starting", "idle", "attached", "blocked", "detaching", "stopping", or "serving" for an actor. `pid` is
      None until the process exists. `victim` is the client from which the worker takes tasks, `executing` says whether
      it is running user code, and `internal` whether it hosts an actor that zmesh runs for itself.
    - `clients`: A list of dicts with the keys `peer`, `kind` and `pid`. `kind` is "driver", "worker", "observer", or
      "owner" for a worker that owns detached actors.
    - `demands`: A list of dicts with the keys `client`, `job`, `shape`, `placement_group`, `workers`, `attached`,
      `depth`, `priority` and `waits_for`. Each says that `client` could keep `workers` workers of `shape` busy and
      currently has `attached`. `waits_for` says why it has fewer, or is "".
    - `store`: A dict with the keys `used`, `capacity` and `spilled`: the bytes in shared memory, its size, and the
      bytes on disk. `used` includes free memory that processes hold for their next objects.
    - `memory_used`: The fraction of memory in use at the last check, from 0 to 1.
    - `objects`: The number of objects whose references the node counts.
    - `names`: A list of `(namespace, name)` for the actors registered at this node.
    - `detached`: A list of dicts for your detached actors created on this node, with the keys `name`, `namespace`,
      `class_name`, `actor_id`, `state`, `node` and `owner`. `state` is "pending", "alive", "restarting" or "dead", and
      `node` is where the actor runs.
    - `services`: The names of what zmesh keeps running for you on this node, such as "Serve".
    - `offline`: The remote programs whose machines are offline, with `node`, `host`, `program`, and the `seconds` that
      have passed of their `limit`.
    - `copies`: The number of copies held of other hosts' objects.
    - `placement_groups`: `{ID: dict}` for the groups created on this node, as in `placement_group_table`.
    - `mounts`: `[ability, reason for a limit]`, where the ability to mount shared directories is "full", "relative"
      or "none". Empty for a private node.
    - `tables`: `{name: number of entries}` for each table in the node's process, for finding memory leaks. The names
      may change.
    - `members`: A list with a dict for each member, this node first; empty for a private node.

    A member has the keys `node`, `name`, `host`, `state`, `address`, `total`, `labels`, `available`, `store`,
    `workers`, `backlog`, `work`, `groups`, `busy`, `version`, `python`, `numpy`, `pid`, `key` and `link`. `host` is the
    host name. `store` is `[used, capacity]` in bytes. `backlog` is the number of workers that its programs lack, and
    `work` lists what they have queued, as `[shape, tasks, seconds]`. `groups` lists pending placement groups, as
    `[placement group, strategy, [[bundle, count], ...]]`. `busy` is the number of programs, tasks, actors and bundles
    on the member, and `link` is the state of the connection to it. Until the member has reported them, `available` and
    `store` are empty and `pid` is None. A dead member is removed when another one takes its address.

    Raises:
        GetTimeoutError: The node did not respond within 10 s.

    Example:
        >>> zmesh.status()["resources"]["total"]["CPU"] > 0
        True
    """
    return auto_init().status()


@shortened
def objects() -> list[dict[str, Any]]:
    """Return a dict for each object that occupies memory, largest first. See `zmesh.util.state.list_objects`."""
    from zmesh._runtime.session import listing

    return listing.list_objects(auto_init())


@shortened
def nodes() -> list[dict[str, Any]]:
    """Return a dict for each node in the mesh, starting with this process's node.

    The keys are `NodeID`, `NodeName`, `Alive`, `NodeManagerAddress`, `NodeManagerHostname`, `NodeManagerPort` (0 for a
    private node), `NodePid`, `Resources` (the total, or `{}` for a dead node) and `Labels`. With
    `init(ray_semantics=True)`, the resources include `node:<address>`.

    Example:
        >>> [node["Alive"] for node in zmesh.nodes()]
        [True]
    """
    return _describe(_members())


def compatible_nodes() -> list[dict[str, Any]]:
    """Return those of `nodes()` that are alive and can run this process's tasks and actors."""
    members = _members()
    return [node for node, member in zip(_describe(members), members, strict=True) if _is_compatible(member)]


def _is_compatible(member: dict[str, Any]) -> bool:
    return _is_alive(member) and not other_python(member)


def _describe(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    head = _head(members)
    return [
        {
            "NodeID": member["node"],
            "NodeName": member["name"],
            "Alive": _is_alive(member),
            "NodeManagerAddress": host_of(member["address"]),
            "NodeManagerHostname": member["host"],
            "NodeManagerPort": int(member["address"].rpartition(":")[2]),
            "NodePid": member["pid"],
            "Resources": member["total"] | _ray_resources(member, head) if _is_alive(member) else {},
            "Labels": dict(member["labels"]),
        }
        for member in members
    ]


def _head(members: list[dict[str, Any]]) -> str:
    """Return the ID of the node that stands for Ray's head: that of `ray start --head`, or else the lowest."""
    ranks = [(not _is_alive(member), HEAD_LABEL not in member["labels"], member["node"]) for member in members]
    _, _, node = min(ranks)
    return str(node)


def _ray_resources(member: dict[str, Any], head: str) -> dict[str, float]:
    if not ray_mode.has_semantics():
        return {}
    return {f"{NODE}{host_of(member['address'])}": 1.0} | ({HEAD_RESOURCE: 1.0} if member["node"] == head else {})


def started_head() -> dict[str, Any] | None:
    """Return the live member that `ray start --head` has started, if there is one."""
    return next((member for member in _members() if _is_alive(member) and HEAD_LABEL in member["labels"]), None)


def resolve_addresses(shapes: list[dict[str, int]]) -> list[dict[str, int]]:
    """Replace each resource "node:<IP address>" by the constraint for the first node with that address.

    Raises:
        TaskUnschedulableError: No live node has the address.
    """
    wanted = [name for shape in shapes for name in shape if is_address_resource(name)]
    if not wanted:
        return shapes
    node_ids = {f"{NODE}{node['NodeManagerAddress']}": node["NodeID"] for node in reversed(nodes()) if node["Alive"]}
    if HEAD_RESOURCE in wanted:
        node_ids[HEAD_RESOURCE] = _head(_members())
    if missing := [name for name in wanted if name not in node_ids]:
        raise TaskUnschedulableError(f"no node has the resource {missing[0]!r}; the mesh has {', '.join(node_ids)}")
    return [
        dict((f"{NODE}{node_ids[name]}", 1) if name in node_ids else (name, amount) for name, amount in shape.items())
        for shape in shapes
    ]


def compatible_node_ids() -> list[str]:
    """Return the IDs of the live nodes that can run this process's tasks and actors, its own node first."""
    return [member["node"] for member in _members() if _is_compatible(member)]


def python_versions() -> dict[str, str]:
    """Return {node ID: minor Python version} of the live nodes, those with this process's version first."""
    members = sorted(filter(_is_alive, _members()), key=lambda member: bool(other_python(member)))
    return {member["node"]: other_python(member) or python_minor() for member in members}


def other_python(member: dict[str, Any]) -> str:
    """Return a member's Python version, such as "3.12", if it differs from this process's; otherwise ""."""
    minor = ".".join(member.get("python", "").split(".")[:2])
    return "" if minor == python_minor() else minor


def host_of(address: str) -> str:
    """Return the host part of "host:port", without the brackets of an IPv6 address."""
    return address.rpartition(":")[0].strip("[]")


def _is_alive(member: dict[str, Any]) -> bool:
    return member["state"] in LIVE_STATES


def _members() -> list[dict[str, Any]]:
    """Return the node's information about each member. A private node knows only itself."""
    report = auto_init().status(brief=True)
    others = [member["node"] for member in report.get("members", ()) if member["total"] and member["state"] == "alive"]
    # A guest knows less about load than a full member.
    if others and not report["resources"]["total"] and auto_init().core.online_s < inf:
        try:
            report = auto_init().status(node=others[0], brief=True)
        except GetTimeoutError:  # that host may just have been lost
            report = auto_init().status(brief=True)
    return members_of(report)


def members_of(report: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the members in a node's status, without guests."""
    resources, store = report["resources"], report.get("store")
    alone = {"node": report["node"], "name": "", "state": "alive", "address": "127.0.0.1:0", "pid": report["pid"]}
    alone |= {"host": os.uname().nodename}
    alone |= {"labels": report.get("labels", {}), "store": [store["used"], store["capacity"]] if store else []}
    members: list[dict[str, Any]] = report.get("members") or []
    return [member for member in members if member["total"]] or [alone | resources]  # guests have no resources


@shortened
def cluster_resources() -> dict[str, float]:
    """Return the total resources of all live nodes, such as `{"CPU": 8.0, "object_store_memory": 1e9}`.

    Memory is in bytes, and `object_store_memory` is the shared memory for objects. Resources reserved by placement
    groups are included.

    Example:
        >>> zmesh.cluster_resources()["CPU"] > 0
        True
    """
    return _sum([*resources_per_node().values()])


@shortened
def available_resources() -> dict[str, float]:
    """Return the resources of all live nodes that are not reserved by tasks or placement groups.

    A program keeps its workers for 2 s after their last task, which makes its next call faster. Their resources count
    as reserved during that time, but are released immediately if another program needs them. Figures from other nodes
    may be up to 1 s old. Above 12 nodes they may lag by a few seconds, plus one for every eight nodes.

    Example:
        >>> zmesh.available_resources()["CPU"] <= zmesh.cluster_resources()["CPU"]
        True
    """
    return _sum([*resources_per_node(available=True).values()])


def resources_per_node(
    members: list[dict[str, Any]] | None = None, *, available: bool = False
) -> dict[str, dict[str, float]]:
    """Return {node ID: total or available resources} of the live members, by default those of this program's mesh."""
    members = members or _members()
    head, key = _head(members), "available" if available else "total"
    return {
        # Blocked tasks that resume may oversubscribe a node until other tasks finish.
        member["node"]: {name: max(0.0, amount) for name, amount in member[key].items()}
        | _store(member, available)
        | _ray_resources(member, head)
        for member in filter(_is_alive, members)
    }


def _store(member: dict[str, Any], available: bool) -> dict[str, float]:
    """Return a member's shared memory in bytes: the free part or the total; {} if unknown."""
    if not member["store"]:
        return {}
    used, capacity = member["store"]
    return {"object_store_memory": float(capacity - used if available else capacity)}


def _sum(amounts: list[dict[str, float]]) -> dict[str, float]:
    total: dict[str, float] = {}
    for resources in amounts:
        for name, amount in resources.items():
            total[name] = total.get(name, 0.0) + amount
    return total
