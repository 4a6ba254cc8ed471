"""References to results: ObjectRef for one object, and ObjectRefGenerator for a stream of objects."""

from collections.abc import AsyncIterator, Generator, Iterator
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from zmesh._base.ray_variants import has_ray_attributes, has_ray_variant
from zmesh._base.tracebacks import USER_FACING_ERRORS, shorten, shortened
from zmesh._options.limits import STREAMING
from zmesh._runtime.session import active

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

    from zmesh._core.records import Entry, Task
    from zmesh._runtime.session.interface import SessionInterface
    from zmesh._runtime.values.state import ClassVersions

# An ObjectRef[int] is also an ObjectRef[object]. Type checkers would not infer that, because of `future`.
T = TypeVar("T", covariant=True)

ANY_CLASS: "ClassVersions" = {None: b""}  # it is unknown which classes an object contains; see class_updates.py


class ActorExit(SystemExit):  # asyncio tasks let a SystemExit propagate out of the event loop
    """Raised by `zmesh.actor.exit_actor()` to stop the actor. User code must not catch it."""


@has_ray_attributes("_on_completed")
class ObjectRef(Generic[T]):  # noqa: UP046
    """A reference to an object that exists or will exist. `zmesh.get(ref)` returns its value. Thread-safe.

    A ref passed as a task argument is replaced by its value. A ref nested in a list or object stays a ref. Refs are
    hashable, and are equal if they refer to the same object. They can be pickled only as part of an argument, a result
    or a value passed to `put`; pickling one elsewhere raises LocalProtocolError.

    The object is freed when no process holds a ref to it. Arrays returned by `get` keep the object's memory alive.

    In an asyncio event loop, `await ref` returns the value. Cancelling the wait, as `asyncio.wait_for` does, leaves
    the task running; `zmesh.cancel` stops it.

    Example:
        >>> double = zmesh.remote(lambda x: 2 * x)
        >>> ref = double.remote(10)
        >>> zmesh.get(double.remote(ref))
        40
    """

    __module__ = "zmesh"
    __slots__ = ("__weakref__", "_classes", "_entry", "_session")

    def __init__(self, entry: "Entry", session: "SessionInterface") -> None:
        # The caller has already incremented the object's reference count for this ref.
        self._session = session
        self._entry = entry
        self._classes = ANY_CLASS

    def __del__(self) -> None:
        # Only queue the release, because the garbage collector may call this method in any thread, including a thread
        # that already holds the reactor's lock.
        try:
            entry = self._entry
        except AttributeError:  # Ctrl-C interrupted __init__
            return
        self._session.dropped.append(entry)
        if entry.share is not None or type(entry.value) is tuple:
            self._session.nudge_for_drop()

    def binary(self) -> bytes:
        """Return the object's ID as 28 bytes."""
        return self._session.object_id(self._entry)

    def hex(self) -> str:
        """Return the object's ID as 56 hexadecimal digits."""
        return self.binary().hex()

    @has_ray_variant
    def task_id(self) -> str:
        """Return the ID of the task that creates the object, as 48 hexadecimal digits."""
        return self.binary()[:24].hex()

    @has_ray_variant
    def job_id(self) -> str:
        """Return the ID of the process that owns the object, as 32 hexadecimal digits.

        The owner is the driver or worker that submitted the task or called `put`.
        """
        return self.binary()[:16].hex()

    def future(self) -> "Future[T]":
        """Return a `concurrent.futures.Future` for the value.

        Cancelling the future does not cancel the task. The future's callbacks run in a separate thread.
        """
        return self._session.futures.of(self)

    def as_future(self) -> "asyncio.Future[T]":
        """Return an `asyncio.Future` for the value, in the current event loop.

        Cancelling the future does not cancel the task.
        """
        import asyncio

        return asyncio.wrap_future(self.future())

    def __await__(self) -> Generator[Any, None, T]:
        """Wait for the value in an asyncio event loop."""
        import asyncio

        try:
            future: Any = self._session.future_here(self) or asyncio.wrap_future(self.future())
            value: T = yield from future.__await__()
            return value
        except asyncio.CancelledError:
            self._session.abandon(self._entry)
            raise
        except USER_FACING_ERRORS as error:
            shorten(error)
            raise

    def __hash__(self) -> int:
        return hash(self.binary())

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ObjectRef):
            return NotImplemented
        return self._entry is other._entry or self.binary() == other.binary()

    def __copy__(self) -> "ObjectRef[T]":
        return self

    def __deepcopy__(self, memo: Any) -> "ObjectRef[T]":
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _borrow, (self._session.values.note(self),)

    # Keeps `find_unpicklable`, which inspects an object's state, from searching the whole session.
    __getstate__ = __reduce__

    if TYPE_CHECKING:
        # Calling a generator task returns an ObjectRefGenerator, but type checkers infer ObjectRef[Iterator]. These
        # stubs make type checkers accept iteration over that type.
        def __iter__[Item](self: "ObjectRef[Iterator[Item]]") -> "Iterator[ObjectRef[Item]]": ...
        def __next__[Item](self: "ObjectRef[Iterator[Item]]") -> "ObjectRef[Item]": ...
        def __aiter__[Item](self: "ObjectRef[Iterator[Item]]") -> "AsyncIterator[ObjectRef[Item]]": ...

    def __repr__(self) -> str:
        return f"ObjectRef({self.hex()})"

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        """Show the ref's task and state in a notebook, even when the ref is inside a list."""
        del cycle
        printer.text(f"<ObjectRef: {self._session.describe(self._entry)}>")


