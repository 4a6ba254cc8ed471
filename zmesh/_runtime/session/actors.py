"""Creates, finds, calls and kills actors on behalf of the public API. Thread-safe.

All rules about actors are in _core/actors/caller.py. This module packs arguments and drives the reactor.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._base.own_work import OWN, SERVICE
from zmesh._core.actors.outgoing import SENT_MAX
from zmesh._core.records import Entry, Handle, Inputs, MethodCall, Spec
from zmesh._runtime.reactor.reactor import POLL_INTERVAL_S
from zmesh._runtime.session.detached import Detached, records_of
from zmesh._runtime.session.names import NameHolder
from zmesh._runtime.session.object_ref import ObjectRef, handles_of
from zmesh._runtime.session.tasks import with_captured
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import serialization
from zmesh._wire.ids import actor_identity, is_durable
from zmesh._wire.messages import ERROR
from zmesh._wire.messages.actors import NAME_FIND, NAME_TAKE
from zmesh.exceptions import GetTimeoutError, MeshError, PendingCallsLimitExceededError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

# How many killed actors a process remembers. Lookups must skip them, because their names stay registered briefly.
KILLED_MAX = 1000
# How many times to retry registering a name that a dead actor or placement group still holds (about 12 s in total).
NAME_ATTEMPTS_MAX = 150


class Actors:
    """The actors of one session.

    Args:
        session: the session, used to serialize arguments and wait for replies.
        namespace: the default namespace for actor names.
        detached: the class that creates detached actors.
    """

    def __init__(self, session: "SessionInterface", namespace: str, detached: type[Detached] = Detached) -> None:
        self._session = session
        self.namespace = namespace
        self.detached: Detached = detached(session)
        self._killed: deque[bytes] = deque(maxlen=KILLED_MAX)  # recently killed actors, which name lookups skip
        self._event_loop_thread: int | None = None  # ID of the thread that batches its actor calls, if any
        # Cached task specs of actor methods, by (class, method, options, retries, number of returns).
        self.specs: dict[Any, Spec] = {}

    def set_namespace(self, namespace: str) -> None:
        """Set the default namespace for actor names."""
        self.namespace = namespace

    def batch_calls_per_iteration(self, *, enabled: bool) -> None:
        """Choose whether this thread's event loop sends actor calls at the end of each iteration, or immediately."""
        self._event_loop_thread = threading.get_ident() if enabled else None

    def create[T](
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        wrap: Callable[[Handle], T],
        *,
        name: str,
        ordered: bool,
    ) -> T:
        """Create an actor without blocking, and return `wrap(entry)`, which owns one reference to the actor's entry.

        `wrap` is called under the lock, so that no signal handler can raise while the reference has no owner.

        Raises:
            SerializationError: an argument cannot be pickled.
            StoreFullError: large arguments do not fit into the object store.
        """
        session, core = self._session, self._session.core
        spec = session.tasks.with_current_code(spec)
        payload, inputs = self.pack(spec, args, kwargs)
        with session.reactor.turn() as now:
            handle = core.submission.new_actor(spec, payload, inputs, session.depth, name=name, ordered=ordered)
            handle.actor.namespace = self.namespace
            core.submission.start_actor(handle, now)
            return wrap(handle)

    def create_named[T](
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        wrap: Callable[[Entry, Any], T],
        *,
        name: str,
        ordered: bool,
        called: tuple[str, str],
        description: Any,
        detached: bool = False,
        here: bool = True,
    ) -> tuple[T, bool]:
        """Create a named actor, or find the actor that already has the name. Blocks until the name is registered.

        Args:
            called: the (namespace, name) under which to register the actor.
            description: the class metadata from which `get_actor` builds a handle in other processes.
            detached: whether the actor outlives this job. See detached.py.
            here: whether a detached actor should prefer this process's node to the other nodes.

        Returns:
            (`wrap(entry, description)` of the named actor, whether this call created the actor). See `create`.

        Raises:
            SerializationError, StoreFullError: see `create`.
            MeshError: the node was lost.
        """
        spec = self._session.tasks.with_current_code(spec)
        shown_name = SERVICE + description.service if OWN in spec.options else name
        packed_description = f"{shown_name}\0".encode() + serialization.to_inline(serialization.pack(description))
        if detached:
            entry, packed_description, created = self.detached.create(
                spec, args, kwargs, called, packed_description, ordered=ordered, here=here
            )
            return wrap(entry, description if created else _unpacked(packed_description)), created
        payload, inputs = self.pack(spec, args, kwargs)
        session = self._session

        def new() -> Handle:
            return session.core.submission.new_actor(spec, payload, inputs, session.depth, name=name, ordered=ordered)

        held: list[Entry] = []
        try:
            packed_description, created = self._start_named(new, called, packed_description, held)
            description = description if created else _unpacked(packed_description)
            with session.reactor.lock:
                return wrap(held.pop(), description), created
        except BaseException:
            self._release(held)
            raise

    def prepare(self, spec: Spec, args: tuple[Any, ...], kwargs: dict[str, Any], *, name: str, ordered: bool) -> Handle:
        """Define a new actor without starting it, and return the object table entry of its handle."""
        payload, inputs = self.pack(spec, args, kwargs)
        session = self._session
        with session.reactor.lock:
            return session.core.submission.new_actor(spec, payload, inputs, session.depth, name=name, ordered=ordered)

    def start_named(self, handle: Handle, called: tuple[str, str], description: bytes) -> tuple[Entry, bytes, bool]:
        """Start an actor unless its name is taken. Like `create_named`, but with a serialized description."""
        held: list[Entry] = []
        try:
            description, created = self._start_named(lambda: handle, called, description, held)
        except BaseException:
            self._release(held)
            raise
        return held[0], description, created

    def _start_named(
        self, new: Callable[[], Handle], called: tuple[str, str], description: bytes, held: list[Entry]
    ) -> tuple[bytes, bool]:
        """Return the description of the actor that has the name, and whether it is the one that `new` defines.

        Args:
            held: the references that the caller must release if this raises. Otherwise it ends up with the named
                actor's entry alone. It changes only under the lock, so it is exact wherever a signal handler raises.
        """
        session, core = self._session, self._session.core
        namespace, name = called
        unstarted: Handle | None = None
        try:
            with session.reactor.lock:
                handle = unstarted = new()
                held.append(handle)
            oid = session.object_id(handle)
            session.promote([handle])
            attempts = 0
            while True:
                holder = self.ask_name(NAME_TAKE, namespace, name, oid, description)
                assert holder is not None  # the name now belongs to this actor, or to one that registered it earlier
                if holder.id == oid:
                    with session.reactor.turn() as now:
                        handle.actor.called, handle.actor.namespace, unstarted = name, namespace, None
                        core.submission.start_actor(handle, now)
                    return description, True
                if self._claim(holder.id, held):
                    with session.reactor.turn():
                        unstarted = None
                        core.actors.abandon(handle, "another actor has its name")
                        core.references.drop(held.pop(0))
                    return holder.description, False
                self.await_name(name, attempts)
                attempts += 1
        except BaseException:
            if unstarted is not None:
                with session.reactor.turn():
                    core.actors.abandon(unstarted, "its name could not be registered")
            raise

    def _release(self, held: list[Entry]) -> None:
        self._session.reactor.dropped.extend(held)
        self._session.reactor.nudge()

    def ask_name(
        self, kind: int, namespace: str, name: str, oid: bytes = b"", description: bytes = b""
    ) -> NameHolder | None:
        """Register or look up a name at the node responsible for it. Return the name's holder, or None if unused."""
        with self._session.reactor.lock:
            ticket = self._session.core.actors.ask_name(kind, namespace, name, oid, description)
        reply = self._session.redeem(ticket)
        if not reply:
            return None
        _, _, holder_id, holder_description = reply
        return NameHolder(holder_id, holder_description)

    def claim(self, oid: bytes) -> Entry | None:
        """Add a reference to an actor or object by ID. Return its object table entry, or None if it is gone."""
        held: list[Entry] = []
        try:
            return held[0] if self._claim(oid, held) else None
        except BaseException:
            self._release(held)
            raise

    def _claim(self, oid: bytes, held: list[Entry]) -> bool:
        """Like `claim`, but append the entry to `held`, which the caller must release if this raises."""
        if actor_identity(oid) in self._killed:
            return False
        session, nested = self._session, self._session.core.nested
        with session.reactor.lock:
            entry, ticket = nested.claim_by_id(oid)
            held.append(entry)
        session.wait([ticket], 1, None)
        with session.reactor.turn():
            if ticket.status == ERROR:
                nested.unclaim(held.pop())
                return False
            session.core.actors.set_current_id(oid)
        return True

    def find(self, namespace: str, name: str) -> tuple[Entry, Any] | None:
        """Look up a named actor. Return (object table entry, description), or None. The caller owns one reference."""
        held: list[Entry] = []

        def look_up() -> NameHolder | None:
            holder = self.ask_name(NAME_FIND, namespace, name)
            return holder if holder is not None and self._claim(holder.id, held) else None

        try:
            holder = look_up() or (look_up() if self.detached.await_move(namespace, name) else None)
            return None if holder is None else (held[0], _unpacked(holder.description))
        except BaseException:
            self._release(held)
            raise

    def await_name(self, name: str, attempts: int) -> None:
        """Sleep briefly before another attempt to register a name.

        The name is still held by a dead actor or placement group, and will soon be freed.

        Args:
            attempts: number of earlier calls for this name.

        Raises:
            MeshError: the name is still not free after NAME_ATTEMPTS_MAX attempts.
        """
        if attempts >= NAME_ATTEMPTS_MAX:
            raise MeshError(
                f"the name {name!r} is still registered for an actor or placement group that has died: try again, or "
                "use another name"
            )
        time.sleep(min(0.1, 0.002 * (attempts + 1)))

    def names(self) -> list[tuple[str, str]]:
        """Return the (namespace, name) of every named actor in the mesh.

        Raises:
            GetTimeoutError: a node did not answer; the message says which node.
        """
        status = self._session.status()
        names = list(status["names"])
        for member in status["members"]:
            if member["node"] != status["node"] and member["state"] == "alive":
                try:
                    names += self._session.status(node=member["node"])["names"]
                except GetTimeoutError as error:
                    where = f"node {member['node']} ({member.get('host') or member['name']}, {member['address']})"
                    raise GetTimeoutError(f"{where} did not respond with its actors: {error}") from None
        return sorted((str(namespace), str(name)) for namespace, name in names)

    def call(
        self,
        handle: Entry,
        name: str,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        ordered: bool,
        pending_max: int,
    ) -> Any:
        """Call a method, and return a ref, refs or a generator for its results: see `handles_of`. Does not block.

        Raises:
            PendingCallsLimitExceededError: this process already has `pending_max` unfinished calls to the actor.
            SerializationError, StoreFullError: see `create`.
            MeshError: the session was shut down, or was inherited through a fork.
        """
        session = self._session
        reactor, core = session.reactor, session.core
        session.check_open()
        payload, inputs = self.pack(spec, args, kwargs)
        lock = reactor.lock
        with lock.raw:
            try:
                lock.holder = threading.get_ident()
                now = monotonic()
                actor = core.actors.find(handle, name, ordered=ordered)
                full = 0 < pending_max <= actor.open
                in_event_loop = lock.holder == self._event_loop_thread
                if in_event_loop:
                    core.actors.outgoing.defer(actor, now)
                # Create the refs under the lock, which defers signals. An exception between submitting
                # the call and creating its refs would leave results that are never freed.
                if not full:
                    task = core.submission.call(actor, handle, spec, payload, inputs, session.depth, now)
                    handles = ObjectRef(task, session) if spec.num_returns == 1 else handles_of(task, session)
                # An event loop polls the sockets after each iteration, so its thread need not poll them here.
                if now - reactor.last_pump > POLL_INTERVAL_S and not in_event_loop:
                    reactor.pump(now)
                elif core.effects:
                    reactor.send_out(now)
            finally:
                lock.holder = 0
        if reactor.deferred:
            reactor.run_deferred()
        if full:
            raise PendingCallsLimitExceededError(
                f"this call of actor {name} was not submitted: {pending_max} earlier calls have no result yet, "
                "which is the limit of max_pending_calls. Get some of their results first"
            )
        return handles

    def call_each(
        self, handle: Entry, name: str, spec: Spec, each: list[tuple[Any, ...]], *, ordered: bool
    ) -> list[ObjectRef[Any]]:
        """Call a method once for each tuple of arguments, and return the refs. The calls are sent in one message.

        Raises:
            SerializationError, StoreFullError, MeshError: see `call`. No call was made.
        """
        session = self._session
        session.check_open()
        packed = [self.pack(spec, args, {}) for args in each]
        with session.reactor.turn() as now:
            core, depth = session.core, session.depth
            actor = core.actors.find(handle, name, ordered=ordered)
            actor.is_deferring = True
            calls = [core.submission.call(actor, handle, spec, *packed_call, depth, now) for packed_call in packed]
            actor.is_deferring = False
            core.actors.outgoing.send(actor, SENT_MAX)
            return [ObjectRef(call, session) for call in calls]

    def pack(
        self, spec: Spec, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_recorded: bool = False
    ) -> tuple[Any, Inputs | None]:
        """Serialize constructor or method arguments. Also return the objects that they depend on, or None."""
        if shared.is_mounted:
            shared.before_submission()
        payload: Any = None if kwargs or spec.held else calls.pack_plain(args)
        inputs = None
        if payload is None:
            captured = self._session.tasks.captured(spec) if spec.held else ()
            payload, inputs = self._session.values.pack_call(
                spec, args, kwargs, None, captured, is_recorded=is_recorded
            )
        return payload, with_captured(spec, inputs) if spec.held else inputs

    def kill(self, handle: Entry, name: str, *, ordered: bool, no_restart: bool) -> None:
        """Kill an actor.

        This blocks only for a detached actor that can move between nodes. The actor's replicated record must be updated
        so that the actor is not restarted.
        """
        core, oid = self._session.core, self._session.object_id(handle)
        if no_restart:
            self._killed.append(actor_identity(oid))
        current_id = records_of(self._session).current_id(oid, stop=no_restart) if is_durable(oid) else b""
        with self._session.reactor.turn() as now:
            actor = core.actors.find(handle, name, ordered=ordered)
            if current_id and not (actor.peer or actor.failure):
                core.actors.set_current_id(current_id)
            core.unresolved.kill(actor, now, no_restart=no_restart)

    def describe(self, handle: Entry, name: str, *, ordered: bool) -> str:
        """Return a short description of an actor: its state, and the number of unfinished calls from this process."""
        core = self._session.core
        with self._session.reactor.turn():
            actor = core.actors.find(handle, name, ordered=ordered)
        if actor.failure is not None:
            return f"{name}, dead"
        state = "alive" if actor.peer else "not ready"
        return f"{name}, {state}, {actor.open} unfinished calls" if actor.open else f"{name}, {state}"

    @staticmethod
    def is_call(entry: Entry) -> bool:
        """Return whether an object is the result of an actor method call."""
        return isinstance(entry, MethodCall)


def _unpacked(description: bytes) -> Any:
    """Deserialize a named actor's class metadata, skipping the class name prefix that status reports use."""
    _, _, packed = description.partition(b"\0")
    return serialization.unpack_inline(packed)
