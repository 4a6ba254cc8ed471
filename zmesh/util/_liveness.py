"""Lets the actor behind a semaphore or barrier detect that a caller has died.

Each caller keeps one `stay_connected` call unfinished and passes its ref to the actor, which awaits it. The ref
resolves when the caller disconnects, and raises when the caller's process, which owns the ref, dies.
"""

import asyncio
import contextlib
import itertools
import os
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base.own_work import own_work
from zmesh._base.validation import INT32_MAX, check_integer
from zmesh.actor import ActorHandle
from zmesh.exceptions import MeshError
from zmesh.remote_function import remote

# Every connected caller has an unfinished call, so the concurrency is effectively unlimited.
ACTOR_OPTIONS = {"num_cpus": 0, "max_concurrency": 1_000_000}

_connected: "set[TrackedCaller]" = set()


@own_work
class CallerTracker:
    """Base class for the actor. Subclasses override `on_disconnect`. Runs in the actor's event loop."""

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._connections: dict[bytes, asyncio.Event] = {}  # {caller's token: set when it disconnects}
        self._monitors: dict[int, asyncio.Task[None]] = {}  # {caller's number: the task that awaits its connection}

    async def stay_connected(self, token: bytes) -> None:
        """Return when the caller with this token disconnects."""
        await self._connections.setdefault(token, asyncio.Event()).wait()
        del self._connections[token]

    async def disconnect(self, token: bytes) -> None:
        """Finish the `stay_connected` call of the caller with this token."""
        self._connections.setdefault(token, asyncio.Event()).set()

    async def call(self, method: str, connection: list[Any], *args: Any) -> Any:
        """Assign the caller a number, and call `method(connection, number, *args)` on this actor.

        Args:
            connection: The ref of the caller's `stay_connected` call, in a list so that it arrives unresolved.
        """
        return await getattr(self, method)(connection, next(self._numbers), *args)

    def monitor(self, connection: Any, number: int) -> None:
        """Call `on_disconnect(number)` when the ref of a `stay_connected` call resolves or its owner dies."""
        self._monitors[number] = asyncio.ensure_future(self._monitor(connection, number))

    async def _monitor(self, connection: Any, number: int) -> None:
        try:
            await connection
        except MeshError:
            pass  # the caller's process has died
        finally:
            del self._monitors[number]
        self.on_disconnect(number)

    def on_disconnect(self, number: int) -> None:
        """Handle a caller that has disconnected or died. The number may be unknown."""
        raise NotImplementedError


def start_actor(cls: type[CallerTracker], name: str, count: Any, actor_options: dict[str, Any] | None) -> ActorHandle:
    """Create an actor of class `cls` with the argument `count`, and return its handle.

    Args:
        name: The name of the parameter that the user passed `count` as, for the error message.

    Raises:
        ConfigError: `count` is not a positive integer.
    """
    check_integer(name, count, 1, INT32_MAX)
    factory: Any = remote(cls)
    actor: ActorHandle = factory.options(**(ACTOR_OPTIONS | (actor_options or {}))).remote(count)
    return actor


class TrackedCaller:
    """The caller's side: the actor considers it connected from its creation until `disconnect`."""

    def __init__(self, actor: ActorHandle) -> None:
        self._actor = actor
        self._token = os.urandom(8)
        self._connection = actor.stay_connected.remote(self._token)
        _connected.add(self)
        internal.before_exit(_disconnect_all)

    def call(self, method: str, *args: Any) -> Any:
        """Call a method of the actor and return its result. Disconnect if that fails or is interrupted."""
        try:
            return api.get(self._actor.call.remote(method, [self._connection], *args))
        except BaseException:
            self.disconnect()
            raise

    async def call_async(self, method: str, *args: Any) -> Any:
        """The coroutine version of `call`."""
        try:
            return await self._actor.call.remote(method, [self._connection], *args)
        except BaseException:
            self.disconnect()
            raise

    def disconnect(self) -> None:
        """Notify the actor that this caller is done."""
        _connected.discard(self)
        self._actor.disconnect.remote(self._token)


def _disconnect_all() -> None:
    for caller in _connected.copy():
        with contextlib.suppress(MeshError):  # it belongs to an earlier session
            caller.disconnect()
