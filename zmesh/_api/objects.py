"""The functions that operate on object references: `get`, `put`, `wait`, `cancel` and `explain`. Thread-safe."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, overload

from zmesh._api.connection import auto_init
from zmesh._base.tracebacks import USER_FACING_ERRORS, shorten, shortened
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._options.limits import check_seconds
from zmesh._runtime.session.object_ref import ObjectRef, ObjectRefGenerator
from zmesh.exceptions import ArgumentError, ConfigError

if TYPE_CHECKING:
    from zmesh._core.records import Entry


def as_ref_list(refs: Any, what: str) -> list[Any]:
    """Return an iterable of refs as a list. `what` names the calling function in errors."""
    if isinstance(refs, ObjectRef | ObjectRefGenerator) or not isinstance(refs, Iterable):
        raise ArgumentError(f"{what} takes a list of ObjectRefs; got {type(refs).__name__}")
    return list(refs)


def entries_of(refs: Iterable[Any], what: str) -> list[Any]:
    """Return the session's entry for each ref. `what` names the calling function in errors."""
    entries = []
    for ref in refs:
        if not isinstance(ref, ObjectRef):
            raise ArgumentError(f"{what} takes ObjectRefs; got {_describe_non_ref(ref)}")
        entries.append(ref._entry)
    return entries


def _describe_non_ref(value: Any) -> str:
    """Return the type of a value that was passed instead of a ref, with advice where there is any."""
    kind = type(value).__name__
    if isinstance(value, ObjectRefGenerator):
        return f"{kind}. Iterate over it and pass the ObjectRefs that it yields"
    if kind == "ActorHandle":
        return f"{kind}. Call one of its methods with .remote() and pass the result"
    if kind in ("ActorMethod", "RemoteFunction", "ActorClass"):
        return f"{kind}. Call it with .remote() and pass the result"
    if kind == "method":
        return f"{kind}. Call it and pass the result"
    if isinstance(value, Mapping):
        return f"{kind}. Pass its values(), which must be ObjectRefs"
    return f"{kind}. Pass all ObjectRefs in one flat list" if isinstance(value, list | tuple | set) else kind


@overload
def get[T](refs: "ObjectRef[T]", timeout: float | None = None, *, writable: bool = True) -> T: ...
@overload
def get[T](refs: "Iterable[ObjectRef[T]]", timeout: float | None = None, *, writable: bool = True) -> list[T]: ...
def get(refs: Any = None, timeout: float | None = None, *, writable: bool = True, object_refs: Any = None) -> Any:
    """Wait for an ObjectRef and return its value, or for an iterable of refs and return a list of their values.

    Data on another host is copied to this one. Data that was lost with a host is recomputed if possible by running its
    task again, which counts as a retry.

    The caller may modify the returned values: no other process or later `get` sees the change. Large arrays are mapped
    copy-on-write from shared memory, so only the pages that are written to are copied.

    Pressing Ctrl-C while the program waits in `get`, `wait` or `as_completed`, or for the next value of a generator,
    cancels all unfinished tasks of the program and then raises KeyboardInterrupt.

    Args:
        refs: An ObjectRef, or an iterable of ObjectRefs.
        timeout: Maximum number of seconds to wait. 0 does not wait; None waits indefinitely.
        writable: If False, contiguous arrays in the values are read-only.
        object_refs: Ray's name for `refs`.

    Raises:
        GetTimeoutError: Not all values were ready in time. The tasks keep running: call `get` again, or `zmesh.cancel`.
        ArgumentError: `refs` contains something other than an ObjectRef.
        ConfigError: `timeout` is invalid.
        TaskError: A task raised an exception. The error is also an instance of that exception's class. If several tasks
            failed, the earliest failure is raised.
        MeshError: A worker, a node or an object was lost. See `zmesh.exceptions`.

    Example:
        >>> zmesh.get([zmesh.put(1), zmesh.put(2)])
        [1, 2]
    """
    try:
        check_seconds(timeout)
        is_single = isinstance(refs, ObjectRef)
        if is_single:
            session, entries = refs._session, [refs._entry]
        else:
            if isinstance(refs, ObjectRef | ObjectRefGenerator | Mapping) or not isinstance(refs, Iterable):
                if refs is None and object_refs is not None:
                    return get(object_refs, timeout, writable=writable)
                if isinstance(refs, ObjectRefGenerator) and refs._session.has_ray_semantics():
                    return refs
                raise ArgumentError(f"get() takes an ObjectRef or a list of ObjectRefs; got {_describe_non_ref(refs)}")
            refs = list(refs)
            entries = entries_of(refs, "get()")
            if not entries:
                return []
            session = refs[0]._session
        values = session.get(entries, timeout, read_only=not writable)
        return values[0] if is_single else values
    except USER_FACING_ERRORS as error:
        shorten(error)
        raise


