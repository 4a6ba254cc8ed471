"""`Manager`: the objects of `multiprocessing.Manager()`, for processes on any host.

The proxies are those of the standard library, with another way to call a method. They name their actor instead of
holding its handle, so they also work in a forked or spawned child, which is a program of its own.
"""

import itertools
import os
import queue
import threading
import weakref
from collections.abc import Callable, Iterator
from multiprocessing import managers as standard
from typing import Any, NamedTuple, Self

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._api.connection import init, is_initialized
from zmesh._base.validation import INT32_MAX
from zmesh.actor import get_actor, kill
from zmesh.remote_function import remote

actor_options: dict[str, Any] = {}  # `zmesh launch` adds some
_lock = threading.Lock()
_numbers = itertools.count()
_handles: dict[tuple[int, str], Any] = {}  # {(this process's ID, an actor's name): its handle}
_unused: list[int] = []  # the managers that have been garbage collected
_own: "weakref.WeakKeyDictionary[Any, Address]" = weakref.WeakKeyDictionary()  # by session


class Address(NamedTuple):
    """Where to find a ManagerActor."""

    name: str
    namespace: str
    run_dir: str  # of its program's node

    def handle(self) -> Any:
        """Return the actor's handle, connecting if necessary."""
        key = os.getpid(), self.name
        if key not in _handles:
            is_spawned = not _handles and not is_initialized()  # a forked child joins its parent's node by itself
            if is_spawned and os.path.isdir(self.run_dir):
                init(os.path.basename(self.run_dir), ignore_reinit_error=True)
            _handles[key] = get_actor(self.name, self.namespace)
        return _handles[key]


def _own_address() -> Address:
    """Return the address of this process's actor, which is started if necessary."""
    from zmesh._parallel.manager_actor import ManagerActor

    session = api.auto_init()
    with _lock:
        if session not in _own:
            address = Address(f"manager-{os.urandom(8).hex()}", session.actors.namespace, internal.node_info().run_dir)
            factory: Any = remote(ManagerActor)
            actor = factory.options(name=address.name, num_cpus=0, max_concurrency=INT32_MAX, **actor_options).remote()
            session.ending.insert(0, lambda: kill(actor))  # after the processes have ended: its calls may wait for ever
            _own[session], _handles[os.getpid(), address.name] = address, actor
        return _own[session]


def _result(ref: Any) -> Any:
    try:
        has_succeeded, value = api.get(ref)
    except KeyboardInterrupt:
        api.cancel(ref)
        raise
    if has_succeeded:
        return value
    raise value


