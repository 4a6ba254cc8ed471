"""Sends the requests of one process to replicas: the least busy one gets the next, and what finds no place waits here.

The table of replicas comes from the door, which answers when it has changed. All runs in the event loop of the process.
"""

import asyncio
import contextlib
import functools
import os
import random
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from concurrent import futures
from hashlib import blake2b
from typing import Any

import zmesh.serve.context as context
import zmesh.serve.home as home
from zmesh import actor, api, runtime_context
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    ActorNotFoundError,
    ConfigError,
    MeshError,
    NodeDiedError,
    NotRunningError,
    TaskCancelledError,
)
from zmesh.runtime.host import processes
from zmesh.serve.exceptions import BackPressureError, DeploymentUnavailableError, RetiredError
from zmesh.serve.hosts.hedging import Hedging
from zmesh.serve.running.loads import Teller

NAMESPACE = "serve"  # of the named actors that serve
MODULES = (  # which these import once on each host, and share
    *("zmesh.serve.hosts.keeper", "zmesh.serve.running.door", "zmesh.serve.running.web", "starlette.responses"),
)
processes.libraries += MODULES
DEATHS_MAX = 2  # a request that has seen so many replicas die is not tried again: it may be what kills them
GRACE_S = 1.0  # so long a door that was restarted has time to hear of all applications again
STREAM_AHEAD = 16  # items that a replica may be ahead of the reader of a stream


class Target:
    """A replica as this process sees it."""

    def __init__(self, tag: str, host: str, actor: Any) -> None:
        self.tag = tag
        self.far = host != this_host()
        self.actor = actor
        self.ongoing = 0  # requests of this process

    @functools.cached_property
    def call(self) -> Any:
        """The method `call` of the actor, which is faster the second time."""
        return self.actor.call


Ask = Callable[[Target], Any]


