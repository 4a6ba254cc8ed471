"""Finds the keepers of an application on other hosts, and hears what they tell.

The leader hears all, and makes those that are missing. The others hear only a few, so that the traffic grows linearly
with the hosts.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any

import zmesh.serve.home as home
import zmesh.serve.router as router
from zmesh import actor
from zmesh.exceptions import ActorError, ActorNotFoundError, MeshError
from zmesh.serve.hosts import planting
from zmesh.serve.hosts.book import Book
from zmesh.serve.hosts.planting import Served

AGAIN_S = 0.2  # pause before a host is asked again; doubled each time
AGAIN_MAX_S = 2.0
PLANT_AGAIN_S = 30.0  # the longest pause while a keeper cannot be made
FIRST_S = 30.0  # so long the first replicas wait for hosts that do not answer

_log = logging.getLogger("zmesh.serve")


class Peers:
    """The other hosts of one application. Event loop only.

    Args:
        door: of this host.
        changed: called when the book has changed.

    Attributes:
        keepers: {host: its keeper}, of those that are heard.
    """

    def __init__(self, served: Served, door: Any, book: Book, changed: Callable[[], None]) -> None:
        self.keepers: dict[str, Any] = {}
        self._served = served
        self._door = door
        self._book = book
        self._changed = changed
        self._members: list[str] = []
        self._plants = self._knows_leader = served.home == book.me  # others first hear who leads
        self._listening: dict[str, asyncio.Task[None]] = {}  # {host: the task that hears it}
        self._asked: dict[str, asyncio.Event] = {}  # {host: set when it was heard, or could not be}

    async def begin(self) -> None:
        """Start to hear other hosts. Returns when each has told something, or cannot."""
        self._members = await self._door.members.remote([])
        self._listen(self._book.first(self._members))
        self._watching = asyncio.ensure_future(self._watch())
        try:
            async with asyncio.timeout(FIRST_S):
                await self._all_asked()
                self._knows_leader = True
                self._update()
                await self._all_asked()
        except TimeoutError:
            _log.warning("application %s starts without some hosts, which do not answer", self._served.name)
        self._plants = self._knows_leader = True
        self._update()

    async def _all_asked(self) -> None:
        while waiting := [asked for asked in self._asked.values() if not asked.is_set()]:
            await waiting[0].wait()

    async def everyone(self) -> list[Any]:
        """Return the keepers of all other hosts, also of those that this one does not hear."""
        found = dict(self.keepers)
        for host in [host for host in self._members if host not in self._listening and host != self._book.me]:
            with contextlib.suppress(MeshError):
                found[host] = await self._look_up(host)
        return list(found.values())

    def close(self) -> None:
        """Hear nothing any more."""
        for task in (self._watching, *self._listening.values()):
            task.cancel()

    async def _watch(self) -> None:
        while True:
            self._members = await self._door.members.remote(self._members)
            self._update()

    def _update(self) -> None:
        if self._knows_leader:
            self._listen(self._book.to_hear(self._members))

    def _listen(self, hosts: list[str]) -> None:
        """Hear each of these hosts for as long as it is a member."""
        for host in hosts:
            if host != self._book.me and host not in self._listening:
                self._asked[host] = asyncio.Event()
                self._listening[host] = asyncio.ensure_future(self._hear(host))

    async def _hear(self, host: str) -> None:
        pause = AGAIN_S
        while host in self._members:
            most = AGAIN_MAX_S
            try:
                keeper = await self._find(host)
                if keeper is not None:
                    await self._follow(host, keeper)
                    pause = AGAIN_S
            except MeshError as error:
                if pause <= AGAIN_MAX_S or pause == PLANT_AGAIN_S:
                    _log.warning("application %s cannot be served by host %s: %s", self._served.name, host, error)
                pause, most = max(pause, AGAIN_MAX_S), PLANT_AGAIN_S  # the host may only have stood still
            self._asked[host].set()
            await asyncio.sleep(pause)
            pause = min(2 * pause, most)
        del self._listening[host], self._asked[host]

    async def _look_up(self, host: str) -> Any:
        return await home.in_thread(actor.get_actor, self._served.keeper_on(host), router.NAMESPACE)

    async def _find(self, host: str) -> Any:
        """Return the keeper of a host. The leader makes it if there is none."""
        try:
            return await self._look_up(host)
        except ActorNotFoundError:
            own = self._book.own
            if not self._plants or self._book.leader != self._book.me or own.replaced or own.deleted:
                return None
            if host not in await self._door.members.remote([]):  # it has just died
                return None
            return await planting.plant(self._served, host)

    async def _follow(self, host: str, keeper: Any) -> None:
        """Take in all that a host tells, until it is gone."""
        version = -1
        try:
            while True:
                version, told = await keeper.news.options(max_task_retries=0).remote(version)
                self.keepers[host] = keeper
                self._book.hear(host, told)
                if host == self._book.leader:
                    self._update()
                self._asked[host].set()
                self._changed()
        except ActorError:
            self.keepers.pop(host, None)
            self._book.lose(host)
            self._update()
            self._changed()
