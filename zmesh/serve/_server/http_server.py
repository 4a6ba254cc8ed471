"""The HTTP server inside a replica.

It accepts connections from the host's shared listening socket, applies admission control, and calls the user's code.
Requests for another application (see route_table.py), or that find no free slot, move to another replica.
"""

import asyncio
import contextlib
import functools
import json
import logging
import os
import random
import socket
import time
from collections.abc import Callable, Sequence
from email.utils import formatdate
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from zmesh import _system
from zmesh._base.escaping import escape_unprintable
from zmesh._base.log import warn
from zmesh.exceptions import MeshError
from zmesh.serve import context
from zmesh.serve._outages import Outage, health
from zmesh.serve._routing.app_table import DeploymentSettings
from zmesh.serve._routing.load_reports import RequestMetrics
from zmesh.serve._routing.router import Router
from zmesh.serve._server import failover, forwarding, own_requests
from zmesh.serve._server.accept_loop import accept
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.asgi_app import Lifespan
from zmesh.serve._server.connection import READ_TIMEOUT_S, Connection
from zmesh.serve._server.failover import RETRY, FailoverClient, send_connection
from zmesh.serve._server.http_helpers import (
    AsgiResponder,
    LimitedReceive,
    TextResponse,
    content_length,
    find_cors_middleware,
    has_bearer_token,
    is_preflight,
    is_request_error,
    run_with_timeout,
    send_text,
)
from zmesh.serve._server.journal import IDEMPOTENT_METHODS, read_capacity
from zmesh.serve._server.listener import FAILOVER_SOCKET, LISTEN
from zmesh.serve._server.request_cycle import RequestCycle, log_failure
from zmesh.serve._server.response_encoding import JSON
from zmesh.serve._server.route_annotations import check_annotations
from zmesh.serve._server.route_table import Route, RouteTable
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.config import HTTPOptions
from zmesh.serve.context import RequestContext
from zmesh.serve.exceptions import (
    BackPressureError,
    DeploymentUnavailableError,
    ElsewhereError,
    RayServeException,
    RetiredError,
)
from zmesh.util._private_api import private_api

TRANSFER_DELAY_S = 0.01  # a request queued for this long moves to a replica with a free slot
WEBSOCKET_WAIT_S = 2.0  # a request that waits this long behind WebSockets causes a warning
TRANSFERS_MAX = 16  # maximum number of requests that other replicas may transfer to this one at a time
READ_BYTES_MAX = 256 * 1024  # size of the buffer for reads that do not fit into a journal slot
_RARE_HEADERS = frozenset(  # checked together, to keep the common case fast
    (b"serve_multiplexed_model_id", b"serve-multiplexed-model-id", b"x-request-timeout-seconds", b"transfer-encoding")
)
_PROXY_HEADERS = frozenset((b"x-forwarded-for", b"x-forwarded-proto"))

_log = logging.getLogger("zmesh.serve")


