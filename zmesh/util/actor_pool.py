"""A pool of actors that share the calls, one call at a time each. Names and semantics are Ray's."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zmesh import api
from zmesh.exceptions import ConfigError, GetTimeoutError

__all__ = ["ActorPool"]


def _first(refs: Any) -> Any:
    """Return the ref that stands for a call. All results of a call are ready at the same time."""
    return refs[0] if isinstance(refs, list | tuple) else refs


class ActorPool:
    """Gives each value to an idle actor. Use it in one thread.

    In the methods `function` takes (actor, value), calls a method of the actor, and returns the ref, or the
    list of refs of a method with several results.

    Args:
        actors: handles of the actors.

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
        self._idle: list[Any] = list(actors)
        self._running: dict[Any, tuple[int, Any]] = {}  # {first ref of a call: (its number, actor)}
        self._refs: dict[int, Any] = {}  # {number of a call: its ref or refs}, until its result is taken
        self._pending: deque[tuple[Callable[[Any, Any], Any], Any]] = deque()  # calls that wait for an idle actor
        self._sent = 0
        self._next = 0  # number of the call whose result get_next returns

    def submit(self, function: Callable[[Any, Any], Any], value: Any) -> None:
        """Call `function(actor, value)` as soon as an actor is idle. Does not wait."""
        if not self._idle:
            self._pending.append((function, value))
            return
        refs = function(self._idle[-1], value)  # if this raises, the actor stays idle
        self._running[_first(refs)] = (self._sent, self._idle[-1])
        self._idle.pop()
        self._refs[self._sent] = refs
        self._sent += 1

    def _free(self, actor: Any) -> None:
        self._idle.append(actor)
        if self._pending:
            self.submit(*self._pending.popleft())

    def _take(self, ref: Any) -> Any:
        """Forget the call with this first ref, give its actor the next call, and return its ref or refs."""
        number, actor = self._running.pop(ref)
        refs = self._refs.pop(number)
        self._free(actor)
        return refs

    def has_next(self) -> bool:
        """Return whether there are results that were not taken yet, ready or not."""
        return bool(self._refs)

    def get_next(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Wait for the next result, in the order of `submit`, and return it.

        Args:
            timeout: seconds to wait; None: without limit.
            ignore_if_timedout: at the timeout, drop the result and give the actor its next call.

        Raises:
            StopIteration: there are no more results.
            ConfigError: `get_next_unordered` took results before, so the order is unknown.
            GetTimeoutError: the result was not ready in time. Unless it was dropped, the next call returns it.
        """
        if not self.has_next():
            raise StopIteration("no more results")
        if self._next not in self._refs:
            raise ConfigError("get_next() after get_next_unordered(): use only one of them for all results")
        ref = _first(self._refs[self._next])
        ready, _ = api.wait([ref], timeout=timeout)
        if not ready and not ignore_if_timedout:
            raise GetTimeoutError(f"no result within {timeout:g} s")
        self._next += 1
        refs = self._take(ref)
        if not ready:
            raise GetTimeoutError(f"no result within {timeout:g} s; the result was dropped")
        return api.get(refs)

    def get_next_unordered(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Wait for any result and return it; arguments and errors are those of `get_next`."""
        if not self.has_next():
            raise StopIteration("no more results")
        ready, waiting = api.wait(list(self._running), timeout=timeout)
        if not ready:
            if ignore_if_timedout:
                self._take(waiting[0])
            raise GetTimeoutError(f"no result within {timeout:g} s")
        self._next = max(self._next, self._running[ready[0]][0] + 1)
        return api.get(self._take(ready[0]))

    def map(self, function: Callable[[Any, Any], Any], values: Iterable[Any]) -> Iterator[Any]:
        """Submit all values now, and return an iterator over the results in the order of the values."""
        return self._results(function, values, self.get_next)

    def map_unordered(self, function: Callable[[Any, Any], Any], values: Iterable[Any]) -> Iterator[Any]:
        """Submit all values now, and return an iterator over the results in the order in which they are ready."""
        return self._results(function, values, self.get_next_unordered)

    def _results(
        self, function: Callable[[Any, Any], Any], values: Iterable[Any], take: Callable[[], Any]
    ) -> Iterator[Any]:
        while self._running:  # results of earlier calls that were not taken are dropped, as in Ray
            self._take(next(iter(self._running)))
        self._next = self._sent
        for value in values:
            self.submit(function, value)

        def results() -> Iterator[Any]:
            while self.has_next():
                yield take()
            if self._pending:
                raise ConfigError(f"{len(self._pending)} calls cannot run, as the pool has no actors: push() one")

        return results()

    def has_free(self) -> bool:
        """Return whether an actor is idle and no call waits for one."""
        return bool(self._idle) and not self._pending

    def pop_idle(self) -> Any:
        """Remove an idle actor from the pool and return it; None if there is none."""
        return self._idle.pop() if self.has_free() else None

    def push(self, actor: Any) -> None:
        """Add an actor to the pool.

        Raises:
            ConfigError: the actor is in the pool already.
        """
        if actor in self._idle or any(actor == busy for _, busy in self._running.values()):
            raise ConfigError("this actor is in the pool already")
        self._free(actor)
