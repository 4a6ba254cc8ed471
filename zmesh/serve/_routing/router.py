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
        host: The listener's host. If that is another host and it dies, the router changes to another listener.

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
        self._known: dict[tuple[str, str], ReplicaPool] = {}  # {(application, deployment): its replicas}
        self._why = "is not running or was deleted"  # the reason for a missing deployment
        self._own: AppTable = {}  # {application: latest entry of the version that this replica belongs to}
        self._is_listed = False  # the listener has published that version
        self._first = asyncio.Event()
        self._table_changed = asyncio.Event()
        self._asked: Any = None  # the ref of the next table
        self._watching = asyncio.get_running_loop().create_task(self._watch())
        internal.before_exit(self._close)

    def _close(self) -> None:
        """Cancel the long poll, which would keep this process from exiting. Thread-safe."""
        self.closed = True
        if self._asked is not None:
            api.cancel(self._asked)

    async def _watch(self) -> None:
        version = -1
        while not self.closed:
            try:
                self._asked = self._listener.table.options(max_task_retries=0).remote(version, self._id)
                version, table = await self._asked
                self._apply_table(table)
            except (ActorDiedError, NodeDiedError, NotRunningError) as error:
                if self._is_remote and not isinstance(error, NotRunningError) and await self._change_listener():
                    version = -1
                    continue
                self.closed = True
                self._why = f"is no longer running: {error}"
                self._apply_table({})
            except MeshError:  # the listener is restarting; the applications are unaffected
                await asyncio.sleep(RECONNECT_DELAY_S)
                version = 0

    async def _change_listener(self) -> bool:
        """Change to the listener of another host, and return whether there is one."""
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
        if (me := context.current.replica) is not None and (entry := table.get(me.app_name)) is not None:
            settings, own = entry["deployments"].get(me.deployment), self._own.get(me.app_name)
            is_listed = settings is not None and me.replica_tag in settings["replicas"]
            if is_listed or (own is not None and entry["created_at"] == own["created_at"]):
                self._own, self._is_listed = {me.app_name: entry}, True
        for (app, deployment), pool in self._known.items():
            pool.update(self._settings(app, deployment), self._why)
        self._first.set()
        news, self._table_changed = self._table_changed, asyncio.Event()
        news.set()

    async def next_table(self) -> None:
        """Wait until `table` changes."""
        await self._table_changed.wait()

    def _settings(self, app: str, deployment: str) -> DeploymentEntry | None:
        """Return a deployment's settings. A replaced replica finishes its requests within its own version."""
        own = None if self.closed or app not in self._own else self._own[app]["deployments"].get(deployment)
        current = self.table[app]["deployments"].get(deployment) if app in self.table else None
        return own if own and own["replicas"] else current

    def _leave_version(self) -> None:
        """Switch to the current version, because a deployment of a replaced version has no replicas left."""
        if any(entry is not self.table.get(app) for app, entry in self._own.items()):
            self._own = {}
            self._apply_table(self.table)

    async def pool(self, app: str, deployment: str) -> ReplicaPool:
        """Return the replica pool of a deployment."""
        await self._first.wait()
        me, controller = context.current.replica, context.current.controller
        if not self._is_listed and me is not None and me.app_name == app:
            self._own = {app: await controller.entry_with.remote(deployment)}
            self._apply_table(self.table)
        found = self._known.get((app, deployment))
        if found is None:
            found = self._known[app, deployment] = ReplicaPool(f"{app}/{deployment}", self._leave_version)
            found.update(self._settings(app, deployment), self._why)
        if found.unavailable_reason:  # or this process's table is out of date
            with contextlib.suppress(ActorError):
                await self._listener.join_applications.remote()
                self._apply_table((await self._listener.table.remote(-1))[1])
        return found


# {event loop: {this node's ID: router}}. A replica has a second loop if its synchronous constructor sends requests.
_routers: defaultdict[asyncio.AbstractEventLoop, dict[str, Router]] = defaultdict(dict)


async def get_router(host: str) -> Router:
    """Return the running event loop's router. It polls this host's listener, or else that of `host`, or else any.

    Raises:
        DeploymentUnavailableError: Serve is not running on any host.
    """
    here, known = this_host(), _routers[asyncio.get_running_loop()]
    if here not in known or known[here].closed:
        found = await event_loop.in_thread(nearest_listener, host)
        if found is None:
            raise DeploymentUnavailableError("Serve is not running; call serve.run(app) first")
        if here not in known or known[here].closed:  # no other task has created one in the meantime
            known[here] = Router(*found)
    return known[here]
