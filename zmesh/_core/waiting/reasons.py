"""Describes for the user why a result is not ready, and suggests a remedy.

A process queries other processes for the information that it lacks. It asks nodes which tasks hold resources, asks an
actor which call is running, and asks an object's owner what the object is waiting for. The queried processes apply the
same rules recursively, so a reply may describe a chain or a cycle of waiting processes.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._base.dataclass import dataclass
from zmesh._core.actors.caller import ActorCalls
from zmesh._core.effects import Effect, Send
from zmesh._core.groups.client_side import ClientGroups
from zmesh._core.host_names import node_text
from zmesh._core.objects.locations import Locations
from zmesh._core.objects.references import References
from zmesh._core.records import LEASED, QUEUED, WAITING, Creation, Entry, Handles, MethodCall, Task
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.scheduling.resource_users import ResourceUser, Row, describe, is_progressing
from zmesh._core.shapes import group_of, host_of, shape_key, without_environment
from zmesh._core.store.pulls import Pulls
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.queues import Site
from zmesh._core.tasks.unschedulable import Unschedulable
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._core.waiting.transfers import transfer_text
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, ObjectID, PeerID, node_peer, split_object_id
from zmesh._wire.messages import PENDING, Shape
from zmesh._wire.messages.groups import GAVE_UP, HELD_BY_GROUPS, NOT_FREE
from zmesh._wire.messages.waiting import (
    DEADLOCK,
    DEADLOCK_REPORTED_ELSEWHERE,
    RUNS,
    STUCK,
    AskBooked,
    AskWhy,
    Because,
    Booked,
)
from zmesh._wire.runs import name_objects

# How long to wait for the reply to a query. A live peer can also time out, if its user code holds the GIL.
REPLY_TIMEOUT_S = 1.0
INPUTS_MAX = 1000  # the maximum number of dependencies to examine when looking for a running task
# The maximum number of nodes to ask about one wait, except for a placement group, where all nodes are asked.
NODES_MAX = 8
CHAIN_MAX = 16  # the longest chain of forwarded queries


@dataclass(slots=True)
class Reason:
    """Why a result is not ready.

    `how` is the value of a WaitKind. Reasons with the same `cause` produce only one warning.
    """

    text: str
    how: int = RUNS
    cause: Any = None

    def behind(self, what: str) -> "Reason":
        """Return this reason prefixed with `what`, a description of the work that is blocked as a result."""
        return Reason(f"{what}: {self.text}", self.how, self.cause)


Then = Callable[[Reason, float], None]


class Reasons:
    """Determines what one client's pending objects are waiting for.

    Args:
        tasks, victim, unschedulable, actors, groups, references, locations, pulls: the client's other components.
    """

    def __init__(
        self,
        me: PeerID,
        effects: list[Effect],
        timers: Timers,
        *,
        tasks: OwnedTasks,
        victim: Victim,
        unschedulable: Unschedulable,
        actors: ActorCalls,
        groups: ClientGroups,
        references: References,
        locations: Locations,
        pulls: Pulls,
    ) -> None:
        self.me = me
        self._effects = effects
        self._timers = timers
        self._tasks = tasks
        self._victim = victim
        self._actors = actors
        self._groups = groups
        self._references = references
        self._locations = locations
        self._pulls = pulls
        self._unschedulable = unschedulable
        self._callbacks: dict[int, Callable[[Any, float], None]] = {}  # {request: callback for its reply}
        self._requests = 0

    def of(self, entry: Entry) -> str:
        """Return why an object has no value yet, using only local state."""
        task = self._tasks.producer_of(entry)
        if task is None:
            return (
                self._groups.waits_for(entry) or "the object belongs to another process, which has not created it yet"
            )
        text = self._tasks.waits_for(task)
        if task.state == QUEUED and type(task) is MethodCall:
            text = self._actors.outgoing.waits_for(task)
            creation = task.actor.creation
            if creation is not None and creation.state == QUEUED:
                text += f": {self.of(creation)}"
        elif task.state == QUEUED:
            queue = self._victim.queues[task.spec.shape_key]
            impossible = self._unschedulable.shapes.get(queue.key)
            text += f" behind {queue.count - 1} others for {Victim.describe(queue.shape)}"
            workers = len(queue.thieves)
            text += f"; {workers} worker{'s are' if workers != 1 else ' is'} attached for that"
            if isinstance(task.queued_in, Site):
                text += f"; it waits for {node_text(task.queued_in.host)}, which is quicker than moving its data"
            if impossible:
                _, problem = impossible
                text += f"; {problem}"
            elif group_of(queue.shape):
                text += f"; {self._groups.describe(group_of(queue.shape))}"
        return text

    def of_ready(self, entry: Entry) -> str:
        """Return which transfers this process waits for, if that of a ready object is among them; otherwise ""."""
        copy = entry.share.copy if entry.share is not None else None
        if copy is None or copy.status != PENDING:
            return ""
        text = self._named(transfer_text(self._pulls.pending(), self.me), shortens_all=True)
        return f"it is ready, but its reader waits for the network: {text}"

    def awaited_transfers(self) -> str:
        """Return the transfers that this process's threads wait for in `get`, or "" if there are none."""
        entries = [entry for awaited in self._locations.pending.values() for entry in awaited]
        copies = [entry.share.copy for entry in entries if entry.share is not None and entry.share.copy is not None]
        objects = {copy.oid: copy.source for copy in copies if copy.status == PENDING}
        return self._named(transfer_text(objects, self.me), shortens_all=False) if objects else ""

    def _named(self, text: str, *, shortens_all: bool) -> str:
        def function_of(oid: ObjectID) -> str:
            owner, seq, index = split_object_id(oid)
            return self._references.catalog.function_of(seq, index) if owner == self.me else ""

        return name_objects(text, function_of, shortens_all=shortens_all)

    def explain(self, entry: Entry, then: Then, now: float, path: tuple[PeerID, ...] = ()) -> None:
        """Determine why an object has no value yet, and pass the reason to the callback `then`.

        The callback may run before this method returns.

        Args:
            path: The chain of waiting processes that leads to this process. The first element is the process that
                started the query.
        """
        task, root = self._tasks.producer_of(entry), self._root(entry)
        if task is not None and root is not entry:
            name = task.spec.name
            self.explain(root, lambda reason, at: then(reason.behind(f"{name} waits for its arguments"), at), now, path)
        elif task is None:
            self._explain_foreign(entry, then, now, path)
        elif type(task) is MethodCall:
            self._explain_call(task, then, now, path)
        elif task.state == QUEUED:
            self._explain_queued(task, then, now)
        elif task.thief is None:
            then(Reason(self._tasks.waits_for(task)), now)
        else:
            question, sent = AskWhy(0, b"", task.seq, [*path, self.me]), self._tasks.waits_for(task)
            self._ask_why(task.thief.peer, question, f"{sent}: it ", None, then, now)

    def runs(self, task: Task) -> bool:
        """Return whether a task or one of its dependencies is running.

        Actor calls are ignored, because only the actor knows whether a call has started.
        """
        todo: list[Entry] = [task]
        for entry in todo:  # a breadth-first search: dependencies are appended to `todo` during the loop
            maker = self._tasks.producer_of(entry)
            if maker is not None and maker.state == LEASED and type(maker) is not MethodCall:
                return True
            if maker is not None and maker.inputs is not None and len(todo) < INPUTS_MAX:
                todo += [dep for dep in maker.inputs.deps if dep.status == PENDING]
        return False

    def _root(self, entry: Entry) -> Entry:
        """Follow pending arguments, and return the first object that is not itself waiting for an argument."""
        first = entry
        while True:
            task = self._tasks.producer_of(entry)
            if entry is not first and type(task) is MethodCall and task.state == QUEUED:
                # A queued call may be waiting for its actor, whose constructor may in turn be waiting for arguments.
                task = task.actor.creation
            if task is None or task.state != WAITING or task.inputs is None:
                break
            pending = next((dep for dep in task.inputs.deps if dep.status == PENDING), None)
            if pending is None:
                break
            entry = pending
        return entry

    # Resources.

    def _explain_queued(self, task: Task, then: Then, now: float) -> None:
        spec = task.spec
        queue = self._victim.queues.get(spec.shape_key)
        if queue is None:
            # The creation task is not queued until the actor's name is registered, but other processes may already ask
            # about the actor.
            then(Reason(f"{spec.name} is about to be created"), now)
            return
        impossible, group = self._unschedulable.shapes.get(queue.key), group_of(queue.shape)
        running = [leased.spec.name for thief in queue.thieves.values() for leased in thief.leased.values()]
        if impossible:
            _, problem = impossible
            then(Reason(f"{spec.name} cannot run: {problem}", STUCK, queue.key), now)
        elif group and not self._groups.is_ready(group):
            self._explain_group(group, f"{spec.name} waits for its placement group: ", spec.job, then, now)
        elif queue.request.avoid and not running:
            hosts = ", ".join(host.hex() for host in queue.request.avoid[:NODES_MAX])
            then(Reason(f"{spec.name} waits for another node, because it has failed on {hosts}", STUCK, hosts), now)
        elif spec.name in running or isinstance(task.queued_in, Site):
            then(Reason(self.of(task) + ", and run other calls of it" * (task.queued_in is queue.anywhere)), now)
        else:
            what = f"{'actor ' if type(task) is Creation else ''}{spec.name} waits for {Victim.describe(spec.shape)}"
            busy = f"the workers that could run it are busy with {', '.join(dict.fromkeys(running))}" if running else ""
            _Survey(self, what, spec.shape, spec.job, then, now, busy=busy)

    def _explain_group(self, group: bytes, what: str, job: PeerID, then: Then, now: float) -> None:
        text = f"{what}{self._groups.describe(group)}"
        bundles = self._groups.bundles(group)
        if not bundles or text.endswith(GAVE_UP):
            then(Reason(text, STUCK, group), now)
        else:  # ask who holds the resources of the largest bundle, the most likely one to lack them

            def surveyed(reason: Reason, at: float) -> None:
                is_known = text.endswith(HELD_BY_GROUPS) or (text.endswith(NOT_FREE) and not reason.cause)
                then(Reason(text, STUCK, group) if is_known and reason.how != STUCK else reason, at)

            _Survey(self, text, max(bundles, key=lambda shape: sum(shape.values())), job, surveyed, now)

    # Actors.

    def _explain_call(self, call: MethodCall, then: Then, now: float, path: tuple[PeerID, ...]) -> None:
        actor, name = call.actor, call.spec.name
        creation = actor.creation
        if actor.homeless or (actor.paused and call.state == QUEUED):
            then(Reason(self._actors.outgoing.waits_for(call), STUCK, actor.oid), now)
        elif not actor.peer and creation is not None and creation.state == LEASED:
            text = f"{name} waits for its actor: {actor.name}.__init__ has not returned yet"
            then(Reason(text), now)  # if the constructor itself waits for something, its worker warns
        elif not actor.peer and creation is not None:
            self.explain(creation, lambda reason, at: then(reason.behind(f"{name} waits for its actor"), at), now, path)
        elif not actor.peer:
            self._ask_owner(actor.oid, f"{name} waits for its actor", then, now, path)
        elif actor.ordered and actor.peer in (*path, self.me):
            then(self._deadlock(name, actor.peer, (*path, self.me)), now)
        elif len(path) >= CHAIN_MAX:
            then(Reason(f"{name} waits for a long chain of actors"), now)
        else:
            question = AskWhy(0, b"", call.seq, [*path, self.me])
            self._ask_why(actor.peer, question, f"{name} ", actor.oid, then, now)

    @staticmethod
    def _deadlock(name: str, target: PeerID, path: tuple[PeerID, ...]) -> Reason:
        """Describe a call to an actor that runs one call at a time and is itself waiting for the caller.

        Every process in the cycle may detect the deadlock, but the user should see only one report. The result is
        therefore DEADLOCK only if the query started at the process with the lowest PeerID in the cycle. Otherwise the
        result is DEADLOCK_REPORTED_ELSEWHERE.
        """
        cycle = path[path.index(target) :]
        if len(cycle) == 1:
            text = (
                f"{name} is a call to the same actor that waits for it, which runs one call at a time: it can never "
                "start. Call the method directly, as self.method(), or create the actor with max_concurrency=2"
            )
        else:
            text = (
                f"{name} is a call to an actor that waits for this one: they are deadlocked. Return the ref "
                "instead of waiting for it, or create the actors with max_concurrency=2"
            )
        return Reason(text, DEADLOCK if target == path[0] == min(cycle) else DEADLOCK_REPORTED_ELSEWHERE, cycle)

    # Objects that other processes own.

    def _explain_foreign(self, entry: Entry, then: Then, now: float, path: tuple[PeerID, ...]) -> None:
        group = self._groups.awaited_by(entry)
        if group:
            self._explain_group(group, "", self.me, then, now)
        elif entry in self._locations.pending:
            self._explain_transfer(self._locations.pending[entry], then, now)
        elif entry.share is not None and entry.share.oid is not None:
            self._ask_owner(entry.share.oid, "the object belongs to another process", then, now, path)
        else:
            then(Reason(self.of(entry)), now)

    def _explain_transfer(self, entries: list[Entry], then: Then, now: float) -> None:
        """Explain a wait for a transfer from another host.

        The wait counts as stuck only if the node that stores the data does not reply.
        """
        remote = next((entry for entry in entries if self._locations.needs_transfer(entry)), None)
        if remote is None:
            then(Reason("the data has just arrived"), now)
            return
        _, nbytes, producer = remote.value
        node = producer[:NODE_ID_BYTES]
        text = f"{nbytes:,} bytes of an object are stored on {node_text(node)}"
        silent = (
            f"{text}, which has not responded for {REPLY_TIMEOUT_S:g} s: its host is stopped, unreachable or very busy"
        )

        def replied(reply: Booked | None, at: float) -> None:
            then(Reason(silent, STUCK, node) if reply is None else Reason(f"{text}, and are being transferred"), at)

        self.ask(node_peer(node), AskBooked(0, {}), replied, now)

    def _ask_owner(self, oid: bytes, what: str, then: Then, now: float, path: tuple[PeerID, ...]) -> None:
        question = AskWhy(0, oid, 0, [*path, self.me])
        self._ask_why(oid[:PEER_ID_BYTES], question, f"{what}: ", oid, then, now)

    # Queries and replies.

    def _ask_why(self, peer: PeerID, question: AskWhy, what: str, cause: Any, then: Then, now: float) -> None:
        """Ask a process why a result is not ready.

        If no reply arrives, ask the process's node whether the process is suspended.
        """
        if len(question.path) > CHAIN_MAX:
            then(Reason(f"{what}waits for a long chain of processes"), now)
            return

        def replied(answer: Because | None, at: float) -> None:
            if answer is None:
                self.ask(node_peer(peer[:NODE_ID_BYTES]), AskBooked(0, {}, peer), node_replied, at)
            else:
                text = self._named(answer.text, shortens_all=len(question.path) == 1)
                then(Reason(f"{what}{text}", answer.how, cause), at)

        def node_replied(answer: Booked | None, at: float) -> None:
            silent = f"{what}has not responded for {_timeout_s(question):.1g} s"
            if answer is not None and answer.why:
                then(Reason(f"{silent}: {answer.why}", STUCK, peer), at)
            else:
                then(Reason(f"{silent}: it is very busy, stopped or unreachable"), at)

        self.ask(peer, question, replied, now)

    def ask(self, peer: PeerID, question: AskWhy | AskBooked, then: Callable[[Any, float], None], now: float) -> None:
        """Send a query. The callback `then` receives the reply, or None after a timeout."""
        self._requests += 1
        request = question.request = self._requests
        self._callbacks[request] = then
        self._effects.append(Send(peer, question))
        self._timers.set(now + _timeout_s(question), lambda at: self.answered(request, None, at))

    def answered(self, request: int, answer: Because | Booked | None, now: float) -> None:
        """Handle a reply, or a timeout if `answer` is None."""
        then = self._callbacks.pop(request, None)
        if then is not None:
            then(answer, now)

    def asked(self, peer: PeerID, m: AskWhy, now: float) -> None:
        """Handle another process's query about an object or actor that this process owns."""
        self.explain_own(m.object, lambda reason, at: self.reply(peer, m, reason), now, tuple(m.path))

    def explain_own(self, oid: ObjectID, then: Then, now: float, path: tuple[PeerID, ...] = ()) -> None:
        """Determine why an object or actor that this process owns is not ready; see `explain`."""
        _, seq, index = split_object_id(oid)
        entry = self._references.own(seq, index)
        actor = self._actors.known.get(oid)
        if actor is not None and not actor.peer:
            entry = actor.creation
        if entry is None or entry.status != PENDING:
            then(Reason((entry is not None and self.of_ready(entry)) or "it is ready"), now)
        else:
            self.explain(entry, then, now, path)

    def reply(self, peer: PeerID, m: AskWhy, reason: Reason) -> None:
        """Reply to a query."""
        self._effects.append(Send(peer, Because(m.request, reason.text, reason.how)))

    handles: ClassVar[Handles] = {
        AskWhy: asked,
        Because: lambda self, _, message, now: self.answered(message.request, message, now),
        Booked: lambda self, _, message, now: self.answered(message.request, message, now),
    }


