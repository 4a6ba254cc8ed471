"""The public functions for a session and its objects: init, shutdown, put, get, wait, cancel. Any thread."""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from zmesh._tracebacks import (
    SHOWN,
    call_site,
    is_called_by_a_module,
    keep_prompt_quiet,
    program_ends,
    shorten,
    shortened,
    still_interrupted,
)
from zmesh.exceptions import ArgumentError, ConfigError, GetTimeoutError, LocalProtocolError, NotRunningError
from zmesh.object_ref import ObjectRef, ObjectRefGenerator
from zmesh.options import init as init_settings
from zmesh.options.limits import check_seconds, check_whole

if TYPE_CHECKING:
    from zmesh.core.records import Entry
    from zmesh.runtime.session.session import Session

T = TypeVar("T")

_lock = threading.Lock()
_session: "Session | None" = None
_pid = 0
_begun: tuple[str, dict[str, Any]] = ("", {})  # (file:line that called `init`, the settings it was given)
_kept = False  # `init` and `shutdown` change nothing: see `keep`


class Context:
    """What `init` returns. As a context manager it calls `shutdown` at the end, if that `init` connected the program.

    Attributes:
        address_info: facts of the connection, such as "node" and "pid"; `context["node"]` reads one of them.
    """

    def __init__(self, info: dict[str, Any], *, connected: bool) -> None:
        self.address_info = info
        self._connected = connected

    def __enter__(self) -> "Context":
        return self

    def __exit__(self, *exc: object) -> None:
        if self._connected:
            shutdown()

    def __getitem__(self, key: str) -> Any:
        return self.address_info[key]

    def __repr__(self) -> str:
        return f"zmesh.Context({self.address_info})"


@shortened
def init(
    address: str | None = None,
    *,
    num_cpus: float | None = None,
    num_gpus: int | None = None,
    resources: Mapping[str, float] | None = None,
    memory: int | None = None,
    object_store_memory: int | None = None,
    ignore_reinit_error: bool = False,
    log_to_driver: bool = True,
    local: bool = False,
    key_file: str | os.PathLike[str] | None = None,
    spill_directory: str | os.PathLike[str] | None = None,
    spill_bytes_max: int | None = None,
    spill_compression: str = "none",
    namespace: str | None = None,
    runtime_env: Mapping[str, Any] | None = None,
    labels: Mapping[str, str] | None = None,
    logging_level: int | str | None = None,
    preload: Sequence[str] = (),
    memo: str | os.PathLike[str] | None = None,
    **others: Any,
) -> Context:
    """Connect this program to a mesh, and wait until its node answers. Other functions do it if the program did not.

    A forked child joins the node of its parent, with the parent's namespace and runtime environment, unless it asks for
    another address or other settings of the node, or calls `shutdown` first.

    Args:
        address: None: the node that ZMESH_NODE names, else the one that `zmesh up` started, else a new *private node*,
            which ends with this program. "auto": the same, but an error instead of a private node. "local": a new
            private node. "HOST:PORT": a new private node that joins a mesh elsewhere through this member. Any other
            text: the node of that name on this host. The settings that say "private node" are ignored on nodes that
            run already.
        num_cpus, num_gpus: what tasks may book on a private node; by default all that this process may use.
        resources, labels: {name: amount} and {label: value} of a private node.
        memory: bytes that tasks may book on a private node; by default the physical memory.
        object_store_memory: bytes of shared memory of a private node; by default 30 % of the physical memory.
        ignore_reinit_error: do nothing if zmesh runs in this process already, whatever its settings.
        log_to_driver: print here what tasks print.
        local: run each task in this process, inside `.remote()`, so that breakpoints and profilers work.
        key_file: path of the keyring for "HOST:PORT"; by default the one that `zmesh key path` prints.
        spill_directory, spill_bytes_max, spill_compression: where a private node writes objects when its shared memory
            is full; how many bytes, by default until 5 % of the disk are left; "none" or "lz4".
        namespace: where this program looks for names of actors; by default "default", which programs share.
        runtime_env: variables, files and packages that all tasks find; see docs/runtime-env.md.
        logging_level: level of the logger named zmesh in this process.
        preload: modules to import once on each host, before tasks need them.
        memo: the folder or URL of results that are kept, for functions with `memo=True`.
        others: settings of Ray that zmesh does not have; accepted only with values that ask for nothing.

    Raises:
        LocalProtocolError: zmesh runs in this process already, with other settings; call `shutdown` first.
        NotRunningError: there is no such node, or it does not answer.
        ConfigError: a setting is invalid; the text says what is valid.

    Example:
        >>> with zmesh.init(num_cpus=2):
        ...     zmesh.get(zmesh.put("value"))
        'value'
    """
    given = init_settings.given(locals())
    init_settings.check_others(others)
    with _lock:
        if not is_initialized() or (_session is not None and _session.lost):
            _begin(given, logging_level, ignore_reinit_error)
            return Context(_information(), connected=True)
        imported = not _alive() and is_called_by_a_module()  # a module that starts zmesh, and that a task needs
        if not (ignore_reinit_error or _kept or imported):
            init_settings.check_again(given, *(_begun if _alive() else ("", {})))
        return Context(_information(), connected=False)


