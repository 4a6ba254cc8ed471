"""Deserializes the arguments of a task or actor call. They are read from the task's message or from shared memory.

`Running.args` is the serialized (args, kwargs), in one of three forms:

- bytes, if the arguments were small enough to be sent inline;
- (segment, nbytes, producer, key), if the arguments are in this host's object store. The key is the sequence number
  that the owner gave the object, or the `Copy` record if the object was fetched from another host;
- a `Copy` record alone, if the arguments could not be fetched. The record's `value` attribute contains the error.

Each top-level ObjectRef argument is a placeholder for an item of `Running.deps`. Each item is a (status, value, key)
tuple.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

from zmesh._core.object_values import LAYOUT
from zmesh._core.records import Copy
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.reactor.view_pin import ViewPin
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.session import repeated_arguments
from zmesh._runtime.session.values import Values
from zmesh._runtime.store.client import Store
from zmesh._runtime.store.wait_for_space import retry_while_full
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import serialization, task_errors
from zmesh._runtime.values.errors import build_error
from zmesh._runtime.values.state import THREAD
from zmesh._runtime.values.updates import ClassUpdate
from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.messages import ERROR, INLINE, PENDING, STORED
from zmesh._wire.messages.tasks import Dependency, Key
from zmesh.exceptions import ObjectLostError

# Arguments that were passed by value are read only once. Up to this size, copying them is faster than mapping them.
COPY_BYTES_MAX = 128 * 1024
_ONE_REF = calls.ONLY_REFS[1]

Arguments = tuple[tuple[Any, ...], dict[str, Any]]  # (args, kwargs)


class ArgumentLost(Exception):
    """An argument's data is no longer in the shared-memory segment that the task's owner specified."""

    def __init__(self, key: Key, segment: int, producer: PeerID, error: ObjectLostError) -> None:
        super().__init__()
        self.key = key
        self.segment = segment
        self.producer = producer
        self.error = error


class TaskArguments:
    """Deserializes task arguments for one worker. Thread-safe."""

    def __init__(self, core: WorkerCore, reactor: Reactor, store: Store, values: Values) -> None:
        self._core = core
        self._reactor = reactor
        self._store = store
        self._values = values

    def read(self, running: Running, captured: Sequence[Any] = ()) -> Arguments:
        """Return (args, kwargs), with each top-level ObjectRef replaced by its value.

        Args:
            captured: The refs in the task's function, to which the task's class updates also apply.

        Raises:
            ArgumentLost: The data of an argument is lost.
            MeshError: A dependency failed, the arguments could not be fetched, or the store is full.
        """
        if captured and self._values.classes.has_received:
            self._values.classes.attach(captured, {})
        if running.deps == () and type(running.args) is bytes:
            arguments: Arguments = serialization.unpack_inline(running.args)
            return arguments
        if len(running.deps) == 1 and running.args == _ONE_REF:  # a step of a chain
            [(status, value, _)] = running.deps
            if status == INLINE:
                return (serialization.unpack_inline(value),), {}
        uses_store = type(running.args) is not bytes
        for status, value, _ in running.deps:
            if status == STORED:
                uses_store = True
            elif status != INLINE:
                raise build_error(value) if status == ERROR else task_errors.unpack_error(value)
        if isinstance(running.args, Copy):
            raise build_error(running.args.value)
        if uses_store:
            return retry_while_full(functools.partial(self._deserialize, running, captured))
        return self._deserialize(running, captured)

    def _deserialize(self, running: Running, captured: Sequence[Any]) -> Arguments:
        outer, THREAD.loaded = THREAD.loaded, {}  # the copies of a class in different arguments are merged
        try:
            return self._deserialize_each(running, captured)
        finally:
            THREAD.loaded = outer

    def _deserialize_each(self, running: Running, captured: Sequence[Any]) -> Arguments:
        values = []
        updates: dict[str, ClassUpdate] = {}
        repeated: Sequence[Dependency] = ()
        for index, (status, value, key) in enumerate(running.deps):
            if status == INLINE and value[:1] == LAYOUT:
                repeated = running.deps[index:]
                break
            unpack: Callable[[Any], Any] = serialization.unpack_inline
            if status != INLINE:
                segment, nbytes, producer = value
                unpack, value = serialization.unpack_segment, self._view(running, segment, nbytes, producer, key)
            value = self._values.read_updated(updates, unpack, value) if updates else unpack(value)
            if type(value) is ClassUpdate:
                updates = updates | dict.fromkeys(value.identities, value)
            values.append(value)
        if running.args == calls.ONLY_REFS.get(len(values)):
            return tuple(values), {}
        if updates:
            (args, kwargs), refs = self._values.with_refs(self._payload, running, repeated)
            self._values.classes.attach([*captured, *refs], updates)
        else:
            args, kwargs = self._payload(running, repeated)
        if values:
            args = calls.fill(args, values)
            kwargs = kwargs and dict(zip(kwargs, calls.fill(tuple(kwargs.values()), values), strict=True))
        return args, kwargs

    def _payload(self, running: Running, repeated: Sequence[Dependency]) -> Any:
        """Return (args, kwargs). `repeated` has the layout and the bases if the call repeats earlier arguments."""
        is_inline = type(running.args) is bytes
        if not repeated:
            return (
                serialization.unpack_inline(running.args)
                if is_inline
                else serialization.unpack_segment(self._stored_call(running))
            )
        (_, layout, _), *stored = repeated
        views = [self._view(running, segment, nbytes, producer, key) for _, (segment, nbytes, producer), key in stored]
        bases = [*map(serialization.split_packed, views)]
        call = (
            repeated_arguments.split_inline(running.args)
            if is_inline
            else serialization.split_packed(self._stored_call(running))
        )
        return repeated_arguments.restore(layout, call, bases)

    def _stored_call(self, running: Running) -> memoryview:
        segment, nbytes, producer, source = running.args
        key = (source, 0) if isinstance(source, int) else source
        view = self._store.copy(segment, nbytes) if nbytes <= COPY_BYTES_MAX else None
        return view or self._view(running, segment, nbytes, producer, key)

    def fetch_function(self, oid: ObjectID, segment: int, nbytes: int, producer: PeerID) -> bytes:
        """Return a pickled function that its owner has stored. It has normally been copied to this host already."""
        with self._reactor.turn():
            copy = self._core.pulls.want(oid, (segment, nbytes, producer))
        try:
            self._reactor.wait_until(Waiter(1), lambda: copy.status != PENDING)
            if copy.status == ERROR:
                raise build_error(copy.value)
            segment, nbytes, _ = copy.value
            stream, _, _ = serialization.split_packed(
                retry_while_full(lambda: self._store.view(segment, nbytes, lambda: None))
            )
            return bytes(stream)
        finally:
            with self._reactor.turn():
                self._core.pulls.drop(copy)

    def _view(self, running: Running, segment: int, nbytes: int, producer: PeerID, key: Key | Copy) -> memoryview:
        """Return a view of an argument in shared memory.

        If user code keeps the view after the task ends, the task's owner is told that the object identified by `key` is
        still in use.
        """
        borrowed = self._core.borrowed
        pin = ViewPin(self._reactor)
        try:
            with self._reactor.lock:
                view_key = borrowed.view_opened(running.victim, key)
                pin.unpin = lambda: borrowed.view_closed(view_key)
            return self._store.view(segment, nbytes, pin.release_later)
        except BaseException as error:
            with self._reactor.lock:
                pin.release()
            # ArgumentLost asks the task's owner to recover the object. That does not apply to a copy fetched from
            # another host, because this host, not the owner, keeps such a copy for as long as it is in use.
            if isinstance(error, ObjectLostError) and not isinstance(key, Copy):
                raise ArgumentLost(key, segment, producer, error) from None
            raise