def _timeout_s(question: AskWhy | AskBooked) -> float:
    """Return a query's timeout, which shrinks with each hop.

    The last query of a chain thus times out first. As a result, the report names the unresponsive process rather than a
    process that forwarded the query.
    """
    hops = len(question.path) - 1 if isinstance(question, AskWhy) else 0
    return REPLY_TIMEOUT_S * 0.8 ** max(0, hops)


class _Survey:
    """Asks suitable nodes which tasks hold the resources in `shape`. If no task does, `busy` is given as the reason."""

    def __init__(
        self, reasons: Reasons, what: str, shape: Shape, job: PeerID, then: Then, now: float, *, busy: str = ""
    ) -> None:
        self._busy = busy
        self._then = then
        self._what = what
        self._job = job
        self._cause = "resources", shape_key(shape)
        self._needs = without_environment(shape)
        group, victim = group_of(shape), reasons._victim
        fit = [
            total for total in victim.totals if group or all(amount_of(n, total) >= a for n, a in self._needs.items())
        ]
        self._sample = f"on {NODES_MAX} of {len(fit)} nodes, " if len(fit) > NODES_MAX and not group else ""
        if not group:  # for a group, ask all nodes: a client does not know which of them hold the bundles
            fit = fit[:NODES_MAX]
        self._totals = [victim.groups[group]] if group else fit
        self._rows: list[Row] = []
        self._why = ""
        self._fallback = "a worker is about to start"
        self._outstanding = len(fit)
        for total in fit:
            reasons.ask(node_peer(host_of(total)), AskBooked(0, dict(shape)), self._on_reply, now)
        if not fit:
            reasons.ask(reasons._references.node, AskBooked(0, dict(shape)), self._on_no_node, now)

    def _on_no_node(self, answer: Booked | None, now: float) -> None:
        """Report that no node is suitable. The local node knows whether a pool can start one."""
        text = f": {answer.why}" if answer is not None and answer.why else ", which no node has"
        self._then(Reason(self._what + text, STUCK, self._cause), now)

    def _on_reply(self, answer: Booked | None, now: float) -> None:
        self._outstanding -= 1
        if answer is not None:
            self._rows += [list(row) for row in answer.rows]
            self._why = self._why or answer.why
        else:
            self._fallback = "a node that could run it is not responding"
        if self._outstanding:
            return
        users = describe(self._needs, self._totals, self._rows, self._job)
        text = self._why or (users and self._sample + users) or self._busy
        if text:
            soon = not self._why and is_progressing(self._needs, self._totals, self._rows, self._job)
            kinds = sorted(dict.fromkeys(ResourceUser(*row).kind for row in self._rows))  # each has another remedy
            self._then(Reason(f"{self._what}: {text}", RUNS if soon else STUCK, (*self._cause, *kinds)), now)
        else:
            self._then(Reason(f"{self._what}: {self._fallback}"), now)
