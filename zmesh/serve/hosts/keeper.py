"""The keeper of an application on one host: it has as many replicas there as the leader says, and tells the others.

One keeper leads: it hears all others and decides how many replicas each host has; see book.py and peers.py. An
update with new code has keepers of its own. Only when all its replicas are healthy do they take the place of the old
ones, so a failed update changes nothing. If they do not fit beside the old ones, see room.py.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import zmesh.serve.router as router
from zmesh import actor as actors
from zmesh import runtime_context
from zmesh.exceptions import ActorError, ConfigError, MeshError
from zmesh.serve.config import DeploymentOptions
from zmesh.serve.exceptions import RayServeException
from zmesh.serve.hosts import relay, room
from zmesh.serve.hosts.book import Book, Told
from zmesh.serve.hosts.peers import Peers
from zmesh.serve.hosts.planting import Served
from zmesh.serve.hosts.scaling import Load
from zmesh.serve.running.door import KNOCK
from zmesh.serve.running.group import AGAIN_S, CALLS_MAX, ELSEWHERE, Group, Site
from zmesh.serve.running.servable import forever
from zmesh.serve.schema import DeploymentStatus
from zmesh.util.metrics import Gauge

SCALED_EVERY_S = 0.1

_replicas = Gauge("zmesh_serve_replicas", "Replicas that take requests.", ("application", "deployment", "node"))


class Keeper:
    """The actor. All runs in its event loop.

    Args:
        served: the application.
        door: of this host.
    """

    __preload__ = router.MODULES

    def __init__(self, served: Served, door: Any) -> None:
        self._served = served
        self._name = served.name
        self._door = door
        self._host = router.this_host()
        self._site = Site(served.name, self._host, door, served.prefix)
        self._ingress = next(iter(served.options))
        self._groups = {
            name: self._group(packed, options, has_web=served.prefix is not None and name == self._ingress)
            for packed, (name, options) in zip(served.deployments, served.options.items(), strict=True)
        }
        first = served.options[self._ingress]
        passing = DeploymentOptions(
            "relay", max_ongoing_requests=CALLS_MAX, idempotent=first.idempotent, graceful_shutdown_wait_loop_s=0
        )
        self._relay = self._group((relay.packed(self._name, self._ingress), [], []), passing, has_web=True)
        self._book = Book(self._name, self._host, served.home, Told((0, (served.prefix, served.options))))
        self._peers = Peers(served, door, self._book, self._settle)
        self._taken = self._configured = 0  # number of the options that were taken over, and that are in force
        self._refusal: Exception | None = None  # of the user's `reconfigure`
        self._heard = self._joined = self._held = False
        self._write_down()
        self._told = replace(self._book.own)
        self._version = 0  # of what is told
        self._counted: dict[str, int] = {}  # {deployment: replicas, as monitoring knows}
        self._announced: dict[str, Any] | None = None
        self._successors: Sequence[str] = ()
        self._news = asyncio.Event()
        self._change = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        if runtime_context.get_runtime_context().was_current_actor_reconstructed:
            self._book.own.live = True
        self._beginning = self._do(self._begin())

    def _group(self, packed: Any, options: DeploymentOptions, *, has_web: bool) -> Group:
        return Group(
            self._site, packed, options, has_web=has_web, changed=self._settle, successors=self._next_sockets
        )  # fmt: skip

    def _do(self, steps: Any) -> "asyncio.Task[Any]":
        task = asyncio.get_event_loop().create_task(steps)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _begin(self) -> None:
        """Hear the other hosts, and start replicas."""
        self._site.keeper = runtime_context.get_runtime_context().current_actor
        self._site.directory = (await self._door.settings.remote())[1]
        known = await self._door.check.remote(self._name, None)
        if known is not None and known["born"] == self._served.born:  # this process was killed and made anew
            self._book.own.config, self._book.own.wanted = known["config"], known["wanted"]
        elif known is not None and self._served.short:
            self._site.cramped = True
            self._do(self._take_room(known["keeper"]))
        await self._peers.begin()
        self._heard = True
        self._settle()
        self._do(self._follow())

    async def _take_room(self, before: Any) -> None:
        """Let the keeper of the version before end replicas, until this version takes over. Its end frees the rest."""

        async def ask(deployment: str, resources: frozenset[str]) -> bool:
            return bool(await before.give_way.remote(deployment, resources, self._site.keeper))

        making = self._do(room.make(self._groups.values(), self._served.short, ask))
        making.add_done_callback(lambda _: self._settle())
        await self._until(lambda: self._site.live or making.done())
        error = making.exception() if making.done() else None
        making.cancel()
        if isinstance(error, RayServeException):
            self._groups[self._ingress].error = error
            self._settle()
        with contextlib.suppress(MeshError):
            await before.live.remote()
        self._site.cramped = False

    async def give_way(self, deployment: str, resources: frozenset[str], successor: Any) -> bool:
        """End a replica that holds one of some resources, of that deployment if it has one; see room.py.

        Args:
            successor: the keeper that needs the room. If that ends, the replica is made anew.

        Returns:
            Whether there was one; when it has ended.
        """
        holders = [
            one for one in self._groups.values() if one.running and not resources.isdisjoint(one.options.resources)
        ]
        if not holders:
            return False
        group = max(holders, key=lambda one: (one.options.name == deployment, len(one.running)))
        group.lend(successor)
        await asyncio.sleep(0)  # it begins to end
        await self._until(lambda: not group.is_ending)
        return True

    async def start(self) -> None:
        """Start the application on all hosts. Returns when it takes requests there.

        Raises:
            Exception: what a constructor raised at its last try.
            ConfigError: the port is taken.
        """
        if self._site.prefix is not None:
            await self._door.listen.remote()
        await self._beginning
        while True:
            others = dict(self._peers.keepers)
            steps = [self.filled(), *(one.filled.remote() for one in others.values())]
            failed = [one for one in await asyncio.gather(*steps, return_exceptions=True) if one is not None]
            for error in failed:
                if not isinstance(error, ActorError):
                    for one in others.values():
                        one.retire.remote()
                    raise error
            if not failed and others == self._peers.keepers:
                break
            await asyncio.sleep(AGAIN_S)  # a host has come or gone meanwhile
        await self._until(lambda: not self._held)
        self._book.own.live = True
        self._settle()
        await asyncio.gather(self.joined(), *(one.joined.remote() for one in others.values()), return_exceptions=True)

    async def hold(self) -> bool:
        """Return whether this version has taken over. If not, it never will."""
        self._held = True
        return self._book.own.live

    async def filled_everywhere(self) -> None:
        """Wait until all hosts have all their replicas. Those of an update without room come after its start."""
        others = [one.filled.remote() for one in self._peers.keepers.values()]
        await asyncio.gather(self.filled(), *others, return_exceptions=True)

    async def filled(self) -> None:
        """Wait until all replicas that this host should have take requests.

        Raises:
            Exception: what a constructor raised at its last try.
        """
        groups = [*self._groups.values(), self._relay]

        def is_full() -> bool:
            for group in groups:
                if group.error is not None:
                    raise group.error
            known = self._heard and self._book.share(self._ingress) is not None
            early = self._site.cramped and not self._site.live
            return known and all(len(one.running) >= (room.half(one) if early else one.share) for one in groups)

        await self._until(is_full)

    async def joined(self) -> None:
        """Wait until the application takes requests on this host."""
        await self._until(lambda: self._joined)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._news.wait()

    # What the hosts tell each other.

    async def news(self, version: int) -> tuple[int, Told]:
        """Return (version, what this host tells) as soon as the version is another one."""
        await self._until(lambda: self._version != version)
        return self._version, self._told

    def _settle(self) -> None:
        """Do what the hosts have agreed on, and tell them what is so here. Called after each change."""
        own = self._book.own
        if own.config[0] > self._taken:
            self._take_options()
        if self._heard and not self._site.retiring:
            if own.deleted or not (own.live or self._served.home in self._book.told):
                self._do(self._end())
            elif not own.replaced:
                self._share_out()
            if own.live and not self._site.live:
                self._site.live = True
                self._do(self._stay_known())
            elif self._joined:
                self._do(self._announce())
        self._write_down()
        self._count()
        told = replace(own)
        if told != self._told:
            self._told = told
            self._version += 1
        self._change.set()
        news, self._news = self._news, asyncio.Event()
        news.set()

    def _write_down(self) -> None:
        self._book.own.deployments = {name: group.here() for name, group in self._groups.items()}

    def _count(self) -> None:
        """Tell monitoring how many replicas there are. If this version was replaced, the next one does."""
        for name, group in self._groups.items():
            number = 0 if self._book.own.deleted else len(group.running)
            if number != self._counted.get(name, 0) and not (self._site.retiring and number):
                self._counted[name] = number
                _replicas.set(number, {"application": self._name, "deployment": name, "node": self._host})

    def _share_out(self) -> None:
        """Start and end replicas, so that there are as many as the leader says."""
        while True:
            self._write_down()
            self._book.decide(self._wanted())
            for name, group in self._groups.items():
                share = self._book.share(name)
                if share is not None:
                    group.adjust(share)
                    group.number(*self._book.ranks(name), self._book.own.wanted.get(name, share))
                if group.load is not None and self._book.replicas(name):
                    group.load.forget(KNOCK)
            self._write_down()
            if not self._book.obey():
                break
        if self._site.prefix is not None:
            ingress, before = self._groups[self._ingress], len(self._relay.running)
            first = int(not ingress.share and len(self._book.told) > 1)
            self._relay.adjust(0 if ingress.running else max(before, first))

    def _wanted(self) -> dict[str, int]:
        """Return {deployment: replicas in all}."""
        wanted = {}
        for name, group in self._groups.items():
            scaling, number = group.options.autoscaling_config, group.options.first_replicas
            if scaling is not None:
                number = self._book.own.wanted.get(name, number)
                number = min(scaling.max_replicas, max(scaling.min_replicas, number))
            wanted[name] = number
        return wanted

    # What this host is told.

    @property
    def _sockets(self) -> list[str]:
        """Return where the replicas that answer HTTP take connections: if there are none, that of the relay."""
        found = [one.path for one in self._groups[self._ingress].running if one.path]
        return [] if self._site.retiring else found or [one.path for one in self._relay.running]

    async def _next_sockets(self) -> list[str]:
        """Return where connections go from a replica that ends, when there is such a place, or will be none."""
        if not self._site.retiring:
            await self._until(lambda: bool(self._sockets) or not self._relay.share)
            await self._announce()
            if not self._sockets and self._groups[self._ingress].has_lent:
                return [f"{self._site.directory}/none"]  # the door keeps what it cannot give, for the next replica
        return list(self._successors or self._sockets)

    def entry(self) -> dict[str, Any]:
        """Return what the door tells of this application: where its replicas are, and how to treat them."""
        return {
            "prefix": self._site.prefix,
            "ingress": self._ingress,
            "source": self._served.source,
            "digest": self._served.digest,
            "keeper": self._site.keeper,
            "born": self._served.born,
            "config": self._book.own.config,
            "wanted": self._book.own.wanted,
            "sockets": self._sockets,
            "deployments": {
                name: {**group.settings(), "keeper": self._site.keeper, "replicas": self._book.replicas(name)}
                for name, group in self._groups.items()
            },
        }

    async def entry_with(self, deployment: str) -> dict[str, Any]:
        """Return `entry` when a deployment has the replica that a constructor of this version wants to ask."""
        group = self._groups.get(deployment)
        if group is not None and group.options.first_replicas:
            await self._until(lambda: self._site.live or bool(self._book.replicas(deployment)))
        return self.entry()

    async def _announce(self) -> None:
        entry = self.entry()
        if self._site.retiring or entry == self._announced:
            return
        self._announced = entry
        await self._door.announce.remote(self._name, entry)

    async def _join(self) -> None:
        """Make the application known to the door, and let its replicas accept connections."""
        fate = await self._door.fate.remote(self._name, self._served.born)
        if fate:
            self._book.own.deleted = fate == "deleted"
            await self.retire()
        self._announced = None
        await self._announce()
        running = [*self._groups[self._ingress].running, *self._relay.running]
        opened = [self._do(self._relay.open(one)) for one in running]
        if self._site.prefix is not None:
            with contextlib.suppress(ConfigError):  # the port is taken; other hosts can still send requests
                await self._door.listen.remote()
        await asyncio.gather(*opened)
        await self._door.told.remote()
        self._joined = True
        self._settle()

    async def _stay_known(self) -> None:
        """Join, and do so again when the door was restarted."""
        while not self._site.retiring:
            with contextlib.suppress(MeshError, TimeoutError):
                await self._join()
            with contextlib.suppress(ActorError):
                await self._door.live.options(max_task_retries=0).remote()
            await asyncio.sleep(AGAIN_S)

    # Load.

    async def loaded(self, deployment: str, teller: str, count: int) -> None:
        """Take in how many requests there are in a replica, or wait in a process that sends them."""
        self._groups[deployment].loaded(teller, count)
        self._change.set()

    async def _follow(self) -> None:
        """Change numbers of replicas with the load. Sleeps while there is none that could change."""
        while True:
            again = False
            if self._book.leader == self._host:
                again = self._scale()
            else:
                self._settle()
            self._change.clear()
            if again:
                await asyncio.sleep(SCALED_EVERY_S)
            else:
                await self._change.wait()

    def _scale(self) -> bool:
        """Decide how many replicas there should be in all. Returns whether to do so again soon."""
        again = False
        for name, group in self._groups.items():
            if group.load is None:
                continue
            others = [told.deployments[name].load for host, told in self._book.told.items() if host != self._host]
            group.load.note(ELSEWHERE, sum(others))
            present = self._wanted()[name]
            wanted, later = group.load.wanted(present, time.monotonic())
            again = again or later
            if wanted < present or (wanted > present and len(self._book.replicas(name)) == present):
                self._book.own.wanted = {**self._book.own.wanted, name: wanted}
                self._settle()
        return again

    # Commands.

    async def update(self, options: dict[str, DeploymentOptions], prefix: str | None) -> None:
        """Take over options that need no new code: numbers, limits and configuration. Waits until all hosts have.

        Raises:
            Exception: what the user's `reconfigure` raised. The options are those of before then.
        """
        prefix_before, options_before = self._book.own.config[1]
        try:
            await self._configure(options, prefix)
        except Exception:
            with contextlib.suppress(Exception):  # the first error tells more
                await self._configure(options_before, prefix_before)
            raise

    async def _configure(self, options: dict[str, DeploymentOptions], prefix: str | None) -> None:
        number = self._book.own.config[0] + 1
        self._book.own.config = (number, (prefix, options))
        self._settle()
        others = [one.configured.remote(number) for one in await self._peers.everyone()]
        await self.configured(number)
        for one in others:
            with contextlib.suppress(ActorError):
                await one

    async def configured(self, number: int) -> None:
        """Wait until the options with a number, or later ones, are in force.

        Raises:
            Exception: what the user's `reconfigure` raised.
        """
        await self._until(lambda: self._configured >= number)
        if self._refusal is not None:
            raise self._refusal
        await self.filled()
        if self._joined:
            await self._announce()
            await self._door.told.remote()

    def _take_options(self) -> None:
        self._taken, (self._site.prefix, options) = self._book.own.config
        changed = []
        for name, new in options.items():
            group = self._groups[name]
            old, group.options = group.options, new
            if new.user_config != old.user_config:
                changed.append(group)
            if new.autoscaling_config != old.autoscaling_config:
                group.load = Load(new.autoscaling_config) if new.autoscaling_config else None
        self._do(self._reconfigure(self._taken, changed))

    async def _reconfigure(self, number: int, groups: list[Group]) -> None:
        self._refusal = None
        for group in groups:
            try:
                await group.reconfigure()
            except Exception as error:
                self._refusal = error
        self._configured = max(self._configured, number)
        self._settle()

    async def status(self) -> dict[str, Any]:
        """Return {deployment: its status}, of all hosts."""
        found = {}
        for name, wanted in self._wanted().items():
            states: dict[str, int] = {}
            hosts = [told.deployments[name] for told in self._book.told.values() if name in told.deployments]
            for here in hosts:
                for state, number in here.states.items():
                    states[state] = states.get(state, 0) + number
            message = next((here.message for here in hosts if here.message), "")
            healthy = states.get("RUNNING", 0) >= wanted
            state = DeploymentStatus.UNHEALTHY if message else DeploymentStatus.UPDATING
            if healthy:
                state = DeploymentStatus.HEALTHY
            found[name] = {"status": state, "message": message, "replica_states": states}
        return found

    async def __zmesh_leave__(self) -> None:
        """This host leaves: wait until others have replicas in place of those here, and these have ended."""
        self._site.leaving = True
        self._settle()
        await self._until(lambda: len(self._book.told) == 1 or all(one.is_over for one in self._groups.values()))

    async def live(self) -> None:
        """Never return: the caller hears of the end."""
        await forever()

    async def delete(self) -> None:
        """End the application on all hosts, and then this actor."""
        ends = [one.live.remote() for one in await self._peers.everyone()]
        self._book.own.deleted = True
        self._settle()
        for end in ends:
            with contextlib.suppress(MeshError):
                await end
        await self._hand_over()

    async def _end(self) -> None:
        """The application was deleted, elsewhere, or has never come to life."""
        if (await self._door.check.remote(self._name, None) or {}).get("keeper") == self._site.keeper:
            await self._door.withdraw.remote(self._name)
        await self._hand_over()

    async def _hand_over(self) -> None:
        """End. Clients keep their connections, which go to other applications: each knows who answers what."""
        self._site.deleted = True
        _, table = await self._door.table.remote(-1)
        await self.retire([path for entry in table.values() for path in entry["sockets"]])

    async def retire(self, sockets: Sequence[str] = ()) -> None:
        """End all replicas of this host when they have finished, and then this actor.

        Args:
            sockets: of the replicas that get their connections.
        """
        if not self._site.retiring:
            self._site.retiring = self._book.own.replaced = True
            self._successors = sockets
            self._settle()
            first, *others = self._groups.values()  # the requests that the first still has may need the others
            await asyncio.gather(first.end(), self._relay.end())
            await asyncio.gather(*(group.end() for group in others))
            await asyncio.wait([self._beginning])  # which begins to hear the peers
            self._peers.close()
            actors.kill(self._site.keeper)
        await forever()
