"""Stores and reads a session's values: small ones inline in messages, large ones in shared memory.

The submitter of a task holds the refs in its arguments until the task finishes (_core/objects/references.py). When this
process reads a borrowed value, it registers each nested ref with its owner's node before the outer value can be
released (_core/objects/nested_references.py). For copies on other hosts, see _core/objects/locations.py and
_core/objects/replicas.py.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from types import MethodType
from typing import TYPE_CHECKING, Any

from zmesh._base.lazy import lazy_attribute
from zmesh._base.log import warn
from zmesh._base.pickling import Call
from zmesh._core.records import Entry, Inputs, Spec
from zmesh._runtime.program import ray_mode
from zmesh._runtime.reactor.view_pin import ViewPin
from zmesh._runtime.session.class_updates import ClassUpdates
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import serialization, task_errors
from zmesh._runtime.values.errors import build_error
from zmesh._runtime.values.snapshots import check_result, postponed
from zmesh._runtime.values.state import THREAD, ClassVersions
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import ERROR, FAILED, INLINE, PENDING, STORED
from zmesh.exceptions import (
    ArgumentError,
    GetTimeoutError,
    LocalProtocolError,
    ObjectLostError,
    SerializationError,
)

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface
    from zmesh._runtime.session.repeated_arguments import RepeatedArguments

# Before a value of this size is stored, the objects whose refs or arrays were just deleted are freed. The value can
# then reuse their memory, which is several times faster than filling new pages.
REUSE_BYTES_MIN = 1 << 20


class _Reading(threading.local):
    """Collects the nested ObjectRefs that a thread finds while deserializing a value that another process owns."""

    entries: list[Entry] | None = None
    refs: list[ObjectRef[Any]] | None = None  # all deserialized refs, while `Values.with_refs` runs


class _Entries(list[Entry]):
    """A list of object table entries that also keeps their ObjectRefs alive.

    A ref may be created while a value is pickled, for example by `__reduce__`. Nothing else holds such a ref, so its
    object would be freed too early.
    """

    def __init__(self, refs: list[ObjectRef[Any]]) -> None:
        super().__init__([ref._entry for ref in refs])
        self.refs = refs


class Values:
    """The values of one session. Thread-safe."""

    inline_bytes_max = calls.INLINE_BYTES_MAX

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        # Refs that user code has pickled, by object ID. They are kept alive, because zmesh cannot tell when those
        # pickles are discarded.
        self._pickled_by_user: dict[bytes, object] = {}
        self._core, self._reactor = session.core, session.reactor
        self.reading = _Reading()
        self.classes = ClassUpdates(session)
        self.borrows = 0  # the number of refs that have been deserialized from values and functions

    @lazy_attribute
    def repeated(self) -> "RepeatedArguments":
        """The large arguments of earlier calls. Only a program on several hosts uses them."""
        from zmesh._runtime.session.repeated_arguments import RepeatedArguments

        return RepeatedArguments(self._session)

    def trim(self) -> None:
        """Release what is stored only to speed up later calls. Requires the lock."""
        if "repeated" in vars(self):
            self.repeated.trim()

    # Serializing and storing values.

    def put(self, value: Any, replicas: int = 1, what: str = "value of put()") -> ObjectRef[Any]:
        """Store a value and return its ref.

        `replicas` is the number of hosts that should keep a copy. The call blocks until that many copies exist, or
        until no more can be made.

        Raises:
            ArgumentError: the value is itself a ref.
            SerializationError: the value cannot be pickled.
            StoreFullError: the value does not fit into the object store.
        """
        if isinstance(value, ObjectRef):
            raise ArgumentError(
                "put() takes a value, not an ObjectRef: pass the ref itself to tasks, or put([ref]) to store it"
            )
        self._reactor.check_usable()
        if type(value) is MethodType and _is_method_of_class(value):
            value = Call(getattr, value.__self__, value.__name__)  # a copy of its function would miss class updates
        found: list[type[Any]] = []
        status, packed, inside, _ = self.pack(value, what, inline=replicas == 1, found=found)
        reactor, owned = self._reactor, False
        try:
            site = calls.call_site() if status == STORED else ""
            with reactor.lock:  # an object that is stored without a ref would never be freed
                owned = True
                entry = self._core.references.put(status, packed, inside, site)
                ref: ObjectRef[Any] = ObjectRef(entry, self._session)
        except BaseException:
            if status == STORED and not owned:
                segment, _, _ = packed
                self._session.store.recycle(segment)
            raise
        nested = inside.refs if isinstance(inside, _Entries) else ()
        ref._classes = self.classes.of_value(found, nested) if found or nested else {}
        if replicas > 1:
            self._replicate(entry, replicas)
        return ref

    def _replicate(self, entry: Entry, replicas: int) -> None:
        session = self._session
        session.promote([entry])
        with self._reactor.lock:
            ticket = self._core.locations.replicate(entry, replicas)
        copies, why = session.redeem(ticket)
        if copies < replicas:
            hosts = "1 host keeps" if copies == 1 else f"{copies} hosts keep"
            text = f"put(replicas={replicas}): only {hosts} object {session.object_id(entry).hex()}: {why}"
            warn("connect.few_replicas", text, key=f"{copies} of {replicas}")

    def pack(
        self,
        value: Any,
        what: str,
        *,
        inline: bool = True,
        known: Mapping[str, Any] | None = None,
        found: list[type[Any]] | None = None,
    ) -> tuple[int, Any, list[Entry], int]:
        """Serialize a value.

        Return a tuple of the status (INLINE or STORED), the value's bytes or location, the object table entries of its
        nested refs, and the number of bytes that the value takes up in a message.

        Args:
            inline: whether small values may be sent in messages. If False, they go to shared memory too.
            known: the functions and classes that the reader already has in `__main__`, by name.
            found: collects the classes in the value; see `serialization.pack`.
        """
        plain = calls.pack_plain_value(value) if inline else None
        if plain is not None:
            return INLINE, plain, [], len(plain)
        packed = serialization.pack(value, what, known, found)
        inside: list[Entry] = []
        if packed.refs:
            inside = _Entries(packed.refs)
            self._session.promote(inside)
        if inline and packed.nbytes <= self.inline_bytes_max:
            blob = serialization.to_inline(packed)
            return INLINE, blob, inside, len(blob)
        return STORED, self._write_segment(packed), inside, 64

    def pack_call(
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        versions: ClassVersions | None,
        captured_refs: Sequence[ObjectRef[Any]],
        *,
        is_recorded: bool = False,
    ) -> tuple[Any, Inputs | None]:
        """Serialize call arguments of any kind, replacing each top-level ObjectRef with a placeholder.

        Args:
            versions: The versions of the script's classes that the function includes. Those of the arguments are added.
                None for an actor.
            captured_refs: The refs that the function or actor class includes.
            is_recorded: Whether the call outlives this process, so that it must not refer to earlier calls.

        Returns:
            (payload, inputs). `inputs` lists the objects that the task waits for or keeps alive. It is None if there
            are no such objects.
        """
        self._reactor.check_usable()
        payload, inputs = self._pack_call(spec, args, kwargs, versions, captured_refs, is_recorded)
        if inputs is not None and len(self._core.victim.totals) > 1 and not is_recorded:
            self.repeated.store_inline_refs(inputs)
        return payload, inputs

    def _pack_call(
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        versions: ClassVersions | None,
        captured_refs: Sequence[ObjectRef[Any]],
        is_recorded: bool,
    ) -> tuple[Any, Inputs | None]:
        given = [*args, *kwargs.values()]
        deps = [value for value in given if isinstance(value, ObjectRef)]
        updates: list[ObjectRef[Any]] = []
        call = (args, kwargs)
        if deps or captured_refs:
            for ref in deps:
                ref._session.check_open()
            updates = self.classes.for_call(deps, versions, nested=False)
            if captured_refs:
                updates += self.classes.for_call(captured_refs, versions, nested=True)
            if len(deps) == len(args) and not (updates or kwargs) and (plain := calls.ONLY_REFS.get(len(deps))):
                return plain, Inputs([ref._entry for ref in deps], [], refs=deps)
            deps = updates.copy()  # the worker must load them before the objects to which they apply
            for position, value in enumerate(given):
                if isinstance(value, ObjectRef):
                    given[position] = calls.Placeholder(len(deps))
                    deps.append(value)
            positional = tuple(given[: len(args)])
            call = (positional, kwargs and dict(zip(kwargs, given[len(args) :], strict=True)))
            plain = None if kwargs else calls.pack_plain(positional)
            if plain is not None and not updates:
                return plain, Inputs([ref._entry for ref in deps], [], refs=deps)
        found: list[type[Any]] = []
        try:
            packed = serialization.pack(call, f"arguments of {spec.name}", spec.defined, found)
        except SerializationError as error:
            raise _in_terms_of_the_call(error, spec.name, args, kwargs) from None
        if found:
            current = self.classes.sent.current(found)
            if versions is not None:
                versions |= current | versions
        held: list[Entry] = []
        if packed.refs:
            of_nested = self.classes.for_call(packed.refs, versions, nested=True)
            deps += of_nested
            updates += of_nested
            held = [ref._entry for ref in packed.refs]
            self._session.promote(held)
        return self._to_payload(packed, deps, updates, held, is_recorded)

    def _to_payload(
        self,
        packed: serialization.Packed,
        deps: list[ObjectRef[Any]],
        updates: list[ObjectRef[Any]],
        held: list[Entry],
        is_recorded: bool,
    ) -> tuple[Any, Inputs | None]:
        """Put the pickle of a call inline or into the store, without the parts that an earlier call has sent."""
        entries = [ref._entry for ref in deps]
        may_repeat = self._core.sends_repeats_once and not is_recorded and packed.nbytes > self.repeated.bytes_min
        try:
            if may_repeat:
                self.repeated.take_turn()
                packed, layout, bases = self.repeated.remove_repeats(packed)
                if layout is not None:
                    entries += [layout, *(base._entry for base in bases)]
                    deps += bases
                    updates += bases
            payload: Any
            refs = [*deps, *packed.refs]
            if packed.nbytes <= self.inline_bytes_max:
                payload = serialization.to_inline(packed)
            else:
                site = calls.call_site()
                location = self._write_segment(packed)
                with self._reactor.lock:
                    entry = self._core.references.put(STORED, location, [], site)
                    refs.append(ObjectRef(entry, self._session))  # frees the arguments if the call is never submitted
                held.append(entry)
                payload = (*location, entry.seq)
                if may_repeat:
                    self.repeated.stored(packed, entry)
        finally:
            if may_repeat:
                self.repeated.end_turn()
        if not deps and not held:
            return payload, None
        internal = [ref._entry for ref in updates]
        return payload, Inputs(entries, held, refs=refs, internal=internal)

    def store_packed(self, packed: serialization.Packed) -> ObjectRef[Any]:
        """Store a serialized value without refs, or raise StoreFullError at once if there is no space."""
        site, owned = calls.call_site(), False
        location = self._write_segment(packed, waits=False)
        try:
            with self._reactor.lock:
                owned = True
                return ObjectRef(self._core.references.put(STORED, location, [], site), self._session)
        finally:
            if not owned:
                self._session.store.recycle(location[0])

    def _write_segment(self, packed: serialization.Packed, *, waits: bool = True) -> tuple[int, int, PeerID]:
        """Copy a serialized value into shared memory, and return (segment ID, size, this process's ID)."""
        nbytes = serialization.segment_bytes(packed)
        if nbytes >= REUSE_BYTES_MIN and (self._reactor.dropped or self._reactor.unpinned):
            with self._reactor.turn():
                self._reactor.drop_finalized()
        store = self._session.store
        slab = store.allocate(nbytes) if waits else store.allocate(nbytes, 0.0)
        try:
            serialization.write_segment(packed, slab.view)
            self._session.store.commit(slab, nbytes)
        except BaseException:  # includes KeyboardInterrupt, which must not leak the segment either
            self._session.store.recycle(slab.segment)
            raise
        return (slab.segment, nbytes, self._core.me)

    def export(self, entry: Entry) -> tuple[int, bytes]:
        """Return (status, serialized value) of a ready object, without deserializing it.

        Raises:
            MeshError: the value is lost, or does not fit into this host's store.
        """
        self.localize([entry])
        with self._reactor.lock:
            status, value = self._core.locations.location(entry)
        if status == ERROR:
            raise build_error(value)
        if status != STORED:
            return status, value
        segment, nbytes, *_ = value
        return status, bytes(self._session.store.view(segment, nbytes, lambda: None))

    def restore(self, status: int, data: bytes) -> ObjectRef[Any]:
        """Create an object from the result of `export`, and return its ref."""
        value: Any = data
        if status == STORED:
            slab = self._session.store.allocate(len(data))
            slab.view[: len(data)] = data
            self._session.store.commit(slab, len(data))
            value = (slab.segment, len(data), self._core.me)
        with self._reactor.lock:
            return ObjectRef(self._core.references.put(status, value, []), self._session)

    def note(self, ref: ObjectRef[Any]) -> bytes:
        """Record a ref that is pickled as part of a value, and return its ObjectID."""
        self._session.check_open()
        try:
            serialization.note_ref(ref)
        except LocalProtocolError:
            if not ray_mode.allows_pickled_refs():
                raise
            self._session.promote([ref._entry])
            self._pickled_by_user.setdefault(self._session.object_id(ref._entry), ref)
        return self._session.object_id(ref._entry)

    # Reading values.

    def read(self, entry: Entry) -> Any:
        """Return the value of a ready object, or raise its error. The caller may safely mutate the value."""
        if postponed:
            self._check_variables(entry)
        if self.classes.has_received and not THREAD.updates and (updates := self.classes.attached(entry)):
            return self.read_updated(updates, self.read, entry)
        status = entry.status
        if status == INLINE:
            if entry.share is None or entry.share.oid is None:
                return serialization.unpack_inline(entry.value)
            return self._borrowed(entry, lambda: serialization.unpack_inline(entry.value))
        if status == STORED:
            if entry.share is None or entry.share.oid is None:
                return self._open(entry)
            return self._borrowed(entry, lambda: self._open(entry))
        self._core.tasks.unhandled.mark_retrieved(entry)
        if status == FAILED:
            raise task_errors.unpack_error(entry.value)
        raise build_error(entry.value)

    def read_only(self, entry: Entry) -> Any:
        """Like `read`, but the arrays in the value are read-only."""
        if postponed:
            self._check_variables(entry)
        if self.classes.has_received and not THREAD.updates and (updates := self.classes.attached(entry)):
            return self.read_updated(updates, self.read_only, entry)
        if entry.status not in (INLINE, STORED):
            return self.read(entry)
        if entry.share is None or entry.share.oid is None:
            return self._open(entry, read_only=True)
        return self._borrowed(entry, lambda: self._open(entry, read_only=True))

    def _check_variables(self, entry: Entry) -> None:
        oid = entry.share and entry.share.oid
        if not oid or oid.startswith(self._core.me):  # the numbers of other processes' calls mean nothing here
            check_result(entry.seq)

    def read_updated(self, updates: Mapping[str, Any], read: Callable[[Any], Any], source: Any) -> Any:
        """Return `read(source)`, with class updates applied to the value and attached to the refs in it."""
        from zmesh._runtime.values.merging import with_updates  # few drivers need it

        value, refs = self.with_refs(with_updates, updates, read, source)
        self.classes.attach(refs, updates)
        return value

    def with_refs(self, read: Callable[..., Any], *arguments: Any) -> tuple[Any, list[ObjectRef[Any]]]:
        """Call a function that deserializes a value. Return the value and the refs in it."""
        refs: list[ObjectRef[Any]] = []
        outer, self.reading.refs = self.reading.refs, refs
        try:
            return read(*arguments), refs
        finally:
            self.reading.refs = outer

    def _open(self, entry: Entry, *, read_only: bool = False, may_recover: bool = True) -> Any:
        if entry.status == INLINE:
            return serialization.unpack_inline(entry.value, read_only=read_only)
        references = self._core.references
        self.localize([entry])
        pin = ViewPin(self._reactor)
        try:
            with self._reactor.lock:
                status, location = self._core.locations.location(entry)
                if status == STORED:
                    references.pin(entry)
                    pin.unpin = lambda: references.unpin(entry)
            if status == STORED:
                segment, nbytes, *_ = location
                view = self._session.store.view(segment, nbytes, pin.release_later)
        except ObjectLostError as error:
            pin.release_later()
            if not may_recover or entry.share is None or entry.share.oid is None:
                raise
            # Locate the object again: its owner's node may have left the mesh and handed the object to another node.
            with self._reactor.lock:
                ticket = self._core.locations.recover(entry, str(error))
            self._session.redeem(ticket)
            return self._open(entry, read_only=read_only, may_recover=False)
        except BaseException:
            pin.release_later()
            raise
        if status == INLINE:  # the object was reconstructed, and its new value is small enough to be inline
            return serialization.unpack_inline(location, read_only=read_only)
        if status != STORED:
            raise build_error(location)
        return serialization.unpack_segment(view.toreadonly() if read_only else view)

    def localize(self, entries: list[Entry], deadline: float | None = None, *, reads_ahead: bool = False) -> None:
        """Copy the data of remote objects to this host. Lost objects are reconstructed first.

        Args:
            reads_ahead: Whether this is a `get` of one object, which may be part of a loop over results.

        Raises:
            GetTimeoutError: the deadline (monotonic seconds) has passed. The transfer continues.
        """
        with self._reactor.lock:
            ticket = self._core.locations.localize(entries)
            if reads_ahead:
                self._core.references.read_alone(entries[0])
        if ticket is not None:
            self._session.wait([ticket], 1, None if deadline is None else max(0.0, deadline - monotonic()))
            if ticket.status == PENDING:
                raise GetTimeoutError(
                    f"the results are ready, but the data of some of the {len(entries)} was not copied to this host in "
                    "time. The transfer continues: call get() again, with a longer timeout"
                )

    def _borrowed(self, entry: Entry, read: Callable[[], Any]) -> Any:
        """Read a value that another process owns, and register as a borrower of its nested refs.

        The refs found so far are registered even if deserialization fails.
        """
        reading = self.reading
        before = reading.entries
        nested: list[Entry] = []
        reading.entries = nested
        try:
            return read()
        finally:
            reading.entries = before
            if nested:
                with self._reactor.lock:
                    self._core.nested.claim_inside(entry, nested)

    def borrow(self, oid: bytes) -> Entry:
        """Return the object table entry for a ref that arrived inside a value, and count one more reference to it."""
        with self._reactor.lock:
            return self._borrow(oid)

    def borrow_as[T](self, cls: Callable[..., T], oid: bytes, *arguments: Any) -> T:
        """Like `borrow`, but return a ref or handle of class `cls`, which owns the reference from the start."""
        with self._reactor.lock:
            return cls(self._borrow(oid), self._session, *arguments)

    def _borrow(self, oid: bytes) -> Entry:
        self.borrows += 1
        if (known := self._core.references.borrow_again(oid)) is not None:
            return known
        nested = self.reading.entries
        if nested is None:
            return self._core.references.borrow(oid, caller=self._session.caller())
        entry, new = self._core.nested.borrow_inside(oid)
        if new:
            nested.append(entry)
        return entry


def _is_method_of_class(method: MethodType) -> bool:
    """Return whether a bound method can be found under its name in the class of its instance."""
    name, instance = getattr(method, "__name__", ""), method.__self__
    return getattr(type(instance), name, None) is method.__func__ and getattr(instance, name) == method


def _in_terms_of_the_call(
    error: SerializationError, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> SerializationError:
    """Return an error that identifies the unpicklable argument by a path such as `args[0].model.lock`."""
    named = [(f"args[{index}]", value) for index, value in enumerate(args)]
    named += [(f"kwargs[{key!r}]", value) for key, value in kwargs.items()]
    for where, value in named:
        if not isinstance(value, ObjectRef):
            try:
                serialization.pack(value, where)
            except SerializationError as argument_error:
                return SerializationError(f"{name}.remote(): {argument_error}", argument_error.path)
    return error
