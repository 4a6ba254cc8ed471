"""The state machine of a client, a process that submits tasks. Connects the components that drivers and workers share.

The runtime calls ClientCore under one lock, and performs the resulting effects (such as sending messages) before it
releases the lock. For an operation that involves a single component, the runtime calls that component directly. This
module only dispatches messages and events to the components.
"""

from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Any, ClassVar

from zmesh._core import host_names
from zmesh._core.actors.caller import ActorCalls
from zmesh._core.effects import AnswerWorker, CompareVersions, Effect, FenceFiles, Recycle, Send, UnmapSegments, Warn
from zmesh._core.groups.client_side import ClientGroups
from zmesh._core.links.direct_links import DirectLinks
from zmesh._core.links.reliable_link import Links
from zmesh._core.monitoring.client_parts import ClientParts
from zmesh._core.monitoring.client_side import ClientMonitoring
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.objects.holds import HoldReporter
from zmesh._core.objects.locations import ClientEvacuation, Locations
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.output.reader import OutputReader
from zmesh._core.output.writers import Writers
from zmesh._core.records import (
    LEASED,
    QUEUED,
    RESOLVED,
    Creation,
    Entry,
    ExitStatus,
    Handles,
    MethodCall,
    Spec,
    Specs,
    Task,
    TaskID,
)
from zmesh._core.roles.submission import Submission
from zmesh._core.roles.task_leases import TaskLeases
from zmesh._core.roles.unresolved import Unresolved
from zmesh._core.shapes import host_of
from zmesh._core.store.pulls import Pulls
from zmesh._core.tasks.host_failures import HostFailures
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.lineage import Lineage
from zmesh._core.tasks.queues import Thief
from zmesh._core.tasks.spreading import Spreading
from zmesh._core.tasks.unschedulable import Unschedulable
from zmesh._core.tasks.victim import Victim
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
from zmesh._core.waiting.reasons import Reasons
from zmesh._core.waiting.stalls import Stalls
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import (
    ERROR,
    INLINE,
    Failure,
    Fetched,
    FilesReply,
    FilesRequest,
    MembersChanged,
    NodeGone,
    PackageVersions,
    RecycleSegments,
    StatusRequest,
    TemporaryFiles,
    Trim,
    Warned,
    Welcome,
    WritesLost,
    WritesNamed,
)
from zmesh._wire.messages.actors import Leaking
from zmesh._wire.messages.nodes import Expelled, HostLeaves
from zmesh._wire.messages.objects import Uncounted
from zmesh._wire.messages.store import Unmap
from zmesh._wire.messages.tasks import CancelObject
from zmesh._wire.messages.waiting import Offline
from zmesh._wire.runs import short_name

LOST_WRITES_MAX = 10  # that an error names

Input = Callable[[Any, PeerID, Any, float], None]  # (role or component, sender, message, now)


def routes(**parts: Handles) -> dict[type[Any], tuple[str, Input]]:
    """Build a dispatch table that maps each message type to (component's attribute name, handler).

    In such a table, the attribute name "" marks a handler that is a method of the core itself.
    """
    return {message: (part, handle) for part, handles in parts.items() for message, handle in handles.items()}


