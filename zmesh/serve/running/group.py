"""The replicas of one deployment on one host: they are started, watched, and ended when there are too many."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import zmesh.serve.home as home
from zmesh import actor as actors
from zmesh import remote_function
from zmesh.exceptions import ActorError, MeshError, TaskUnschedulableError
from zmesh.serve.config import DeploymentOptions
from zmesh.serve.exceptions import RayServeException
from zmesh.serve.hosts.book import Here
from zmesh.serve.hosts.plan import ROOM_MAX
from zmesh.serve.hosts.scaling import Load
from zmesh.serve.running.replica import Replica
from zmesh.util.placement_group import PlacementGroup, own_group, remove_placement_group
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

UNHEALTHY_AFTER = 3  # checks of health that fail before a replica is replaced
AGAIN_S = 0.2  # pause before a replica that failed is made anew; doubled each time
AGAIN_MAX_S = 10.0
MOVED_S = 1.0  # the leader needs less to give a replica to another host
PLACE_S = 5.0  # a replica that has no process by then should try another host
ROOM_S = 60.0  # so long a host without room gets no more replicas, if others have room
CALLS_MAX = 10_000  # requests that a replica may have; its places say how many run
TOLD_HOLDS_S = 10.0  # they tell every 0.1 s; a process that computes may be late
TAG = "#"  # in the names of replicas, and in no others
ELSEWHERE = "other hosts"  # by this name the leader notes the load of the others

_log = logging.getLogger("zmesh.serve")


@dataclass(slots=True)
class Site:
    """What all replicas of an application on a host have in common.

    Attributes:
        app: name of the application.
        host: ID of the node.
        door, keeper: the actors.
        prefix: of its paths; None: it has no HTTP.
        directory: for the sockets of replicas.
        live: clients may come.
        leaving: the host is about to leave, so others should have the replicas.
        retiring: all replicas end.
        deleted: no others follow them.
        cramped: replicas wait for the room of those of the version before.
    """

    app: str
    host: str
    door: Any
    prefix: str | None
    keeper: Any = None
    directory: str = ""
    live: bool = False
    leaving: bool = False
    retiring: bool = False
    deleted: bool = False
    cramped: bool = False


class Kept:
    """One replica as its keeper sees it."""

    def __init__(self, tag: str, actor: Any, path: str, bundles: PlacementGroup | None) -> None:
        self.tag = tag
        self.seat = -1  # its number on this host; -1: it has none yet
        self.told: tuple[int, ...] = ()  # what it knows of its rank
        self.actor = actor
        self.path = path  # of its socket for connections; "" if it takes none
        self.bundles = bundles
        self.state = "STARTING"
        self.placed = False  # it has a process: there was room for it
        self.numbers: dict[str, int] = {}
        self.tasks: list[asyncio.Task[None]] = []

    def kill(self) -> None:
        """End the actor and its placement group, if they have not ended."""
        with contextlib.suppress(MeshError):
            actors.kill(self.actor)
        if self.bundles is not None:
            with contextlib.suppress(MeshError), home.may_wait():  # the node answers at once
                remove_placement_group(self.bundles)


class Group:
    """The replicas of one deployment on this host. Event loop only.

    Args:
        packed: the packed class with its arguments, the refs in them, and heavy packages that they need.
        has_web: they take connections.
        changed: called when replicas have come or gone.
        successors: waits until other replicas can take over connections, and returns their sockets.

    Attributes:
        error: why the first replicas do not start.
        load: the unfinished requests, if the number of replicas follows them.
    """

    def __init__(
        self,
        site: Site,
        packed: tuple[bytes, list[Any], list[str]],
        options: DeploymentOptions,
        *,
        has_web: bool,
        changed: Callable[[], None],
        successors: Callable[[], Awaitable[list[str]]],
    ) -> None:
        self.options = options
        self.share = 0  # replicas that there should be
        self._lent = 0  # replicas of its share whose room the next version has
        self.kept: dict[str, Kept] = {}  # {tag: replica}
        self.load = Load(options.autoscaling_config) if options.autoscaling_config else None
        self.error: Exception | None = None
        self._site = site
        self._blob, self._refs, modules = packed
        self._class = _class_of(site.app, options.name, modules)
        self._has_web = has_web
        self._changed = changed
        self._successors = successors
        self._room = ROOM_MAX  # replicas that there can be
        self._beyond = 0  # replicas of its share that this host must not have
        self._message = ""
        self._failures = 0  # of constructors, one after the other
        self._ranks = (0, 0, 1)  # see `number`
        self._ending = 0  # replicas that finish their requests
        self._filling: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def is_over(self) -> bool:
        """Whether there is no replica, and none that still finishes its requests."""
        return not self.kept and not self._ending

    @property
    def running(self) -> list[Kept]:
        """Return the replicas that take requests."""
        return [one for one in self.kept.values() if one.state == "RUNNING"]

    @property
    def unplaced(self) -> int:
        """The number of replicas that wait for a process."""
        return sum(not one.placed for one in self.kept.values())

    @property
    def is_trying(self) -> bool:
        """Whether a constructor runs, or the last one has failed."""
        return bool(self._failures) or len(self.kept) > len(self.running) + self.unplaced

    @property
    def has_lent(self) -> bool:
        """Whether it does with fewer replicas for a while; see `lend`."""
        return bool(self._lent)

    @property
    def is_ending(self) -> bool:
        """Whether a replica still finishes its requests."""
        return bool(self._ending)

    def here(self) -> Here:
        """Return what other hosts are told."""
        states: dict[str, int] = {}
        for one in self.kept.values():
            states[one.state] = states.get(one.state, 0) + 1
        load = self.load.total(but=ELSEWHERE) if self.load is not None else 0
        room = 0 if self._site.leaving else min(self._room, self.options.max_replicas_per_node or ROOM_MAX)
        return Here({one.tag: one.actor for one in self.running}, room, load, states, self._message or self._why_few())

    def _why_few(self) -> str:
        """Return why this host has fewer replicas than it should, though none has failed; "" if it is not so."""
        if self._beyond:
            return f"{self._beyond} more need another host: max_replicas_per_node={self.options.max_replicas_per_node}"
        if self.unplaced and self._room < self.share:
            needs = self.options.placement_group_bundles or self.options.ray_actor_options
            return f"{self.unplaced} more find no room: each needs {needs}"
        return ""

    def loaded(self, teller: str, count: int) -> None:
        """Take in how many requests there are in a replica, or wait in a process that sends them.

        A replica that ends does not count: nobody would hear that it has none any more. Of a process that dies nobody
        hears at all: what it told holds for a while.
        """
        if self.load is None:
            return
        if teller in self.kept:
            self.load.note(teller, count)
        elif TAG not in teller:
            self.load.note(teller, count, time.monotonic() + TOLD_HOLDS_S)

    def settings(self) -> dict[str, Any]:
        """Return how to treat the replicas."""
        options = self.options
        return {
            "name": options.name,
            "prefix": self._site.prefix,
            "ongoing_max": options.max_ongoing_requests,
            "queued_max": options.max_queued_requests,
            "backpressure": options.backpressure_config,
            "idempotent": options.idempotent,
            "logging": options.logging_config,
            "scaled": self.load is not None,
        }

    def _do(self, steps: Any) -> "asyncio.Task[Any]":
        task: asyncio.Task[Any] = asyncio.ensure_future(steps)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # Numbers.

    def adjust(self, share: int) -> None:
        """Start or end replicas until there are so many."""
        self._beyond = max(0, share - (self.options.max_replicas_per_node or share))
        self.share = share = max(0, share - self._beyond - self._lent)
        while len(self.running) > share:
            self._retire(min(self.running, key=lambda one: one.numbers.get("ongoing", 0)))
        for kept in [one for one in self.kept.values() if not one.placed][: max(0, len(self.kept) - share)]:
            self._drop(kept)  # another host has room for it
        if len(self.kept) < share and (self._filling is None or self._filling.done()):
            self._filling = self._do(self._fill())

    def number(self, first: int, node_rank: int, world_size: int) -> None:
        """Give the replicas the ranks from `first` on. As few as possible get another one."""
        self._ranks = first, node_rank, world_size
        taken = {one.seat for one in self.kept.values()}
        free = (seat for seat in range(self.share) if seat not in taken)
        for kept in self.kept.values():
            if not 0 <= kept.seat < self.share:
                kept.seat = next(free, max(kept.seat, self.share))
            if kept.told != (told := (first + kept.seat, node_rank, kept.seat, world_size)):
                kept.told = told
                kept.actor.number.remote(*told)

    async def _fill(self) -> None:
        pause = AGAIN_S
        while not self._site.retiring and len(self.kept) < self.share:
            starts = [self._start() for _ in range(self.share - len(self.kept))]
            made = await asyncio.gather(*starts, return_exceptions=True)
            failed = [one for one in made if isinstance(one, Exception)]
            if not failed or self._site.retiring or len(self.kept) >= self.share:
                continue
            error = failed[0]
            elsewhere = isinstance(error, TaskUnschedulableError) and pause <= MOVED_S
            if not (self._site.live or elsewhere):
                self.error = RayServeException(str(error)) if isinstance(error, ActorError) else error
                self._changed()
                break
            if pause == AGAIN_S:
                _log.error("no replica of %s starts, so its requests wait: %s", self.options.name, error)
            self._changed()  # the status says why
            await asyncio.sleep(pause)
            pause = min(2 * pause, AGAIN_MAX_S)

    def lend(self, successor: Any) -> None:
        """Do with one running replica less for as long as an actor lives."""
        lent = max(1, self.share - len(self.running) + 1)  # those that wait for room would take it

        async def take_back() -> None:
            with contextlib.suppress(MeshError):
                await successor.live.remote()
            self._lent -= lent
            self._changed()

        self._lent += lent
        self._do(take_back())
        self._changed()

    def _note_room(self, more: int) -> None:
        """There is room for so many replicas more, as far as is known. After a while that is tried again."""
        self._room = len(self.running) + more
        if not more:
            asyncio.get_running_loop().call_later(ROOM_S, self._note_room, ROOM_MAX)
        self._changed()

    # One replica.

    async def _start(self) -> None:
        """Make a replica; another one if its constructor raises, a few times."""
        site, options = self._site, self.options
        while True:
            tag = f"{options.name}{TAG}{os.urandom(4).hex()}"
            path = f"{site.directory}/{tag[-8:]}" if self._has_web else ""
            given = {"max_concurrency": CALLS_MAX, "num_cpus": 0, **options.ray_actor_options}
            here, bundles = self._where()
            make = remote_function.remote(self._class).options(**given, scheduling_strategy=here)
            actor = make.remote(site.app, tag, self._blob, self.settings(), self._refs)
            kept = self.kept[tag] = Kept(tag, actor, path, bundles)
            self.number(*self._ranks)
            try:
                await self._place(kept)
                config = self.options.user_config
                await actor.start.remote(site.door, site.keeper, config, path)
                if self.options.user_config is not config:  # it has changed meanwhile
                    await actor.reconfigure.remote(self.options.user_config)
            except Exception as error:
                if tag not in self.kept:  # it was ended on purpose
                    return
                self._drop(kept)
                if not kept.placed:
                    raise
                self._failures += 1
                self._message = f"{type(error).__name__}: {error}"
                if self._failures >= options.max_constructor_retry_count:
                    raise
                continue
            self._failures, self._message = 0, ""
            kept.state = "RUNNING"
            kept.tasks = [self._do(self._watch(kept)), self._do(self._check(kept))]
            if site.live:
                await self.open(kept)
            self._changed()
            return

    def _where(self) -> tuple[Any, PlacementGroup | None]:
        """Return (scheduling strategy of a new replica, the placement group that was made for it)."""
        options = self.options
        if options.placement_group_bundles is None:
            return NodeAffinitySchedulingStrategy(self._site.host), None
        with home.may_wait():  # the node answers at once, before the bundles are reserved
            made = own_group(options.placement_group_bundles, options.placement_group_strategy or "PACK", is_here=True)
        return PlacementGroupSchedulingStrategy(made, 0, placement_group_capture_child_tasks=True), made

    async def _place(self, kept: Kept) -> None:
        """Wait until a replica has a process. If that takes long, or cannot be, let other hosts have it.

        Raises:
            TaskUnschedulableError: this host does not have what the replica needs.
        """
        timer = self._do(self._lose_patience())
        try:
            await kept.actor.exists.remote()
            kept.placed = True
        except TaskUnschedulableError:
            self._note_room(0)
            raise
        finally:
            timer.cancel()

    async def _lose_patience(self) -> None:
        await asyncio.sleep(PLACE_S)
        while self._site.cramped:  # other hosts have no room either
            await asyncio.sleep(PLACE_S)
        self._note_room(0)

    async def open(self, kept: Kept) -> None:
        """Let a replica accept connections."""
        if kept.path:
            with contextlib.suppress(MeshError):
                await kept.actor.open.remote(self._site.door, kept.path)

    def _drop(self, kept: Kept) -> None:
        self.kept.pop(kept.tag, None)
        if self.load is not None:
            self.load.forget(kept.tag)
        for task in kept.tasks:
            if task is not asyncio.current_task():
                task.cancel()
        kept.kill()

    async def _watch(self, kept: Kept) -> None:
        """Replace a replica when it dies."""
        with contextlib.suppress(MeshError):
            await kept.actor.live.remote()
        if kept.state == "RUNNING" and not self._site.retiring:
            self._drop(kept)
            self._changed()

    async def _check(self, kept: Kept) -> None:
        """Ask a replica for its health, and replace it if it has none."""
        failures = 0
        while failures < UNHEALTHY_AFTER:
            await asyncio.sleep(self.options.health_check_period_s)
            try:
                async with asyncio.timeout(self.options.health_check_timeout_s):
                    kept.numbers = await kept.actor.check_health.remote()
                failures = 0
            except ActorError:
                return  # see _watch
            except Exception as error:
                failures += 1
                self._message = f"check_health: {type(error).__name__}: {error}"
        self._drop(kept)
        self._changed()

    def _retire(self, kept: Kept) -> None:
        """Let a replica finish what it has."""
        kept.state = "STOPPING"
        for task in kept.tasks:
            task.cancel()
        self.kept.pop(kept.tag, None)
        if self.load is not None:
            self.load.forget(kept.tag)
        self._do(self._see_off(kept))

    async def _see_off(self, kept: Kept) -> None:
        self._ending += 1
        limit = self.options.graceful_shutdown_timeout_s
        stay = 0.0 if self._site.deleted else self.options.graceful_shutdown_wait_loop_s
        sockets = await self._successors() if kept.path else []
        with contextlib.suppress(MeshError, TimeoutError):
            async with asyncio.timeout(limit + 5.0):
                await kept.actor.retire.remote(limit, stay, sockets)
        kept.kill()
        self._ending -= 1
        self._changed()

    async def end(self) -> None:
        """End all replicas when they have finished."""
        for kept in [one for one in self.kept.values() if one.state == "STARTING"]:
            self._drop(kept)
        await asyncio.gather(*(self._see_off(one) for one in list(self.kept.values())))

    async def reconfigure(self) -> None:
        """Give all replicas the `user_config` of the options.

        Raises:
            Exception: what the user's `reconfigure` raised.
        """
        running = self.running
        step = max(1, int(len(running) * (self.options.rolling_update_percentage or 0)))
        for first in range(0, len(running), step):
            calls = [one.actor.reconfigure.remote(self.options.user_config) for one in running[first : first + step]]
            for result in await asyncio.gather(*calls, return_exceptions=True):  # all end before any is taken back
                if isinstance(result, BaseException):
                    raise result


def _class_of(app: str, deployment: str, modules: list[str]) -> type[Replica]:
    """Return the class of the replicas of a deployment.

    Its name, as in Ray, tells whose they are. Their processes are forked from one that has imported `modules`.
    """

    class Named(Replica):
        __preload__ = (*Replica.__preload__, *modules)

    Named.__name__ = Named.__qualname__ = f"ServeReplica:{app}:{deployment}"
    return Named