def _begin(given: dict[str, Any], logging_level: int | str | None, ignore_reinit_error: bool) -> None:
    """Start the session, with the arguments of `init` that differ from their defaults. Under the lock."""
    global _session, _pid, _begun
    if _session is not None and _alive() and _session.lost:  # its node has died: there is nothing to keep
        _session.shutdown()
        _session = None
    init_settings.set_logging_level(logging_level)
    parent, parent_node = getattr(_sessions(), "inherited", None), None
    if parent is not None and (ignore_reinit_error or not init_settings.asks_for_other_node(given, _begun[1])):
        inherited = {"namespace": parent.actors.namespace, "runtime_env": parent.environments.here}
        given = _begun[1] | {name: value for name, value in inherited.items() if value} | given
        parent_node = parent.information.get("run_dir")
    environment = _environment(given["runtime_env"]) if "runtime_env" in given else None
    init_settings.set_memo(given.get("memo"))
    session = _connect(given, init_settings.of_node(given), parent_node)
    if environment:
        try:
            session.environments.enter(environment)
        except BaseException:
            session.shutdown()
            raise
    _session, _pid, _begun = session, os.getpid(), (call_site(), given)


def _environment(runtime_env: Any) -> dict[str, Any]:
    from zmesh.options import environments

    return environments.check(runtime_env)


def _connect(given: dict[str, Any], settings: dict[str, Any], parent_node: str | None) -> "Session":
    """Connect to a node, or to a new one with these settings."""
    keep_prompt_quiet()
    address, namespace = given.get("address"), given.get("namespace")
    key_file, settings["spill_directory"] = map(
        init_settings.text_of, (given.get("key_file"), settings["spill_directory"])
    )
    texts = {"key_file": key_file, "spill_directory": settings["spill_directory"]}
    init_settings.check_texts(address=address, namespace=namespace, **texts)
    if given.get("local"):
        from zmesh.local.session import LocalSession

        return LocalSession(namespace, settings["num_cpus"] or os.cpu_count() or 1)
    from zmesh.runtime.connect import connect

    name = address if address not in (None, "auto") else os.environ.get("ZMESH_NODE") or address
    log_to_driver = given.get("log_to_driver", True)
    return connect.connect(
        name, settings, key_file=key_file, log_to_driver=log_to_driver, namespace=namespace, parent_node=parent_node
    )


def _information() -> dict[str, Any]:
    return dict(require_running().information)


def started_at() -> str:
    """Return file:line of the user's code that started zmesh in this process; "" in a task."""
    return _begun[0] if _alive() else ""


def _alive() -> bool:
    return _session is not None and _pid == os.getpid()


def auto_init() -> "Session":
    """Return the session of this process, started with the defaults if there is none."""
    session = _session
    if session is not None and _pid == os.getpid():
        return session
    if session is None:
        inside = _of_worker()
        if inside is not None:
            return inside
    with contextlib.suppress(LocalProtocolError):  # another thread was faster
        init()
    assert _session is not None
    return _session


def _of_worker() -> "Session | None":
    """Return the session of a worker process: it is connected without a call of `init`."""
    # It lacks the function while another thread imports it. That is no worker then.
    get_current = getattr(_sessions(), "get_current", None)
    return get_current() if get_current is not None else None


def _sessions() -> Any:
    """Return the module that knows the session of this process; None if it is not imported, so there is no session."""
    return sys.modules.get("zmesh.runtime.session.session")


def shutdown(*, wait_for_processes: bool = True) -> None:
    """Disconnect from the mesh, and end the actors, tasks and private node of this program.

    Refs made before are invalid afterwards. A second call does nothing. Waits for the end: actors finish the calls
    they have, for 5 s at most. It is called when the program exits.

    Args:
        wait_for_processes: ignored; `shutdown` always waits.

    Example:
        >>> zmesh.shutdown()
    """
    del wait_for_processes
    global _session
    if _kept:
        return
    with _lock:
        session, _session = _session, None
        if getattr(_sessions(), "inherited", None) is not None:  # a forked child that wants nothing of its parent
            _sessions().set_current(None)
        if session is not None and _pid == os.getpid():
            session.shutdown()


