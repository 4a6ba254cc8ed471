"""The caller's side of actors: their locations and restarts, which calls may be sent, and the effects of a death.

    unknown, being made --alive--> serving --worker dies--> being made again --alive--> serving ... --> dead

An actor that this process made is a creation task (_core/tasks/lifecycle.py), so its restarts are that task's retries.
The state of a borrowed actor comes from its home node. A call is a task that goes straight to the actor. The link is
FIFO and each restart is another process, so calls arrive in the order of submission and need no numbers.

A detached actor whose home is gone is *homeless*. Its calls wait while the runtime looks for its current ID.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.actors.directory import may_continue
from zmesh._core.actors.outgoing import SENT_MAX, OutgoingCalls
from zmesh._core.effects import Connect, Effect, Send
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.records import (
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
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.lineage import Lineage
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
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
from zmesh._wire.messages import ERROR, FAILED, INLINE, ITEM, LOST, STORED, Kill, Shape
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
from zmesh._wire.messages.nodes import IT_LEFT, Followed, HostLeaves, StateSaved

KILLED = "it was killed by zmesh.kill()"
MOVED_MAX = 1000  # detached actors whose current ID is remembered
RETIRE_S = 30.0  # an actor without handles that has not ended by itself after this time is killed


class ActorCalls:
    """The actors one client made or has handles of.

    Args:
        tasks: the life of the calls.
        lineage: has calls wait for arguments that the actor could not have.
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
        self.known: dict[bytes, Actor] = {}  # own ones by ID, borrowed ones by `actor_identity`
        self.relocate: Callable[[Actor], None] | None = None  # starts a search that ends in `relocated` or `give_up`
        self.draining: dict[PeerID, bool] = {}  # {worker that has not replied to `drain`: True}
        self._moved: dict[bytes, ObjectID] = {}  # {key of a detached actor: its last known ID}
        self.serving: dict[PeerID, Actor] = {}  # {worker: the actor that lives in it}
        # {worker: True} that this process dialled. A link stays until the worker ends, as the actor may use it as well.
        self._links: dict[PeerID, bool] = {}
        # {worker of this host: (the actor in it, its version)} that our node is to follow, and has not said so yet
        self._following: dict[PeerID, tuple[Actor, int]] = {}

    # Inputs from above.

    def create(self, creation: Creation, me: PeerID, name: str, *, ordered: bool) -> Handle:
        """Note that this process makes an actor; returns the entry of its first handle."""
        oid = actor_id(me, creation.seq)
        creation.actor = self.known[oid] = Actor(oid, name, ordered=ordered, creation=creation)
        creation.actor.own = Handle(creation.actor)
        return creation.actor.own

    def find(self, entry: Entry, name: str, *, ordered: bool) -> Actor:
        """Return the actor of a handle; where a borrowed one is must be asked first."""
        if type(entry) is Handle:
            return entry.actor
        oid = self._references.oid(entry)
        actor = self.known.get(oid) or self._get(oid)
        if actor is None:
            identity = actor_identity(oid)
            actor = self.known[identity] = Actor(self._moved.get(identity, oid), name, ordered=ordered)
            self._ask(actor)
        return actor

    def _get(self, oid: ObjectID) -> Actor | None:
        return self.known.get(oid) or self.known.get(detached_key(oid))

    def found(self, oid: ObjectID) -> None:
        """An actor currently has this ID: one that we took for dead with its home may live."""
        self._moved.pop(detached_key(oid), None)
        actor = self._get(oid)
        if actor is None or actor.creation is not None:
            return
        if actor.failure is not None:
            del self.known[actor_identity(oid)]  # the next call asks its home, which knows
        elif actor.homeless or actor.oid != oid:
            self.relocated(actor, oid)

    def opened(self, call: MethodCall, handle: Entry) -> None:
        """A call was made: it holds the handle until it has a result, and its place among the others."""
        actor = call.actor
        if not actor.open:
            actor.handle = handle
            handle.refs += 1
            if actor.homeless and self.relocate is not None:
                self.relocate(actor)
        actor.open += 1
        if actor.ordered:
            actor.queue.append(call)

    def kill(self, actor: Actor, now: float, *, no_restart: bool, superseded: bool = False) -> None:
        """End an actor at once, whatever it does; with `no_restart` for good. `superseded`: see KillActor."""
        creation = actor.creation
        if creation is None:
            self._effects.append(Send(home_of(actor.oid), KillActor(actor.oid, no_restart, superseded)))
        elif superseded:
            self._die(actor, _died(actor, SUPERSEDED, {}), now)
            if not self._unstarted(creation):
                self._tasks.cancel(creation, now, force=True, recursive=False)
        elif creation.state == LEASED and (actor.peer or not no_restart):
            creation.cancelled = creation.cancelled or no_restart
            self._kill_worker(creation)
            if no_restart:
                self._die(actor, _died(actor, KILLED, {}), now)  # nothing more is sent to it
        elif no_restart and self._unstarted(creation):
            self._die(actor, _died(actor, KILLED, {}), now)
        elif no_restart:  # it is not made yet; if a worker has it, it may not have entered it
            self._tasks.cancel(creation, now, force=True, recursive=False)

    def _kill_worker(self, creation: Creation) -> None:
        assert creation.thief is not None
        worker = creation.thief.peer
        self._effects.append(Send(home_of(worker), Kill(worker, creation.seq, creation.attempt, "cancel")))

    def kill_requested(self, message: KillActor, now: float) -> None:
        """Another process wants an actor of this one killed."""
        actor = self.known.get(message.actor)
        if actor is not None and actor.creation is not None:
            self.kill(
                actor, now, no_restart=message.no_restart, superseded=message.superseded and is_durable(actor.oid)
            )

    def abandon(self, handle: Handle, why: str) -> None:
        """An actor that was not started will not be."""
        actor = handle.actor
        assert actor.creation is not None
        if actor.failure is None:
            actor.version, actor.failure = ACTOR_DEAD, _died(actor, why, {})
        if actor.creation.inputs is not None:
            actor.creation.inputs.refs = ()
            for entry in actor.creation.inputs.held:
                self._references.free_if_unused(entry)

    def ask_name(self, kind: int, namespace: str, name: str, actor: ObjectID = b"", description: bytes = b"") -> Entry:
        """Take a name for an actor, or find what has it; the entry resolves with what has it now: see NameReply."""
        ticket = self._tickets.ask()
        question = NameRequest(ticket.seq, kind, namespace, name, actor, description)
        self._effects.append(Send(self._references.node, question))
        return ticket

    def ask_own_handle(self, actor: ObjectID) -> tuple[Entry, Entry]:
        """Have the home of the actor that this process is count us as a holder.

        Its owner is asked, as the home may not have heard of an actor of which no handle has left the owner's process.
        Returns (the entry, with one reference more; a ticket that resolves with the owner's answer).
        """
        entry, ticket = self._references.borrow(actor, counted=True), self._tickets.ask()
        self._effects.append(Send(actor[:PEER_ID_BYTES], ShareActor(ticket.seq, actor)))
        return entry, ticket

    def share(self, peer: PeerID, message: ShareActor) -> None:
        """An own actor wants a handle of itself."""
        actor = self.known.get(message.actor)
        if actor is None or actor.own is None or not actor.own.refs or actor.failure is not None:
            self._effects.append(Send(peer, ActorShared(message.request, "no handle to it remains")))
        else:
            self._nested.count_for(peer, actor.own, ActorShared(message.request))

    def keep(self, handle: Handle) -> None:
        """Hold an own actor as long as it lives, with or without other handles."""
        if handle.actor.failure is None:
            handle.actor.kept = handle
            handle.refs += 1

    # Handles.

    def shared(self, handle: Handle) -> None:
        """A handle is about to leave this process: its home must know where the actor is."""
        handle.actor.shared = True
        self._tell(handle.actor, first=True)

    def no_handles(self, oid: ObjectID, *, own: bool) -> None:
        """No handle is left: here of a borrowed actor, anywhere of an own one. May be called at any moment."""
        actor = self._get(oid)
        if actor is not None and (actor.creation is not None) == own:
            self._timers.set(0.0, lambda now: self._unheld(oid, now))

    def _unheld(self, oid: ObjectID, now: float) -> None:
        actor = self._get(oid)
        if actor is None or actor.open:
            return  # a handle came back meanwhile
        actor.retiring, creation = True, actor.creation
        if creation is None or actor.failure is not None:
            self._tasks.unseen.actor_dropped(oid.hex(), now)
            self._forget(actor)
        elif actor.peer:
            self.retire(actor, now)
        elif creation.state in (WAITING, QUEUED) and not self._unstarted(creation):
            self._tasks.cancel(creation, now, force=False, recursive=False)

    def _unstarted(self, creation: Creation) -> bool:
        """Whether an actor has its ActorID, maybe its name, and is not made yet: others may know of it already."""
        return creation.state != RESOLVED and creation.seq not in self._tasks.many

    def dismiss(self, now: float) -> None:
        """This process is over but for what others need: own actors that only it has handles of end in good order."""
        for actor in list(self.known.values()):
            if actor.creation is not None and not (actor.shared or actor.retiring):
                self._unheld(actor.oid, now)

    def _forget(self, actor: Actor) -> None:
        del self.known[actor.oid if actor.creation is not None else actor_identity(actor.oid)]
        actor.own = None
        self._leave(actor)

    def _leave(self, actor: Actor) -> None:
        """The actor is not where it was, if it was anywhere."""
        self.serving.pop(actor.peer, None)
        self.draining.pop(actor.peer, None)
        if actor.creation is not None:
            self.outgoing.worker_gone(actor.peer)
        actor.peer, actor.paused = b"", False

    def retire(self, actor: Actor, now: float) -> None:
        """Have an actor end when it has done what it was sent."""
        self._effects.append(Send(actor.peer, Retire()))

        def expire(then: float) -> None:
            actor.timer = 0
            self.kill(actor, then, no_restart=True)

        actor.timer = self._timers.set(now + RETIRE_S, expire)

    # What becomes of own actors.

    def ready(self, creation: Creation, peer: PeerID, now: float) -> None:
        """The actor is made, and serves."""
        actor = creation.actor
        if creation.cancelled:  # too early to be killed, as its worker had not entered it, and too late to be dropped
            self._kill_worker(creation)
            self._die(actor, _died(actor, KILLED, {}), now)
            return
        self._serve(actor, 2 * creation.attempt + 1, peer)
        if actor.retiring:
            self.retire(actor, now)

    def starting(self, creation: Creation, now: float) -> None:
        """The creation task is queued. If that is for another attempt, the actor's process is gone."""
        actor = creation.actor
        if 2 * creation.attempt > actor.version:
            actor.version = 2 * creation.attempt
            self._leave(actor)
            self._tell(actor)
            self._interrupt(actor, now)

    def ended(self, task: Task) -> None:
        """A call, or an actor, was resolved."""
        if type(task) is Creation:
            # Nothing starts because of a failure, so the time does not matter.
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
            self.outgoing.send(actor)  # it may have been what the others waited behind

    # What is heard of others'.

    def state_changed(self, message: ActorState, now: float) -> None:
        """The home of an actor reports its new state."""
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
        if message.failure and is_durable(actor.oid) and may_continue(message.failure):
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
            self._ask(actor)

    def followed(self, message: Followed) -> None:
        """Its node tells the actor of our death from now on: calls may go to it, with all they lend."""
        actor, version = self._following.pop(message.worker, (None, 0))
        if actor is not None and actor.version == version and self._get(actor.oid) is actor:
            self._serve(actor, version, message.worker)

    def lost(self, peer: PeerID, *, missed: bool = False) -> None:
        """A worker is gone, or its node is `missed`. What it means for an own actor was decided with its creation."""
        followed, version = self._following.pop(peer, (None, 0))
        self.outgoing.worker_gone(peer)
        self._links.pop(peer, None)
        actor = self.serving.get(peer) or (followed if followed and followed.version == version else None)
        if actor is not None and actor.creation is None:
            self._leave(actor)
            actor.missed = missed
            self._ask(actor)

    def members_changed(self, totals: list[Shape]) -> None:
        """Members came or went. An actor may be where it was, if only our node took its node for dead."""
        for identity, actor in list(self.known.items()):
            is_missing, home = actor.failure and actor.homeless, actor.oid[:NODE_ID_BYTES]
            if is_missing and (is_durable(actor.oid) or home in map(host_of, totals)):
                del self.known[identity]  # the next call looks for it again
        for actor in [actor for actor in self.known.values() if actor.missed]:
            actor.missed = False
            actor.version -= 1  # so that its home says once more where it is
            self._ask(actor)

    def node_gone(self, node: NodeID, why: str, now: float) -> None:
        """A member is gone, with the actors that lived there, and what it knew of others."""
        for peer in [peer for peer in (*self.serving, *self._following) if peer.startswith(node)]:
            self.lost(peer, missed=True)
        text = f"the node {node.hex()} of the program that created it is gone: {why}"
        for actor in [a for a in self.known.values() if a.creation is None and a.oid.startswith(node)]:
            if not detached_key(actor.oid) or (why == IT_LEFT and not is_durable(actor.oid)):
                self._die(actor, _died(actor, text, {}), now)
            elif not actor.peer and actor.failure is None:  # otherwise its home is not needed until its worker ends
                self._lose_home(actor, _died(actor, text, {}), now)

    # Detached actors that change their home.

    def _lose_home(self, actor: Actor, failure: tuple[int, Any], now: float) -> None:
        self._reset(actor)
        actor.homeless = failure
        if self.relocate is None:
            self.give_up(actor, "", now)
        elif actor.open:
            self.relocate(actor)

    def _reset(self, actor: Actor) -> None:
        self._leave(actor)
        self._following = {peer: one for peer, one in self._following.items() if one[0] is not actor}
        actor.version, actor.missed, actor.homeless = -1, False, None

    def relocated(self, actor: Actor, oid: ObjectID) -> None:
        """A detached actor has this ID now. Calls that were sent before are treated as after a restart."""
        self._reset(actor)
        actor.oid = self._moved[detached_key(oid)] = oid
        if len(self._moved) > MOVED_MAX:
            del self._moved[next(iter(self._moved))]
        self._ask(actor)

    def give_up(self, actor: Actor, why: str, now: float) -> None:
        """A homeless actor is dead for this reason. Without one, it is sought again when members change."""
        failure = actor.homeless
        if why:
            failure, actor.homeless = _died(actor, why, {}), None
        self._die(actor, failure, now)

    def drain(self, actor: Actor, seconds: float) -> None:
        """Have an actor on another host finish its calls and save its state, because its home, our node, leaves."""
        if actor.peer and home_of(actor.peer) != self._references.node:
            self.draining[actor.peer] = True
            self._effects.append(Send(actor.peer, HostLeaves(seconds)))

    def _drained(self, peer: PeerID, message: StateSaved, now: float) -> None:
        del message, now
        self.draining.pop(peer, None)

    # Changes of state.

    def _ask(self, actor: Actor) -> None:
        self._effects.append(Send(home_of(actor.oid), ActorQuery(actor.oid, actor.version)))

    def _tell(self, actor: Actor, *, first: bool = False) -> None:
        if actor.shared:
            state = ActorState(actor.oid, actor.version, actor.peer, actor.failure or (), first)
            self._effects.append(Send(home_of(actor.oid), state))

    def _serve(self, actor: Actor, version: int, peer: PeerID) -> None:
        actor.version = version
        actor.peer = peer
        actor.specs = {}
        self.serving[peer] = actor
        self._tell(actor)
        self.outgoing.send(actor, SENT_MAX)

    def dying(self, peer: PeerID, how: str, last: int) -> None:
        """The worker of an actor has died: `how` ends a sentence about it. `last`: see Actor."""
        actor = self.serving.get(peer)
        if actor is not None:
            actor.how, actor.last = how, last

    def _interrupt(self, actor: Actor, now: float) -> None:
        """The actor will be made anew: what it had may have run."""
        sent, actor.sent = list(actor.sent.values()), {}
        failure = ERROR, ("ActorUnavailableError", _unavailable(actor), {"actor_id": actor.oid.hex()})
        # The last first, as each that is retried goes in front of the queue.
        for call in reversed(sent):
            self._tasks.interrupted(call, failure, now, final=False)

    def _die(self, actor: Actor, failure: tuple[int, Any], now: float) -> None:
        """It will not come back."""
        if actor.failure is not None:
            return  # it was killed, and is now reported dead
        actor.version = ACTOR_DEAD
        actor.failure = failure
        if actor.timer:
            self._timers.cancel(actor.timer)
            actor.timer = 0
        self._leave(actor)
        self._tell(actor)
        waiting = [task for task in self._tasks.waiting() if type(task) is MethodCall and task.actor is actor]
        begun = _begun(actor)
        calls = [*actor.sent.values(), *actor.queue, *waiting]
        actor.sent = {}
        actor.queue.clear()
        for place, call in enumerate(calls):
            if call.state != RESOLVED:
                told = _may_have_run(failure) if place < begun else failure
                self._tasks.interrupted(call, told, now, final=True)
        if actor.retiring and self.known.get(actor.oid) is actor:
            del self.known[actor.oid]
        if actor.kept is not None:
            handle, actor.kept = actor.kept, None
            self._references.drop(handle)

    # Inputs from actors.

    def done(self, peer: PeerID, results: list[Any], now: float) -> bool:
        """Take in results of calls: the hot path. False if they are not an actor's, but its creation task's."""
        actor = self.serving.get(peer)
        if actor is None or (actor.creation is not None and results[0][0] == actor.creation.seq):
            return False
        tasks, sent = self._tasks, actor.sent
        for result in results:
            call = sent.get(result[0])
            if call is None:
                tasks.late(peer, result, now)
            elif result[2] == ITEM:
                tasks.streams.item(call, result[3])
                self._nested.take(peer, result)
            elif result[2] == LOST:
                self._given_back(actor, call, result[3], now)
            else:
                del sent[call.seq]
                if result[2] == INLINE and len(result) == 4 and not call.attempt and call.inputs is None:
                    tasks.resolve(call, INLINE, result[3])
                    if tasks.dependents:
                        tasks.entry_resolved(call, now)
                else:
                    tasks.outcome(call, result, now)
                    self._nested.take(peer, result)
        if actor.queue:
            self.outgoing.send(actor, SENT_MAX)
        return True

    def _given_back(self, actor: Actor, call: MethodCall, lost: list[Any], now: float) -> None:
        """The actor could not have arguments of a call, and started neither it nor any that was sent after it."""
        for behind in self.outgoing.given_back(actor, call):
            if behind.cancelled:
                self._tasks.interrupted(behind, None, now, final=True)
        self._lineage.starved(call, lost, now)

    def _paused(self, peer: PeerID, message: CallsPaused, now: float) -> None:
        actor = self.serving.get(peer)
        for call in self.outgoing.pause(actor, message.running) if actor is not None else ():
            if call.cancelled:
                self._tasks.interrupted(call, None, now, final=True)

    def unresolved(self) -> list[Task]:
        """Return the calls without an outcome that do not wait for arguments."""
        found: list[Task] = []
        for actor in self.known.values():
            found += actor.sent.values()
            found += [call for call in actor.queue if call.state == QUEUED]
        return found

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for oid, actor in self.known.items():
            assert oid in (actor.oid, detached_key(actor.oid))
            assert not actor.peer or self.serving[actor.peer] is actor
            assert all(call.state == LEASED for call in actor.sent.values())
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


