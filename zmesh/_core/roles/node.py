"""The state machine of a node.

It connects the components for resources, scheduling, objects, copies and leases, and notifies them when a process or
member dies.

Every input carries the current time, and the outputs are effects: messages to send, processes to fork or kill, and
shared-memory segments to free. For an operation that involves a single component, the runtime calls that component
directly.
"""

import random
from collections.abc import Callable
from typing import Any

from zmesh._core.actors.node_side import NodeActors
from zmesh._core.autoscaling.autoscaler import Autoscaler
from zmesh._core.autoscaling.member_status import parse_members
from zmesh._core.effects import DropUnused, Effect, KillProcess, Send, Warn
from zmesh._core.groups.node_side import NodeGroups
from zmesh._core.host_calls import HostCalls
from zmesh._core.host_names import WAS_OFFLINE, node_text
from zmesh._core.links.detours import Detours
from zmesh._core.links.direct_links import OfferedLinks
from zmesh._core.links.own_outages import OwnOutages
from zmesh._core.links.reliable_link import Links
from zmesh._core.links.unknown_nodes import UnknownNodes
from zmesh._core.monitoring.network_waits import NetworkWaits
from zmesh._core.monitoring.node_side import NodeMonitoring
from zmesh._core.objects.dead_holders import DeadHolders, lends
from zmesh._core.objects.directory import Directory
from zmesh._core.objects.holds import HoldReporter
from zmesh._core.objects.listing import Listing
from zmesh._core.objects.reconciliation import Reconciliation
from zmesh._core.objects.remote_references import RemoteReferences
from zmesh._core.objects.replicas import Replicas
from zmesh._core.output.flow import OutputFlow
from zmesh._core.records import ClientKind, Limits
from zmesh._core.roles.clients import Clients
from zmesh._core.roles.job_workers import JobWorkers
from zmesh._core.roles.remote_work import RemoteWork
from zmesh._core.roles.shares import Shares
from zmesh._core.roles.status import NO_TRAFFIC, NodeStatus
from zmesh._core.scheduling.absent_programs import AbsentPrograms
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.memory_monitor import MemoryMonitor
from zmesh._core.scheduling.node_leases import NodeLeases, lease_key
from zmesh._core.scheduling.offers import Offers
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.shortage_notices import ShortageNotices
from zmesh._core.scheduling.stalled_programs import StalledPrograms
from zmesh._core.scheduling.workers import ATTACHED, DETACHING, SERVING
from zmesh._core.store.copies import Copies
from zmesh._core.store.dead_producers import DeadProducers
from zmesh._core.store.evacuation import Evacuation
from zmesh._core.store.kept_segments import KeptSegments
from zmesh._core.timers import Timers
from zmesh._wire.constraints import CONSTRAINT_PLENTY, NODE, SPREAD
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import (
    KILL_JOB_ENDED,
    CancelObject,
    DeathHandled,
    Demand,
    Detach,
    Evacuated,
    Fetch,
    FreeSegments,
    Goodbye,
    Hello,
    Hold,
    Leaving,
    NodeGone,
    PeersGone,
    Promote,
    Pull,
    Release,
    ReleaseCopies,
    Resolve,
    Shape,
    Stop,
    Unstolen,
    WatchPeers,
    WorkerDied,
)
from zmesh._wire.messages.actors import GROUPS, KillActor, Outlive
from zmesh._wire.messages.links import Carry, Switch
from zmesh._wire.messages.monitoring import Keep, Query, QueryReply
from zmesh._wire.messages.nodes import IT_LEFT, Expelled, PeersDied
from zmesh._wire.messages.objects import HoldAtLeast, ListObjects, Objects, Recount, Uncounted
from zmesh._wire.messages.store import SegmentsInUse
from zmesh._wire.messages.waiting import Notice