@shortened
def put[T](value: T, *, replicas: int = 1) -> "ObjectRef[T]":
    """Store a value and return an ObjectRef to it.

    A value of up to 64 KiB stays in this process's memory. A larger one is copied once, into shared memory; if that is
    full and space is being freed, `put` waits.

    Args:
        value: Any picklable value except an ObjectRef.
        replicas: Number of hosts that keep a copy, at least 1. `put` returns once they have it. If one host fails, the
            value is read from another. If fewer hosts exist or have space, fewer copies are kept and a warning is
            logged.

    Raises:
        ConfigError: `replicas` is not a positive integer.
        SerializationError: The value cannot be pickled. The message names the attribute responsible.
        StoreFullError: The value does not fit in the object store. It is a SpillError if the disk is full too.
        ArgumentError: The value is itself an ObjectRef.

    Example:
        >>> ref = zmesh.put({"rate": 0.1})
        >>> zmesh.get(ref)
        {'rate': 0.1}
    """
    replicas = as_integer("replicas", replicas, 1, INT32_MAX)
    return auto_init().values.put(value, replicas)


@overload
def wait[T](
    refs: "Iterable[ObjectRef[T]]", *, num_returns: int = 1, timeout: float | None = None, fetch_local: bool = True
) -> "tuple[list[ObjectRef[T]], list[ObjectRef[T]]]": ...
@overload
def wait(
    refs: Iterable[Any], *, num_returns: int = 1, timeout: float | None = None, fetch_local: bool = True
) -> tuple[list[Any], list[Any]]: ...
@shortened
def wait(
    refs: Any = None,
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
    ray_waitables: Any = None,
) -> tuple[list[Any], list[Any]]:
    """Wait until `num_returns` of the refs have a value or an error, or until the timeout expires.

    The loop `ready, refs = zmesh.wait(refs)` is fast with any number of refs, even if refs are appended to the list
    between calls. If a different list is passed, or the list was changed in another way, every ref is checked again.

    Args:
        refs: A list of unique ObjectRefs. It may also contain ObjectRefGenerators, which are ready when `next` would
            not block.
        num_returns: Number of refs to wait for, between 1 and the number of refs.
        timeout: Maximum number of seconds to wait. 0 does not wait; None waits indefinitely.
        fetch_local: Ignored; `get` fetches objects from other hosts.
        ray_waitables: Ray's name for `refs`.

    Returns:
        A tuple `(ready, rest)` of lists, both in the order given. `ready` has at most `num_returns` refs.

    Raises:
        ConfigError: A ref appears twice, or `num_returns` is out of range.
        ArgumentError: `refs` contains something other than a ref.

    Example:
        >>> ready, rest = zmesh.wait([zmesh.put(1)])
        >>> len(ready), len(rest)
        (1, 0)
    """
    del fetch_local  # every object of a host is local
    check_seconds(timeout)
    wait_loop = getattr(refs, "zmesh_wait_loop", None)  # set on lists that `wait` returned
    if wait_loop is not None:
        result: tuple[list[Any], list[Any]] | None = wait_loop.wait(refs, num_returns, timeout)
        if result is not None:
            return result
    refs = ray_waitables if refs is None else refs
    original, refs = refs, as_ref_list(refs, "wait()")
    if any(isinstance(ref, ObjectRefGenerator) for ref in refs):
        return _wait_with_streams(refs, num_returns, timeout)
    entries = entries_of(refs, "wait()")
    _check_wait(entries, num_returns)
    if not refs:
        return [], []
    refs[0]._session.wait(entries, num_returns, timeout)
    ready: list[Any] = []
    rest: list[Any] = []
    for ref in refs:
        (ready if ref._entry.status and len(ready) < num_returns else rest).append(ref)
    return ready, refs[0]._session.rest(original, rest)


