"""The queues, locks and values that `multiprocessing` creates without a manager. They last as long as their process."""

import contextlib
import ctypes
import queue
from collections.abc import Iterator
from multiprocessing import sharedctypes
from typing import Any, NoReturn

from zmesh._parallel.managers import LastingManager, Proxy, QueueProxy
from zmesh._parallel.refusals import NO_MEMORY


class Queue(QueueProxy):
    """A replacement for `multiprocessing.Queue`, `JoinableQueue` and `SimpleQueue` that works on all hosts."""

    _is_closed = False

    def __init__(self, maxsize: int = 0) -> None:
        proxy = LastingManager()._create(queue.Queue, QueueProxy, (maxsize,), {})
        super().__init__(proxy._address, proxy._key)

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, (type(self),), vars(self)

    def _callmethod(self, method: str, args: tuple[Any, ...] = (), kwds: dict[str, Any] | None = None) -> Any:
        if self._is_closed and method.startswith(("put", "get")):
            raise ValueError(f"Queue {self!r} is closed")
        return super()._callmethod(method, args, kwds)

    def put(self, obj: Any, block: bool = True, timeout: float | None = None) -> None:
        """Add an item, or raise `queue.Full`."""
        self._callmethod("put", (obj, block, timeout and max(timeout, 0)))

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item, or raise `queue.Empty`."""
        return self._callmethod("get", (block, timeout and max(timeout, 0)))

    def close(self) -> None:
        """Refuse further items and requests of this process."""
        self._is_closed = True

    def join_thread(self) -> None:
        """Do nothing: an item has arrived when `put` returns."""

    cancel_join_thread = join_thread


class Shared:
    """A ctypes value or array with a lock. Each access is a call, so this is no memory that NumPy could view."""

    def __init__(self, kind: Any, size: int | None, values: tuple[Any, ...], lock: Any) -> None:
        manager = LastingManager()
        vars(self)["_lock"] = lock = manager.RLock() if lock is True or lock is None else lock
        arguments = kind, size, values, lock is not False and manager._local(lock)
        vars(self)["_proxy"] = manager._create(_Locked, _LockedProxy, arguments, {})

    def get_lock(self) -> Any:
        """Return the lock that protects the object."""
        if self._lock is False:
            raise AttributeError("the object was created with lock=False")
        return self._lock

    def get_obj(self) -> NoReturn:
        """Raise, because hosts share no memory."""
        raise NotImplementedError(NO_MEMORY)

    def __enter__(self) -> Any:
        return self.get_lock().__enter__()

    def __exit__(self, *exc: object) -> None:
        self.get_lock().__exit__(*exc)

    def _access(self, method: str, *args: Any) -> Any:
        result = self._proxy._callmethod("access", (method, *args))
        if isinstance(result, ctypes.Array | ctypes.Structure | ctypes.Union):  # a change to this copy would be lost
            raise NotImplementedError(NO_MEMORY)
        return result

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name in ("acquire", "release"):
            return getattr(self.get_lock(), name)
        return self._access("__getattribute__", name)

    def __setattr__(self, name: str, value: Any) -> None:
        self._access("__setattr__", name, value)


class SharedArray(Shared):
    """An array of ctypes values."""

    def __len__(self) -> int:
        return int(self._access("__len__"))

    def __getitem__(self, index: Any) -> Any:
        return self._access("__getitem__", index)

    def __setitem__(self, index: Any, value: Any) -> None:
        self._access("__setitem__", index, value)

    def __iter__(self) -> Iterator[Any]:
        yield from self[:]


class _Locked:
    """A ctypes object in the actor. An access takes its lock there, so that a caller cannot die with it."""

    def __init__(self, kind: Any, size: int | None, values: tuple[Any, ...], lock: Any) -> None:
        kind = vars(sharedctypes)["typecode_to_type"].get(kind, kind)
        self._object = (kind if size is None else kind * size)(*values)
        self._lock = lock or contextlib.nullcontext()

    def access(self, method: str, *args: Any) -> Any:
        with self._lock:
            return getattr(self._object, method)(*args)


class _LockedProxy(Proxy):
    _has_owner = True
