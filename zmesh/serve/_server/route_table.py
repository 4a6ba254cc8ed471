"""HTTP routing: finds the application that owns a request's path, and the replicas that can serve it."""

import asyncio
import contextlib
import os
from typing import Any, NamedTuple

from zmesh.serve._routing.app_table import AppTable
from zmesh.serve._routing.replica_pool import affinity_key
from zmesh.serve._routing.router import Router
from zmesh.serve._server.listener import WAITING_CLIENT
from zmesh.serve._system_actors import this_host

REPLICA_START_TIMEOUT_S = 60.0  # how long a client waits for the first replica of an application
ROUTE_CACHE_MAX = 256  # limits both the number of cached paths and the length of each


class Route(NamedTuple):
    """A route prefix and the application that owns it."""

    prefix: str
    app: str
    sockets: list[str]  # paths of the Unix sockets of its replicas on this host

    def socket_for_model(self, model_id: str) -> str | None:
        """Return the socket of the replica that a multiplexed model is assigned to, or None if there is no replica."""
        return max(self.sockets, key=lambda path: affinity_key(model_id, os.path.basename(path)), default=None)


class RouteTable:
    """The routes of a host, as one replica sees them. Use it only from the event loop.

    The router replaces its application table with each update and never modifies it. `find` therefore compares the
    table's identity to decide when to rebuild the routes and clear the cache.

    Args:
        app: Name of the replica's own application.
        prefix: Its route prefix, which is used while the table does not list it.
    """

    def __init__(self, router: Router, app: str, prefix: str | None) -> None:
        self._router = router
        self._app = app
        self._prefix = prefix
        self._table: AppTable | None = None  # the table from which the routes were built
        self._routes: dict[str, Route] = {}  # {prefix without a trailing slash: route}
        self._cache: dict[str, Route | None] = {}  # {requested path: its route}
        self._prefix_max = 0  # length of the longest prefix
        self._turn = 0

    def _rebuild(self) -> None:
        table = self._table = self._router.table
        routes = []
        # Other replicas may learn of this application, and transfer requests here, before this table lists it.
        if self._app not in table and self._prefix is not None:
            routes.append(Route(self._prefix, self._app, []))
        for app in sorted(table, key=lambda name: table[name].created_at):  # if two share a prefix, the newer wins
            prefix = table[app].prefix
            if prefix is not None:
                routes.append(Route(prefix, app, table[app].sockets))
        self._routes = {route.prefix.rstrip("/"): route for route in routes}
        self._prefix_max = max(map(len, self._routes), default=0)
        self._cache = {}

    def find(self, path: str) -> Route | None:
        """Return the route with the longest prefix that matches a path."""
        if self._router.table is not self._table:
            self._rebuild()
        if path not in self._cache:
            prefix = path[: self._prefix_max + 1]  # bounds the loop for a path with thousands of slashes
            while prefix and prefix not in self._routes:
                prefix = prefix.rpartition("/")[0]
            if len(self._cache) >= ROUTE_CACHE_MAX or len(path) > ROUTE_CACHE_MAX:
                return self._routes.get(prefix)
            self._cache[path] = self._routes.get(prefix)
        return self._cache[path]

    def find_other_app(self, path: str) -> Route | None:
        """Return a path's route if it belongs to another application, and None otherwise."""
        route = self.find(path)
        return None if route is None or route.app == self._app else route

    def next_socket(self, route: Route) -> str:
        """Choose one of a route's sockets by round robin. It must have at least one."""
        self._turn += 1
        return route.sockets[self._turn % len(route.sockets)]

    async def wait_for_replica(self, path: str) -> str | None:
        """Ask the application that owns a path for a replica.

        Returns:
            The socket of a replica of the application that owns the path by then, which may be this replica.
            None after a timeout, or if no application owns the path any more.
        """
        route = self.find_other_app(path)
        if route is not None:
            entry = self._router.table[route.app]
            entry.controller.report_load.remote(entry.ingress, WAITING_CLIENT, 1)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPLICA_START_TIMEOUT_S):
                while (route := self.find(path)) is not None:
                    if route.sockets:
                        return self.next_socket(route)
                    await self._router.next_table()
        return None

    def apps_by_prefix(self) -> dict[str, str]:
        """Return {route prefix: application}, as of the last `find`."""
        return {route.prefix: route.app for route in self._routes.values()}

    def own_sockets(self) -> list[str]:
        """Return the sockets of this application's replicas on this host, as of the last `find`."""
        return next((route.sockets for route in self._routes.values() if route.app == self._app), [])

    def ingress_of(self, app: str) -> str:
        """Return the name of an application's ingress deployment."""
        table: AppTable = self._router.table
        return table[app].ingress

    def remote_replicas(self, deployment: str) -> list[Any]:
        """Return the actor handles of the replicas that a deployment of this application has on other hosts."""
        entry = self._router.table.get(self._app)
        if entry is None or deployment not in entry.deployments:
            return []
        return [actor for host, actor in entry.deployments[deployment].replicas.values() if host != this_host()]