def _check_wait(entries: list[Any], num_returns: int) -> None:
    if len({id(entry) for entry in entries}) != len(entries):
        raise ConfigError("wait() takes a list of unique ObjectRefs; remove the duplicates")
    if type(num_returns) is not int or not 0 < num_returns <= max(1, len(entries)):
        raise ConfigError(
            f"num_returns must be an integer between 1 and the number of refs ({len(entries)}); got {num_returns!r}"
        )


def _wait_with_streams(refs: list[Any], num_returns: int, timeout: float | None) -> tuple[list[Any], list[Any]]:
    awaited: list[tuple[Entry, int | None]] = [
        (ref._task, ref._taken) if isinstance(ref, ObjectRefGenerator) else (entries_of([ref], "wait()")[0], None)
        for ref in refs
    ]
    _check_wait([entry for entry, _ in awaited], num_returns)
    refs[0]._session.streams.wait(awaited, num_returns, timeout)
    ready: list[Any] = []
    rest: list[Any] = []
    for ref in refs:
        is_ready = ref.next_ready() if isinstance(ref, ObjectRefGenerator) else ref._entry.status
        (ready if is_ready and len(ready) < num_returns else rest).append(ref)
    return ready, rest


@shortened
def cancel(ref: "ObjectRef[Any] | ObjectRefGenerator", *, force: bool = False, recursive: bool = True) -> None:
    """Cancel a task or an actor call, whichever process submitted it. Does not block.

    `get` then raises TaskCancelledError. A task that has already finished keeps its result.

    A queued task is dropped. In a running task KeyboardInterrupt is raised; if the task is importing a module, the
    interrupt is delayed by up to 10 s for the import to finish.

    A queued actor call is dropped. A running one is interrupted only if its method is `async`; other methods can poll
    `get_runtime_context().is_canceled()` and return early.

    Args:
        ref: The ObjectRef or ObjectRefGenerator that `.remote()` returned, in this process or in another.
        force: Also kill the worker, for code that ignores KeyboardInterrupt. Ignored for actor calls that another
            process submitted.
        recursive: Also cancel the tasks that the task submitted.

    Raises:
        ConfigError: `force` was set for an actor call that this process submitted. Use `zmesh.kill` to stop the actor.
        ArgumentError: `ref` is not a ref.

    Example:
        >>> ref = zmesh.remote(sum).remote(range(10))
        >>> zmesh.cancel(ref)
    """
    if isinstance(ref, ObjectRefGenerator):
        entry: Entry = ref._task
    elif isinstance(ref, ObjectRef):
        entry = ref._entry
    else:
        raise ArgumentError(f"cancel() takes an ObjectRef or an ObjectRefGenerator; got {type(ref).__name__}")
    if force and ref._session.actors.is_call(entry):
        raise ConfigError(
            "force=True is not supported for actor calls, because it would kill the actor; use zmesh.kill(actor)"
        )
    ref._session.cancel(entry, force=force, recursive=recursive)


@shortened
def explain(ref: "ObjectRef[Any]") -> str:
    """Return a one-line explanation of what an ObjectRef is waiting for.

    It says, for example, which tasks or actors hold the CPUs, what the ref's actor is running, or which actors are
    waiting for each other. Other processes are queried if necessary, for up to 1 s. The text is meant for people and
    may change.

    If the program waits more than 5 s for something that has not started, the `zmesh.connect` logger prints the same
    line on stderr, once per cause.

    Example:
        >>> zmesh.explain(zmesh.put(1))
        'it is ready: get() returns its value'
    """
    if not isinstance(ref, ObjectRef):
        raise ArgumentError(f"explain() takes an ObjectRef; got {type(ref).__name__}")
    return ref._session.waits_for(ref._entry)
