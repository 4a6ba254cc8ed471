"""Finds an application's controllers on other hosts, and polls their reports.

The leader watches all controllers and creates missing ones. The others watch only a few, so the traffic grows linearly
with the number of hosts. Unless the application is served on every host, a host gets a controller only if it is needed
for replicas or as a successor of the leader, or if it has a listener. The remaining hosts are called *unused*.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from zmesh import actor
from zmesh._base.log import warn
from zmesh.exceptions import ActorError, ActorNotFoundError, MeshError
from zmesh.serve._controller.app_spec import BaseAppSpec
from zmesh.serve._controller.app_state import AppState
from zmesh.serve._routing import event_loop
from zmesh.serve._system_actors import NAMESPACE, find_listener

RETRY_DELAY_S = 0.2  # before a host is contacted again; doubles with each attempt
RETRY_DELAY_MAX_S = 2.0
BOOTSTRAP_RETRY_MAX_S = 30.0  # the longest delay while a controller cannot be created
STARTUP_TIMEOUT_S = 30.0  # how long the first replicas wait for unresponsive hosts
UNUSED_HOST_INTERVAL_S = 30.0  # the longest delay between checks whether an unused host has a listener
NEW_MEMBER_TIMEOUT_S = 5.0  # how long `include` waits for a host that has just joined to be discovered


class Peers:
    """The other controllers of one application. Use it only from the event loop.

    Args:
        listener: The listener of this host.
        changed: Called when the application state has changed.

    Attributes:
        controllers: {host: its controller}, for the hosts that are being watched.
    """

    def __init__(self, spec: BaseAppSpec, listener: Any, state: AppState, changed: Callable[[], None]) -> None:
        self.controllers: dict[str, Any] = {}
        self._spec = spec
        self._listener = listener
        self._state = state
        self._changed = changed
        self._members: list[str] = []
        # The origin ranks first, so it knows that it leads. Any other host must contact its peers before it may create
        # controllers.
        self._may_bootstrap = self._knows_leader = spec.origin == state.me
        self._watchers: dict[str, asyncio.Task[None]] = {}  # {host: the task that watches it}
        self._contacted: dict[str, asyncio.Event] = {}  # {host: event set after its first report or failure}
        self._needed: set[str] = set()  # hosts that should have a controller, whether or not they have a listener
        self._requested: set[str] = set()  # hosts that were passed to `include`
        self._unused: dict[str, asyncio.Event] = {}  # {unused host: event that makes its watcher check it again}

    async def begin(self) -> None:
        """Start watching other hosts. Returns when each has sent a report or is unreachable."""
        self._members = await self._listener.members.remote([])
        initial_hosts = self._state.likely_leaders(self._members)
        # The likely leaders may have started just now too, and then do not know yet that the application is live.
        if self._spec.creator in self._members:
            initial_hosts.append(self._spec.creator)
        self._needed = set(initial_hosts)
        self._watch_hosts(initial_hosts)
        self._membership_task = asyncio.ensure_future(self._watch_membership())
        try:
            async with asyncio.timeout(STARTUP_TIMEOUT_S):
                await self._all_contacted()
                self._knows_leader = True
                self.update()
                await self._all_contacted()
        except TimeoutError:
            warn(
                "serve.unresponsive_hosts",
                f"application {self._spec.name} is starting without some hosts, which are not responding",
            )
        self._may_bootstrap = self._knows_leader = True
        self.update()

    async def include(self, hosts: Collection[str]) -> None:
        """As the leader, create the controllers of these hosts. Returns when each has reported or is unreachable."""
        self._requested.update(hosts)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(NEW_MEMBER_TIMEOUT_S):
                while not set(hosts) <= set(self._members):
                    await asyncio.sleep(RETRY_DELAY_S)
        for host in hosts:
            self._wake(host)
        for contacted in [self._contacted[host] for host in hosts if host in self._contacted]:
            await contacted.wait()

    def hosts_needed(self, replicas: int) -> list[str]:
        """Return the hosts that need a controller, given the replica count of the largest deployment."""
        return self._state.hosts_needed(self._members, replicas)

    async def _all_contacted(self) -> None:
        while waiting := [event for event in self._contacted.values() if not event.is_set()]:
            await waiting[0].wait()

    async def all_controllers(self) -> list[Any]:
        """Return the controllers of all other hosts, including those that this host does not watch."""
        controllers = dict(self.controllers)
        for host in [host for host in self._members if host not in self._watchers and host != self._state.me]:
            with contextlib.suppress(MeshError):
                controllers[host] = await self._look_up(host)
        return list(controllers.values())

    def close(self) -> None:
        """Stop watching."""
        for task in (self._membership_task, *self._watchers.values()):
            task.cancel()

    async def _watch_membership(self) -> None:
        while True:
            self._members = await self._listener.members.remote(self._members)
            self.update()

    def update(self) -> None:
        """Start watching any further hosts that the current leader, shares and membership require."""
        if not self._knows_leader:
            return
        hosts = needed = self._state.hosts_to_watch(self._members)
        if self._state.leader == self._state.me and not self._spec.on_every_host:
            needed = self.hosts_needed(max(self._state.own.desired.values()))
        self._needed = set(needed)
        self._watch_hosts(hosts)
        for host in [host for host in self._unused if self._needs_attention(host)]:
            self._wake(host)

    def _needs_attention(self, host: str) -> bool:
        """Return whether a host's watcher must stop waiting for a listener: the host is needed, or has left."""
        return host in self._needed or host in self._requested or host not in self._members

    def _wake(self, host: str) -> None:
        """Make the watcher of an unused host contact it now."""
        if (event := self._unused.pop(host, None)) is not None:
            self._contacted[host].clear()
            event.set()

    async def _wait_while_unused(self, host: str) -> None:
        """Return when a host is needed, has a listener, or is no longer a member."""
        delay_s = RETRY_DELAY_MAX_S
        while not self._needs_attention(host):
            listener = await event_loop.in_thread(find_listener, host)
            if listener is not None or self._needs_attention(host):
                return
            self._contacted[host].set()
            event = self._unused[host] = asyncio.Event()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await event.wait()
            self._wake(host)
            delay_s = min(2 * delay_s, UNUSED_HOST_INTERVAL_S)

    def _watch_hosts(self, hosts: list[str]) -> None:
        """Watch each of these hosts for as long as it is a member."""
        for host in hosts:
            if host != self._state.me and host not in self._watchers:
                self._contacted[host] = asyncio.Event()
                self._watchers[host] = asyncio.ensure_future(self._watch_host(host))

    async def _watch_host(self, host: str) -> None:
        delay_s = RETRY_DELAY_S
        while host in self._members:
            delay_max_s = RETRY_DELAY_MAX_S
            try:
                await self._wait_while_unused(host)
                controller = await self._find(host)
                if controller is not None:
                    await self._poll_reports(host, controller)
                    delay_s = RETRY_DELAY_S
            except MeshError as error:
                warn(
                    "serve.host_failed",
                    f"cannot start application {self._spec.name} on host {host}: {error}",
                    key=f"{self._spec.name} {host}",
                )
                # Keep retrying at growing intervals, because the host may only have been suspended.
                delay_s, delay_max_s = max(delay_s, RETRY_DELAY_MAX_S), BOOTSTRAP_RETRY_MAX_S
            self._contacted[host].set()
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, delay_max_s)
        del self._watchers[host], self._contacted[host]
        self._requested.discard(host)

    async def _look_up(self, host: str) -> Any:
        return await event_loop.in_thread(actor.get_actor, self._spec.controller_name(host), NAMESPACE)

    async def _find(self, host: str) -> Any:
        """Return the controller of a host, or None. The leader creates it if it does not exist."""
        try:
            return await self._look_up(host)
        except ActorNotFoundError:
            own = self._state.own
            if not self._may_bootstrap or self._state.leader != self._state.me or own.replaced or own.deleted:
                return None
            if host not in await self._listener.members.remote([]):  # it has just died
                return None
            return await replace(self._spec, creator=self._state.me).start_controller(host)

    async def _poll_reports(self, host: str, controller: Any) -> None:
        """Merge each report of a host, until its controller is gone."""
        version, poll = -1, controller.next_report.options(max_task_retries=0)
        try:
            while True:
                version, report = await poll.remote(self._state.me, version, self._state.own.config_number)
                self.controllers[host] = controller
                self._state.merge_report(host, report)
                if host == self._state.leader:
                    self.update()
                self._contacted[host].set()
                self._changed()
        except ActorError:
            self.controllers.pop(host, None)
            self._state.remove_host(host)
            self.update()
            self._changed()