def _begun(actor: Actor) -> int:
    """Return how many of the calls sent to an actor that is dead may have begun: the first so many."""
    sent = list(actor.sent)
    if not (actor.last and actor.ordered):
        return len(sent)
    if actor.last in sent:
        return sent.index(actor.last) + 1
    return sum(seq < actor.last for seq in sent)  # it has its result


def _may_have_run(failure: tuple[int, Any]) -> tuple[int, Any]:
    """Return the failure of a call that may have begun in an actor that died."""
    status, value = failure
    if status != ERROR:
        return failure
    name, text, attributes = value
    return ERROR, (name, text, attributes | {"may_have_run": True})


def _unavailable(actor: Actor) -> str:
    how = f". Its worker {actor.how}" if actor.how else ""
    return (
        f"actor {actor.name} ({actor.oid.hex()}) died or became unreachable during this call, which may or "
        f"may not have run. Calls with max_task_retries= are retried{how}"
    )


def _died(actor: Actor, text: str, attributes: dict[str, Any]) -> tuple[int, Any]:
    told = {"actor_id": actor.oid.hex(), "class_name": actor.name, **attributes}
    return ERROR, ("ActorDiedError", f"actor {actor.name} ({actor.oid.hex()}) is dead: {text}", told)


def _failure_of(creation: Creation, actor: Actor) -> tuple[int, Any]:
    """Return what every call of an actor gets once its creation task is over."""
    if creation.status in (INLINE, STORED):
        causes = "exit_actor(), __zmesh_terminate__(), no handle remained, or the program that created it exited"
        return _died(actor, f"it exited normally ({causes})", {})
    if creation.status == FAILED:
        return FAILED, creation.value  # an argument of its __init__ could not be had
    name, text, attributes = creation.value
    if name in ("ActorDiedError", "TaskUnschedulableError"):
        return ERROR, (name, text, {"actor_id": actor.oid.hex(), "class_name": actor.name, **attributes})
    if name == "TaskCancelledError":
        text = KILLED
    if name == "TaskPlacementGroupRemovedError":
        gone = ("ActorPlacementGroupRemovedError", text, {"actor_id": actor.oid.hex(), "class_name": actor.name})
        return ERROR, gone
    return _died(actor, text, attributes)
