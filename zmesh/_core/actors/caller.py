"""The caller's side of actors: locates them, sends them calls, and handles their restarts and deaths.

    unknown, starting --alive--> serving --worker dies--> restarting --alive--> serving ... --> dead

An actor that this process owns is represented by a creation task (_core/tasks/lifecycle.py), so its restarts are that
task's retries. The state of a borrowed actor comes from its *home*, the node of its owner. A call is a task that is
sent directly to the actor. The link is FIFO and each restart is a new process, so calls arrive in submission order
without sequence numbers.

A detached actor whose home node is gone is *homeless*. Its calls wait while the runtime looks for the actor's current
ID.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._base.bounded import BoundedDict
from zmesh._core.actors.outgoing import SENT_MAX, OutgoingCalls
from zmesh._core.effects import Connect, Effect, Send, Warn
from zmesh._core.host_names import node_text
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.records import (
    IS_EXIT,
    LEASED,
    QUEUED,
    RESOLVED,
    WAITING,
    Actor,
    Creation,
    Entry,
    Handle,
    Handles,
    MethodCall,
    Task,
)
from zmesh._core.shapes import host_of
from zmesh._core.tasks import unschedulable
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.lineage import Lineage
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
from zmesh._wire.errors import as_started
from zmesh._wire.ids import (
    NODE_ID_BYTES,
    PEER_ID_BYTES,
    NodeID,
    ObjectID,
    PeerID,
    actor_id,
    actor_identity,
    detached_key,
    home_of,
    is_durable,
)
from zmesh._wire.messages import (
    ERROR,
    FAILED,
    INLINE,
    ITEM,
    LOST,
    RESULT_FIELDS,
    STORED,
    Kill,
    LostArgument,
    Outcome,
    Result,
    Shape,
    seq_of,
)
from zmesh._wire.messages.actors import (
    ACTOR_DEAD,
    SUPERSEDED,
    ActorQuery,
    ActorShared,
    ActorState,
    CallsPaused,
    Follow,
    KillActor,
    NameRequest,
    NoHandles,
    Retire,
    ShareActor,
)
from zmesh._wire.messages.nodes import IT_LEFT, KILL_CANCELLED, Followed, HostLeaves, StateSaved

KILLED = "it was killed by zmesh.kill()"
MOVED_MAX = 1000  # the maximum number of detached actors whose current ID is cached
RETIRE_S = 30.0  # an actor without handles is killed if it has not exited within this time


class ActorCalls:
    """The actors that one client owns or holds handles to.

    Args:
        tasks: Tracks the state and outcome of each call.
        lineage: Recovers the arguments that an actor could not fetch.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        *,
        tasks: OwnedTasks,
        references: References,
        nested: NestedReferences,
        tickets: Tickets,
        lineage: Lineage,
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._tasks = tasks
        self._references = references
        self._nested = nested
        self._tickets = tickets
        self._lineage = lineage
        self.outgoing = OutgoingCalls(effects, timers, references)
        # Owned actors by ID, and borrowed actors by `actor_identity`, which stays the same if their ID changes.
        self.known: dict[bytes, Actor] = {}
        self.on_forgotten: Callable[[Actor], None] = lambda actor: None  # called with dead actors that this client owns
        # Starts looking up a detached actor's current ID; the lookup finishes by calling `relocated` or `give_up`.
        self.relocate: Callable[[Actor], None] | None = None
        # Called when calls have waited for a durable actor for as long as tasks wait for a departed node. If no member
        # can run the actor, it calls `strand`.
        self.on_overdue: Callable[[Actor], None] | None = None
        # The set of actor workers that `drain` has asked to save their state, and that have not replied yet.
        self.draining: dict[PeerID, bool] = {}
        # The last known ID of each detached actor, by its key.
        self._moved: BoundedDict[bytes, ObjectID] = BoundedDict(MOVED_MAX)
        self.serving: dict[PeerID, Actor] = {}  # actors, by the worker that runs them
        # The set of actor workers to which this process has opened a connection. A connection stays open until the
        # worker exits, because the actor may be using it to send messages to this process.
        self._links: dict[PeerID, bool] = {}
        # The actors that this process has asked to call, with a Follow message that is not yet acknowledged. Maps the
        # actor's worker to (actor, the actor's state version at the time).
        self._following: dict[PeerID, tuple[Actor, int]] = {}

    # Inputs from the session.

    def create(self, creation: Creation, me: PeerID, name: str, *, ordered: bool) -> Handle:
        """Register a new actor owned by this process, and return the object table entry of its first handle."""
        oid = actor_id(me, creation.seq)
        creation.actor = self.known[oid] = Actor(oid, name, ordered=ordered, creation=creation)
        creation.actor.own = Handle(creation.actor)
        return creation.actor.own

    def find(self, entry: Entry, name: str, *, ordered: bool) -> Actor:
        """Return the actor of a handle. For a newly borrowed actor, also query its location."""
        if type(entry) is Handle:
            return entry.actor
        oid = self._references.oid(entry)
        actor = self.known.get(oid) or self._get(oid)
        if actor is None:
            identity = actor_identity(oid)
            actor = self.known[identity] = Actor(self._moved.get(identity, oid), name, ordered=ordered)
            self._query_state(actor)
        return actor

    def _get(self, oid: ObjectID) -> Actor | None:
        return self.known.get(oid) or self.known.get(detached_key(oid))

    def set_current_id(self, oid: ObjectID) -> None:
        """Record an actor's current ID.

        If this process has considered the actor dead, that is forgotten, because the actor may have survived the loss
        of its owner's node.
        """
        self._moved.pop(detached_key(oid), None)
        actor = self._get(oid)
        if actor is None or actor.creation is not None:
            return
        if actor.failure is not None:
            del self.known[actor_identity(oid)]  # the next call will ask the owner's node for the current state
        elif actor.homeless or actor.oid != oid:
            self.relocated(actor, oid)

    def opened(self, call: MethodCall, handle: Entry) -> None:
        """Register a new call, which keeps the actor's handle alive until the call resolves.

        For a serial actor, the call is queued even before its arguments are ready, to preserve submission order.
        """
        actor = call.actor
        if not actor.open:
            actor.handle = handle
            handle.refs += 1
            if actor.homeless and self.relocate is not None:
                self.relocate(actor)
        actor.open += 1
        if not actor.peer:
            self._limit_wait(actor)
        if actor.ordered:
            actor.queue.append(call)

    def kill(
        self, actor: Actor, now: float, *, no_restart: bool, superseded: bool = False, is_exit: bool = False
    ) -> None:
        """Kill an actor immediately.

        If `no_restart` is true, the actor is not restarted. See KillActor for the meaning of `superseded`, and Kill
        for that of `is_exit`.
        """
        creation = actor.creation
        if creation is None:
            self._effects.append(Send(home_of(actor.oid), KillActor(actor.oid, no_restart, superseded)))
        elif superseded:
            self._die(actor, _died(actor, SUPERSEDED, {}), now)
            if not self._unstarted(creation):
                self._tasks.cancel(creation, now, force=True, recursive=False)
        elif creation.state is LEASED and (actor.peer or not no_restart):
            creation.cancelled = creation.cancelled or no_restart
            self._kill_worker(creation, is_exit=is_exit)
            if no_restart:
                self._die(
                    actor, _died(actor, KILLED, {IS_EXIT: True}), now
                )  # stop sending calls without waiting for the exit
        elif no_restart and self._unstarted(creation):
            self._die(actor, _died(actor, KILLED, {IS_EXIT: True}), now)
        elif no_restart:  # the actor is not running yet, but a worker may already have received its creation task
            self._tasks.cancel(creation, now, force=True, recursive=False)

    def _kill_worker(self, creation: Creation, *, is_exit: bool = False) -> None:
        assert creation.thief is not None
        worker = creation.thief.peer
        message = Kill(worker, creation.seq, creation.attempt, KILL_CANCELLED, is_exit)
        self._effects.append(Send(home_of(worker), message))

    def kill_requested(self, message: KillActor, now: float) -> None:
        """Handle another process's request to kill an actor that this process owns."""
        actor = self.known.get(message.actor)
        if actor is not None and actor.creation is not None:
            self.kill(
                actor, now, no_restart=message.no_restart, superseded=message.superseded and is_durable(actor.oid)
            )

    def abandon(self, handle: Handle, why: str) -> None:
        """Mark an unstarted actor as dead, and free its constructor arguments."""
        actor = handle.actor
        assert actor.creation is not None
        if actor.failure is None:
            actor.version, actor.failure = ACTOR_DEAD, _died(actor, why, {})
        if actor.creation.inputs is not None:
            actor.creation.inputs.refs = ()
            for entry in actor.creation.inputs.held:
                self._references.free_if_unused(entry)

    def ask_name(self, kind: int, namespace: str, name: str, actor: ObjectID = b"", description: bytes = b"") -> Entry:
        """Register or look up a name. The returned future resolves with the name's holder; see NameReply."""
        ticket = self._tickets.ask()
        question = NameRequest(ticket.seq, kind, namespace, name, actor, description)
        self._effects.append(Send(self._references.node, question))
        return ticket

    def ask_own_handle(self, actor: ObjectID) -> tuple[Entry, Entry]:
        """Obtain a counted handle to the actor that runs in this process.

        The request goes to the actor's owner rather than to the owner's node, which does not know the actor until a
        handle has been passed to another process.

        Return the handle's object table entry, with its reference count incremented, and a future for the reply.
        """
        entry, ticket = self._references.borrow(actor, counted=True), self._tickets.ask()
        self._effects.append(Send(actor[:PEER_ID_BYTES], ShareActor(ticket.seq, actor)))
        return entry, ticket

    def share(self, peer: PeerID, message: ShareActor) -> None:
        """Handle an owned actor's request for a handle to itself."""
        actor = self.known.get(message.actor)
        if actor is None or actor.own is None or not actor.own.refs or actor.failure is not None:
            self._effects.append(Send(peer, ActorShared(message.request, "no handle to it remains")))
        else:
            self._nested.count_for(peer, actor.own, ActorShared(message.request))

    def keep(self, handle: Handle) -> None:
        """Keep an owned actor alive even if no other handle to it remains."""
        if handle.actor.failure is None:
            handle.actor.kept = handle
            handle.refs += 1

    # Handles.

    def shared(self, handle: Handle) -> None:
        """Start reporting an actor's location to the local node, because a handle is about to leave this process."""
        handle.actor.shared = True
        self._report_state(handle.actor, first=True)

    def no_handles(self, oid: ObjectID, *, own: bool) -> None:
        """Handle the release of an actor's last handle.

        For a borrowed actor, this means the last handle in this process. For an owned actor, it means the last handle
        in the whole mesh.

        The work is deferred to a timer, so this is safe to call at any point.
        """
        actor = self._get(oid)
        if actor is not None and (actor.creation is not None) == own:
            self._timers.set(0.0, lambda now: self._unheld(oid, now))

    def _unheld(self, oid: ObjectID, now: float) -> None:
        actor = self._get(oid)
        if actor is None or actor.open:
            return  # the actor was forgotten, or was called again, before this timer fired
        actor.retiring, creation = True, actor.creation
        if creation is None or actor.failure is not None:
            self._tasks.unhandled.actor_dropped(oid.hex(), now)
            self._forget(actor)
        elif actor.peer:
            self.retire(actor, now)
        elif creation.state in (WAITING, QUEUED) and not self._unstarted(creation):
            self._tasks.cancel(creation, now, force=False, recursive=False)

    def _unstarted(self, creation: Creation) -> bool:
        """Return whether the creation task has yet to be submitted. Other processes may already know the actor."""
        return creation.state is not RESOLVED and creation.seq not in self._tasks.many

    def dismiss(self, now: float) -> None:
        """Stop the owned actors whose handles were never shared, because this process has finished its own work."""
        for actor in list(self.known.values()):
            if actor.creation is not None and not (actor.shared or actor.retiring):
                self._unheld(actor.oid, now)

    def _forget(self, actor: Actor) -> None:
        del self.known[actor.oid if actor.creation is not None else actor_identity(actor.oid)]
        actor.own = None
        self._leave(actor)
        if actor.creation is not None:
            self.on_forgotten(actor)

    def _leave(self, actor: Actor) -> None:
        """Clear the actor's current worker, if it has one."""
        self.serving.pop(actor.peer, None)
        self.draining.pop(actor.peer, None)
        if actor.creation is not None:
            self.outgoing.worker_gone(actor.peer)
        actor.peer, actor.paused = b"", False

    def retire(self, actor: Actor, now: float) -> None:
        """Ask an actor to exit once it has finished the calls already sent.

        The actor is killed if it has not exited within RETIRE_S seconds.
        """
        self._effects.append(Send(actor.peer, Retire()))

        def expire(then: float) -> None:
            actor.timer = 0
            self.kill(actor, then, no_restart=True, is_exit=True)

        actor.timer = self._timers.set(now + RETIRE_S, expire)

    # Events of owned actors.

    def ready(self, creation: Creation, peer: PeerID, now: float) -> None:
        """Start sending calls to an actor whose constructor has finished."""
        actor = creation.actor
        if creation.cancelled:
            # The actor started despite being killed. The Kill message arrived before the constructor began, and the
            # Cancel message arrived after the constructor finished.
            self._kill_worker(creation)
            self._die(actor, _died(actor, KILLED, {IS_EXIT: True}), now)
            return
        self._serve(actor, 2 * creation.attempt + 1, peer)
        if actor.retiring:
            self.retire(actor, now)

    def starting(self, creation: Creation, now: float) -> None:
        """Handle the queueing of an actor's creation task. If this is a retry, mark the actor as restarting."""
        actor = creation.actor
        if 2 * creation.attempt > actor.version:
            actor.version = 2 * creation.attempt
            self._leave(actor)
            self._report_state(actor)
            self._interrupt(actor, now)

    def ended(self, task: Task) -> None:
        """Handle the resolution of a method call or a creation task."""
        if type(task) is Creation:
            # Passing 0.0 as the current time is safe, because a failure starts no new work.
            self._die(task.actor, _failure_of(task, task.actor), 0.0)
            return
        assert type(task) is MethodCall
        actor = task.actor
        actor.open -= 1
        if not actor.open:
            handle, actor.handle = actor.handle, None
            assert handle is not None
            self._references.drop(handle)
        if actor.queue:
            self.outgoing.send(actor)  # later calls may have been waiting behind this one

    # Events of borrowed actors.

    def state_changed(self, message: ActorState, now: float) -> None:
        """Apply a borrowed actor's new state, as reported by its owner's node."""
        actor = self._get(message.actor)
        if (
            actor is None
            or actor.creation is not None
            or message.version <= actor.version
            or actor.oid != message.actor
        ):
            return
        self._leave(actor)
        actor.homeless = None
        if message.failure and is_durable(actor.oid):
            from zmesh._core.actors.directory import is_superseded, may_continue

            if self.relocate is not None and is_superseded(message.failure):  # supervisors only watch their actors
                text = (
                    f"the instance of the detached actor {actor.name} that this process has used ({actor.oid.hex()}) "
                    "was replaced by another, as happens after a partition. Recent changes to its state may be lost"
                )
                self._effects.append(Warn("connect.actor_replaced", text))
            if may_continue(message.failure):
                self._lose_home(actor, message.failure, now)
                return
        if message.failure:
            self._die(actor, message.failure, now)
            return
        actor.version, actor.missed = message.version, False
        self._interrupt(actor, now)
        if message.peer:
            self._following[message.peer] = (actor, message.version)
            self._effects.append(Send(home_of(message.peer), Follow(message.peer)))
            if home_of(message.peer) == self._references.node and message.peer not in self._links:
                self._links[message.peer] = True
                self._effects.append(Connect(message.peer))
        else:
            self._query_state(actor)

    def followed(self, message: Followed) -> None:
        """Start sending calls, now that the actor will be notified if this process dies.

        The actor needs that notification because it may borrow references from the calls.
        """
        actor, version = self._following.pop(message.worker, (None, 0))
        if actor is not None and actor.version == version and self._get(actor.oid) is actor:
            self._serve(actor, version, message.worker)

    def lost(self, peer: PeerID, *, missed: bool = False) -> None:
        """Locate a borrowed actor again after losing its worker.

        `missed` is true if the worker's node was declared dead, and false if the worker itself died.

        Owned actors are handled through their creation tasks.
        """
        followed, version = self._following.pop(peer, (None, 0))
        self.outgoing.worker_gone(peer)
        self._links.pop(peer, None)
        actor = self.serving.get(peer) or (followed if followed and followed.version == version else None)
        if actor is not None and actor.creation is None:
            self._leave(actor)
            actor.missed = missed
            self._query_state(actor)

    def members_changed(self, totals: list[Shape]) -> None:
        """Look up lost actors again.

        A lost actor may still be running, because the local node may be the only member that declared the actor's node
        dead.
        """
        for identity, actor in list(self.known.items()):
            is_missing, home = actor.failure and actor.homeless, actor.oid[:NODE_ID_BYTES]
            if is_missing and (is_durable(actor.oid) or home in map(host_of, totals)):
                del self.known[identity]  # the next call will look the actor up again
        for actor in [actor for actor in self.known.values() if actor.missed]:
            actor.missed = False
            # Claim to know an older version, so that the owner's node replies at once with the current state.
            actor.version -= 1
            self._query_state(actor)

    def node_gone(self, node: NodeID, why: str, now: float) -> None:
        """Handle the loss of a node. This affects each actor whose worker or owner ran on that node."""
        for peer in [peer for peer in (*self.serving, *self._following) if peer.startswith(node)]:
            self.lost(peer, missed=True)
        text = f"{node_text(node)}, which had the program that created it, is gone: {why}"
        for actor in [a for a in self.known.values() if a.creation is None and a.oid.startswith(node)]:
            if not detached_key(actor.oid) or (why == IT_LEFT and not is_durable(actor.oid)):
                self._die(actor, _died(actor, text, {}), now)
            elif not actor.peer and actor.failure is None:  # a running actor can be called without its owner's node
                self._lose_home(actor, _died(actor, text, {}), now)

    # Detached actors that another node takes over.

    def _lose_home(self, actor: Actor, failure: Outcome, now: float) -> None:
        self._reset(actor)
        actor.homeless = failure
        if self.relocate is None:
            self.give_up(actor, "", now)
        elif actor.open:
            self.relocate(actor)

    def _reset(self, actor: Actor) -> None:
        self._leave(actor)
        self._following = {
            peer: (other, version) for peer, (other, version) in self._following.items() if other is not actor
        }
        actor.version, actor.missed, actor.homeless = -1, False, None

    def relocated(self, actor: Actor, oid: ObjectID) -> None:
        """Record a detached actor's new ID. Calls that were already sent are handled as if the actor had restarted."""
        self._reset(actor)
        actor.oid = self._moved[detached_key(oid)] = oid
        self._query_state(actor)

    def give_up(self, actor: Actor, why: str, now: float) -> None:
        """Declare a detached actor dead, because its managing node could not be found.

        If `why` is empty, the actor is looked up again after a membership change.
        """
        failure = actor.homeless
        if why:
            failure, actor.homeless = _died(actor, why, {}), None
        self._die(actor, failure, now)

    def _limit_wait(self, actor: Actor) -> None:
        """Call `on_overdue` periodically while calls wait for a durable actor that is not running."""
        on_overdue = self.on_overdue
        if on_overdue is None or actor.timer or actor.creation is not None or not is_durable(actor.oid):
            return

        def check(now: float, *, is_overdue: bool = True) -> None:
            actor.timer = 0
            if actor.open and not actor.peer and actor.failure is None:
                actor.timer = self._timers.set(now + unschedulable.RETURN_WAIT_S, check)
                if is_overdue:
                    on_overdue(actor)

        actor.timer = self._timers.set(0.0, lambda now: check(now, is_overdue=False))  # the time is not known here

    def strand(self, actor: Actor, now: float) -> None:
        """Fail the calls of a durable actor that no member can run. It is looked up again after a membership change."""
        if not actor.peer and actor.failure is None:
            actor.homeless = _died(actor, "its host is gone, and it restarts only when a suitable node joins", {})
            self.give_up(actor, "", now)

    def drain(self, actor: Actor, seconds: float) -> None:
        """Ask an actor on another host to finish its calls and save its state.

        Called when the node of the actor's owner is leaving, because the actor cannot outlive its owner.
        """
        if actor.peer and home_of(actor.peer) != self._references.node:
            self.draining[actor.peer] = True
            self._effects.append(Send(actor.peer, HostLeaves(seconds)))

    def _drained(self, peer: PeerID, message: StateSaved, now: float) -> None:
        del message, now
        self.draining.pop(peer, None)

    # Changes of state.

    def _query_state(self, actor: Actor) -> None:
        self._effects.append(Send(home_of(actor.oid), ActorQuery(actor.oid, actor.version)))
        self._limit_wait(actor)

    def _report_state(self, actor: Actor, *, first: bool = False) -> None:
        if actor.shared:
            state = ActorState(actor.oid, actor.version, actor.peer, actor.failure or (), first)
            self._effects.append(Send(home_of(actor.oid), state))

    def _serve(self, actor: Actor, version: int, peer: PeerID) -> None:
        actor.version = version
        actor.peer = peer
        if actor.creation is None:
            self._timers.cancel(actor.timer)
            actor.timer = 0
        actor.specs, actor.last = {}, 0
        self.serving[peer] = actor
        self._report_state(actor)
        self.outgoing.send(actor, SENT_MAX)

    def dying(self, peer: PeerID, how: str, last: int) -> None:
        """Record how an actor's worker died, and the seq of the last call from this process that it started."""
        actor = self.serving.get(peer)
        if actor is not None:
            actor.how, actor.last = how, last

    def _interrupt(self, actor: Actor, now: float) -> None:
        """Retry or fail the calls that were sent to a restarting actor, since they may have run."""
        begun = _count_started(actor)
        sent, actor.sent = list(enumerate(actor.sent.values())), {}
        failure = ERROR, ("ActorUnavailableError", _unavailable(actor), {"actor_id": actor.oid.hex()})
        # Iterate in reverse order, because each retried call goes to the front of the queue.
        for position, call in reversed(sent):
            self._tasks.interrupted(call, failure, now, final=False, started=position < begun)

    def _die(self, actor: Actor, failure: Outcome, now: float) -> None:
        """Mark an actor as permanently dead, and fail all its pending calls."""
        if actor.failure is not None:
            return  # already marked as dead, for example by `kill`
        actor.version = ACTOR_DEAD
        actor.failure = failure
        if actor.timer:
            self._timers.cancel(actor.timer)
            actor.timer = 0
        self._leave(actor)
        self._report_state(actor)
        waiting = [task for task in self._tasks.waiting() if type(task) is MethodCall and task.actor is actor]
        begun = _count_started(actor)
        calls = [*actor.sent.values(), *actor.queue, *waiting]
        actor.sent = {}
        actor.queue.clear()
        for position, call in enumerate(calls):
            if call.state is not RESOLVED:
                error = as_started(failure) if position < begun else failure
                self._tasks.interrupted(call, error, now, final=True)
        if actor.retiring and self.known.get(actor.oid) is actor:
            del self.known[actor.oid]
            self.on_forgotten(actor)
        if actor.kept is not None:
            handle, actor.kept = actor.kept, None
            self._references.drop(handle)

    # Inputs from actors.

    def done(self, peer: PeerID, results: list[Result], now: float) -> bool:
        """Process call results; this is the hot path.

        Return False if the results belong to an ordinary task or to an actor's creation task.
        """
        actor = self.serving.get(peer)
        if actor is None or (actor.creation is not None and seq_of(results[0]) == actor.creation.seq):
            return False
        tasks, sent = self._tasks, actor.sent
        for result in results:
            seq, _, status, value = result[:RESULT_FIELDS]
            call = sent.get(seq)
            if call is None:
                tasks.late(peer, result, now)
            elif status == ITEM:
                tasks.streams.item(call, value)
                self._nested.take(peer, result)
            elif status == LOST:
                self._call_rejected(actor, call, value, now)
            else:
                del sent[seq]
                if status == INLINE and len(result) == RESULT_FIELDS and not call.attempt:
                    tasks.resolve(call, INLINE, value)
                    if tasks.dependents:
                        tasks.entry_resolved(call, now)
                else:
                    tasks.outcome(call, result, now)
                    self._nested.take(peer, result)
        if actor.queue:
            self.outgoing.send(actor, SENT_MAX)
        return True

    def _call_rejected(self, actor: Actor, call: MethodCall, lost: list[LostArgument], now: float) -> None:
        """Requeue a call whose arguments the actor could not fetch, and any later calls that the actor discarded."""
        for behind in self.outgoing.call_rejected(actor, call):
            if behind.cancelled:
                self._tasks.interrupted(behind, None, now, final=True)
        self._lineage.starved(call, lost, now)

    def _paused(self, peer: PeerID, message: CallsPaused, now: float) -> None:
        actor = self.serving.get(peer)
        if actor is not None:
            for call in self.outgoing.pause(actor, message.running):
                if call.cancelled:
                    self._tasks.interrupted(call, None, now, final=True)

    def unresolved(self) -> list[Task]:
        """Return the pending calls, except those that are waiting for their arguments."""
        calls: list[Task] = []
        for actor in self.known.values():
            calls += actor.sent.values()
            calls += [call for call in actor.queue if call.state is QUEUED]
        return calls

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for oid, actor in self.known.items():
            assert oid in (actor.oid, detached_key(actor.oid))
            assert not actor.peer or self.serving[actor.peer] is actor
            assert all(call.state is LEASED for call in actor.sent.values())
            assert actor.open >= len(actor.sent)
            assert (actor.handle is not None) == (actor.open > 0)
            assert actor.failure is None or not (actor.sent or actor.queue or actor.peer)
        assert all(self._get(actor.oid) is actor and actor.peer == peer for peer, actor in self.serving.items())

    handles: ClassVar[Handles] = {
        ActorState: lambda self, peer, message, now: self.state_changed(message, now),
        CallsPaused: _paused,
        StateSaved: _drained,
        ShareActor: lambda self, peer, message, now: self.share(peer, message),
        NoHandles: lambda self, peer, message, now: self.no_handles(message.actor, own=True),
        KillActor: lambda self, peer, message, now: self.kill_requested(message, now),
        Followed: lambda self, peer, message, now: self.followed(message),
    }


