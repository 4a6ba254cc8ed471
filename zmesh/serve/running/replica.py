"""A replica: the actor in which the user's object answers requests, those of handles and those of HTTP clients."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterator, Sequence
from types import AsyncGeneratorType, GeneratorType
from typing import Any

import zmesh.serve.context as context
import zmesh.serve.home as home
import zmesh.serve.router as router
from zmesh import api
from zmesh.actor import exit_actor
from zmesh.runtime.host import time_slices
from zmesh.runtime.values import serialization
from zmesh.serve.config import LoggingConfig
from zmesh.serve.context import ReplicaContext, ReplicaRank, RequestContext
from zmesh.serve.exceptions import RetiredError
from zmesh.serve.hosts import relay
from zmesh.serve.running.door import is_draining
from zmesh.serve.running.loads import Counts, Teller
from zmesh.serve.running.places import Places
from zmesh.serve.running.servable import Servable, forever

THREADS_MAX = 64  # plain functions that run at once in a replica
_log = logging.getLogger("zmesh.serve")
REST_S = 10.0  # so long the rest of an answer waits for the host that should ask for it
MOVED_MAX = 16  # requests that another host may send at a time
_GENERATORS = (GeneratorType, AsyncGeneratorType)


class Replica:
    """The actor. All runs in its event loop.

    Args:
        app: name of the application.
        tag: name of the replica.
        blob: the user's class or function and its arguments, packed.
        settings: of the deployment; see Keeper.
        refs: the refs inside the arguments; held so that they live.
    """

    __preload__: tuple[str, ...] = router.MODULES

    def __init__(self, app: str, tag: str, blob: bytes, settings: dict[str, Any], refs: list[Any]) -> None:
        self._blob = blob
        self._settings = settings
        self._refs = refs
        self._context = ReplicaContext(app, settings["name"], tag)
        self._places = Places(settings["ongoing_max"])
        self._logging: LoggingConfig = settings["logging"] or LoggingConfig()
        self._counts = Counts(app, settings["name"], log=self._logging.enable_access_log)
        self._servable: Servable | None = None
        self._web: Any = None
        # {number of a request of another host: (its answer, what ends that if nobody asks for the rest)}
        self._unfinished: dict[int, tuple[relay.Answers, asyncio.TimerHandle]] = {}
        self._retiring = False

    async def exists(self) -> None:
        """Return when there is a process."""

    async def number(self, rank: int, node_rank: int, local_rank: int, world_size: int) -> None:
        """Take in which of how many replicas this is; first before `start`."""
        self._context.rank = ReplicaRank(rank, node_rank=node_rank, local_rank=local_rank)
        self._context.world_size = world_size

    async def start(self, door: Any, keeper: Any, user_config: Any, path: str) -> None:
        """Make the user's object, and take requests.

        Args:
            user_config: for `reconfigure`; None: it is not called.
            path: where the socket for HTTP connections should lie; "": it takes none.

        Raises:
            Exception: what the constructor, `reconfigure` or `check_health` raised.
        """
        api.auto_init().reactor.spinning.stop()
        context.here.replica, context.here.keeper = self._context, keeper
        context.start_log(self._logging, self._context)
        target, args, kwargs = serialization.unpack_inline(self._blob)
        self._blob = b""
        with home.constructing():
            servable = Servable(target, args, kwargs)
        home.settle_here(min(self._settings["ongoing_max"], THREADS_MAX))
        if servable.init is not None:
            await servable.init
        self._servable = servable
        self._context.servable_object = servable.object
        await self.reconfigure(user_config)
        await self.check_health()
        if self._settings["scaled"]:
            tag, name = self._context.replica_tag, self._context.deployment
            teller = Teller(lambda: self._places.ongoing, lambda count: keeper.loaded.remote(name, tag, count))
            self._places.listen(teller.changed)
        if path:
            from zmesh.serve.running.web import WebServer  # which needs an extra

            time_slices.restore()
            http, _ = await door.settings.remote()
            known = await router.router(router.this_host())
            app = self._context.app_name
            self._web = WebServer(
                app, servable, self._places, known, http, self._settings, path, self._counts, is_draining
            )
            await self._web.start()
        await asyncio.sleep(0)  # so that nothing of this counts
        api.auto_init().in_actor().loop.held_up = self._held_up

    def _held_up(self, seconds: float) -> None:
        """Warn, once."""
        api.auto_init().in_actor().loop.held_up = None
        name = self._context.deployment
        _log.warning("%s held up the event loop for %.1f s, and other requests with it: make it `def`", name, seconds)

    async def open(self, door: Any, path: str) -> None:
        """Accept HTTP connections. Called again when the door was restarted."""
        if self._web.greet():
            await door.admit.remote(path)

    async def call(
        self, method: str, request_id: str, model_id: str, repeatable: bool, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Answer a request of a handle. What belongs to a RequestContext comes in parts, which are faster to pickle."""
        self._check_open()
        context.request.set(RequestContext(request_id, model_id, repeatable))
        status, began = "error", time.perf_counter()
        try:
            if not self._places.take_nowait():
                await self._places.take()
            try:
                assert self._servable is not None
                value = await self._servable.call(method, args, kwargs)
            finally:
                self._places.leave()
            if isinstance(value, _GENERATORS):
                raise TypeError(f"{method}() yields: call it by a handle with .options(stream=True)")
            status = "ok"
            return value
        finally:
            self._counts.note("CALL", method, status, time.perf_counter() - began)

    async def stream(
        self, method: str, request_id: str, model_id: str, repeatable: bool, /, *args: Any, **kwargs: Any
    ) -> AsyncIterator[Any]:
        """Answer a request of a handle item by item."""
        self._check_open()
        context.request.set(RequestContext(request_id, model_id, repeatable))
        status, began = "error", time.perf_counter()
        try:
            async with self._places:
                assert self._servable is not None
                items = self._servable.stream(method, args, kwargs)
                try:
                    async for item in items:
                        yield item
                finally:
                    await items.aclose()  # type: ignore[attr-defined]  # an async generator
            status = "ok"
        finally:
            self._counts.note("CALL", method, status, time.perf_counter() - began)

    async def answer(self, scope: Any, first: Any, number: int) -> tuple[list[Any], bool]:
        """Answer a request of HTTP that came to another host; see zmesh/serve/hosts/relay.py.

        Args:
            first: the first message of ASGI that the app receives.
            number: of the request, for `rest` and `hear`.

        Returns:
            (the first messages that the app sends, whether these are all).
        """
        self._check_open()
        answers = relay.Answers(self._web.answer_here, scope, first)
        try:
            messages = await answers.next()
        except BaseException:
            answers.close()
            raise
        if not answers.is_whole:
            timer = asyncio.get_running_loop().call_later(REST_S, self._forget, number)
            self._unfinished[number] = answers, timer
        return messages, answers.is_whole

    async def rest(self, number: int) -> AsyncIterator[list[Any]]:
        """Yield the other messages."""
        answers, timer = self._unfinished[number]
        timer.cancel()
        try:
            while not answers.is_whole:
                yield await answers.next()
        finally:
            self._forget(number)

    def _forget(self, number: int) -> None:
        """The answer is whole, its client has left, or the host that should ask for the rest has died."""
        answers, _ = self._unfinished.pop(number)
        answers.close()

    async def places(self) -> int:
        """Return how many requests other hosts may send here."""
        return 0 if self._retiring else max(0, min(self._places.free, MOVED_MAX))

    async def hear(self, number: int, message: Any) -> None:
        """Take in what the client of a websocket says that came to another host."""
        if number in self._unfinished:
            self._unfinished[number][0].hear(message)

    def _check_open(self) -> None:
        if self._retiring or self._servable is None:
            raise RetiredError(f"replica {self._context.replica_tag} takes no more requests")

    async def reconfigure(self, user_config: Any) -> None:
        """Call the user's `reconfigure`, if there is a configuration."""
        assert self._servable is not None
        if user_config is None:
            return
        try:
            await self._servable.call("reconfigure", (user_config,), {})
        except Exception as error:
            error.add_note(f"zmesh.serve: {self._context.deployment} has a user_config, for its method reconfigure()")
            raise

    async def check_health(self) -> dict[str, int]:
        """Call the user's `check_health`, if there is one, and return numbers for the status."""
        assert self._servable is not None
        if hasattr(self._servable.object, "check_health"):
            check, is_async = self._servable.function("check_health")
            await (check() if is_async else home.aside(check))
        return {"pid": os.getpid(), "ongoing": self._places.ongoing}

    async def live(self) -> None:
        """Never return: the caller hears of the death."""
        await forever()

    async def retire(self, timeout_s: float, stay_s: float, sockets: Sequence[str]) -> None:
        """Take no more requests, finish those that there are, and end.

        Args:
            timeout_s: for all of that.
            stay_s: so long calls are still turned away. One that met the end would count as one that may have run.
            sockets: of the replicas that get the connections.
        """
        self._retiring = True
        began = asyncio.get_running_loop().time()
        if self._web is not None:
            await self._web.stop(timeout_s, sockets)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(began + timeout_s):
                while self._places.ongoing or asyncio.get_running_loop().time() < began + stay_s:
                    await asyncio.sleep(0.01)
        if self._servable is not None and hasattr(type(self._servable.object), "__del__"):
            try:
                await self._servable.call("__del__", (), {})  # which would not run by itself, and may be `async def`
            except Exception:
                _log.exception("__del__ of %s failed", self._context.deployment)
        exit_actor()
