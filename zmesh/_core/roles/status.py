"""Builds a node's load report, which is gossiped, and its status report, which is sent on request.

Total, available and held resources are reported as users write them (1.0 is one CPU), not in units of 1/10,000.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._base.own_work import SERVICE
from zmesh._core.actors.node_side import NodeActors
from zmesh._core.effects import Effect, Send
from zmesh._core.groups.node_side import NodeGroups
from zmesh._core.host_calls import HostCalls
from zmesh._core.host_names import node_text
from zmesh._core.objects.directory import Directory
from zmesh._core.records import ClientKind
from zmesh._core.roles.clients import Clients
from zmesh._core.roles.waiting_files import WaitingFiles
from zmesh._core.scheduling.matchmaking import IN_USE, Matchmaking
from zmesh._core.scheduling.memory_monitor import MemoryMonitor
from zmesh._core.scheduling.resource_users import rows
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.stalled_programs import suspended_text
from zmesh._core.scheduling.workers import SERVING, STARTING, ClientDemand, Worker
from zmesh._core.shapes import (
    BUNDLE,
    ShapeKey,
    add_to,
    group_of,
    in_group,
    outside_group,
    shape_key,
    without_environment,
)
from zmesh._core.store.copies import Copies
from zmesh._core.timers import Timers
from zmesh._wire.constraints import LABEL, is_constraint
from zmesh._wire.ids import PEER_ID_BYTES, NodeID, PeerID, is_durable
from zmesh._wire.messages import COUNT_MAX, UNIT, Shape, StatusReply, StatusRequest
from zmesh._wire.messages.nodes import HostAvoided
from zmesh._wire.messages.pools import HELD_WORK_INTERVAL_S, HeldWork
from zmesh._wire.messages.waiting import AskBooked, Booked

BACKLOG_SHAPES_MAX = 16  # maximum number of entries in the backlog of a load report
WORK_MAX_S = 1e8  # cap on the estimated run time that is reported for a task queue
WORK_SHAPES_MAX = 4  # maximum number of task queues that a load report describes for the autoscaler
HELD_WORK_S = 3 * HELD_WORK_INTERVAL_S  # how long a client's HeldWork counts
# Actors in a namespace with this prefix are replaceable: if this node leaves, another actor takes over their work.
REPLACED = "_"
PROBLEM_BYTES_MAX = 200
UNREACHABLE_MAX = 16
NO_TRAFFIC = "no data is exchanged with"
# How long a stalled connection is shown in the status. A persistent stall is reported again within this time.
STALL_SHOWN_S = 10.0
# For how many seconds this node's gossip lists a member as unreachable. The member resets its link when it sees itself
# listed, but at most once per GIVE_UP_S (see _core/links/detours.py). This time is shorter than that, so the member
# resets the link only once, although every heartbeat repeats the list.
UNREACHABLE_S = 15.0
NAMES_MAX = 8  # maximum number of detached actors or placement groups listed in a shutdown warning


@dataclass(slots=True)
class QueuedWork:
    """The number and estimated run time of queued tasks that request the same resources."""

    needs: Shape
    tasks: int = 0
    seconds: float = 0.0  # the estimated total run time of the tasks


@dataclass(slots=True)
class StalledQueue:
    """A task queue whose next task should have started by now."""

    needs: Shape
    seconds: float  # how long ago the next task should have started
    actors: int  # the number of queued tasks that create actors


class NodeStatus:
    """Builds the reports about one node and its clients."""

    def __init__(
        self,
        node: NodeID,
        host: HostCalls,
        effects: list[Effect],
        timers: Timers,
        *,
        clients: Clients,
        resources: Resources,
        matchmaking: Matchmaking,
        memory_monitor: MemoryMonitor,
        actors: NodeActors,
        groups: NodeGroups,
        directory: Directory,
        copies: Copies,
        files: WaitingFiles,
        has_pools: Callable[[], bool],
        accepts_work: Callable[[float], bool],
    ) -> None:
        self._node = node
        self._host = host
        self._effects = effects
        self._clients = clients
        self._resources = resources
        self._matchmaking = matchmaking
        self._memory_monitor = memory_monitor
        self._actors = actors
        self._groups = groups
        self._directory = directory
        self._copies = copies
        self._files = files
        self._has_pools = has_pools
        self._accepts_work = accepts_work
        self._timers = timers
        self._avoided = ""  # why a client has recently stopped sending tasks to this node
        self._avoided_timer = 0
        self._unreachable: dict[NodeID, str] = {}
        self._stall, self._stall_timer = "", 0
        self._held: dict[PeerID, HeldWork] = {}
        self._store = {"used": 0, "capacity": 0, "spilled": 0}  # in bytes
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            StatusRequest: self._ask_status,
            HeldWork: self._note_held_work,
            AskBooked: self._report_resource_users,
            HostAvoided: lambda peer, m, now: self._set_avoided(m.reason, m.seconds, now),
        }

    def store_changed(self, used: int, capacity: int, spilled: int) -> None:
        """Record the object store's used, total and spilled bytes."""
        self._store = {"used": used, "capacity": capacity, "spilled": spilled}

    def _note_held_work(self, peer: PeerID, message: HeldWork, now: float) -> None:
        def expire(then: float) -> None:
            if self._held.get(peer) is message:
                del self._held[peer]

        self._held[peer] = message
        self._timers.set(now + HELD_WORK_S, expire)

    def _set_avoided(self, reason: str, seconds: float, now: float) -> None:
        self._avoided = reason
        self._timers.cancel(self._avoided_timer)
        if reason:
            self._avoided_timer = self._timers.set(now + seconds, lambda then: self._set_avoided("", 0.0, then))

    def cannot_reach(self, node: NodeID, why: str, now: float) -> None:
        """List a member as unreachable in this node's load reports for the next UNREACHABLE_S seconds."""

        def expire(then: float) -> None:
            self._unreachable.pop(node, None)

        self._unreachable[node] = why
        self._timers.set(now + UNREACHABLE_S, expire)

    def note_stall(self, why: str, now: float) -> bool:
        """Record that traffic with a member has stalled. The node's status shows this for STALL_SHOWN_S seconds.

        Return True unless a stall was already being shown.
        """

        def expire(then: float) -> None:
            self._stall = ""

        is_new, self._stall = not self._stall, why
        self._timers.cancel(self._stall_timer)
        self._stall_timer = self._timers.set(now + STALL_SHOWN_S, expire)
        return is_new

    def _problem(self) -> str:
        """Return the reason why this node gets less work than it has resources for, or "" if there is no problem."""
        avoided = self._avoided and f"avoided because {self._avoided}"
        cut_off = next(iter(self._unreachable.values()), "")
        text = cut_off or self._stall or self._matchmaking.start_problem or avoided or self._memory_monitor.shortage
        return "".join(filter(str.isprintable, text.encode()[:PROBLEM_BYTES_MAX].decode(errors="ignore")))

    def load(self) -> dict[str, Any]:
        """Return the load report that this node gossips to the other nodes.

        In the backlog, placement groups come first, because few nodes can serve them. The other unmet resource requests
        follow, largest first.
        """
        groups: dict[bytes, int] = {}
        others: dict[tuple[ShapeKey, PeerID], int] = {}
        for demand in self._matchmaking.own():
            group = group_of(demand.shape)
            if demand.overflow > 0 and group:
                groups[group] = groups.get(group, 0) + demand.overflow
            elif demand.overflow > 0:
                key = (shape_key(demand.needs), demand.job)
                others[key] = others.get(key, 0) + demand.overflow
        backlog = [({f"{BUNDLE}@{group.hex()}": 1}, overflow, b"") for group, overflow in groups.items()]
        largest_first = sorted(others, key=lambda key: -others[key])
        backlog += [(dict(needs), min(others[needs, job], COUNT_MAX), job) for needs, job in largest_first]
        # Include the work of the guest nodes that this node relays, so that the autoscaler starts hosts for it too.
        guests = list(self._host.guests().values())
        work = [entry for load in guests for entry in load.get("work", ())]
        stalls = [entry for load in guests for entry in load.get("stalled", ())]
        for needs, count, seconds, stalled_s in (queue for held in self._held.values() for queue in held.queues):
            work.append([needs, count, seconds])
            stalls += [[needs, int(min(stalled_s, WORK_MAX_S)), count]] if stalled_s else []
        optional = {
            "stalled": self._stalled(stalls),
            "kept": natural(self._kept()),
            "pools": self._has_pools(),
            "problem": self._problem(),
        }
        optional["unreachable"] = list(self._unreachable)[-UNREACHABLE_MAX:]
        return {name: value for name, value in optional.items() if value} | {
            "backlog": backlog[:BACKLOG_SHAPES_MAX],
            "available": natural(self._resources.available),
            "held": natural(self._resources.held),
            "workers": len(self._matchmaking.workers),
            "store": [self._store["used"], self._store["capacity"]],
            "work": self._work(work),
            "groups": [
                *self._groups.coordinator.waiting(),
                *(entry for load in guests for entry in load.get("groups", ())),
            ],
            "busy": self._in_use(),
        }

    def _work(self, others: list[list[Any]]) -> list[list[Any]]:
        """Return [needs, tasks, seconds] for the resource shapes with the most queued work.

        The totals cover this node's queues and those in `others`: held work, and that of the guest nodes it relays.
        """
        own = [queued for queued in self._matchmaking.own() if queued.tasks and not group_of(queued.shape)]
        sums: dict[ShapeKey, QueuedWork] = {}
        for needs, tasks, seconds in (*((queued.needs, queued.tasks, queued.seconds) for queued in own), *others):
            queued = sums.setdefault(shape_key(needs), QueuedWork(dict(needs)))
            queued.tasks = min(queued.tasks + tasks, COUNT_MAX)
            queued.seconds = min(queued.seconds + seconds, WORK_MAX_S)
        largest = sorted(sums.values(), key=lambda work: -work.seconds)[:WORK_SHAPES_MAX]
        return [[work.needs, work.tasks, work.seconds] for work in largest]

    def _stalled(self, others: list[list[Any]]) -> list[list[Any]]:
        """Return [needs, seconds, actors] for the queues that have been stalled the longest.

        This covers this node's queues and those in `others`: held work, and that of the guest nodes it relays.
        """
        own = [
            queue
            for queue in self._matchmaking.own()
            if queue.stalled_s and queue.workers and not group_of(queue.shape)
        ]
        queues = [StalledQueue(dict(queue.needs), int(min(queue.stalled_s, WORK_MAX_S)), queue.actors) for queue in own]
        queues += [StalledQueue(*fields) for fields in others]
        queues.sort(key=lambda queue: -queue.seconds)
        return [[queue.needs, queue.seconds, queue.actors] for queue in queues[:WORK_SHAPES_MAX]]

    def _kept(self) -> Shape:
        """Return the resources held by actors and placement groups. These are not freed when tasks finish."""
        kept = dict(self._resources.held)
        for worker in self._matchmaking.workers.values():
            if worker.state is SERVING and not worker.allocated.blocked:
                add_to(kept, worker.allocated.shape)
        return {name: amount for name, amount in kept.items() if amount}

    def _in_use(self) -> int:
        """Return the total number of jobs, bundles, resource-holding workers and jobs with files on this node.

        The autoscaler may stop a host on which this number is zero.
        """
        spared = self._spared()
        programs = sum(
            client.kind in (ClientKind.DRIVER, ClientKind.OWNER) and peer not in spared
            for peer, client in self._clients.local.items()
        )
        workers = sum(
            worker.allocation is not None and worker.victim not in spared
            for worker in self._matchmaking.workers.values()
        )
        return programs + workers + len(self._resources.bundles) + len(self._files.unfetched)

    def _spared(self) -> dict[PeerID, bool]:
        """Return the owner processes that should not prevent the autoscaler from stopping this host.

        An owner process exists to own detached actors. It is included if it currently owns no actors, or only actors
        that can be replaced on another host.
        """
        spared = {peer: True for peer, client in self._clients.local.items() if client.kind is ClientKind.OWNER}
        for namespace, _, actor, _ in self._actors.names.of_actors():
            if not namespace.startswith(REPLACED):
                spared.pop(actor[:PEER_ID_BYTES], None)
        return spared

    def _ask_status(self, peer: PeerID, m: StatusRequest, now: float) -> None:
        status = self.brief() | {"accepts_work": self._accepts_work(now)} if m.brief else self.all()
        if m.packages:
            status["packages"] = self._host.packages()
            status["conda_packages"] = self._host.conda_packages()
        self._effects.append(Send(peer, StatusReply(m.request, status)))

    def brief(self) -> dict[str, Any]:
        """Return only the members and this node's resources.

        Drivers poll for this information, and building the full status would take milliseconds.
        """
        resources = self._resources
        return {
            "node": self._node.hex(),
            "pid": self._host.pid,
            "store": dict(self._store),
            "resources": {"total": natural(resources.total), "available": natural(resources.available)},
            "labels": labels(resources.total),
            "members": self._host.members(),
        }

    def all(self) -> dict[str, Any]:
        """Return the full status, in the format documented for `zmesh.status`."""
        matchmaking = self._matchmaking
        return self.brief() | {
            "mounts": list(self._host.share_ability),
            "clients": [
                {"peer": peer.hex(), "kind": client.kind.value, "pid": client.pid}
                for peer, client in self._clients.local.items()
            ],
            "workers": [
                _worker(worker, matchmaking.executes(worker), self._host.is_own_work(worker.slot))
                for worker in matchmaking.workers.values()
            ],
            "demands": [_demand(demand) for demand in matchmaking.demands.values()],
            "memory_used": round(self._memory_monitor.used, 3),
            "objects": len(self._directory),
            "names": self._actors.names.listed(),
            "detached": self.detached(),
            "services": self.services(),
            "offline": self._host.offline(),
            "copies": len(self._copies),
            "placement_groups": self._groups.coordinator.describe(),
            "tables": self._host.tables(),
        }

    def detached(self) -> list[dict[str, Any]]:
        """Return a row for each of the user's detached actors whose name this node registered."""
        return [actor for actor in self._all_detached() if not actor["class_name"].startswith(SERVICE)]

    def services(self) -> list[str]:
        """Return what zmesh's own detached actors provide to the user on this node."""
        names = dict.fromkeys(actor["class_name"] for actor in self._all_detached() if actor["state"] != "dead")
        return sorted(name.removeprefix(SERVICE) for name in names if name.startswith(SERVICE) and name != SERVICE)

    def _all_detached(self) -> list[dict[str, Any]]:
        actors = []
        for namespace, name, actor, description in self._actors.names.of_actors():
            owner, class_name = actor[:PEER_ID_BYTES], description.partition(b"\0")[0].decode(errors="replace")
            if self._clients.is_owner(owner):
                state, node = self._actors.directory.describe(actor)
                row = {"name": name, "namespace": namespace, "class_name": class_name, "actor_id": actor.hex()}
                actors.append(row | {"state": state, "node": node.hex(), "owner": owner.hex()})
        return actors

    def ending(self, *, is_last: bool = True) -> list[str]:
        """Return warnings about detached actors and groups that stop with this node.

        Durable actors and groups can move to another node, so they are included only if this is the last node
        (`is_last` is true).
        """
        actors = [actor for actor in self.detached() if is_last or not is_durable(bytes.fromhex(actor["actor_id"]))]
        warnings = ending(actors, self._groups.coordinator.detached(durable=is_last))
        return warnings + [f"{service} will stop on this node" for service in self.services()]

    def _report_resource_users(self, peer: PeerID, m: AskBooked, now: float) -> None:
        """Tell a client why its tasks are pending. Report who holds the needed resources, and any other obstacle."""
        if m.process:
            pid = self._clients.pid_of(m.process)
            why = suspended_text(m.process, pid) if pid and self._host.is_stopped(pid) else ""
            self._effects.append(Send(peer, Booked(m.request, [], why)))
            return
        workers, bundles = self._matchmaking.workers.values(), self._resources.bundles.values()
        host, shape = self._host, without_environment(m.shape)
        users = rows(shape, workers, bundles, host.executing, host.label, self._clients.local, now)
        demand = self._matchmaking.demands.get((peer, shape_key(m.shape)))
        why = demand.waits_for if demand is not None and demand.waits_for != IN_USE else ""
        obstacle = self._matchmaking.start_problem or self._memory_monitor.shortage
        if obstacle and not why and self._resources.capacity_for(shape, {}, 1):
            why = f"on {node_text(self._node)}, {obstacle}"
        if any(worker.state is STARTING for worker in workers) and self._resources.capacity_for(shape, {}, 1):
            users = []  # there is room, and the worker may just be importing large packages
        self._effects.append(Send(peer, Booked(m.request, users, why)))