class HTTPServer:
    """Serves the HTTP connections of one replica. Use it only from the event loop.

    Args:
        app: Name of the application.
        settings: The deployment's settings.
        path: Path of the Unix socket on which this replica receives connections from other processes.
        metrics: Records the requests that this replica handles itself.
        is_draining: Returns whether this host is leaving the mesh.
    """

    def __init__(
        self,
        app: str,
        servable: UserCallable,
        limiter: ConcurrencyLimiter,
        router: Router,
        http: HTTPOptions,
        settings: DeploymentSettings,
        path: str,
        metrics: RequestMetrics,
        is_draining: Callable[[], bool] = lambda: False,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.connections: set[Any] = set()  # HTTP connections, and uvicorn's WebSockets
        self.running: set[Any] = set()  # the tasks of requests: the event loop holds only weak references
        self.app_state: dict[str, Any] = {}
        self.routes = RouteTable(router, app, settings["prefix"])
        self.retiring = False
        self.buffer = memoryview(bytearray(READ_BYTES_MAX))  # shared: connections copy what they read immediately
        self.failover: FailoverClient | None = None  # None with TLS, whose connections cannot move
        self.idempotent = bool(settings["idempotent"])
        self.keep_alive_s = http.keep_alive_timeout_s
        self.body_bytes_max = http.max_body_bytes
        self.entry_point = self.handle  # connections call this for each request
        if http.forwarded_allow_ips:
            self.entry_point = _behind_proxies(self.handle, http.forwarded_allow_ips)
        # Proxy headers take the slow path too, until the warning that they are ignored has been logged.
        self._rare_headers = _RARE_HEADERS | _PROXY_HEADERS if http.forwarded_allow_ips is None else _RARE_HEADERS
        self._published_ports: list[int] = []
        self._websockets = 0  # number of WebSockets that hold a slot
        self._app = app
        self._deployment = settings["name"]
        self._router = router
        self._metrics = metrics
        self._is_draining = is_draining
        self._servable = servable
        self._asgi = servable.handle_http if servable.asgi is None else servable.asgi
        self._limiter = limiter
        self._http = http
        self._token = http.token and http.token.encode()
        self._backpressure = settings["backpressure"]
        self._queued_max = settings["queued_max"]
        self._queue: dict[Connection, None] = {}  # connections whose request waits for a slot
        self._transfer_timer: asyncio.TimerHandle | None = None
        self._offload_task: asyncio.Task[None] | None = None
        self._path = path
        self._rng = random.Random()  # user code may seed `random` identically in every replica
        self._ssl = http.ssl_context()
        self._listening: socket.socket | None = None
        self._inbox = _system.datagram_socket()
        self._idle = asyncio.Event()
        # Accepted connections whose transport is still being set up, by the task that does so.
        self._connecting: dict[asyncio.Task[Any], tuple[Connection, socket.socket]] = {}
        self._successors: list[str] = []
        self._lifespan: Lifespan | None = None
        self._uvicorn: Any = None  # uvicorn's (config, state), shared by all WebSockets
        self._turn = self._date_second = 0  # the round-robin position among successors, and the time of `_date`
        self._date = b""

    async def start(self) -> None:
        """Run the app's lifespan startup, and open the socket that receives connections."""
        if self._servable.asgi is not None:
            self._lifespan = Lifespan(self._servable.asgi)
            await self._lifespan.send_event("startup")
            check_annotations(self._servable.asgi)  # the lifespan may have added routes or overrides
            self.app_state = self._lifespan.state
        self._failover_client = FailoverClient(
            os.path.join(os.path.dirname(self._path), FAILOVER_SOCKET), self._path, self._app
        )
        if self._ssl is None:
            self.failover = self._failover_client
            self._limiter.add_callback(self._publish_capacity, TRANSFERS_MAX)
            self._publish_capacity()
        self._inbox.bind(self._path)
        self._inbox.setblocking(False)
        self.loop.add_reader(self._inbox.fileno(), self._receive)
        self.register()  # before others learn of this replica and send it connections

    def _publish_capacity(self) -> None:
        """Publish in the journal how many requests other replicas may transfer here."""
        self._failover_client.journal.publish_capacity(max(0, min(self._limiter.free, TRANSFERS_MAX)))

    def register(self) -> bool:
        """Register with the listener, which may have restarted. Return whether the listening socket is needed."""
        connections = [
            protocol
            for protocol in self.connections
            if isinstance(protocol, Connection) and protocol.journal_entry.slot
        ]
        descriptors = {
            protocol.journal_entry.slot: protocol.transport.get_extra_info("socket").fileno()
            for protocol in connections
        }
        descriptors |= {
            protocol.journal_entry.slot: connection.fileno()
            for protocol, connection in self._connecting.values()
            if protocol.journal_entry.slot
        }
        with contextlib.suppress(OSError):  # the listener is down; the controller calls this again after its restart
            self._failover_client.register(self._listening, descriptors)
        return self._listening is None

    async def stop(self, timeout_s: float, successors: Sequence[str]) -> None:
        """Stop accepting connections, transfer the idle ones, and wait for the others."""
        self.retiring = True
        self._successors = [path for path in successors if path != self._path]
        if self._listening is not None:
            self.loop.remove_reader(self._listening.fileno())
            self._listening.close()
        for connection in list(self.connections):
            if isinstance(connection, Connection):
                connection.hand_off(may_move_again=self._limiter.is_paused and connection in self._queue)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.connections or self._connecting:
                    self._idle.clear()
                    await self._idle.wait()
                while self._lifespan is not None and self._limiter.ongoing:  # background tasks may use lifespan state
                    await asyncio.sleep(TRANSFER_DELAY_S)
        for connection in list(self.connections):
            connection.shutdown()
        self.loop.remove_reader(self._inbox.fileno())
        self._inbox.close()
        with contextlib.suppress(OSError):
            os.unlink(self._path)
        self._failover_client.close()
        if self._lifespan is not None:
            try:
                await self._lifespan.send_event("shutdown")
            except RayServeException as error:
                _log.error("%s", error)

    def connection_ended(self) -> None:
        """Wake `stop`, because the set of connections has changed."""
        if self.retiring:
            self._idle.set()

    @private_api("uvicorn", "0.58")
    def websocket(self) -> Any:
        """Return an asyncio protocol for a WebSocket. The first call imports uvicorn, which HTTP does not need."""
        if self._uvicorn is None:
            from uvicorn import Config
            from uvicorn.server import ServerState

            http_class: Any = Connection  # keeps uvicorn from importing its own; it is never instantiated
            config = Config(
                self.handle_asgi,
                interface="asgi3",
                lifespan="off",
                log_config=None,
                access_log=False,
                proxy_headers=False,
                server_header=False,
                date_header=False,
                http=http_class,
            )
            config.load()
            state = ServerState()
            state.connections = self.connections
            self._uvicorn = config, state
        config, state = self._uvicorn
        protocol_class: Any = config.ws_protocol_class
        return protocol_class(config=config, server_state=state, app_state=self.app_state)

    @property
    def date(self) -> bytes:
        """The Date header line for the current second."""
        now = int(time.time())
        if now != self._date_second:
            self._date_second = now
            self._date = b"date: %b" % formatdate(now, usegmt=True).encode()
        return self._date

    # Connections come from the listening socket, and from other replicas.

    def _receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                data, descriptors = failover.receive(self._inbox)
                if descriptors:
                    self._on_datagram(data, descriptors)

    def _on_datagram(self, data: bytes, descriptors: list[int]) -> None:
        for receipt in descriptors[1:]:  # see `send_connection`
            os.close(receipt)
        received = socket.socket(fileno=descriptors[0])
        received.setblocking(False)
        kind = data[:1]
        if kind == LISTEN:
            self._listening = received
            self._start_accepting()
        else:
            self._set_up_connection(received, data[1:], is_retry=kind == RETRY)

    def _start_accepting(self) -> None:
        if self._listening is not None and not self.retiring:
            self.loop.add_reader(self._listening.fileno(), self._accept)

    def _accept(self) -> None:
        """Accept a single connection, leaving any others to idle replicas."""
        assert self._listening is not None
        connection = accept(self._listening, self._start_accepting)
        if connection is not None:
            self._set_up_connection(connection, None)

    def _set_up_connection(self, connection: socket.socket, head: bytes | None, *, is_retry: bool = False) -> None:
        protocol = Connection(self, head, is_retry=is_retry)
        # Report the connection at once. Until the listener has a duplicate, it would be lost if this process died.
        protocol.journal_entry.begin(connection, head)
        handshake_timeout_s = READ_TIMEOUT_S if self._ssl else None
        setup = self.loop.connect_accepted_socket(
            lambda: protocol, connection, ssl=self._ssl, ssl_handshake_timeout=handshake_timeout_s
        )
        task = self.loop.create_task(setup)
        self._connecting[task] = protocol, connection
        task.add_done_callback(self._on_setup_done)

    def _on_setup_done(self, task: Any) -> None:
        protocol, _ = self._connecting.pop(task)
        self.connection_ended()
        if not task.cancelled() and task.exception() is not None:
            protocol.journal_entry.forget()
            _log.debug("connection setup failed: %s", task.exception())

    def send(self, path: str, transport: Any, head: bytes, slot: int) -> bool:
        """Transfer a connection to the replica at `path`. Return whether that succeeded."""
        if transport.get_extra_info("sslcontext") is not None:
            return False  # the TLS session keys cannot leave this process
        if self._failover_client.move(slot, path, head):
            return True
        try:
            send_connection(path, transport.get_extra_info("socket").fileno(), head)
        except OSError as error:  # the destination has just died; the listener can choose another replica
            if not self._failover_client.move(slot, path, head, failover.SEND_TIMEOUT_S):
                warn("serve.transfer_failed", f"cannot transfer a connection to another replica: {error}")
                return False
        return True

    def successor(self) -> str | None:
        """Return the socket of the replica that gets the next connection from this stopping one."""
        self._turn += 1
        return self._successors[self._turn % len(self._successors)] if self._successors else None

    # Requests.

    async def handle_asgi(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle a WebSocket or a forwarded request. This is an ASGI app."""
        scope["state"] = self.app_state.copy()
        await self.entry_point(None, scope, receive, AsgiResponder(send))

    async def handle(
        self, connection: Connection | None, scope: Any, receive: Any, response: "RequestCycle | AsgiResponder"
    ) -> None:
        """Handle a request.

        Args:
            connection: Its connection, or None if the request cannot be transferred to another replica.
        """
        started_at = time.perf_counter()
        kind, path, http, was_forwarded = scope["type"], scope["path"], self._http, forwarding.FORWARDED in scope
        headers, method = dict(scope["headers"]), scope.get("method", "WS")
        if client_request_id := headers.get(b"x-request-id"):
            request_id, response.request_id = escape_unprintable(client_request_id.decode("latin-1")), client_request_id
        else:
            request_id = self._rng.getrandbits(128).to_bytes(16).hex()
            response.request_id = request_id.encode()
            scope["headers"].append((b"x-request-id", response.request_id))
        model_id, timeout_s = "", http.request_timeout_s
        if not self._rare_headers.isdisjoint(headers):
            if self._rare_headers is not _RARE_HEADERS and not was_forwarded:
                self._warn_of_local_proxy(scope, headers)
            model_header = headers.get(b"serve_multiplexed_model_id") or headers.get(b"serve-multiplexed-model-id", b"")
            model_id, timeout_s = model_header.decode(errors="replace"), self._request_timeout(headers)
            if kind == "http" and b"transfer-encoding" in headers:
                receive = LimitedReceive(receive, http.max_body_bytes)
        context.request.set(RequestContext(request_id, model_id, method in IDEMPOTENT_METHODS))
        if was_forwarded:
            path = path.removeprefix(http.root_path)  # added by the forwarding host
        route = self.routes.find(path)
        run = self._run
        if route is not None and route.app != self._app:
            run = functools.partial(self._relay, route.app)
            route = None if was_forwarded else route
        builtin = self._builtin_response(path, headers, route)
        if builtin is not None and builtin.status == 401 and route is not None and is_preflight(method, headers):
            if route.app != self._app or isinstance(self._servable.asgi, forwarding.Relay):
                builtin = None  # the replica to which it is relayed decides in the same way
            elif (cors := find_cors_middleware(self._servable.asgi)) is not None:
                await cors(scope, receive, response.send)  # the middleware responds; the application does not run
                return
        if builtin is not None:
            await send_text(kind, response.send, builtin)
            return
        assert route is not None, "a request without a route was rejected above"
        if model_id and connection is not None and self._transfer_to_model(connection, model_id, route):
            return
        scope["root_path"] = http.root_path if route.prefix == "/" else http.root_path + route.prefix
        if http.root_path:
            scope["path"] = http.root_path + path
        try:
            if timeout_s is None or kind != "http":
                await run(connection, scope, receive, response.send)
            else:
                await run_with_timeout(
                    timeout_s, functools.partial(run, connection, scope, receive), response.send, request_id
                )
        except asyncio.CancelledError:
            return  # only a client's disconnect cancels it
        except Exception as error:
            if response.is_disconnected and isinstance(error, OSError | ClientDisconnect):
                return
            if response.status:
                raise  # the caller logs it
            if was_forwarded and isinstance(error, RetiredError):
                raise
            await send_text(kind, response.send, self._error_response(error, request_id, path))
        finally:
            # A request that this replica has forwarded is counted by the replica that ran it.
            if response.status and was_forwarded == (forwarding.FORWARDED in scope):
                self._metrics.record(method, path, response.status, time.perf_counter() - started_at)

    def _warn_of_local_proxy(self, scope: Any, headers: dict[bytes, bytes]) -> None:
        """Warn once if a proxy on this host sends headers that uvicorn would trust."""
        client, _ = scope.get("client") or ("", 0)
        if not _PROXY_HEADERS.isdisjoint(headers) and client.startswith(("127.", "::1", "::ffff:127.")):
            self._rare_headers = _RARE_HEADERS
            warn(
                "serve.untrusted_proxy",
                f"ignoring the X-Forwarded headers from {client}, so all clients of that proxy appear to be local. "
                f"To trust them as uvicorn does, set http_options={{'forwarded_allow_ips': {client!r}}}; [] silences "
                "this warning",
            )

    def _transfer_to_model(self, connection: Connection, model_id: str, route: Route) -> bool:
        """Transfer a request to the local replica that owns its model, if that one has a free slot."""
        if route.app != self._app or not connection.is_untried:
            return False
        path = route.socket_for_model(model_id)
        if path is None or path == self._path or read_capacity(f"{path}.board") <= 0:
            return False
        connection.transfer(path)
        return True

    def _request_timeout(self, headers: dict[bytes, bytes]) -> float | None:
        """Return the timeout of a request in seconds, or None."""
        timeout_s = self._http.request_timeout_s
        requested = headers.get(b"x-request-timeout-seconds")
        if requested is not None:
            with contextlib.suppress(ValueError):
                if float(requested) > 0:
                    timeout_s = min(float(requested), timeout_s or float("inf"))
        return timeout_s

    async def _run(self, connection: Connection | None, scope: Any, receive: Any, send: Any) -> None:
        """Run a request once it has a slot, here or on another host."""
        has_slot = self._limiter.try_acquire()
        # A request that `reconfigure` sends to its own replica bypasses the pause, which would otherwise deadlock.
        if not has_slot and self._limiter.is_paused and self._is_own_request(scope):
            if connection is not None:
                connection.mark_running(scope["method"])
            await self._asgi(scope, receive, send)
            return
        has_slot = has_slot or await self._wait_for_slot(connection, scope)
        try:
            if connection is not None:
                connection.mark_running(scope["method"])
            if has_slot and connection is None and scope["type"] == "websocket":
                await self._run_websocket(scope, receive, send)
            elif has_slot:
                await self._asgi(scope, receive, send)
            else:
                await forwarding.Relay(self._app, self._deployment, prefer_remote=True)(scope, receive, send)
        finally:
            if has_slot:
                self._limiter.release()

    def _is_own_request(self, scope: Any) -> bool:
        """Return whether this process has sent a request, and tell the other replicas which ones it has sent."""
        if (port := own_requests.local_client_port(scope)) is None:
            return False
        ports = own_requests.ports_connected_to(scope["server"][1])
        if ports != self._published_ports:
            own_requests.publish(self._path, ports)
            self._published_ports = ports
        return port in ports

    async def _run_websocket(self, scope: Any, receive: Any, send: Any) -> None:
        """Run a WebSocket that has a slot."""
        self._websockets += 1
        try:
            await self._asgi(scope, receive, send)
        finally:
            self._websockets -= 1

    def _warn_of_websockets(self) -> None:
        if self._websockets >= self._limiter.slots:
            warn(
                "serve.websocket_slots",
                f"a request is waiting because WebSockets hold all {self._websockets} slots of a replica of "
                f"{self._deployment}. Raise max_ongoing_requests",
            )

    async def _wait_for_slot(self, connection: Connection | None, scope: Any) -> bool:
        """Return True when the request has a slot here, or False if it should be forwarded to another replica."""
        if connection is not None:
            self._queue[connection] = None
            if 0 <= self._queued_max <= -self._limiter.free:
                self._transfer_queued()
                if connection in self._queue:
                    del self._queue[connection]
                    raise BackPressureError("all replicas are busy")
            elif self._transfer_timer is None:
                self._transfer_timer = self.loop.call_later(TRANSFER_DELAY_S, self._transfer_queued)
        warning = self.loop.call_later(WEBSOCKET_WAIT_S, self._warn_of_websockets) if self._websockets else None
        try:
            await self._limiter.acquire(evictable=connection is not None)
        except ElsewhereError:
            return False
        except RetiredError:
            if forwarding.FORWARDED in scope:
                raise  # the forwarding host retries it
            return False
        finally:
            if warning is not None:
                warning.cancel()
            if connection is not None:
                self._queue.pop(connection, None)
        return True

    async def _relay(self, app: str, connection: Connection | None, scope: Any, receive: Any, send: Any) -> None:
        """Forward a request to another application, because its connection cannot move there, as with TLS."""
        if connection is not None:
            connection.mark_running(scope["method"])
        await forwarding.Relay(app, self.routes.ingress_of(app))(scope, receive, send)

    def _transfer_queued(self) -> None:
        """Transfer queued requests to local replicas that have free slots or, during a pause, that have sent them."""
        if self._transfer_timer is not None:
            self._transfer_timer.cancel()
            self._transfer_timer = None
        if self._limiter.is_paused:
            self._return_to_senders()
        waiting = [connection for connection in self._queue if connection.may_move]
        for path in self.routes.own_sockets():
            if path != self._path and waiting:
                slots = read_capacity(f"{path}.board")
                for connection in waiting[:slots]:
                    del self._queue[connection]
                    connection.transfer(path)
                waiting = waiting[slots:]
        if self._queue:
            self._transfer_timer = self.loop.call_later(TRANSFER_DELAY_S, self._transfer_queued)
            if self._offload_task is None or self._offload_task.done():
                self._offload_task = self.loop.create_task(self._offload_to_other_host())

    def _return_to_senders(self) -> None:
        """Transfer queued requests to the paused replicas that have sent them, even if they have moved before."""
        by_port = {port: queued for queued in self._queue if queued.is_untried and (port := queued.local_client_port)}
        for path in self.routes.own_sockets():
            if path != self._path and by_port:
                for port in by_port.keys() & own_requests.published(path):
                    connection = by_port.pop(port)
                    del self._queue[connection]
                    connection.transfer(path)

    async def _offload_to_other_host(self) -> None:
        """Evict as many queued requests as a replica on another host has free slots."""
        remote = self.routes.remote_replicas(self._deployment)
        if remote:
            with contextlib.suppress(MeshError):
                self._limiter.evict(await self._rng.choice(remote).free_slots.remote())

    def _builtin_response(self, path: str, headers: dict[bytes, bytes], route: Route | None) -> TextResponse | None:
        """Return the response if the server responds itself, without calling user code."""
        if path == "/-/healthz":
            if self._is_draining():
                return TextResponse(503, "this host is draining")
            return TextResponse(*health(self._router.table, may_name=not self._token))
        if self._token and not has_bearer_token(headers.get(b"authorization", b""), self._token):
            return TextResponse(
                401,
                "authentication required: send the header Authorization: Bearer <token>",
                [(b"www-authenticate", b"Bearer")],
            )
        if path == "/-/routes":
            return TextResponse(200, json.dumps(self.routes.apps_by_prefix()), [(b"content-type", JSON)])
        if route is None:
            prefixes = ", ".join(self.routes.apps_by_prefix())
            return TextResponse(404, f"Path '{path}' not found. Applications: {prefixes or 'none'}")
        if self.is_too_large(headers):
            return TextResponse(
                413,
                f"the request body exceeds the limit of {self._http.max_body_bytes} bytes",
                [(b"connection", b"close")],
            )
        return None

    def rejects(self, scope: Any) -> bool:
        """Return whether the server responds to a request itself, so that its body is not needed."""
        path = scope["path"]
        return self._builtin_response(path, dict(scope["headers"]), self.routes.find(path)) is not None

    def is_too_large(self, headers: dict[bytes, bytes]) -> bool:
        """Return whether a request's Content-Length exceeds the limit."""
        return content_length(headers) > self._http.max_body_bytes

    def _error_response(self, error: Exception, request_id: str, path: str) -> TextResponse:
        """Return the response for an exception, and log it if it comes from user code."""
        path = escape_unprintable(path)
        if isinstance(error, BackPressureError):
            retry_after_s = max(1, round(self._backpressure.get("retry_after_s", 1)))
            return TextResponse(
                self._backpressure.get("status_code", 503),
                "all replicas are busy; retry later",
                [(b"retry-after", b"%d" % retry_after_s)],
            )
        if isinstance(error, DeploymentUnavailableError):
            _log.error("request %s to %s failed: %s", request_id, path, error)  # may quote a replica's stderr
            if Outage.BROKEN in str(error):
                return TextResponse(503, "the application failed to start")
            return TextResponse(502, f"a deployment died or was deleted. Request {request_id} may have run")
        if isinstance(error, ValueError | RecursionError) and is_request_error(error):
            return TextResponse(400, f"the request body is not valid JSON: {error}")
        if isinstance(error, HTTPException):
            text = error.detail if isinstance(error.detail, str) else json.dumps(error.detail)
            response_headers = [
                (name.encode("latin-1"), value.encode("latin-1")) for name, value in (error.headers or {}).items()
            ]
            return TextResponse(error.status_code, "" if error.status_code in (204, 304) else text, response_headers)
        log_failure(f"request {request_id} to {path} failed", error)
        return TextResponse(500, f"Internal Server Error. Request {request_id}")


def _behind_proxies(handle: Any, proxies: list[str] | str) -> Any:
    """Wrap `HTTPServer.handle` so that it takes the client and scheme from the headers of trusted proxies."""
    from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

    async def no_app(*_: Any) -> None:
        """Do nothing. The middleware is called only for its changes to the scope."""

    apply_headers: Any = ProxyHeadersMiddleware(no_app, proxies)

    async def entry_point(connection: Connection | None, scope: Any, receive: Any, response: Any) -> None:
        if forwarding.FORWARDED not in scope:  # otherwise the forwarding host has already done this
            await apply_headers(scope, None, None)
        await handle(connection, scope, receive, response)

    return entry_point