def _borrow(oid: bytes) -> "ObjectRef[Any]":
    """Rebuild a ref that was pickled inside a value."""
    current = active.require()
    ref: ObjectRef[Any] = current.values.borrow_as(ObjectRef, oid)
    if current.values.reading.refs is not None:
        current.values.reading.refs.append(ref)
    return ref


class ObjectRefGenerator:
    """The results of a generator task. Each `next` waits for the next yielded value and returns its ObjectRef.

    Both `for` and `async for` are supported. A value can be read as soon as it is yielded, before the task finishes. If
    the task raises an exception, `get` raises it for the next ref, and the stream ends.

    When this object is deleted, unconsumed values are freed. The task runs to its end, unless it has
    backpressure: then GeneratorExit is raised at its next `yield`. An ObjectRefGenerator is not thread-safe, and
    pickling it raises TypeError.

    Example:
        >>> @zmesh.remote
        ... def count(n):
        ...     yield from range(n)
        >>> [zmesh.get(ref) for ref in count.remote(3)]
        [0, 1, 2]
    """

    __class_getitem__: Any = classmethod(GenericAlias)  # Ray programs subscript this class in annotations

    __module__ = "zmesh"

    def __init__(self, task: "Task", session: "SessionInterface") -> None:
        self._taken = 0
        self._classes = ANY_CLASS
        self._session = session
        self._task = task

    def __iter__(self) -> Iterator[ObjectRef[Any]]:
        return self

    @shortened
    def __next__(self) -> ObjectRef[Any]:
        """Wait for the next value and return its ref."""
        entry = self._session.streams.next_item(self._task, self._taken, None)
        if entry is None:
            raise StopIteration
        return self._take(entry)

    def __aiter__(self) -> AsyncIterator[ObjectRef[Any]]:
        return self

    async def __anext__(self) -> ObjectRef[Any]:
        """Wait for the next value in an asyncio event loop and return its ref."""
        import asyncio

        entry = await asyncio.wrap_future(self._session.streams.item_future(self._task, self._taken))
        if entry is None:
            raise StopAsyncIteration
        return self._take(entry)

    def _take(self, entry: "Entry") -> ObjectRef[Any]:
        self._taken += 1
        ref: ObjectRef[Any] = ObjectRef(entry, self._session)
        ref._classes = self._classes
        return ref

    def is_finished(self) -> bool:
        """Return whether the task has finished and all its values have been consumed."""
        return self._session.streams.ended(self._task, self._taken)

    def completed(self) -> Any:
        """Return `is_finished()` or, with `init(ray_semantics=True)`, a ref that becomes ready when the task ends."""
        if self._session.has_ray_semantics():
            return self._session.streams.completion(self._task)
        return self.is_finished()

    def next_ready(self) -> bool:
        """Return whether `next` would return, or raise StopIteration, without blocking.

        `zmesh.wait` then counts the generator as ready.
        """
        return bool(self._task.status) or self._taken < len(self._task.outputs or ())

    def __del__(self) -> None:
        if "_task" in self.__dict__:  # the attribute is missing if Ctrl-C interrupted __init__
            self._session.streams.abandon(self._task, self._taken)

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError("an ObjectRefGenerator cannot be pickled: pass the refs it yields")

    __getstate__ = __reduce__

    def __repr__(self) -> str:
        return f"ObjectRefGenerator(taken={self._taken})"


def handles_of(task: "Task", session: "SessionInterface") -> Any:
    """Return what `.remote()` returns for a task: a ref, a list of refs, a generator of refs, or None."""
    returns = task.spec.num_returns
    if returns == 1:
        return ObjectRef(task, session)
    if returns == STREAMING:
        return ObjectRefGenerator(task, session)
    return [ObjectRef(output, session) for output in task.outputs or ()] if returns else None