def _worker(worker: Worker, executing: bool, is_own_work: bool) -> dict[str, Any]:
    blocked = worker.allocation is not None and worker.allocation.blocked
    return {
        "peer": worker.peer.hex(),
        "pid": worker.pid or None,  # never report 0, which `os.kill` treats as the caller's process group
        "state": "blocked" if blocked else worker.state.value,
        "job": worker.job.hex(),
        "victim": worker.victim.hex(),
        "executing": executing,
        "internal": is_own_work and worker.state is SERVING,
    }


def _demand(demand: ClientDemand) -> dict[str, Any]:
    return {
        "client": demand.client.hex(),
        "job": demand.job.hex(),
        "shape": natural(outside_group(demand.shape)),
        "placement_group": group_of(demand.shape).hex(),
        "workers": demand.workers,
        "attached": len(demand.attached),
        "depth": demand.depth,
        "priority": demand.priority,
        "waits_for": demand.waits_for if demand.deficit > 0 or not demand.workers else "",
    }


def ending(actors: list[dict[str, Any]], groups: list[str]) -> list[str]:
    """Return warnings that name the detached actors and placement groups that will stop with this node."""
    warnings = []
    for kind, names in (("actor", [actor["name"] for actor in actors]), ("placement group", groups)):
        if names:
            listed = ", ".join(names[:NAMES_MAX]) + (", ..." if len(names) > NAMES_MAX else "")
            noun = kind if len(names) == 1 else f"{kind}s"
            warnings.append(f"{len(names)} detached {noun} will stop with this node: {listed}")
    return warnings


def natural(shape: Shape) -> dict[str, float]:
    """Convert resource amounts from units of 1/10,000 to floats, omitting constraints and bundle resources."""
    return {name: amount / UNIT for name, amount in shape.items() if not is_constraint(name) and not in_group(name)}


def labels(shape: Shape) -> dict[str, str]:
    """Return a node's labels as a dict. The labels are stored as constraints among the node's resources."""
    pairs = [name.removeprefix(LABEL).partition("=") for name in shape if name.startswith(LABEL)]
    return {key: value for key, equals, value in pairs if equals}
