"""The HTTP server inside a replica.

It accepts connections from the host's shared listening socket and from other replicas, and passes them on when it
stops. Their requests go through request_handler.py and request_queue.py to the user's code.
"""

import asyncio
import contextlib
import logging
import os
import socket
import time
from collections.abc import Callable, Sequence
from email.utils import formatdate
from typing import Any

from zmesh import _system
from zmesh._base.log import warn
from zmesh.serve._routing.app_table import DeploymentSettings
from zmesh.serve._routing.load_reports import RequestMetrics
from zmesh.serve._routing.router import Router
from zmesh.serve._server import failover
from zmesh.serve._server.accept_loop import accept
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.asgi_app import Lifespan
from zmesh.serve._server.connection import READ_TIMEOUT_S, Connection
from zmesh.serve._server.failover import RETRY, FailoverClient, send_connection
from zmesh.serve._server.http_helpers import (
    AsgiResponder,
)
from zmesh.serve._server.listener import FAILOVER_SOCKET, LISTEN
from zmesh.serve._server.request_handler import RequestHandler
from zmesh.serve._server.request_queue import TRANSFER_DELAY_S, RequestQueue
from zmesh.serve._server.route_annotations import check_annotations
from zmesh.serve._server.route_table import RouteTable
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.config import HTTPOptions
from zmesh.serve.exceptions import (
    RayServeException,
)
from zmesh.util._private_api import private_api

TRANSFERS_MAX = 16  # maximum number of requests that other replicas may transfer to this one at a time
READ_BYTES_MAX = 256 * 1024  # size of the buffer for reads that do not fit into a journal slot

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
        self.routes = RouteTable(router, app, settings.prefix)
        self.retiring = False
        self.buffer = memoryview(bytearray(READ_BYTES_MAX))  # shared: connections copy what they read immediately
        self.failover: FailoverClient | None = None  # None with TLS, whose connections cannot move
        self.idempotent = settings.idempotent
        self.keep_alive_s = http.keep_alive_timeout_s
        self.body_bytes_max = http.max_body_bytes
        self._queue = RequestQueue(app, servable, limiter, self.routes, settings, path)
        handler = RequestHandler(
            app, servable, self._queue, router, self.routes, http, settings, path, metrics, is_draining
        )
        self.entry_point, self.rejects, self.is_too_large = handler.entry_point, handler.rejects, handler.is_too_large
        self._app = app
        self._servable = servable
        self._limiter = limiter
        self._path = path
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

    async def handle_asgi(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle a WebSocket or a forwarded request. This is an ASGI app."""
        scope["state"] = self.app_state.copy()
        await self.entry_point(None, scope, receive, AsgiResponder(send))
