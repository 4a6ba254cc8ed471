"""Gives each request of a replica a slot. A request that finds none waits, or moves to a replica that has one."""

import asyncio
import contextlib
import random
from typing import Any

from zmesh._base.log import warn
from zmesh.exceptions import MeshError
from zmesh.serve._routing.app_table import DeploymentSettings
from zmesh.serve._server import forwarding
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.connection import Connection
from zmesh.serve._server.journal import read_capacity
from zmesh.serve._server.route_table import RouteTable
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.exceptions import (
    BackPressureError,
    ElsewhereError,
    RetiredError,
)

TRANSFER_DELAY_S = 0.01  # a request queued for this long moves to a replica with a free slot
WEBSOCKET_WAIT_S = 2.0  # a request that waits this long behind WebSockets causes a warning


class RequestQueue:
    """Calls the user's code for requests as slots become free. Use it only from the event loop.

    Args:
        path: Path of the Unix socket on which this replica receives connections from other processes.
    """

    def __init__(
        self,
        app: str,
        servable: UserCallable,
        limiter: ConcurrencyLimiter,
        routes: RouteTable,
        settings: DeploymentSettings,
        path: str,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._app = app
        self._deployment = settings.name
        self._asgi = servable.handle_http if servable.asgi is None else servable.asgi
        self._limiter = limiter
        self._routes = routes
        self._path = path
        self._queued_max = settings.queued_max
        self._queue: dict[Connection, None] = {}  # connections whose request waits for a slot
        self._transfer_timer: asyncio.TimerHandle | None = None
        self._offload_task: asyncio.Task[None] | None = None
        self._websockets = 0  # number of WebSockets that hold a slot
        self._rng = random.Random()  # user code may seed `random` identically in every replica

    def __contains__(self, connection: Connection) -> bool:
        return connection in self._queue

    async def run(self, connection: Connection | None, scope: Any, receive: Any, send: Any) -> None:
        """Run a request once it has a slot, here or on another host."""
        has_slot = self._limiter.try_acquire() or await self._wait_for_slot(connection, scope)
        try:
            if connection is not None:
                connection.mark_running(scope["method"])
            if has_slot and connection is None and scope["type"] == "websocket":
                await self._run_websocket(scope, receive, send)
            elif has_slot:
                await self._asgi(scope, receive, send)
            else:
                await forwarding.Relay(self._app, self._deployment, prefer_remote=True)(scope, receive, send)
        finally:
            if has_slot:
                self._limiter.release()

    async def _run_websocket(self, scope: Any, receive: Any, send: Any) -> None:
        """Run a WebSocket that has a slot."""
        self._websockets += 1
        try:
            await self._asgi(scope, receive, send)
        finally:
            self._websockets -= 1

    def _warn_of_websockets(self) -> None:
        if self._websockets >= self._limiter.slots:
            warn(
                "serve.websocket_slots",
                f"a request is waiting because WebSockets hold all {self._websockets} slots of a replica of "
                f"{self._deployment}. Raise max_ongoing_requests",
            )

    async def _wait_for_slot(self, connection: Connection | None, scope: Any) -> bool:
        """Return True when the request has a slot here, or False if it should be forwarded to another replica."""
        if connection is not None:
            self._queue[connection] = None
            if 0 <= self._queued_max <= -self._limiter.free:
                self._transfer_queued()
                if connection in self._queue:
                    del self._queue[connection]
                    raise BackPressureError("all replicas are busy")
            elif self._transfer_timer is None:
                self._transfer_timer = self._loop.call_later(TRANSFER_DELAY_S, self._transfer_queued)
        warning = self._loop.call_later(WEBSOCKET_WAIT_S, self._warn_of_websockets) if self._websockets else None
        try:
            await self._limiter.acquire(evictable=connection is not None)
        except ElsewhereError:
            return False
        except RetiredError:
            if forwarding.FORWARDED in scope:
                raise  # the forwarding host retries it
            return False
        finally:
            if warning is not None:
                warning.cancel()
            if connection is not None:
                self._queue.pop(connection, None)
        return True

    def _transfer_queued(self) -> None:
        """Transfer queued requests to local replicas that have free slots."""
        if self._transfer_timer is not None:
            self._transfer_timer.cancel()
            self._transfer_timer = None
        waiting = [connection for connection in self._queue if connection.may_move]
        for path in self._routes.own_sockets():
            if path != self._path and waiting:
                slots = read_capacity(f"{path}.board")
                for connection in waiting[:slots]:
                    del self._queue[connection]
                    connection.transfer(path)
                waiting = waiting[slots:]
        if self._queue:
            self._transfer_timer = self._loop.call_later(TRANSFER_DELAY_S, self._transfer_queued)
            if self._offload_task is None or self._offload_task.done():
                self._offload_task = self._loop.create_task(self._offload_to_other_host())

    async def _offload_to_other_host(self) -> None:
        """Evict as many queued requests as a replica on another host has free slots."""
        remote = self._routes.remote_replicas(self._deployment)
        if remote:
            with contextlib.suppress(MeshError):
                self._limiter.evict(await self._rng.choice(remote).free_slots.remote())