def _count_started(actor: Actor) -> int:
    """Return how many of the calls sent to a dead actor may have started, counting from the oldest."""
    sent = list(actor.sent)
    if not (actor.last and actor.ordered):
        return len(sent)
    if actor.last in sent:
        return sent.index(actor.last) + 1
    # That call is no longer in `sent` because it has returned, so only older calls may have started.
    return sum(seq < actor.last for seq in sent)


def _unavailable(actor: Actor) -> str:
    how = f". Its worker {actor.how}" if actor.how else ""
    return (
        f"actor {actor.name} ({actor.oid.hex()}) died or became unreachable during this call, which may or "
        f"may not have run. Calls with max_task_retries= are retried{how}"
    )


def _died(actor: Actor, text: str, attributes: dict[str, Any]) -> Outcome:
    details = {"actor_id": actor.oid.hex(), "class_name": actor.name, **attributes}
    return ERROR, ("ActorDiedError", f"actor {actor.name} ({actor.oid.hex()}) is dead: {text}", details)


def _failure_of(creation: Creation, actor: Actor) -> Outcome:
    """Return the error for all calls of an actor whose creation task has resolved."""
    if creation.status in (INLINE, STORED):
        causes = "exit_actor(), __zmesh_terminate__(), no handle remained, or the program that created it exited"
        return _died(actor, f"it exited normally ({causes})", {IS_EXIT: True})
    if creation.status == FAILED:
        return FAILED, creation.value  # an argument of its __init__ failed
    name, text, attributes = creation.value
    if name in ("ActorDiedError", "TaskUnschedulableError"):
        return ERROR, (name, text, {"actor_id": actor.oid.hex(), "class_name": actor.name, **attributes})
    if name == "TaskCancelledError":
        text, attributes = KILLED, {**attributes, IS_EXIT: True}
    if name == "TaskPlacementGroupRemovedError":
        gone = ("ActorPlacementGroupRemovedError", text, {"actor_id": actor.oid.hex(), "class_name": actor.name})
        return ERROR, gone
    return _died(actor, text, attributes)
