"""Keeps a process's view of the running applications up to date, by long-polling the listener's table.

Each event loop has its own router, which feeds one ReplicaPool per deployment.
"""

import asyncio
import contextlib
import os
from collections import defaultdict
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    MeshError,
    NodeDiedError,
    NotRunningError,
)
from zmesh.serve import context
from zmesh.serve._routing import event_loop
from zmesh.serve._routing.app_table import AppTable, DeploymentEntry
from zmesh.serve._routing.replica_pool import (
    ReplicaPool,
)
from zmesh.serve._system_actors import nearest_listener, other_listeners, this_host
from zmesh.serve.exceptions import DeploymentUnavailableError

RECONNECT_DELAY_S = 1.0  # time for a restarted listener to learn of all applications again


class Router:
    """A process's copy of one listener's application table.

    Args:
        host: The listener's host. If that is another host and it dies, the router switches to another listener.

    Attributes:
        table: {application: its entry}.
        closed: The listener is gone, or this process has left the mesh.
    """

    def __init__(self, host: str, listener: Any) -> None:
        self.table: AppTable = {}
        self.closed = False
        self._listener = listener
        self._host = host
        self._is_remote = host != this_host()
        self._id = os.urandom(8).hex()
        self._pools: dict[tuple[str, str], ReplicaPool] = {}  # {(application, deployment): its replicas}
        self._missing_reason = "is not running or was deleted"  # completes the error for a missing deployment
        self._own_version: AppTable = {}  # {application: latest entry of the version that this replica belongs to}
        self._is_listed = False  # the listener's table has listed this replica's version
        self._has_table = asyncio.Event()
        self._table_changed = asyncio.Event()
        self._poll: Any = None  # the ref of the pending long poll
        self._polling_task = asyncio.get_running_loop().create_task(self._poll_table())
        internal.before_exit(self._close)

    def _close(self) -> None:
        """Cancel the long poll, which would keep this process from exiting. Thread-safe."""
        self.closed = True
        if self._poll is not None:
            api.cancel(self._poll)

    async def _poll_table(self) -> None:
        version = -1
        while not self.closed:
            try:
                self._poll = self._listener.table.options(max_task_retries=0).remote(version, self._id)
                version, table = await self._poll
                self._apply_table(table)
            except (ActorDiedError, NodeDiedError, NotRunningError) as error:
                if self._is_remote and not isinstance(error, NotRunningError) and await self._switch_listener():
                    version = -1
                    continue
                self.closed = True
                self._missing_reason = f"is no longer running: {error}"
                self._apply_table({})
            except MeshError:  # the listener is restarting; the applications are unaffected
                await asyncio.sleep(RECONNECT_DELAY_S)
                version = 0

    async def _switch_listener(self) -> bool:
        """Switch to the listener of another host, and return whether there is one."""
        with contextlib.suppress(MeshError):
            others = await event_loop.in_thread(list, other_listeners())
            for host, listener in others:
                if host != self._host:
                    with contextlib.suppress(ActorError):
                        await listener.join_applications.remote()
                        self._host, self._listener = host, listener
                        return True
        return False

    def _apply_table(self, table: AppTable) -> None:
        self.table = table
        if (replica := context.current.replica) is not None and (entry := table.get(replica.app_name)) is not None:
            settings, own = entry.deployments.get(replica.deployment), self._own_version.get(replica.app_name)
            is_listed = settings is not None and replica.replica_tag in settings.replicas
            if is_listed or (own is not None and entry.created_at == own.created_at):
                self._own_version, self._is_listed = {replica.app_name: entry}, True
        for (app, deployment), pool in self._pools.items():
            pool.update(self._settings(app, deployment), self._missing_reason)
        self._has_table.set()
        event, self._table_changed = self._table_changed, asyncio.Event()
        event.set()

    async def next_table(self) -> None:
        """Wait until `table` changes."""
        await self._table_changed.wait()

    def _settings(self, app: str, deployment: str) -> DeploymentEntry | None:
        """Return a deployment's settings. A replaced replica finishes its requests within its own version."""
        own = (
            None if self.closed or app not in self._own_version else self._own_version[app].deployments.get(deployment)
        )
        current = self.table[app].deployments.get(deployment) if app in self.table else None
        return own if own and own.replicas else current

    def _leave_version(self) -> None:
        """Switch to the current version, because a deployment of a replaced version has no replicas left."""
        if any(entry is not self.table.get(app) for app, entry in self._own_version.items()):
            self._own_version = {}
            self._apply_table(self.table)

    async def pool(self, app: str, deployment: str) -> ReplicaPool:
        """Return the replica pool of a deployment."""
        await self._has_table.wait()
        replica, controller = context.current.replica, context.current.controller
        if not self._is_listed and replica is not None and replica.app_name == app:
            self._own_version = {app: await controller.entry_with.remote(deployment)}
            self._apply_table(self.table)
        pool = self._pools.get((app, deployment))
        if pool is None:
            pool = self._pools[app, deployment] = ReplicaPool(f"{app}/{deployment}", self._leave_version)
            pool.update(self._settings(app, deployment), self._missing_reason)
        if pool.unavailable_reason:  # this process's table may only be out of date, so fetch it again
            with contextlib.suppress(ActorError):
                await self._listener.join_applications.remote()
                self._apply_table((await self._listener.table.remote(-1))[1])
        return pool


# {event loop: {this node's ID: router}}. A replica has a second loop if its synchronous constructor sends requests.
_routers: defaultdict[asyncio.AbstractEventLoop, dict[str, Router]] = defaultdict(dict)


async def get_router(host: str) -> Router:
    """Return the running event loop's router. It polls this host's listener, or else that of `host`, or else any.

    Raises:
        DeploymentUnavailableError: Serve is not running on any host.
    """
    here, routers = this_host(), _routers[asyncio.get_running_loop()]
    if here not in routers or routers[here].closed:
        nearest = await event_loop.in_thread(nearest_listener, host)
        if nearest is None:
            raise DeploymentUnavailableError("Serve is not running; call serve.run(app) first")
        if here not in routers or routers[here].closed:  # no other task has created one in the meantime
            routers[here] = Router(*nearest)
    return routers[here]
