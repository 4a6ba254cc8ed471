"""The actor that holds the objects of all managers that one process has created."""

import asyncio
import copy
import queue
import threading
from collections import Counter
from collections.abc import Callable, Hashable, MappingView
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from zmesh._base.own_work import own_work
from zmesh._base.validation import INT32_MAX

Key = tuple[int, int]  # of an object: the number of its manager, and its own
_CLOSED = "the manager of this object has been shut down"


class Local:
    """An argument of `create` that stands for another object of the same actor."""

    def __init__(self, key: Key) -> None:
        self.key = key


@own_work
class ManagerActor:
    """Runs each call in a thread, because it may wait. A call returns (True, its result) or (False, its exception)."""

    def __init__(self) -> None:
        self._objects: dict[int, list[Any]] = {}  # by manager
        self._waiting: dict[int, set[asyncio.Future[Any]]] = {}  # likewise
        self._threads = ThreadPoolExecutor(INT32_MAX)
        self._own_threads: dict[Hashable, ThreadPoolExecutor] = {}  # by caller
        self._uses: Counter[Hashable] = Counter()  # the locks that each holds, and its unfinished calls

    async def create(
        self, manager: int, factory: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[bool, Any]:
        """Create an object. The result is its key."""
        objects = self._objects.setdefault(manager, [])
        args = tuple(map(self._resolve, args))
        kwargs = {name: self._resolve(value) for name, value in kwargs.items()}
        has_succeeded, value = await self._run(manager, self._threads, lambda: factory(*args, **kwargs), id)
        if not has_succeeded:
            return False, value
        objects.append(value)
        return True, (manager, len(objects) - 1)

    async def call(
        self, key: Key, caller: Hashable, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[bool, Any]:
        """Call a method of an object. All calls with the same `caller`, unless it is None, run in the same thread."""
        manager, index = key
        if manager not in self._objects:
            return False, BrokenPipeError(_CLOSED)
        target = self._objects[manager][index]
        work, undo = partial(_call, target, method, args, kwargs), partial(_undo, target, method)
        if caller is None:
            return await self._run(manager, self._threads, work, undo)
        if caller not in self._own_threads:
            self._own_threads[caller] = ThreadPoolExecutor(1)
        self._uses[caller] += 1
        has_succeeded, value = await self._run(manager, self._own_threads[caller], work, undo)
        held = has_succeeded * (value is True if method == "acquire" else -(method == "release"))
        self._uses[caller] += held - 1
        if not self._uses[caller]:
            del self._uses[caller]
            self._own_threads.pop(caller).shutdown(wait=False)
        return has_succeeded, value

    async def close(self, managers: list[int]) -> None:
        """Delete the objects of these managers, and fail the calls that wait for them."""
        for manager in managers:
            self._objects.pop(manager, None)
            for future in self._waiting.pop(manager, ()):
                future.cancel()

    def _resolve(self, value: Any) -> Any:
        return self._objects[value.key[0]][value.key[1]] if isinstance(value, Local) else value

    async def _run(
        self, manager: int, threads: ThreadPoolExecutor, work: Callable[[], Any], undo: Callable[[Any], object]
    ) -> tuple[bool, Any]:
        """A thread cannot be interrupted, so if the call is cancelled, `undo` gets its later outcome."""
        future = asyncio.wrap_future(running := threads.submit(_outcome, work))
        waiting = self._waiting.setdefault(manager, set())
        waiting.add(future)
        try:
            return await future
        except asyncio.CancelledError:
            running.add_done_callback(lambda _: running.cancelled() or undo(running.result()))
            return False, EOFError(_CLOSED)
        finally:
            waiting.discard(future)


def _outcome(work: Callable[[], Any]) -> tuple[bool, Any]:
    try:
        return True, work()
    except Exception as error:
        return False, error


def _undo(target: Any, method: str, outcome: tuple[bool, Any]) -> None:
    """Give back an item or a lock for which nobody waits any longer."""
    has_succeeded, value = outcome
    if has_succeeded and method == "get" and isinstance(target, queue.Queue):
        with target.not_empty:
            target.queue.appendleft(value)
            target.not_empty.notify()
    elif has_succeeded and method == "acquire" and value:
        target.release()


def _call(target: Any, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if method == "#GETVALUE":  # the name that the standard proxies use
        return copy.copy(target)
    if method == "locked" and isinstance(target, threading.Semaphore):  # only those of multiprocessing have it
        return target._value == 0
    result = getattr(target, method)(*args, **kwargs)
    return list(result) if isinstance(result, MappingView) else result  # type: ignore[call-overload]