class Proxy:
    """Replaces the connection of a standard proxy. Its attributes begin with "_", which a namespace leaves alone."""

    _has_owner = False  # whether the object remembers which thread has acquired it

    def __init__(self, address: Address, key: tuple[int, int], manager: object = None) -> None:
        self._address, self._key, self._manager = address, key, manager

    def _callmethod(self, method: str, args: tuple[Any, ...] = (), kwds: dict[str, Any] | None = None) -> Any:
        actor = self._address.handle()
        caller = (internal.node_info().id, os.getpid(), threading.get_ident()) if self._has_owner else None
        return _result(actor.call.remote(self._key, caller, method, args, kwds or {}))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._address, self._key)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} object at {id(self):#x}>"


_bases: Any = standard  # its proxies are private, or have no types
_QUEUE_METHODS = ("put", "get", "put_nowait", "get_nowait", "qsize", "empty", "full", "task_done", "join", "shutdown")
_QueueMethods = _bases.MakeProxyType("QueueMethods", _QUEUE_METHODS)


class QueueProxy(Proxy, _QueueMethods):  # type: ignore[misc,valid-type]
    """A `queue.Queue`. It holds pickles, because its host may be unable to load an item."""

    def _callmethod(self, method: str, args: tuple[Any, ...] = (), kwds: dict[str, Any] | None = None) -> Any:
        if method.startswith("put"):
            kwds = dict(kwds or {})
            item, *rest = args or [kwds.pop("item")]
            args = internal.serialize(item, "the item"), *rest
        result = super()._callmethod(method, args, kwds)
        return internal.deserialize(result[0]) if method.startswith("get") else result


class EventProxy(Proxy, _bases.EventProxy):  # type: ignore[misc]
    """A `threading.Event`."""


class LockProxy(Proxy, _bases.AcquirerProxy):  # type: ignore[misc]
    """A lock or semaphore of `threading`."""

    def acquire(self, blocking: bool = True, timeout: float | None = None, *, block: bool = True) -> bool:
        """Acquire it. The locks of `multiprocessing` call the first argument `block`."""
        if not (blocking and block):
            return bool(super().acquire(False))
        return bool(super().acquire(True, timeout if timeout is None else max(timeout, 0)))


class RLockProxy(LockProxy):
    """A `threading.RLock`."""

    _has_owner = True


class ConditionProxy(Proxy, _bases.ConditionProxy):  # type: ignore[misc]
    """A `threading.Condition`."""

    _has_owner = True


class BarrierProxy(Proxy, _bases.BarrierProxy):  # type: ignore[misc]
    """A `threading.Barrier`."""


class ListProxy(Proxy, _bases.ListProxy):  # type: ignore[misc]
    """A list."""


class DictProxy(Proxy, _bases.DictProxy):  # type: ignore[misc]
    """A dict."""

    def __iter__(self) -> Iterator[Any]:
        yield from self.keys()


class SetProxy(Proxy, _bases.SetProxy):  # type: ignore[misc]
    """A set."""


class ValueProxy(Proxy, _bases.ValueProxy):  # type: ignore[misc]
    """An object with the attribute `value`."""


class ArrayProxy(Proxy, _bases.ArrayProxy):  # type: ignore[misc]
    """An `array.array`."""


class NamespaceProxy(Proxy, _bases.NamespaceProxy):  # type: ignore[misc]
    """An object with any attributes."""


def _creator(factory: Callable[..., Any], proxy: type[Proxy]) -> Callable[..., Any]:
    def create(self: "Manager", /, *args: Any, **kwargs: Any) -> Any:
        return self._create(factory, proxy, args, kwargs)

    create.__doc__ = f"Create the object in the manager, and return its proxy. {proxy.__doc__}"
    return create


class Manager:
    """A replacement for `multiprocessing.Manager()` whose proxies work on all hosts. Thread-safe.

    An actor keeps the objects until the manager is shut down, or until it and the proxies that it has returned are
    deleted.

    Example:
        >>> from zmesh.util.multiprocessing import Manager, Pool
        >>> with Manager() as manager, Pool(2) as pool:
        ...     seen = manager.list()
        ...     _ = pool.map(seen.append, [1, 2])
        ...     sorted(seen)
        [1, 2]
    """

    _is_closed = False

    def __init__(self) -> None:
        self._address, self._number = _own_address(), next(_numbers)
        self._release = weakref.finalize(self, _unused.append, self._number)
        self._close_unused()

    def _close_unused(self) -> None:
        if numbers := [_unused.pop() for _ in range(len(_unused))]:
            api.get(self._address.handle().close.remote(numbers))

    def _create(
        self, factory: Callable[..., Any], proxy: type[Proxy], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        if self._is_closed:
            raise AssertionError("the manager has been shut down")  # the class that the standard library raises
        key = _result(self._address.handle().create.remote(self._number, factory, args, kwargs))
        return proxy(self._address, key, self)

    def Condition(self, lock: Any = None) -> Any:
        """Create a `threading.Condition`, with a new lock or one that this process has created."""
        return self._create(threading.Condition, ConditionProxy, () if lock is None else (self._local(lock),), {})

    def _local(self, lock: Any) -> Any:
        """Return the argument that stands for a lock in the actor."""
        from zmesh._parallel.manager_actor import Local

        if getattr(lock, "_address", None) != self._address:
            raise ValueError("the lock must come from zmesh.util.multiprocessing, and be created by the same process")
        return Local(lock._key)

    def shutdown(self) -> None:
        """Delete the objects. Calls that wait for one raise EOFError, and later ones BrokenPipeError."""
        self._is_closed = True
        self._release()
        self._close_unused()

    def join(self, *_: float | None) -> None:
        """Return at once, because a manager has no process of its own."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.shutdown()

    def __reduce__(self) -> tuple[Any, ...]:
        """A function may refer to the manager, and use it in another process, as it can after a fork."""
        return LastingManager, (self._address, self._number)

    Queue = JoinableQueue = _creator(queue.Queue, QueueProxy)
    Event = _creator(threading.Event, EventProxy)
    Lock = _creator(threading.Lock, LockProxy)
    RLock = _creator(threading.RLock, RLockProxy)
    Semaphore = _creator(threading.Semaphore, LockProxy)
    BoundedSemaphore = _creator(threading.BoundedSemaphore, LockProxy)
    Barrier = _creator(threading.Barrier, BarrierProxy)
    Value = _creator(_bases.Value, ValueProxy)
    Array = _creator(_bases.Array, ArrayProxy)
    Namespace = _creator(_bases.Namespace, NamespaceProxy)
    list = _creator(list, ListProxy)
    dict = _creator(dict, DictProxy)
    set = _creator(set, SetProxy)


class LastingManager(Manager):
    """A manager that this process never shuts down: a new one, or that of another process."""

    def __init__(self, address: Address | None = None, number: int = 0) -> None:
        self._address, self._number = (_own_address(), next(_numbers)) if address is None else (address, number)

    def shutdown(self) -> None:
        """Do nothing."""