class Targets:
    """The replicas of one deployment, and the requests that wait for a place in one of them.

    Args:
        emptied: called when the last one has died or ends.

    Attributes:
        loop: the only event loop that may use this.
    """

    def __init__(self, name: str, emptied: Callable[[], None] = lambda: None) -> None:
        self.loop = asyncio.get_running_loop()
        self.name, self._emptied = name, emptied
        self.found: dict[str, Target] = {}  # {tag: replica}
        self.settings: dict[str, Any] = {}  # see Keeper.entry
        self.gone = ""  # why there are none any more
        self.waiting: deque[tuple[asyncio.Future[Target], str]] = deque()  # (who waits, ID of a model or "")
        self.hedging: defaultdict[str, Hedging] = defaultdict(Hedging)  # {method: its times}
        self._turn = int.from_bytes(os.urandom(2))  # the user's code may give `random` the same seed in each process
        self._teller = Teller(lambda: len(self.waiting), self._tell)

    def update(self, settings: dict[str, Any] | None, why: str) -> None:
        """Take in what the door tells; None: there is no such deployment, and `why` says the reason."""
        self.gone = why if settings is None else ""
        self.settings = settings or {}
        replicas: dict[str, Any] = self.settings.get("replicas", {})
        self.found = {tag: self.found.get(tag) or Target(tag, *replica) for tag, replica in replicas.items()}
        self._hand_out()

    async def _take(self, model: str, *, far: bool = False) -> Target:
        """Return the replica that gets the next request, and count the request there. Waits for a place.

        Raises:
            BackPressureError: `max_queued_requests` requests wait already.
            DeploymentUnavailableError: the deployment was deleted.
        """
        target = None if self.waiting else self._free(model, far=far)
        if target is None:
            limit = self.settings.get("queued_max", -1)
            if 0 <= limit <= len(self.waiting):
                raise BackPressureError(
                    f"{self.name}: all {len(self.found)} replicas are busy, and {len(self.waiting)} requests wait "
                    f"(max_queued_requests={limit}). Try again later, or use more replicas"
                )
            if self.gone:
                raise DeploymentUnavailableError(f"{self.name} {self.gone}")
            place: asyncio.Future[Target] = asyncio.get_running_loop().create_future()
            self.waiting.append((place, model))
            if self.settings.get("scaled"):
                self._teller.changed()
            try:
                return await place
            except asyncio.CancelledError:
                if place.done() and not place.cancelled() and place.exception() is None:
                    self._give_back(place.result())
                raise
        target.ongoing += 1
        return target

    def _give_back(self, target: Target) -> None:
        """A request is over: the place is free for the next."""
        target.ongoing -= 1
        if self.waiting:
            self._hand_out()

    def _drop(self, target: Target) -> None:
        """A replica has died or ends. The door will say the same."""
        if self.found.get(target.tag) is target:
            del self.found[target.tag]
            if not self.found:
                self._emptied()

    def _hand_out(self) -> None:
        """Give free places to those who wait, first come first served."""
        while self.waiting:
            place, model = self.waiting[0]
            if not place.done():
                if self.gone:
                    place.set_exception(DeploymentUnavailableError(f"{self.name} {self.gone}"))
                    self.waiting.popleft()
                    continue
                target = self._free(model)
                if target is None:
                    break
                target.ongoing += 1
                place.set_result(target)
            self.waiting.popleft()

    def _free(self, model: str, *, far: bool = False) -> Target | None:
        """Return the least busy replica with a place, of this host if there is one.

        For a model it is the same one each time, in any process, if that has a place.
        """
        if model:
            return max(self._with_place(), key=lambda one: liking(model, one.tag.rpartition("#")[2]), default=None)
        found = [*self.found.values()]
        if len(found) > 1:  # in turns, or all processes that have one request at a time would choose the same
            self._turn += 1
            found = found[self._turn % len(found) :] + found[: self._turn % len(found)]
        best, limit = None, self.settings.get("ongoing_max", 1)
        for one in found:
            if one.ongoing < limit and (
                best is None or (one.far != far, one.ongoing) < (best.far != far, best.ongoing)
            ):
                best = one
        return best

    def _with_place(self) -> list[Target]:
        limit = self.settings.get("ongoing_max", 1)
        return [one for one in self.found.values() if one.ongoing < limit]

    def _tell(self, count: int) -> None:
        me = runtime_context.get_runtime_context().get_worker_id()
        self.settings["keeper"].loaded.remote(self.settings["name"], me, count)

    def call_nowait(self, ask: Ask, sticky: str, *, again: bool | None) -> "Request | None":
        """Do what `call` does without a task, which takes two more rounds of the event loop.

        Returns:
            None if there is no place, or the caller is not the event loop of a replica: then nothing was sent.
        """
        loop = home.in_replica(self.loop)
        target = None if loop is None or self.waiting else self._free(sticky)
        if loop is None or target is None:
            return None
        try:
            ref = ask(target)
        except Exception:  # of pickling the user's arguments: `call` meets it again, and gives it to the response
            return None
        target.ongoing += 1
        request = Request(self, target, ref, (ask, sticky, again))
        loop.give(ref, request)
        return request

    async def call(
        self,
        ask: Ask,
        sticky: str = "",
        *,
        again: bool | None = None,
        far: bool = False,
        failed: Exception | None = None,
    ) -> Any:
        """Send a request and return its answer. It goes to another replica if one dies, unless it may have run.

        Args:
            ask: makes the call of a replica, which it gets.
            again: it may run twice; None: if those of the deployment may.
            far: other hosts come first.
            failed: the error of a try before.
        """
        deaths = self._count_death(0, failed, again) if isinstance(failed, ActorError) else 0
        while True:
            target = await self._take(sticky, far=far)
            try:
                return await ask(target)
            except RetiredError:
                self._drop(target)
            except ActorError as error:
                self._drop(target)
                deaths = self._count_death(deaths, error, again)
            finally:
                self._give_back(target)

    async def hedged(self, ask: Ask, sticky: str, method: str) -> Any:
        """Do what `call` does. If the answer is late, ask a second replica, too, and cancel the slower one.

        Raises:
            ConfigError: the deployment is not idempotent.
        """
        if not self.gone and not self.settings.get("idempotent"):
            raise ConfigError(f"{self.name}: hedge=True may run a request twice: give the deployment idempotent=True")
        loop, hedging = asyncio.get_running_loop(), self.hedging[method]
        asked: list[Target] = []

        def ask_first(target: Target) -> Any:
            asked.append(target)
            return ask(target)

        began = loop.time()
        tries = [loop.create_task(self.call(ask_first, sticky))]
        try:
            done, _ = await asyncio.wait(tries, timeout=hedging.begin())
            if not done:
                if asked:  # else it waits for a place
                    tries.append(loop.create_task(self._second_try(ask, asked, hedging, tries[0])))
                done, _ = await asyncio.wait(tries, return_when=asyncio.FIRST_COMPLETED)
            hedging.answered(loop.time() - began)
            return min(done, key=lambda one: one.exception() is not None).result()
        finally:
            for one in tries:
                one.cancel()

    async def _second_try(self, ask: Ask, asked: list[Target], hedging: Hedging, first: "asyncio.Task[Any]") -> Any:
        """Return the answer of another replica; that of the first try if none has a place, or that one ends."""
        free = [one for one in self._with_place() if one not in asked]
        if free and not first.done() and hedging.take_try():
            target = min(free, key=lambda one: (one.far, one.ongoing))
            target.ongoing += 1
            try:
                return await ask(target)
            except (RetiredError, ActorError):
                self._drop(target)
            finally:
                self._give_back(target)
        return await first

    async def stream(self, ask: Ask, sticky: str = "", *, again: bool | None = None) -> AsyncIterator[Any]:
        """Send a request that is answered item by item. The arguments are as for `call`."""
        deaths, begun = 0, False
        while True:
            target = await self._take(sticky)
            items = None
            try:
                items = ask(target)
                async for ref in items:
                    item = await ref
                    begun = True
                    yield item
                return
            except RetiredError:
                self._drop(target)
            except ActorError as error:
                self._drop(target)
                if begun:
                    raise DeploymentUnavailableError(f"{self.name}: the replica died in mid-stream: {error}") from error
                deaths = self._count_death(deaths, error, again)
            except (asyncio.CancelledError, GeneratorExit):
                if items is not None:
                    api.cancel(items)
                raise
            finally:
                self._give_back(target)

    def _count_death(self, deaths: int, error: ActorError, again: bool | None) -> int:
        """Return how many replicas have died of a request now. Raises if it must not be sent again."""
        if isinstance(error, ActorDiedError) and not error.may_have_run:
            return deaths
        if again is None:
            again = bool(self.settings.get("idempotent"))
        if not again or deaths + 1 >= DEATHS_MAX:
            raise DeploymentUnavailableError(
                f"{self.name}: the replica died with this request, which may have run. Deployments with "
                f"idempotent=True send it again, once: {error}"
            ) from error
        return deaths + 1


