"""A pool that distributes calls over a set of actors, one call per actor at a time. It follows Ray's API."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zmesh._api import functions as api
from zmesh.exceptions import ConfigError, GetTimeoutError

__all__ = ["ActorPool"]


def _first(refs: Any) -> Any:
    """Return the ref that represents a call. All results of a call become ready at the same time."""
    return refs[0] if isinstance(refs, list | tuple) else refs


class ActorPool:
    """Distributes values over a set of actors, giving each value to an idle one. Not thread-safe.

    The `function` that the methods accept takes `(actor, value)`, calls a method of the actor, and returns the
    ObjectRef, or the list of refs if the method has several results.

    Args:
        actors: The actor handles.

    Example:
        >>> @zmesh.remote
        ... class Worker:
        ...     def double(self, value):
        ...         return 2 * value
        >>> pool = zmesh.util.ActorPool([Worker.remote() for _ in range(2)])
        >>> list(pool.map(lambda actor, value: actor.double.remote(value), [1, 2, 3]))
        [2, 4, 6]
    """

    def __init__(self, actors: Iterable[Any]) -> None:
        # Subclasses in other libraries use these attributes and `_return_actor`, so the names are Ray's.
        self._idle_actors: list[Any] = list(actors)
        self._future_to_actor: dict[Any, tuple[int, Any]] = {}  # {first ref of a call: (its index, its actor)}
        self._index_to_future: dict[int, Any] = {}  # {index of a call: its ref or refs}, until it is retrieved
        self._pending_submits: deque[tuple[Callable[[Any, Any], Any], Any]] = deque()  # waiting for an idle actor
        self._next_task_index = 0
        self._next_return_index = 0  # the index of the call whose result `get_next` returns

    def submit(self, function: Callable[[Any, Any], Any], value: Any) -> None:
        """Call `function(actor, value)` as soon as an actor is idle. Does not block."""
        if not self._idle_actors:
            self._pending_submits.append((function, value))
            return
        refs = function(self._idle_actors[-1], value)  # if this raises, the actor stays idle
        self._future_to_actor[_first(refs)] = (self._next_task_index, self._idle_actors[-1])
        self._idle_actors.pop()
        self._index_to_future[self._next_task_index] = refs
        self._next_task_index += 1

    def _return_actor(self, actor: Any) -> None:
        self._idle_actors.append(actor)
        if self._pending_submits:
            self.submit(*self._pending_submits.popleft())

    def _take(self, ref: Any) -> Any:
        """Forget the call with this first ref, give its actor the next call, and return its ref or refs."""
        index, actor = self._future_to_actor.pop(ref)
        refs = self._index_to_future.pop(index)
        self._return_actor(actor)
        return refs

    def has_next(self) -> bool:
        """Return whether any results remain to be retrieved, ready or not."""
        return bool(self._future_to_actor)

    def get_next(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Wait for the next result in submission order, and return it.

        Args:
            timeout: Maximum number of seconds to wait. Default: no limit.
            ignore_if_timedout: On timeout, discard the result and give the actor its next call.

        Raises:
            StopIteration: There are no more results.
            ConfigError: `get_next_unordered` has already retrieved results, so the order is lost.
            GetTimeoutError: The result was not ready in time. Unless it was discarded, the next call returns it.
        """
        if not self.has_next():
            raise StopIteration("no more results")
        if self._next_return_index not in self._index_to_future:
            raise ConfigError("get_next() cannot be called after get_next_unordered(): use only one of them")
        ref = _first(self._index_to_future[self._next_return_index])
        ready, _ = api.wait([ref], timeout=timeout)
        if not ready and not ignore_if_timedout:
            raise GetTimeoutError(f"no result within {timeout:g} s")
        self._next_return_index += 1
        refs = self._take(ref)
        if not ready:
            raise GetTimeoutError(f"no result within {timeout:g} s; the result was dropped")
        return api.get(refs)

    def get_next_unordered(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Wait for any result and return it. The arguments and errors are those of `get_next`."""
        if not self.has_next():
            raise StopIteration("no more results")
        ready, waiting = api.wait(list(self._future_to_actor), timeout=timeout)
        if not ready:
            if ignore_if_timedout:
                self._take(waiting[0])
            raise GetTimeoutError(f"no result within {timeout:g} s")
        self._next_return_index = max(self._next_return_index, self._future_to_actor[ready[0]][0] + 1)
        return api.get(self._take(ready[0]))

    def map(self, function: Callable[[Any, Any], Any], values: Iterable[Any]) -> Iterator[Any]:
        """Submit all values immediately, and return an iterator over the results in the order of the values."""
        return self._results(function, values, self.get_next)

    def map_unordered(self, function: Callable[[Any, Any], Any], values: Iterable[Any]) -> Iterator[Any]:
        """Submit all values immediately, and return an iterator over the results as they become ready."""
        return self._results(function, values, self.get_next_unordered)

    def _results(
        self, function: Callable[[Any, Any], Any], values: Iterable[Any], take: Callable[[], Any]
    ) -> Iterator[Any]:
        while self._future_to_actor:  # as in Ray, discard the unretrieved results of earlier calls
            self._take(next(iter(self._future_to_actor)))
        self._next_return_index = self._next_task_index
        for value in values:
            self.submit(function, value)

        def results() -> Iterator[Any]:
            while self.has_next():
                yield take()
            if self._pending_submits:
                count = len(self._pending_submits)
                raise ConfigError(f"{count} calls cannot run because the pool has no actors: add one with push()")

        return results()

    def has_free(self) -> bool:
        """Return whether an actor is idle and no call is waiting for one."""
        return bool(self._idle_actors) and not self._pending_submits

    def pop_idle(self) -> Any:
        """Remove an idle actor from the pool and return it, or return None if no actor is idle."""
        return self._idle_actors.pop() if self.has_free() else None

    def push(self, actor: Any) -> None:
        """Add an actor to the pool.

        Raises:
            ConfigError: The actor is already in the pool.
        """
        if actor in self._idle_actors or any(actor == busy for _, busy in self._future_to_actor.values()):
            raise ConfigError("this actor is already in the pool")
        self._return_actor(actor)