class NodeCore:
    """The state of one node.

    Args:
        node: This node's ID.
        total: This node's resources, in units of 1/10,000. Empty on a guest node, which only connects a remote program
            to the mesh.
        rng: The only source of randomness.
        host: The queries that the core can make to the runtime.
    """

    def __init__(
        self,
        node: NodeID,
        total: Shape,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        limits: Limits,
        host: HostCalls,
        *,
        memory_monitor: MemoryMonitor | None = None,
    ) -> None:
        self.node = node
        self.host = host
        self._effects = effects
        self._timers = timers
        self.memory_monitor = memory_monitor or MemoryMonitor()
        self.resources = Resources(
            total and total | {SPREAD: CONSTRAINT_PLENTY, f"{NODE}{node.hex()}": CONSTRAINT_PLENTY}
        )
        self.remote_nodes = RemoteNodes(node, effects)
        self.clients = Clients(node, host, effects, timers, self.resources, self.remote_nodes)
        self.detours = Detours(rng, self.remote_nodes.hosts, self._cannot_reach, self.traffic_stalled)
        self.links = Links(effects, timers, known=self.remote_nodes.accepts_from, detours=self.detours)
        self.offered_links = OfferedLinks(node, rng, effects, self.links, address=host.address)
        self.unknown_nodes = UnknownNodes(effects, timers, send=self.forward, dead=self.links.ended)
        self.outages = OwnOutages(self._tell_programs)
        self.links.is_paused = lambda name: self.outages.is_offline or self.offered_links.node_of(name) in self.absent
        self._create_scheduling(rng, limits)
        self._create_objects()
        self._create_actors()
        self.status = NodeStatus(
            node,
            host,
            effects,
            timers,
            clients=self.clients,
            resources=self.resources,
            matchmaking=self.matchmaking,
            memory_monitor=self.memory_monitor,
            actors=self.actors,
            groups=self.groups,
            directory=self.directory,
            copies=self.copies,
            files=self.job_workers.files,
            accepts_work=lambda now: self.remote_work.accepts_work(now),
            has_pools=lambda: bool(self.pools.known),
        )
        self.remote_work = RemoteWork(
            host,
            effects,
            clients=self.clients,
            resources=self.resources,
            matchmaking=self.matchmaking,
            memory_monitor=self.memory_monitor,
            remote_nodes=self.remote_nodes,
            node_leases=self.node_leases,
            offered_links=self.offered_links,
            groups=self.groups,
            status=self.status,
            offers=self.offers,
        )
        self.monitoring = NodeMonitoring(node, host, effects, timers, clients=self._watched)
        self.network_waits = NetworkWaits(
            node_peer(node),
            lambda: self.copies.awaited_by(self._is_idle_worker),
            lambda: self.copies.awaited_by(self._is_driver),
        )
        self.pools = Autoscaler(
            node,
            effects,
            timers,
            members=lambda: parse_members(host.members()),
            others=lambda: self.remote_nodes.totals,
            clock=host.clock,
            guest=not total,
        )
        self._client_handlers = self._create_client_handlers()
        self._node_handlers = self._create_node_handlers()

    def _create_scheduling(self, rng: random.Random, limits: Limits) -> None:
        effects, clients, remote_nodes = self._effects, self.clients, self.remote_nodes
        self.matchmaking = Matchmaking(
            self.node,
            rng,
            effects,
            self._timers,
            limits,
            resources=self.resources,
            host=self.host,
            remote_nodes=remote_nodes,
            memory_monitor=self.memory_monitor,
            context=self,
        )
        self.shares = Shares(self.host, effects, clients, remote_nodes, self.matchmaking)
        self.absent = AbsentPrograms(
            effects,
            self.matchmaking,
            self.resources,
            wanted=self._wanted,
            reserved=lambda node: self.groups.participant.held_for(node),
            waits_for_share=self.host.waits_for_share,
            evict=lambda node, now: self._reset_member(node, "it is offline", now),
        )
        self.stalled_programs = StalledPrograms(self.host, effects, self._timers, self.matchmaking, self.absent)
        self.offers = Offers(rng, effects, self.matchmaking, lambda: self.links.round_trip_s)
        self.job_workers = JobWorkers(
            self.host,
            effects,
            self._timers,
            clients=clients,
            matchmaking=self.matchmaking,
            memory_monitor=self.memory_monitor,
            notices=ShortageNotices(
                effects, self.matchmaking, self.resources, self.offers, runs_workers=limits.workers_max > 0
            ),
        )
        self.outputs = OutputFlow(effects, self.matchmaking, alive=clients.alive, watchers=remote_nodes.watchers)
        self.node_leases = NodeLeases(
            rng,
            effects,
            demands=self.matchmaking.own,
            congested=self.links.congested,
            config_of=clients.config_of,
            members=remote_nodes.totals,
        )
        self.groups = NodeGroups(
            self.node, rng, effects, self._timers, self.resources, self.matchmaking, remote_nodes, self
        )

    def _create_objects(self) -> None:
        node, effects, timers = self.node, self._effects, self._timers
        clients, members = self.clients, self.remote_nodes.totals
        self.copies = Copies(node_peer(node), effects, timers, reachable=members.__contains__, copied=self._copied)
        self.kept_segments = KeptSegments(effects)
        self.dead_producers = DeadProducers(effects)
        self.evacuation = Evacuation(
            node, effects, copies=self.copies, members=members, clients=clients.local, directly=self.offered_links.names
        )
        self.dead_holders = DeadHolders(node, effects, timers, members=members, release=self._release_dead_holder)
        self.remote_references = RemoteReferences(node, effects, wake=lambda: self.hold_reporter.wake())
        self.hold_reporter = HoldReporter(effects, timers, self.remote_references.held)
        self.reconciliation = Reconciliation(
            effects,
            timers,
            alive=clients.alive,
            counts=lambda holder: self.directory.counts_of(holder),
            recount=lambda oid, holder, holds: self.directory.recount(oid, holder, holds),
        )
        self.directory = Directory(
            node,
            effects,
            self.evacuation,
            reconciliation=self.reconciliation,
            remote_references=self.remote_references,
            alive=clients.alive,
            reserve=self.host.reserve,
            release=self.host.release,
            freed=self._freed,
        )
        hosts = self.remote_nodes.hosts
        self.replicas = Replicas(effects, copies=self.copies, members=hosts, directory=self.directory)
        self.listing = Listing(
            node, effects, timers, host=self.host, clients=clients.local, directory=self.directory, copies=self.copies
        )

    def _create_actors(self) -> None:
        others, hosts, own = self.remote_nodes.totals, self.remote_nodes.hosts, [self.node] * bool(self.resources.total)
        self.actors = NodeActors(
            self.node,
            self._effects,
            self._timers,
            self.matchmaking,
            alive=self.clients.alive,
            members=lambda: list(others),
            held=lambda oid: oid in self.directory,
            name_lost=self._name_lost,
            homes=lambda: [*own, *hosts],
        )

    def _create_node_handlers(self) -> dict[type[Any], Callable[[NodeID, Any, float], None]]:
        return {
            WatchPeers: lambda node, m, now: self.remote_nodes.watch(node, m.peers, self._is_counted_holder),
            PeersGone: self._peers_gone,
            PeersDied: self._peers_died,
            Leaving: lambda node, m, now: self.evacuation.leaving(node, self.directory.stored_on(node)),
            Evacuated: lambda node, m, now: self.evacuation.member_evacuated(node, m),
            Recount: lambda node, m, now: self.hold_reporter.recount(node_peer(node)),
            Uncounted: lambda node, m, now: self.remote_references.lost(m.objects),
            **self.remote_work.node_handlers,
            **self.groups.node_handlers,
            **self.kept_segments.node_handlers,
            **self.pools.node_handlers,
            **self.replicas.node_handlers,
            **self.shares.node_handlers,
        }

    def _create_client_handlers(self) -> dict[type[Any], Callable[[PeerID, Any, float], None]]:
        directory = self.directory
        return {
            Hello: self._hello,
            Goodbye: lambda peer, m, now: self.client_ended(peer, now),
            Keep: self.monitoring.handle_keep,
            Demand: self._demand,
            Unstolen: lambda peer, m, now: self.stalled_programs.heard_from(peer, now),
            Outlive: self._outlive,
            CancelObject: self._cancel_object,
            ListObjects: self.listing.request,
            Objects: self.listing.answered,
            Query: self.monitoring.handle_query,
            QueryReply: self.monitoring.handle_reply,
            Promote: lambda peer, m, now: directory.promote(peer, m.request, m.objects),
            Resolve: lambda peer, m, now: directory.resolve(m.objects),
            Hold: lambda peer, m, now: directory.hold(peer, m.request, m.holders),
            HoldAtLeast: lambda peer, m, now: directory.vouch(peer, m.request, m.objects),
            Release: lambda peer, m, now: directory.release(peer, m.objects),
            Fetch: lambda peer, m, now: directory.fetch(peer, m.objects),
            DeathHandled: lambda peer, m, now: self.dead_holders.handled(peer, m.worker),
            FreeSegments: self._free_segments,
            SegmentsInUse: lambda peer, m, now: self.dead_producers.listed(peer, m),
            Pull: lambda peer, m, now: self.copies.pull(peer, m.objects, now),
            ReleaseCopies: lambda peer, m, now: self.copies.release(peer, m.objects, now, m.final),
            Switch: self.offered_links.switch,
            Carry: self.offered_links.carried,
            Evacuated: lambda peer, m, now: self.evacuation.evacuated(peer, m),
            **self.absent.client_handlers,
            **self.actors.client_handlers,
            **self.directory.client_handlers,
            **self.remote_work.client_handlers,
            **self.groups.client_handlers,
            **self.job_workers.client_handlers,
            **self.shares.client_handlers,
            **self.outputs.client_handlers,
            **self.pools.client_handlers,
            **self.reconciliation.client_handlers,
            **self.replicas.client_handlers,
            **self.status.client_handlers,
        }

    # Messages.

    def receive(self, peer: PeerID, message: Any, now: float) -> None:
        """Dispatch one message. An unexpected type is dropped with a warning."""
        node = peer[:NODE_ID_BYTES]
        is_remote = node != self.node
        if is_remote and node not in self.remote_nodes.totals:
            return  # a late message from a dead member
        handle = self._client_handlers.get(type(message))
        node_handler = self._node_handlers.get(type(message)) if is_remote and peer == node_peer(node) else None
        if node_handler is not None:
            node_handler(node, message, now)
        elif handle is None or (is_remote and type(message) in (Hello, Demand)):
            self._effects.append(
                Warn("node.invalid_message", f"{type(message).__name__} from {peer.hex()} is not for a node: dropped")
            )
        elif not is_remote and peer not in self.clients.local and type(message) is not Hello:
            return  # a late message from a dead process
        else:
            handle(peer, message, now)

    def forward(self, source: PeerID, to: PeerID, frame: bytes, now: float) -> None:
        """Forward a frame to a peer on another host."""
        node = to[:NODE_ID_BYTES]
        if node in self.remote_nodes.totals:
            if source in self.clients.local:
                self.dead_holders.sent_to(source, node)
            elif source != node_peer(self.node) and lends(frame):
                return
            self.links.send(self.offered_links.names.get(to, node), source, to, frame, now)
        elif source in self.clients.local:
            self.unknown_nodes.keep(node, source, to, frame, now)

    def _hello(self, peer: PeerID, message: Hello, now: float) -> None:
        worker = self.matchmaking.workers.get(peer)
        if self.clients.greet(peer, message, worker, now) and worker is not None:
            worker.pid = message.pid
            self.matchmaking.worker_registered(worker, now)

    def _demand(self, peer: PeerID, m: Demand, now: float) -> None:
        self.stalled_programs.heard_from(peer, now)
        self.remote_work.tell_bandwidth(peer)
        if m.avoid and (demand := self.matchmaking.demands.get(lease_key(peer, m.shape))) is not None:
            self.node_leases.revoke(demand, m.avoid)
        self.matchmaking.demand(peer, m, now)

    def _outlive(self, peer: PeerID, message: Outlive, now: float) -> None:
        del now
        worker = self.matchmaking.workers.get(peer)
        if worker is not None and worker.state is SERVING:
            self.clients.become_owner(worker, message.config)

    def _cancel_object(self, peer: PeerID, message: CancelObject, now: float) -> None:
        """Forward a cancellation to the task's owner. The sender may have no direct connection to the owner."""
        del peer, now
        owner = message.object[:PEER_ID_BYTES]
        if owner in self.clients.local:
            self._effects.append(Send(owner, message))

    def _free_segments(self, peer: PeerID, message: FreeSegments, now: float) -> None:
        del peer, now
        for _, segment, _ in message.segments:
            self.kept_segments.free(segment)
        self.directory.free_segments(message.segments)

    # Client exits.

    def worker_ended(self, peer: PeerID, status: int, now: float, tail: str, reason: str) -> None:
        """Clean up after a worker process has exited, and notify the clients that it served.

        Call this before the worker's shared-memory status record is cleared or reused.

        Args:
            status: The status from waitpid.
            tail: The end of the worker's stderr output.
            reason: "oom" if the kernel's OOM killer killed the worker. Ignored if this node killed the worker itself.
        """
        worker = self.matchmaking.workers.get(peer)
        if worker is None:
            return
        box = self.host.black_box(worker.slot)
        owner, seq, attempt = (box.owner, box.seq, box.attempt) if box is not None else (b"", 0, 0)
        _, _, last_line = tail.strip().rpartition("\n")
        self.matchmaking.worker_gone(worker, now, last_line)
        self.clients.local.pop(peer, None)
        self.copies.client_gone(peer, now)
        borrowers = {victim: 1 for victim in worker.victims if self.clients.alive(victim)}
        if not reason and self.job_workers.is_ending(worker.job):
            reason = KILL_JOB_ENDED
        notice = WorkerDied(peer, worker.pid, status, owner, seq, attempt, worker.reason or reason, tail)
        notice.over = box is not None and box.finished
        notice.detail = worker.detail
        if box is not None:
            notice.caller, notice.call = box.caller, box.call
        can_ask_all = borrowers and not worker.lost_remote_client
        if can_ask_all and self.host.has_segments(peer) and not self.job_workers.is_ending(worker.job):
            notice.has_segments = True
            self.dead_producers.ask(peer, borrowers)
        self._effects += [Send(victim, notice) for victim in borrowers]
        self.dead_holders.client_died(peer, self._client_died(peer, borrowers), self.remote_nodes.watchers(peer))
        if worker.job == peer:
            self.job_workers.job_ended(peer)
        self.groups.client_gone(peer, now)
        self.matchmaking.match(now)
        self.job_workers.worker_ended(worker)

    def client_ended(self, peer: PeerID, now: float) -> None:
        """Clean up after a driver or observer that has died or sent Goodbye."""
        if self.clients.local.pop(peer, None) is None:
            return
        self.dead_holders.client_died(peer, self._client_died(peer, {}), self.remote_nodes.watchers(peer))
        self.copies.client_gone(peer, now)
        self.job_workers.job_ended(peer)
        self.groups.client_gone(peer, now)
        self._effects.append(DropUnused([peer]))
        self.matchmaking.match(now)

    def _remote_client_gone(self, peer: PeerID, now: float) -> dict[PeerID, int]:
        """Handle a remote client's death. Return the local clients that may have borrowed references from it."""
        borrowers = self._client_died(peer, {})
        self.job_workers.job_ended(peer)
        self.groups.client_gone(peer, now)
        return borrowers

    def _client_died(self, peer: PeerID, borrowers: dict[PeerID, int]) -> dict[PeerID, int]:
        """Notify the components and workers that are affected by a client's death.

        Return a dict whose keys are the processes that may have borrowed references from the client. Each value is the
        number of DeathHandled acknowledgements to expect from that process.
        """
        self.evacuation.client_gone(peer)
        self.dead_producers.client_gone(peer)
        if not peer.startswith(self.node):
            for worker in self.matchmaking.workers.values():
                worker.lost_remote_client |= peer in worker.victims
        self.node_leases.client_gone(peer)
        self.remote_work.client_gone(peer)
        self.offered_links.client_gone(peer)
        lent: list[PeerID] = []
        for worker in self.matchmaking.client_gone(peer):
            box = self.host.executing(worker.slot)
            if worker.state is SERVING and (box is None or self.job_workers.is_ending(worker.job)):
                self._effects.append(Send(worker.peer, Stop(over=True)))  # let the actor exit gracefully
            elif (box is not None and box.owner == peer) or worker.state is SERVING:
                self._effects.append(KillProcess(worker.peer))
            if worker.state in (ATTACHED, DETACHING):
                self.matchmaking.leave(worker)
            lent.append(worker.peer)
        for worker in self.matchmaking.workers.values():
            if worker.state is not SERVING and worker.victim != peer and worker.victims.pop(peer, False):
                # This worker served the dead client earlier. It keeps the objects referenced in its results alive until
                # the client acknowledges those results, so tell it that no acknowledgement will come.
                self._effects.append(Send(worker.peer, Detach(peer, 0, dead=True)))
                lent.append(worker.peer)
        self.directory.owner_died(peer)
        lent += self.actors.client_gone(peer)
        for borrower in lent:
            borrowers[borrower] = borrowers.get(borrower, 0) + 1
        return borrowers

    def _release_dead_holder(self, peer: PeerID) -> None:
        """Release the references that a dead client held.

        The dead client's values may contain references to objects that other nodes count, and the client may have died
        before it had reported those references. This node therefore first asks the other nodes to count the references
        in its own name, and only then reports that the client is gone. Links deliver messages in order, so the new
        references are counted before the client's references are released.
        """
        if peer[:NODE_ID_BYTES] == self.node:
            self.remote_references.vouch(self.directory.contained_in(peer))
        self.directory.holder_died(peer)
        self.remote_nodes.client_ended(peer)

    def expel(self, peer: PeerID, why: str, now: float) -> None:
        """Disconnect a local process that violated the protocol, and send it the reason.

        Earlier messages from the process stay in effect, as if the process had died at this point. If the process is a
        worker, it is killed.
        """
        self._effects.append(Warn("node.invalid_message", f"{peer.hex()} is dropped: {why}"))
        if peer in self.matchmaking.workers:
            self._effects += [Send(peer, Expelled(why)), KillProcess(peer)]
        elif peer in self.clients.local:
            self._effects.append(Send(peer, Expelled(why)))
            self.client_ended(peer, now)

    # Membership changes.

    def leave(self, seconds: float, now: float) -> None:
        """Begin a graceful shutdown, and accept no more remote work. `seconds` is the time left for running tasks."""
        self.clients.host_leaves(seconds, now)
        self.remote_work.drain(now)
        self.pools.leave()

    def member_up(self, node: NodeID, total: Shape, now: float, python: str = "") -> None:
        """Handle a member that has joined, returned or changed its resources."""
        foreign = python if self.host.is_foreign(python) else ""
        if node != self.node and self.remote_nodes.up(node, total, foreign=foreign):
            if self.links.came_back(node):
                # The member may not know that this node had declared it dead. Any message tells it so, because every
                # message carries the new epoch number of the link. An empty WatchPeers request has no other effect.
                self._effects.append(Send(node_peer(node), WatchPeers([])))
                self.actors.names.met(now)
            self.dead_holders.node_came_back(node)
            self.unknown_nodes.met(node, now)
            self.actors.names.members_changed(now)
            self.clients.members_changed(now)
            self.groups.coordinator.retry_waiting(now)
            # Announce the autoscaling pools immediately. Otherwise the new member could fail tasks as infeasible even
            # though a pool could start a host for them.
            self.pools.publish_summaries()

    def member_down(self, node: NodeID, why: str, now: float) -> None:
        """Handle a member that has died or left: close its link, and treat its clients as dead."""
        if node in self.remote_nodes.totals:
            self.links.died(node, may_return=why != IT_LEFT)
            self.detours.forget(node)
            self._forget_member(node, why, now)

    def set_absent(self, nodes: dict[NodeID, float], now: float) -> None:
        """Record since when remote clients' nodes have been offline, perhaps this one too. Call this every second."""
        self.outages.update(nodes.get(self.node), now)
        others = {node: since_s for node, since_s in nodes.items() if node in self.remote_nodes.totals}
        for node in others:
            self.offers.node_gone(node)  # or its link would collect a day's changes to our offer
        self.outputs.set_offline(others)
        self.absent.update(others, now)

    def _wanted(self, now: float) -> list[tuple[PeerID, Shape]]:
        """Return the (job, resources) of the tasks, actors and bundles that wait for resources anywhere."""
        groups = [group for member in parse_members(self.host.members()) if member.is_alive for group in member.groups]
        return [
            *self.offers.backlog_entries(now),
            *((demand.job, demand.needs) for demand in self.matchmaking.demands.values() if demand.deficit > 0),
            *((b"", shape) for _, _, bundles in groups for shape, _ in bundles),
        ]

    def _cannot_reach(self, node: NodeID, now: float) -> None:
        """Reset the link to a member that is alive but unreachable, and inform the member through gossip."""
        why = f"cannot connect to {self._address_of(node)}"
        self.status.cannot_reach(node, why, now)
        self._restart_link(node, f"this host {why}", now)

    def _restart_link(self, node: NodeID, why: str, now: float) -> None:
        """Treat a member as if it had died and rejoined.

        The member's tasks are then retried elsewhere or fail. A new link keeps trying to connect to the member.
        """
        text = f"{node_text(node)} is alive, but {why}: check the firewall"
        self._effects.append(Warn("node.unreachable", text))
        self._notify_programs(text)
        self._reset_member(node, why, now)

    def _reset_member(self, node: NodeID, why: str, now: float) -> None:
        total, python = self.remote_nodes.totals[node], self.remote_nodes.foreign.get(node, "")
        self.member_down(node, why, now)
        self.member_up(node, total, now, python)

    def traffic_stalled(self, node: NodeID, now: float) -> None:
        """Warn that the exchange of messages or objects with a live, connected member has stalled."""
        if node in self.absent or self.outages.explains_stalls(now):
            return
        why = f"{NO_TRAFFIC} {self._address_of(node)}: check the MTU, firewall and load"
        if self.status.note_stall(why, now):
            self._effects.append(Warn("node.stalled_traffic", why))
            self._notify_programs(f"on {node_text(self.node)}, {why}")

    def _notify_programs(self, text: str) -> None:
        self._tell_programs(Notice(text))

    def _tell_programs(self, message: Any) -> None:
        self._effects += [
            Send(peer, message) for peer, client in self.clients.local.items() if client.kind is ClientKind.DRIVER
        ]

    def _address_of(self, node: NodeID) -> str:
        return next((row["address"] for row in self.host.members() if row["node"] == node.hex()), node.hex())

    def load_changed(self, node: NodeID, load: dict[str, Any], now: float) -> None:
        """Handle a member's gossiped load, including the connectivity problems that it reports."""
        if self.node in load.get("unreachable", ()) and self.detours.is_new_complaint(node, now):
            self._restart_link(node, f"it cannot connect to {self._address_of(self.node)}", now)
        # This notice is sent with every load report, which is harmless because a driver prints duplicates only once.
        if load.get("problem", "").startswith(NO_TRAFFIC):
            self._notify_programs(f"on {node_text(node)}, {load['problem']}")
        self.remote_work.load_changed(node, load, now)

    def link_ended(self, node: NodeID, why: str, now: float) -> None:
        """Handle a live member that had declared this node dead: discard all shared state, and re-add the member."""
        total, foreign = self.remote_nodes.totals.get(node), self.remote_nodes.foreign.get(node, "")
        if total is not None:
            self._forget_member(node, why if self.resources.total else WAS_OFFLINE, now)
            self.remote_nodes.up(node, total, foreign=foreign)
            self.dead_holders.node_came_back(node)
            self.actors.names.declared_dead(now)
            self.actors.names.members_changed(now)

    def _forget_member(self, node: NodeID, why: str, now: float) -> None:
        # An offline program must not keep the objects of a colleague's remote program alive.
        unasked = {} if node in self.remote_nodes.hosts else self.absent.nodes
        borrowers = {}
        for peer in self.remote_nodes.down(node):
            known = self.clients.dead_elsewhere.pop(peer, False)
            borrowers[peer] = {} if known else self._remote_client_gone(peer, now)
        self.groups.node_gone(node, now)
        self.directory.node_died(node)
        holders = self.directory.holders_on(node)
        # Release the references that the dead node held in its own name. It held them for the objects that it stored,
        # and those objects were lost with the node.
        if node_peer(node) in holders:
            holders.remove(node_peer(node))
            self.directory.holder_died(node_peer(node))
        self.dead_holders.node_died(node, borrowers, holders, unasked)
        self.evacuation.node_gone(node)
        self.actors.node_gone(node, now)
        self.replicas.node_gone(node)
        self.hold_reporter.home_gone(node)
        self.node_leases.node_gone(node, self.matchmaking.demands.get)
        self.offers.node_gone(node)
        self.host.share_peer_gone(node)
        self.kept_segments.node_gone(node)
        self._effects += [Send(peer, NodeGone(node, why)) for peer in self.clients.local]
        self.clients.members_changed(now)
        self.matchmaking.match(now)

    def _peers_died(self, node: NodeID, message: PeersDied, now: float) -> None:
        """Handle a report of dead clients. They ran either on the reporting node or on a third node that has died."""
        for peer in message.peers:
            if peer[:NODE_ID_BYTES] != node:
                self.dead_holders.request(peer, node, back=message.back)
            elif peer not in self.clients.dead_elsewhere and not message.back:
                if self.remote_nodes.known(peer):  # the client's node will send PeersGone later
                    self.clients.dead_elsewhere[peer] = True
                self.dead_holders.remote_client_died(peer, self._remote_client_gone(peer, now))
        self.matchmaking.match(now)

    def _peers_gone(self, node: NodeID, message: PeersGone, now: float) -> None:
        """Release the references held by a member's dead clients.

        By now, every process that borrowed references from those clients has handled their deaths.
        """
        del node
        for peer in self.remote_nodes.forget(message.peers):
            if not self.clients.dead_elsewhere.pop(peer, False):
                self._remote_client_gone(peer, now)
            self.dead_holders.released(peer)
            self.directory.holder_died(peer)
        self.matchmaking.match(now)

    # Methods that implement the SchedulingContext protocol.

    def job_config(self, job: PeerID) -> dict[str, Any]:
        """Return the configuration that a job's workers inherit."""
        return self.clients.config_of(job)

    def pool_for_shape(self, shape: Shape) -> str | None:
        """Return the name of an autoscaling pool whose hosts provide the resources in `shape`.

        Return None if there is no such pool, or if another node already provides the resources.
        """
        return None if self.remote_nodes.can_run(shape) else self.pools.could_serve(shape) or None

    def round_finished(self, now: float) -> None:
        """After a scheduling round, monitor the clients that want workers, and exchange work with other nodes."""
        self.stalled_programs.watch(now)
        self.remote_work.matched(now)

    # Methods that implement the GroupContext protocol.

    def is_client_alive(self, peer: PeerID) -> bool:
        """Return whether a client is alive. For a remote client, also ask its node to report the client's death."""
        return self.clients.alive(peer)

    def is_draining(self) -> bool:
        """Return whether this node has stopped accepting work."""
        return self.remote_work.draining

    def register_group_name(self, name: str, group: bytes, description: bytes, then: Callable[[bytes], None]) -> None:
        """Register a placement group's name. The callback `then` receives the ID of the group that owns the name."""
        self.actors.names.take(GROUPS, name, group, description, lambda registration: then(registration.holder))

    def release_group_name(self, group: bytes) -> None:
        """Release a placement group's name, if it has one."""
        self.actors.names.actor_gone(group)

    def pool_for_bundles(self, strategy: str, bundles: list[Shape]) -> str | None:
        """Return the name of an autoscaling pool whose hosts could hold these placement group bundles."""
        return self.pools.could_hold(strategy, bundles) or None

    # Callbacks between components.

    def _is_counted_holder(self, peer: PeerID) -> bool:
        """Whether a peer is this node, a live local client, or a dead client whose references are still counted."""
        return peer in self.clients.local or peer in self.dead_holders or peer == node_peer(self.node)

    def _name_lost(self, namespace: str, name: str, what: ObjectID) -> None:
        """Handle an actor or group whose name was reassigned while this node was considered dead.

        A detached actor or group could never be looked up again, so it is stopped.
        """
        if namespace == GROUPS:
            self._timers.set(0.0, lambda now: self.groups.coordinator.name_lost(what, now))
        elif self.clients.is_owner(what[:PEER_ID_BYTES]):
            self.actors.directory.kill(KillActor(what, no_restart=True, superseded=True))
        text = f"{name!r} was assigned to another owner while this node was considered dead"
        self._effects.append(
            Warn("node.lost_name", f"{text}: {what.hex()} loses the name, and is stopped if it is detached")
        )

    def _freed(self, oid: ObjectID) -> None:
        self.actors.freed(oid)
        self.replicas.freed(oid)

    def _copied(self, oid: ObjectID, error: str) -> None:
        if not self.replicas.copied(oid, error):
            self.evacuation.copied(oid, error)

    def _is_idle_worker(self, peer: PeerID) -> bool:
        """Return whether a client is a worker that is blocked or runs no task. The node does not see actor calls."""
        worker = self.matchmaking.workers.get(peer)
        if worker is None:
            return False
        return worker.is_waiting or (worker.state is ATTACHED and not self.matchmaking.executes(worker))

    def _is_driver(self, peer: PeerID) -> bool:
        return peer in self.clients.local and self.clients.local[peer].kind is ClientKind.DRIVER

    def _watched(self, with_idle: bool) -> dict[PeerID, int]:
        """Return the pid of each client that may have tasks or calls. Include idle workers if `with_idle` is true."""
        workers, executes = self.matchmaking.workers, self.matchmaking.executes
        return {
            peer: client.pid
            for peer, client in self.clients.local.items()
            if client.kind is not ClientKind.OBSERVER and (with_idle or peer not in workers or executes(workers[peer]))
        }

    def segments_in_use(self) -> list[int]:
        """Return the shared-memory segments that hold objects shared between processes."""
        return [*self.directory.segments_in_use(), *self.kept_segments]

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        for part in (
            self.resources,
            self.matchmaking,
            self.groups,
            self.directory,
            self.reconciliation,
            self.actors,
            self.copies,
            self.evacuation,
            self.replicas,
            self.dead_holders,
            self.links,
            self.offered_links,
            self.remote_nodes,
            self.unknown_nodes,
            self.pools,
        ):
            part.check()
        self.node_leases.check(self.matchmaking.own())