class Request(asyncio.Future[Any]):
    """The answer to a request that `Targets.call_nowait` has sent. The event loop of the replica sets it.

    Args:
        target: has the request, which counts there.
        ref: of its call.
        how: (ask, sticky, again) of `Targets.call`, for the next try.
    """

    __slots__ = ("_how", "_next", "_ref", "_target", "_targets")

    def __init__(self, targets: Targets, target: Target, ref: Any, how: tuple[Any, str, bool | None]) -> None:
        super().__init__()
        self._targets, self._target, self._ref = targets, target, ref
        self._how: Any = how
        self._next: asyncio.Task[Any] | None = None  # further tries

    def _leave(self) -> None:
        """Free the place, and let go of the arguments and the ref."""
        self._ref = self._how = None
        self._targets._give_back(self._target)

    def set_result(self, result: Any) -> None:
        """The replica has answered."""
        self._leave()
        super().set_result(result)

    def set_exception(self, exception: Any) -> None:
        """The call has failed. If it is for the end of the replica, another one gets the request."""
        if isinstance(exception, RetiredError | ActorError):
            ask, sticky, again = self._how
            self._targets._drop(self._target)
            self._next = self.get_loop().create_task(self._targets.call(ask, sticky, again=again, failed=exception))
            self._next.add_done_callback(self._take_over)
        else:
            self._fail(exception)
        self._leave()

    def _take_over(self, tries: "asyncio.Task[Any]") -> None:
        if tries.cancelled():
            super().cancel()
        elif (error := tries.exception()) is not None:
            self._fail(error)
        elif not self.done():
            super().set_result(tries.result())

    def _fail(self, error: BaseException) -> None:
        if not self.done():
            super().set_exception(error)
            self.exception()  # so that asyncio does not complain of one that nobody waits for

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the request in its replica, too."""
        if self._next is not None:
            self._next.cancel()
        elif self._ref is not None:
            api.cancel(self._ref)
            self._leave()
        return super().cancel(msg)


class Router:
    """All deployments of one host that this process knows.

    Attributes:
        table: {application: see Keeper.entry}.
        over: nothing is served there any more, or this process has left the mesh.
    """

    def __init__(self, door: Any) -> None:
        self.table: dict[str, Any] = {}
        self.over = False
        self._door = door
        self._id = f"{random.getrandbits(64):x}"
        self._known: dict[tuple[str, str], Targets] = {}  # {(application, deployment): its replicas}
        self._why = "does not run, or was deleted"  # of what is not in the table
        self._own: dict[str, Any] = {}  # {application: last entry of the version of which this process is a replica}
        self._is_listed = False  # the door has told of that version
        self._first = asyncio.Event()
        self._news = asyncio.Event()
        self._asked: Any = None  # the ref of the next table
        self._watching = asyncio.get_running_loop().create_task(self._watch())
        api.auto_init().ending.append(self._close)

    def _close(self) -> None:
        """This process ends, and would wait for the door to answer. Any thread."""
        self.over = True
        if self._asked is not None:
            api.cancel(self._asked)

    async def _watch(self) -> None:
        version = -1
        while not self.over:
            try:
                self._asked = self._door.table.options(max_task_retries=0).remote(version, self._id)
                version, table = await self._asked
                self._take_in(table)
            except (ActorDiedError, NodeDiedError, NotRunningError) as error:
                self.over = True
                self._why = f"does not run any more: {error}"
                self._take_in({})
            except MeshError:  # the door was killed, and is made again: what runs has not changed
                await asyncio.sleep(GRACE_S)
                version = 0

    def _take_in(self, table: dict[str, Any]) -> None:
        self.table = table
        if (me := context.here.replica) is not None and (entry := table.get(me.app_name)) is not None:
            listed = entry["deployments"].get(me.deployment, {}).get("replicas", ())
            if me.replica_tag in listed or entry["born"] == self._own.get(me.app_name, {}).get("born"):
                self._own, self._is_listed = {me.app_name: entry}, True
        for (app, deployment), targets in self._known.items():
            targets.update(self._settings(app, deployment), self._why)
        self._first.set()
        news, self._news = self._news, asyncio.Event()
        news.set()

    async def next_table(self) -> None:
        """Wait until `table` is another one."""
        await self._news.wait()

    def _settings(self, app: str, deployment: str) -> dict[str, Any] | None:
        """Return what is known of a deployment. A replica that was replaced finishes its requests with its version."""
        own = None if self.over else self._own.get(app, {}).get("deployments", {}).get(deployment)
        found: dict[str, Any] | None = self.table.get(app, {}).get("deployments", {}).get(deployment)
        return own if own and own["replicas"] else found

    def _leave_version(self) -> None:
        """A deployment has no replica left. If it is of a version that was replaced, the next one has to answer."""
        if any(entry is not self.table.get(app) for app, entry in self._own.items()):
            self._own = {}
            self._take_in(self.table)

    async def targets(self, app: str, deployment: str) -> Targets:
        """Return the replicas of a deployment."""
        await self._first.wait()
        me, keeper = context.here.replica, context.here.keeper
        if not self._is_listed and me is not None and me.app_name == app:
            self._own = {app: await keeper.entry_with.remote(deployment)}
            self._take_in(self.table)
        found = self._known.get((app, deployment))
        if found is None:
            found = self._known[app, deployment] = Targets(f"{app}/{deployment}", self._leave_version)
            found.update(self._settings(app, deployment), self._why)
        if found.gone:  # or this process has not heard of it yet
            with contextlib.suppress(ActorError):
                self._take_in((await self._door.table.remote(-1))[1])
        return found


# {event loop: {ID of a node: what its door tells}}. A replica has a second loop if its plain constructor asks others.
_routers: defaultdict[asyncio.AbstractEventLoop, dict[str, Router]] = defaultdict(dict)


def liking(model: str, replica: str) -> bytes:
    """Return a key by which all processes choose the same replica for a model. `replica` is the end of its tag."""
    return blake2b(f"{model} {replica}".encode()).digest()


def this_host() -> str:
    """Return the ID of the node of this process; for a guest that of the member through which it came."""
    here = api.auto_init().information
    node: str = here.get("relay") or here["node"]
    return node


def door_of(host: str) -> str:
    """Return the name of the actor that is the door of a host."""
    return f"door-{host}"


async def router(host: str) -> Router:
    """Return the router of this process, which asks the door of this host, or if there is none, that of `host`.

    In its event loop.

    Raises:
        DeploymentUnavailableError: nothing is served there.
    """
    hosts, known = dict.fromkeys((this_host(), host or this_host())), _routers[asyncio.get_running_loop()]
    for one in hosts:
        if one in known and not known[one].over:
            return known[one]
    for one in hosts:
        with contextlib.suppress(ActorNotFoundError):
            door = await home.in_thread(actor.get_actor, door_of(one), NAMESPACE)
            if one not in known or known[one].over:  # no other task has made one meanwhile
                known[one] = Router(door)
            return known[one]
    raise DeploymentUnavailableError("nothing is served here yet: call serve.run(app)")


def cancelled(error: BaseException) -> bool:
    """Return whether an error says that a request was cancelled."""
    return isinstance(error, asyncio.CancelledError | futures.CancelledError | TaskCancelledError)