@contextlib.contextmanager
def keep() -> Iterator[None]:
    """Let `init` and `shutdown` do nothing inside this block: the program that a test calls may call them."""
    global _kept
    _kept = True
    try:
        yield
    finally:
        _kept = False


@atexit.register
def _end() -> None:
    program_ends()
    hurried = False
    try:
        shutdown()
    except KeyboardInterrupt:  # Ctrl-C during `shutdown`: it went on without waiting
        hurried = True
    still_interrupted(hurried)


def is_initialized() -> bool:
    """Return whether this process is connected to a mesh. True in every task.

    Example:
        >>> ref = zmesh.put(1)  # connects
        >>> zmesh.is_initialized()
        True
    """
    return _alive() or _of_worker() is not None


def _listed(refs: Any, what: str) -> list[Any]:
    if isinstance(refs, ObjectRef | ObjectRefGenerator) or not isinstance(refs, Iterable):
        raise ArgumentError(f"{what} takes a list of ObjectRefs, not {type(refs).__name__}")
    return list(refs)


def _entries(refs: Iterable[Any], what: str) -> list[Any]:
    entries = []
    for ref in refs:
        if not isinstance(ref, ObjectRef):
            raise ArgumentError(f"{what} takes ObjectRefs, not {_described(ref)}")
        entries.append(ref._entry)
    return entries


def _described(value: Any) -> str:
    """Name the type that was given instead of a ref, and say what to do."""
    kind = type(value).__name__
    if isinstance(value, ObjectRefGenerator):
        return f"{kind}: iterate over it, and get what it yields"
    if kind == "ActorHandle":
        return f"{kind}: call one of its methods by .remote(), and get what that returns"
    if kind in ("ActorMethod", "RemoteFunction", "ActorClass"):
        return f"{kind}: call it by .remote(), and get what that returns"
    if kind == "method":
        return f"{kind}: call it, and get what that returns"
    if isinstance(value, Mapping):
        return f"{kind}: get its values(), which must be refs"
    return f"{kind}: all refs must be in one list" if isinstance(value, list | tuple | set) else kind


@overload
def get(refs: "ObjectRef[T]", timeout: float | None = None, *, writable: bool = True) -> T: ...
@overload
def get(refs: "Iterable[ObjectRef[T]]", timeout: float | None = None, *, writable: bool = True) -> list[T]: ...
def get(refs: Any, timeout: float | None = None, *, writable: bool = True) -> Any:
    """Wait for the value of a ref and return it, or for a list of refs the list of their values.

    The caller may change what it gets: no other process or later `get` sees the change. Large arrays lie in shared
    memory and are not copied; only the pages that are written become private.

    Ctrl-C during `get` cancels every unfinished task of this program.

    Args:
        refs: an ObjectRef, or an iterable of them.
        timeout: seconds to wait, from 0 (do not wait) on; None: without limit.
        writable: if False, the contiguous arrays in the values are read-only.

    Raises:
        GetTimeoutError: not all values were ready in time. The tasks go on: call `get` again, or `zmesh.cancel`.
        ArgumentError: `refs` holds something that is not an ObjectRef.
        TaskError: a task raised an exception. The error is also an instance of the class of that exception. Of
            several errors the one that happened first is raised.
        MeshError: a worker, a node or an object was lost; see zmesh.exceptions.

    Example:
        >>> zmesh.get([zmesh.put(1), zmesh.put(2)])
        [1, 2]
    """
    try:
        check_seconds(timeout)
        one = isinstance(refs, ObjectRef)
        if one:
            session, entries = refs._session, [refs._entry]
        else:
            if isinstance(refs, ObjectRef | ObjectRefGenerator | Mapping) or not isinstance(refs, Iterable):
                raise ArgumentError(f"get() takes an ObjectRef or a list of them, not {_described(refs)}")
            refs = list(refs)
            entries = _entries(refs, "get()")
            if not entries:
                return []
            session = refs[0]._session
        values = session.get(entries, timeout, read_only=not writable)
        return values[0] if one else values
    except SHOWN as error:
        shorten(error)
        raise