class ClientCore:
    """The state of one client.

    Args:
        me: PeerID of this process.
        effects: the list to which effects are appended, in order; the runtime drains it.
        describe_status: turns a waitpid status into (exit code, signal name, text).
        parent: Returns the ID of the running task, which is recorded as the parent of newly submitted tasks. Used only
            in a worker.
    """

    def __init__(
        self,
        me: PeerID,
        effects: list[Effect],
        timers: Timers,
        describe_status: Callable[[int], ExitStatus],
        *,
        parent: Callable[[], TaskID | None] | None = None,
    ) -> None:
        self.me = me
        self.node = node = node_peer(me[:NODE_ID_BYTES])
        self.effects = effects
        self.timers = timers
        self.welcome: Welcome | None = None
        self.lost: Any = None  # set when the local node dies; all operations then fail with this error
        self.leaves_s: float | None = None  # the deadline of this host's graceful shutdown, if it has begun
        self.others_lack_files = False  # whether some member may be unable to read this host's files
        self.sends_repeats_once = False  # whether there are other hosts, and all of them can read repeated arguments
        self.online_s = -inf  # when a remote client last regained contact with the mesh; infinite while it is offline
        self.specs = Specs()
        self.pulls = Pulls(node, effects)
        self.writers = Writers(me)
        self.direct_links = DirectLinks(me, effects, Links(effects, timers))
        self.direct_links.links.is_paused = lambda node: self.online_s == inf
        self.tickets = Tickets(effects)
        self.lost_writes: list[str] = []  # why shared files are incomplete, which fails the program when it ends
        self.output = OutputReader(effects, self.tickets, self.writers)
        self.references = References(me, node, effects, timers, self.tickets, self.pulls, self)
        self.hold_reporter, self.borrowed = self.references.hold_reporter, self.references.borrowed
        self.nested = NestedReferences(
            effects, self.tickets, self.references, shared=lambda handle: self.actors.shared(handle)
        )
        self.locations = Locations(
            effects,
            self.tickets,
            self.references,
            self.pulls,
            reconstruct=lambda entry, location, why, then: self.lineage.reconstruct(entry, location, why, then),
        )
        self.evacuation = ClientEvacuation(effects, self.references, self.locations, self.direct_links)
        push = self.queue_task  # create the bound method once, rather than once per component
        self.tasks = OwnedTasks(effects, timers, self.references, self.nested, self.locations, self)
        self.lineage = Lineage(
            effects,
            timers,
            references=self.references,
            locations=self.locations,
            tasks=self.tasks,
            needed=lambda: len(self.victim.totals) > 1,
        )
        self.victim: Victim = Victim(node, effects, timers, self.references, self.tasks)
        self.host_failures = HostFailures(me[:NODE_ID_BYTES], effects, timers, self.victim)
        self.spreading = Spreading(me, timers, self.specs, self.victim, push)
        self.unschedulable = Unschedulable(effects, timers, self.victim, self.tasks, push)
        self.groups = ClientGroups(
            effects,
            timers,
            self.victim.groups,
            self.tickets,
            resolve=self.tasks.give_value,
            fail=self.unschedulable.group_changed,
        )
        self.actors = ActorCalls(
            effects,
            timers,
            tasks=self.tasks,
            references=self.references,
            nested=self.nested,
            tickets=self.tickets,
            lineage=self.lineage,
        )
        self._create_interfaces(describe_status, parent)

    def _create_interfaces(
        self,
        describe_status: Callable[[int], ExitStatus],
        parent: Callable[[], TaskID | None] | None,
    ) -> None:
        """Create the components for submission, workers' replies, monitoring and stall reports."""
        effects, timers, tasks, victim, actors = self.effects, self.timers, self.tasks, self.victim, self.actors
        references, unschedulable = self.references, self.unschedulable
        times = SubmissionTimes()
        self.submission = Submission(
            tasks=tasks,
            victim=victim,
            unschedulable=unschedulable,
            actors=actors,
            references=references,
            parent=parent,
            times=times,
        )
        self.unresolved = Unresolved(tasks, victim, actors)
        self.leases = TaskLeases(
            effects,
            timers,
            specs=self.specs,
            victim=victim,
            tasks=tasks,
            actors=actors,
            references=references,
            nested=self.nested,
            lineage=self.lineage,
            host_failures=self.host_failures,
            push=self._place_task,
            describe_status=describe_status,
        )
        self.reasons = Reasons(
            self.me,
            effects,
            timers,
            tasks=tasks,
            victim=victim,
            unschedulable=unschedulable,
            actors=actors,
            groups=self.groups,
            references=references,
            locations=self.locations,
            pulls=self.pulls,
        )
        self.monitoring = ClientMonitoring(
            self.me,
            effects,
            timers,
            ClientParts(tasks=tasks, victim=victim, actors=actors, reasons=self.reasons, times=times, specs=self.specs),
        )
        self.stalls = Stalls(
            effects,
            timers,
            self.reasons,
            self.unresolved.all,
            lambda: [*references.awaited(), *self.locations.pending, *self.groups.awaited()],
        )

    def rename(self, me: PeerID) -> None:
        """Change this process's PeerID in every component.

        A new worker needs this because it inherits a ClientCore that the fork server created before forking.
        """
        for part in (
            self,
            self.writers,
            self.direct_links,
            self.references,
            self.spreading,
            self.reasons,
            self.monitoring,
        ):
            part.me = me

    # Inputs from the user's threads.

    def new_spec(self, job: PeerID, name: str, shape: dict[str, int], **options: Any) -> Spec:
        """Create and register a Spec, which describes a remote function together with its options."""
        spec = Spec(self.specs.next_index, job, short_name(name), shape, **options)
        self.specs.add(spec)
        failure = self.groups.need(shape, spec.shape_key)
        if failure is not None:
            self.unschedulable.add(spec.shape_key, failure)
        return spec

    def rename_spec(self, base: Spec, name: str, call_site: str) -> Spec:
        """Register a copy of a function's spec under another name."""
        spec = base.renamed(self.specs.next_index, short_name(name), call_site)
        self.specs.add(spec)
        return spec

    def ask_status(self, node: NodeID | None = None, *, brief: bool = False, packages: bool = False) -> Entry:
        """Request the status of the local node or another member. The returned future resolves to a dict."""
        ticket = self.tickets.ask()
        request = StatusRequest(ticket.seq, brief, packages)
        self.effects.append(Send(self.node if node is None else node_peer(node), request))
        return ticket

    def fetch(self, entry: Entry) -> None:
        """Request an object's value if another process owns the object. Called when a thread waits for the value."""
        self.references.fetch(entry)
        if self.lost is not None:
            self._fail_pending_requests(self.lost)

    # Inputs from the network.

    def receive(self, peer: PeerID, message: Any, now: float) -> None:
        """Dispatch a message from the node or a worker. An unexpected type is dropped with a warning."""
        route = self._routes.get(type(message))
        if route is None:
            self.effects.append(
                Warn(
                    "connect.invalid_message",
                    f"{type(message).__name__} from {peer.hex()} is not for a client: dropped",
                )
            )
            return
        part, handle = route
        handle(getattr(self, part) if part else self, peer, message, now)

    def node_lost(self, text: str, now: float) -> None:
        """Fail all unfinished work, because the local node has died along with its workers."""
        if self.lost is not None:
            return
        self.lost = ("NodeDiedError", text, {})
        self.submission.refuse(self.lost)
        for task in self.unresolved.all():
            if task.state is QUEUED or type(task) is MethodCall:
                self.dequeue_task(task)
            elif task.state is LEASED:
                assert isinstance(task.thief, Thief)
                self.victim.returned(task.thief, task)
            if task.state is not RESOLVED:
                self.tasks.resolve(task, ERROR, self.lost)
            self.tasks.entry_resolved(task, now)
        for entry in self._fail_pending_requests(self.lost):
            self.tasks.entry_resolved(entry, now)
        self.lineage.lose_node(self.lost, now)
        self.pulls.lose_node(self.lost)
        self.groups.lose(self.lost, now)

    def _fail_pending_requests(self, failure: Failure) -> list[Entry]:
        """Fail all pending requests and unresolved borrowed objects, and return their object table entries."""
        self.nested.lose()
        return [*self.tickets.lose(failure), *self.references.lose(failure)]

    def _welcome(self, peer: PeerID, message: Welcome, now: float) -> None:
        del peer
        self.welcome = message
        if not self.victim.totals:
            self.victim.set_totals([message.total], now)
        self.victim.serve(now)

    def _members_changed(self, peer: PeerID, message: MembersChanged, now: float) -> None:
        """Re-evaluate infeasible tasks and the demand for workers after a membership change."""
        del peer
        addresses = dict(message.addresses)
        for node, host in message.hosts:
            host_names.remember(node, host, addresses.get(node, ""))
        before, self.others_lack_files = self.victim.totals, message.others_lack_files
        self.sends_repeats_once = len(message.totals) > 1
        self.victim.set_totals(message.totals, now)
        self.unschedulable.members_changed(before, now)
        self.spreading.members_changed(now)
        self.actors.members_changed(message.totals)
        self.victim.demand.resend(now)
        if self.victim.host_filter is not None:
            self.victim.serve(now)

    def _node_gone(self, peer: PeerID, message: NodeGone, now: float) -> None:
        """Handle another node's death: retry the tasks that were running on it, and treat its objects as lost."""
        del peer
        if message.why == host_names.WAS_OFFLINE:
            self._report_losses(message.node)
        self.tasks.streams.node_gone(message.node)
        self.groups.node_gone(message.node, message.why, now)
        self.direct_links.node_gone(message.node)
        self.evacuation.node_gone(message.node)
        self.leases.node_gone(message.node, message.why, now)
        self.references.node_gone(message.node)
        self.tickets.node_gone(message.node)
        self.nested.node_gone(message.node)
        self.lineage.home_gone(message.node)
        self.actors.node_gone(message.node, message.why, now)
        self.victim.serve(now)

    def _report_losses(self, node: NodeID) -> None:
        tasks = [task for thief in self.victim.thieves.values() if thief.host == node for task in thief.leased.values()]
        names = Counter(f"{'actor' if type(task) is Creation else 'task'} {task.spec.name}" for task in tasks)
        lost = "".join(f"{name} ({count}), " for name, count in names.items())
        text = (
            f"this machine was offline, so {host_names.node_text(node)} has released what this program had there: "
            f"{lost}{lost and 'and '}any stored results. Work that allows retries starts again. Hosts wait for "
            "ZMESH_OFFLINE_LIMIT, unless another program needs an idle placement group"
        )
        if node in map(host_of, self.victim.totals):
            self.effects.append(Warn("connect.offline", text, f"{text} {self.online_s}"))

    def _leaking(self, peer: PeerID, message: Leaking, now: float) -> None:
        del peer, now
        if (actor := self.actors.serving.get(message.worker)) is not None:
            actor.is_leaking = True

    def _offline(self, peer: PeerID, message: Offline, now: float) -> None:
        del peer
        self.online_s = inf if message.is_offline else now

    def _host_leaves(self, peer: PeerID, message: HostLeaves, now: float) -> None:
        del peer
        self.leaves_s = now + message.seconds

    def _fetched(self, peer: PeerID, message: Fetched, now: float) -> None:
        del peer
        for entry in self.references.fetched(message.objects):
            self.tasks.entry_resolved(entry, now)
        self.lineage.fetched(message.objects, now)

    def _uncounted(self, peer: PeerID, message: Uncounted, now: float) -> None:
        del peer
        for entry in self.references.uncounted(message.objects):
            self.tasks.entry_resolved(entry, now)

    def _cancel_object(self, peer: PeerID, message: CancelObject, now: float) -> None:
        """Cancel one of this client's tasks or actor calls at another process's request.

        An actor is never killed, even if `message.force` is true.
        """
        del peer
        entry = self.references.find(message.object)
        task = None if entry is None else self.tasks.producer_of(entry)
        if task is not None and type(task) is not Creation:
            self.unresolved.cancel(task, now, force=message.force and type(task) is Task, recursive=message.recursive)

    def _files_request(self, peer: PeerID, m: FilesRequest, now: float) -> None:
        del now
        self.effects.append(AnswerWorker(peer, m.request, m.kind, m.data))

    def _warned(self, peer: PeerID, message: Warned, now: float) -> None:
        del peer, now
        if message.driver == self.me:
            self.effects.append(Warn(message.name, message.text, message.key))

    def _writes_lost(self, peer: PeerID, message: WritesLost, now: float) -> None:
        if len(self.lost_writes) < LOST_WRITES_MAX and message.problem not in self.lost_writes:
            self.lost_writes.append(message.problem)

    def _trim(self, peer: PeerID, message: Trim, now: float) -> None:
        del peer, message, now
        self.lineage.free_space()
        self.effects.append(Recycle([]))

    # Methods that implement the TaskOwner and ReleaseListener protocols.

    def queue_task(self, task: Task, now: float, front: bool) -> None:
        """Queue a task or call whose dependencies are ready."""
        if type(task) is MethodCall:
            self.actors.outgoing.push(task, now, front=front)
            return
        self.victim.submitted += 1
        self._place_task(task, now, front)

    def _place_task(self, task: Task, now: float, front: bool) -> None:
        """Queue a task, which a worker may have returned unstarted."""
        if type(task) is Creation:
            self.actors.starting(task, now)
        if self.host_failures.successors:
            front = self.host_failures.is_successor(task, now) or front
        if task.spec.round_robin is not None:
            if self.host_failures.overrides_spreading(task):
                task.spec = task.spec.round_robin.base
            else:
                self.spreading.place(task, now)
        self.victim.push(task, now, front=front)
        if self.unschedulable.shapes:
            self.unschedulable.queued(task, now)

    def dequeue_task(self, task: Task) -> None:
        """Remove a cancelled task or call from its queue."""
        if type(task) is MethodCall:
            self.actors.outgoing.forget(task)
        else:
            self.victim.forget(task)

    def actor_task_resolved(self, task: Task) -> None:
        """Update an actor's state after its creation task or one of its method calls has finished or failed."""
        self.actors.ended(task)

    def record_lineage(self, task: Task, results: list[Entry]) -> None:
        """Record how to recompute a task's stored results."""
        self.lineage.record(task, results)

    def entry_freed(self, entry: Entry, value: Any) -> None:
        """Drop the lineage records that were kept only for an object that has now been released."""
        self.lineage.freed(entry, value)

    def handle_released(self, oid: ObjectID, *, own: bool) -> None:
        """If the released ID is an actor handle, stop the actor or drop this client's record of it."""
        self.actors.no_handles(oid, own=own)

    def failure_dropped(self, entry: Entry) -> None:
        """Report a task's error if user code has not retrieved it."""
        self.tasks.unhandled.dropped(entry)

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        for part in (
            self.victim,
            self.references,
            self.tickets,
            self.nested,
            self.pulls,
            self.lineage,
            self.direct_links,
            self.actors,
        ):
            part.check()
        unresolved = self.unresolved.all()
        assert len(unresolved) == self.tasks.open, (len(unresolved), self.tasks.open)

    # This table is a class attribute, so that forked workers share its memory. A table of bound methods would have to
    # be built for each instance.
    _routes: ClassVar[dict[type[Any], tuple[str, Input]]] = routes(
        actors=ActorCalls.handles,
        nested=NestedReferences.handles,
        groups=ClientGroups.handles,
        hold_reporter=HoldReporter.handles,
        leases=TaskLeases.handles,
        lineage=Lineage.handles,
        monitoring=ClientMonitoring.handles,
        output=OutputReader.handles,
        pulls=Pulls.handles,
        reasons=Reasons.handles,
        references=References.handles,
        evacuation=ClientEvacuation.handles,
        direct_links=DirectLinks.handles,
        spreading=Spreading.handles,
        stalls=Stalls.handles,
        tickets=Tickets.handles,
        unschedulable=Unschedulable.handles,
    ) | {
        Welcome: ("", _welcome),
        MembersChanged: ("", _members_changed),
        NodeGone: ("", _node_gone),
        HostLeaves: ("", _host_leaves),
        Offline: ("", _offline),
        Leaking: ("", _leaking),
        Fetched: ("", _fetched),
        Uncounted: ("", _uncounted),
        CancelObject: ("", _cancel_object),
        FilesRequest: ("", _files_request),
        FilesReply: ("", lambda self, _, m, now: self.tickets.answered(m.request, INLINE, m)),
        Warned: ("", _warned),
        TemporaryFiles: ("", lambda self, _, m, now: self.effects.append(FenceFiles(m.version, m.files))),
        WritesLost: ("", _writes_lost),
        WritesNamed: ("", lambda self, _, m, now: self.tickets.answered(m.request, INLINE, m.paths)),
        Trim: ("", _trim),
        RecycleSegments: ("", lambda self, _, message, now: self.effects.append(Recycle(list(message.segments)))),
        Unmap: ("", lambda self, _, message, now: self.effects.append(UnmapSegments(list(message.segments)))),
        PackageVersions: ("", lambda self, _, m, now: self.effects.append(CompareVersions(m.host, m.differences))),
        Expelled: ("", lambda self, _, m, now: self.node_lost(f"the node dropped this process: {m.why}", now)),
    }
