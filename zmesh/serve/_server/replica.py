"""The replica actor, which runs the user's code for handle calls and HTTP requests."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from zmesh._api import internal
from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh.actor import exit_actor
from zmesh.serve import context
from zmesh.serve._routing import event_loop, router
from zmesh.serve._routing.app_table import DeploymentSettings
from zmesh.serve._routing.load_reports import LoadReporter, RequestMetrics
from zmesh.serve._server import forwarding
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.asgi_app import Lifespan
from zmesh.serve._server.listener import is_draining
from zmesh.serve._server.reconfiguring import Reconfigurer
from zmesh.serve._server.replica_logging import start_log
from zmesh.serve._server.user_callable import UserCallable, wait_forever
from zmesh.serve._system_actors import PRELOAD_MODULES, this_host
from zmesh.serve.config import LoggingConfig
from zmesh.serve.context import ReplicaContext, ReplicaRank, RequestContext
from zmesh.serve.exceptions import RayServeException, RetiredError

THREADS_MAX = 64  # maximum number of synchronous methods that run at once in a replica
_log = logging.getLogger("zmesh.serve")
STREAM_FETCH_TIMEOUT_S = 10.0  # how long the rest of a response waits for the forwarding host to fetch it
TRANSFERS_MAX = 16  # maximum number of requests that another host may forward at a time
RECONFIGURE_WAIT_S = 5.0  # how long `reconfigure` waits for running requests; a stream may never end
RECONFIGURE_PAUSE_S = 60.0  # how long requests wait for `reconfigure` at most before they are rejected
RECONFIGURE_ID = "zmesh-reconfigure"  # the request ID of the handle calls that `reconfigure` makes
LOOP_BLOCKS_MAX = 3  # how often the event loop may compute for long, as first calls do that import or load something
_GENERATORS = (GeneratorType, AsyncGeneratorType)


class Replica:
    """The replica actor. All methods run in its event loop.

    Args:
        app: Name of the application.
        tag: Name of the replica.
        blob: The user's class or function and its arguments, serialized.
        settings: The deployment's settings.
        refs: The refs inside the arguments, held to keep their objects alive.
    """

    __preload__: tuple[str, ...] = PRELOAD_MODULES

    @own_work
    def __init__(self, app: str, tag: str, blob: bytes, settings: DeploymentSettings, refs: list[Any]) -> None:
        self._blob = blob
        self._settings = settings
        self._refs = refs
        self._context = ReplicaContext(app, settings.name, tag)
        self._limiter = ConcurrencyLimiter(settings.ongoing_max)
        self._reconfigure_limiter = ConcurrencyLimiter(settings.ongoing_max)
        self._logging: LoggingConfig = settings.logging or LoggingConfig()
        self._metrics = RequestMetrics(app, settings.name, log=self._logging.enable_access_log)
        self._servable: UserCallable | None = None
        self._http_server: Any = None
        self._lifespan: Lifespan | None = None  # used only if there is no HTTP server to run the lifespan
        # {ID of a forwarded request: (the request, a timer that drops it if nobody fetches the rest)}
        self._unfinished: dict[int, tuple[forwarding.ForwardedRequest, asyncio.TimerHandle]] = {}
        self._retiring = False
        self._loop_blocks = 0

    @own_work
    async def exists(self) -> None:
        """Return as soon as the actor has a process."""

    @own_work
    async def set_rank(self, rank: int, node_rank: int, local_rank: int, world_size: int) -> None:
        """Set the replica's rank and the number of replicas. First called before `start`."""
        self._context.rank = ReplicaRank(rank, node_rank=node_rank, local_rank=local_rank)
        self._context.world_size = world_size

    async def start(self, listener: Any, controller: Any, user_config: Any, path: str) -> None:
        """Construct the user's object, and start accepting requests.

        Args:
            user_config: The argument for `reconfigure`, which is not called if this is None.
            path: Where to bind the socket that receives HTTP connections, or "" to serve no HTTP.

        Raises:
            Exception: Whatever the constructor, `reconfigure` or `check_health` raised.
        """
        internal.stop_busy_polling()
        context.current.replica, context.current.controller = self._context, controller
        start_log(self._logging, self._context)
        target, args, kwargs = internal.deserialize(self._blob)
        self._blob = b""
        with event_loop.constructing():
            servable = UserCallable(target, args, kwargs)
        event_loop.adopt_running_loop(min(self._settings.ongoing_max, THREADS_MAX))
        if servable.init is not None:
            await servable.init
        self._servable, self._reconfigurer = servable, Reconfigurer(servable, self._limiter)
        self._context.servable_object = servable.object
        await self.reconfigure(user_config)
        await self.check_health()
        if self._settings.scaled:
            tag, name = self._context.replica_tag, self._context.deployment
            reporter = LoadReporter(
                lambda: self._limiter.ongoing, lambda count: controller.report_load.remote(name, tag, count)
            )
            self._limiter.add_callback(reporter.changed)
        if path:
            from zmesh.serve._server.http_server import HTTPServer  # needs optional packages

            internal.use_default_time_slices()
            http, _ = await listener.settings.remote()
            app_router = await router.get_router(this_host())
            app = self._context.app_name
            self._http_server = HTTPServer(
                app, servable, self._limiter, app_router, http, self._settings, path, self._metrics, is_draining
            )
            await self._http_server.start()
        elif servable.asgi is not None:
            self._lifespan = Lifespan(servable.asgi)
            await self._send_lifespan_event("startup")
        await asyncio.sleep(0)  # so that start-up does not count as blocking the loop
        _on_blocked_loop(self._warn_blocked)

    async def _send_lifespan_event(self, event: str) -> None:
        """Start or stop an ASGI app that gets only handle calls. These may not need it, so a failure is only logged."""
        if self._lifespan is not None:
            try:
                await self._lifespan.send_event(event)
            except RayServeException as error:
                self._lifespan = None
                _log.error("%s", error)

    def _warn_blocked(self, seconds: float) -> None:
        """Warn that user code keeps computing in the event loop, and stop watching it."""
        self._loop_blocks += 1
        if self._loop_blocks <= LOOP_BLOCKS_MAX:
            return
        _on_blocked_loop(None)
        name = self._context.deployment
        warn(
            "serve.blocked_loop",
            f"{name} blocked the event loop for {seconds:.1f} s, delaying other requests; define blocking methods "
            "with `def` instead of `async def`",
            key=name,
        )

    @own_work
    async def start_accepting(self, listener: Any, path: str) -> None:
        """Start accepting HTTP connections. Called again after the listener restarts."""
        if self._http_server.register():
            await listener.send_socket.remote(path)

    async def call(
        self, method: str, request_id: str, model_id: str, repeatable: bool, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Handle a call from a handle. The RequestContext arrives as separate fields, which pickle faster."""
        self._check_open()
        context.request.set(RequestContext(request_id, model_id, repeatable))
        status, started_at = "error", time.perf_counter()
        try:
            limiter = self._limiter
            if not limiter.try_acquire():
                limiter = self._limiter_for(request_id)
                await limiter.acquire()
            try:
                assert self._servable is not None
                value = await self._servable.call(method, args, kwargs)
            finally:
                limiter.release()
            if isinstance(value, _GENERATORS):
                raise TypeError(f"{method}() is a generator; call it with handle.options(stream=True)")
            status = "ok"
            return value
        finally:
            self._metrics.record("CALL", method, status, time.perf_counter() - started_at)

    async def stream(
        self, method: str, request_id: str, model_id: str, repeatable: bool, /, *args: Any, **kwargs: Any
    ) -> AsyncIterator[Any]:
        """Handle a streaming call from a handle."""
        self._check_open()
        context.request.set(RequestContext(request_id, model_id, repeatable))
        status, started_at = "error", time.perf_counter()
        try:
            async with self._limiter_for(request_id):
                assert self._servable is not None
                items = self._servable.stream(method, args, kwargs)
                try:
                    async for item in items:
                        yield item
                finally:
                    await items.aclose()  # type: ignore[attr-defined]  # an async generator
            status = "ok"
        finally:
            self._metrics.record("CALL", method, status, time.perf_counter() - started_at)

    @own_work
    async def handle_forwarded(self, scope: Any, first: Any, forward_id: int) -> tuple[list[Any], bool]:
        """Handle a forwarded HTTP request; see forwarding.py.

        Args:
            first: The first ASGI message that the app receives.
            forward_id: Identifies the request in `stream_forwarded` and `receive_forwarded`.

        Returns:
            The first messages of the response, and whether they are all of it.
        """
        self._check_open()
        forwarded = forwarding.ForwardedRequest(self._http_server.handle_asgi, scope, first)
        try:
            messages = await forwarded.next()
        except BaseException:
            forwarded.close()
            raise
        if not forwarded.is_complete:
            timer = asyncio.get_running_loop().call_later(STREAM_FETCH_TIMEOUT_S, self._drop_forwarded, forward_id)
            self._unfinished[forward_id] = forwarded, timer
        return messages, forwarded.is_complete

    @own_work
    async def stream_forwarded(self, forward_id: int) -> AsyncIterator[list[Any]]:
        """Yield the remaining response messages of a forwarded request."""
        forwarded, timer = self._unfinished[forward_id]
        timer.cancel()
        try:
            while not forwarded.is_complete:
                yield await forwarded.next()
        finally:
            self._drop_forwarded(forward_id)

    def _drop_forwarded(self, forward_id: int) -> None:
        """Drop a forwarded request: it is complete, its client has disconnected, or the forwarding host has died."""
        forwarded, _ = self._unfinished.pop(forward_id)
        forwarded.close()

    @own_work
    async def free_slots(self) -> int:
        """Return the number of requests that other hosts may forward here."""
        return 0 if self._retiring else max(0, min(self._limiter.free, TRANSFERS_MAX))

    @own_work
    async def receive_forwarded(self, forward_id: int, message: Any) -> None:
        """Deliver a client's message to a forwarded WebSocket."""
        if forward_id in self._unfinished:
            forwarded, _ = self._unfinished[forward_id]
            forwarded.put_message(message)

    def _limiter_for(self, request_id: str) -> ConcurrencyLimiter:
        """Return the limiter for a call. Calls from `reconfigure` bypass the pause, which would otherwise deadlock."""
        bypasses = request_id == RECONFIGURE_ID and self._limiter.is_paused and not self._reconfigurer.is_inconsistent
        return self._reconfigure_limiter if bypasses else self._limiter

    def _check_open(self) -> None:
        if self._retiring or self._servable is None:
            raise RetiredError(f"replica {self._context.replica_tag} is not accepting requests")

    async def reconfigure(self, user_config: Any, previous: Any = None) -> None:
        """Call the user's `reconfigure`, unless `user_config` is None. If it fails, restore `previous`."""
        assert self._servable is not None
        if user_config is None:
            return
        token = context.request.set(RequestContext(RECONFIGURE_ID))
        try:
            await self._reconfigurer.apply(user_config, RECONFIGURE_WAIT_S, RECONFIGURE_PAUSE_S, previous)
        except Exception as error:
            error.add_note(f"zmesh.serve: raised while passing user_config to {self._context.deployment}.reconfigure()")
            raise
        finally:
            context.request.reset(token)

    @own_work
    async def is_inconsistent(self) -> bool:
        """Return whether the replica must be retired, because it may retain part of a rejected `user_config`."""
        return self._reconfigurer.is_inconsistent

    @own_work
    async def check_health(self) -> dict[str, int]:
        """Call the user's `check_health`, if there is one, and return the replica's statistics."""
        assert self._servable is not None
        if hasattr(self._servable.object, "check_health"):
            check, is_async = self._servable.function("check_health")
            await (check() if is_async else event_loop.in_background_thread(check))
        return {"pid": os.getpid(), "ongoing": self._limiter.ongoing}

    @own_work
    async def wait_for_exit(self) -> None:
        """Never return. The call fails when this actor exits, which notifies the caller."""
        await wait_forever()

    @own_work
    async def retire(self, timeout_s: float, stay_s: float, sockets: Sequence[str]) -> None:
        """Stop accepting requests, finish the ongoing ones, and exit once their callers have the responses.

        Args:
            timeout_s: The time limit for all of this.
            stay_s: Keep rejecting calls for at least this long. Callers then retry at once, and need not wait for
                the news that the actor has exited.
            sockets: The sockets of the replicas that take over the connections.
        """
        self._retiring = True
        if self._servable is not None:
            self._reconfigurer.retire()
        started_at = asyncio.get_running_loop().time()
        if self._http_server is not None:
            await self._http_server.stop(timeout_s, sockets)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(started_at + timeout_s):
                while self._limiter.ongoing:
                    await asyncio.sleep(0.01)
                if (loop := internal.actor_loop()) is not None:
                    await loop.settle_calls()  # the controller kills this process as soon as this call ends
                await asyncio.sleep(started_at + stay_s - asyncio.get_running_loop().time())
        await self._send_lifespan_event("shutdown")
        if self._servable is not None and hasattr(type(self._servable.object), "__del__"):
            try:
                await self._servable.call("__del__", (), {})  # exiting would not call it, and it may be async
            except Exception:
                _log.exception("__del__ of %s failed", self._context.deployment)
        exit_actor()


def _on_blocked_loop(callback: Callable[[float], None] | None) -> None:
    if (loop := internal.actor_loop()) is not None:
        loop.held_up = callback