@shortened
def put(value: T, *, replicas: int = 1) -> "ObjectRef[T]":
    """Store a value and return its ref.

    A value above 64 KiB is copied once, into shared memory. Waits if shared memory is full and being freed.

    Args:
        value: anything that can be pickled, except an ObjectRef.
        replicas: number of hosts that keep a copy, from 1 on. If a host dies, the value is read from another. If the
            mesh has fewer hosts, all of them keep one, and a warning is logged.

    Raises:
        ConfigError: `replicas` is less than 1.
        SerializationError: the value cannot be pickled; the text names the attribute that prevents it.
        StoreFullError: the value does not fit; the text has the numbers.
        ArgumentError: the value is itself an ObjectRef.

    Example:
        >>> ref = zmesh.put({"rate": 0.1})
        >>> zmesh.get(ref)
        {'rate': 0.1}
    """
    check_whole("replicas", replicas)
    return auto_init().values.put(value, replicas)


@overload
def wait(
    refs: "Iterable[ObjectRef[T]]", *, num_returns: int = 1, timeout: float | None = None, fetch_local: bool = True
) -> "tuple[list[ObjectRef[T]], list[ObjectRef[T]]]": ...
@overload
def wait(
    refs: Iterable[Any], *, num_returns: int = 1, timeout: float | None = None, fetch_local: bool = True
) -> tuple[list[Any], list[Any]]: ...
@shortened
def wait(
    refs: Iterable[Any], *, num_returns: int = 1, timeout: float | None = None, fetch_local: bool = True
) -> tuple[list[Any], list[Any]]:
    """Wait until `num_returns` of the refs have a value or an error, or until the timeout.

    Args:
        refs: a list of ObjectRefs without duplicates. It may hold ObjectRefGenerators, which are ready when `next`
            would not wait.
        num_returns: from 1 to the number of refs.
        timeout: seconds to wait, from 0 (do not wait) on; None: without limit.
        fetch_local: ignored; `get` copies what lies on another host.

    Returns:
        (ready, rest), both in the order given; `ready` has at most `num_returns` refs. Passing `rest` to the next
        `wait`, also with refs appended, costs only what is new.

    Raises:
        ConfigError: a ref is given twice, or `num_returns` is out of range.
        ArgumentError: `refs` holds something that is not a ref.

    Example:
        >>> ready, rest = zmesh.wait([zmesh.put(1)])
        >>> len(ready), len(rest)
        (1, 0)
    """
    del fetch_local  # every object of a host is local
    check_seconds(timeout)
    again = getattr(refs, "zmesh_wait_loop", None)  # of a list that a wait returned
    if again is not None:
        found: tuple[list[Any], list[Any]] | None = again.wait(refs, num_returns, timeout)
        if found is not None:
            return found
    given, refs = refs, _listed(refs, "wait()")
    if any(isinstance(ref, ObjectRefGenerator) for ref in refs):
        return _wait_with_streams(refs, num_returns, timeout)
    entries = _entries(refs, "wait()")
    _check_wait(entries, num_returns)
    if not refs:
        return [], []
    refs[0]._session.wait(entries, num_returns, timeout)
    ready: list[Any] = []
    rest: list[Any] = []
    for ref in refs:
        (ready if ref._entry.status and len(ready) < num_returns else rest).append(ref)
    return ready, refs[0]._session.rest(given, rest)


def _check_wait(entries: list[Any], num_returns: int) -> None:
    if len({id(entry) for entry in entries}) != len(entries):
        raise ConfigError("wait() needs refs that differ")
    if type(num_returns) is not int or not 0 < num_returns <= max(1, len(entries)):
        raise ConfigError(f"num_returns must be from 1 to the number of refs ({len(entries)}), not {num_returns!r}")


def _wait_with_streams(refs: list[Any], num_returns: int, timeout: float | None) -> tuple[list[Any], list[Any]]:
    awaited = [
        (ref._task, ref._taken) if isinstance(ref, ObjectRefGenerator) else (_entries([ref], "wait()")[0], -1)
        for ref in refs
    ]
    _check_wait([entry for entry, _ in awaited], num_returns)
    refs[0]._session.streams.wait(awaited, num_returns, timeout)
    ready: list[Any] = []
    rest: list[Any] = []
    for ref in refs:
        there = ref.next_ready() if isinstance(ref, ObjectRefGenerator) else ref._entry.status
        (ready if there and len(ready) < num_returns else rest).append(ref)
    return ready, rest


class Completed(Generic[T]):
    """What `as_completed` returns: an iterator for `for`, or for `async for`."""

    def __init__(self, refs: "Iterable[ObjectRef[T]]", timeout: float | None) -> None:
        self._given: tuple[Any, float | None] = refs, timeout  # until the first `next`
        self._iterator: Iterator[ObjectRef[T]] | None = None

    def __iter__(self) -> "Iterator[ObjectRef[T]]":
        return self

    @shortened
    def __next__(self) -> "ObjectRef[T]":
        if self._iterator is None:
            self._iterator, self._given = _completed(*self._given), ((), None)
        return next(self._iterator)

    def __aiter__(self) -> "AsyncIterator[ObjectRef[T]]":
        given, self._given = self._given, ((), None)
        return _completed_in_loop(*given)


def as_completed(refs: "Iterable[ObjectRef[T]]", timeout: float | None = None) -> "Completed[T]":
    """Yield the refs in the order in which they get their value or error. The cost is linear in their number.

    `for` and `async for` work. Use the iterator in one thread.

    Args:
        refs: a list of ObjectRefs.
        timeout: seconds for all refs together, counted from the first `next`; None: without limit.

    Raises:
        GetTimeoutError: not all refs were ready in time. The tasks go on.

    Example:
        >>> [zmesh.get(ref) for ref in zmesh.as_completed([zmesh.put(1)])]
        [1]
    """
    return Completed(refs, timeout)


async def _completed_in_loop(refs: Any, timeout: float | None) -> "AsyncIterator[ObjectRef[Any]]":
    """Do what `_completed` does in an asyncio event loop. No thread waits meanwhile."""
    import asyncio

    check_seconds(timeout)
    refs = _listed(refs, "as_completed()")
    _entries(refs, "as_completed()")
    loop, ready = asyncio.get_running_loop(), asyncio.Queue[Any]()
    end = None if timeout is None else loop.time() + timeout

    def notice(ref: Any) -> None:
        there = asyncio.wrap_future(ref._session.futures.of(ref, read=False))
        there.add_done_callback(lambda _: ready.put_nowait(ref))

    for one in refs:
        notice(one)
    count = len(refs)
    one = refs = None  # a ref that was taken is not held any longer
    for left in range(count, 0, -1):
        try:
            found = await asyncio.wait_for(ready.get(), None if end is None else end - loop.time())
        except TimeoutError:
            late = f"{left} of {count} refs have no value after {timeout:g} s. Their tasks go on"
            raise GetTimeoutError(late) from None
        yield found
        del found


def _completed(refs: Any, timeout: float | None) -> "Iterator[ObjectRef[Any]]":
    check_seconds(timeout)
    refs = _listed(refs, "as_completed()")
    if not refs:
        return
    by_entry: dict[int, list[Any]] = {}
    for ref, entry in zip(refs, _entries(refs, "as_completed()"), strict=True):
        by_entry.setdefault(id(entry), []).append(ref)
    session = refs[0]._session
    entries = [same[0]._entry for same in by_entry.values()]
    del refs, ref
    for entry in session.completed(entries, timeout):
        yield from by_entry.pop(id(entry))


@shortened
def cancel(ref: "ObjectRef[Any] | ObjectRefGenerator", *, force: bool = False, recursive: bool = True) -> None:
    """Cancel a task: drop it if it is queued, raise KeyboardInterrupt in it if it runs. Does not wait.

    `get` then raises TaskCancelledError. A task that has its result already keeps it. A call of an actor is dropped if
    it is queued; if it runs, only an `async def` method is interrupted.

    Args:
        ref: the ref or generator that `.remote()` returned, in this process or in another.
        force: also kill the worker, for code that ignores KeyboardInterrupt.
        recursive: also cancel the tasks that the task submitted.

    Raises:
        ConfigError: `force` is given for a call of an actor that this process made; `zmesh.kill` ends the whole actor.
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
        raise ArgumentError(f"cancel() takes an ObjectRef or an ObjectRefGenerator, not {type(ref).__name__}")
    if force and ref._session.actors.is_call(entry):
        raise ConfigError("force=True would kill the actor, with all it has to do: zmesh.kill(actor) if you mean that")
    ref._session.cancel(entry, force=force, recursive=recursive)


@shortened
def explain(ref: "ObjectRef[Any]") -> str:
    """Return one line that says what a ref waits for. The text is for people and may change.

    Asks other processes where needed, for 1 s at most.

    Example:
        >>> zmesh.explain(zmesh.put(1))
        'it is ready: get() returns its value'
    """
    if not isinstance(ref, ObjectRef):
        raise ArgumentError(f"explain() takes an ObjectRef, not {type(ref).__name__}")
    return ref._session.waits_for(ref._entry)


def require_running() -> "Session":
    """Return the session of this process, without starting one.

    Raises:
        NotRunningError: zmesh does not run in this process; call `init`.
    """
    session = _session if _alive() else _of_worker()
    if session is None:
        raise NotRunningError("zmesh is not running in this process: call zmesh.init()")
    return session
