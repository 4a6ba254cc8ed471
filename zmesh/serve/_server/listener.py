"""The listener actor, which owns a host's listening socket and its table of applications.

It is not a proxy. It passes the socket to the replicas, which accept connections themselves, so a request needs no
extra hop. Controllers publish their applications in the table, and routers long-poll it.
"""

import asyncio
import contextlib
import errno
import os
import shutil
import socket
import time
from collections.abc import Collection, Coroutine
from dataclasses import replace
from typing import Any

from zmesh import _system
from zmesh._api import cluster, internal
from zmesh._base.own_work import own_work
from zmesh.exceptions import ConfigError, MeshError
from zmesh.runtime_context import get_runtime_context
from zmesh.serve._outages import Outage, health, ingress_outages
from zmesh.serve._routing import event_loop
from zmesh.serve._routing.app_table import AppEntry, AppTable
from zmesh.serve._server.accept_loop import accept
from zmesh.serve._server.failover import FailoverManager, send_connection
from zmesh.serve._server.request_cycle import closing_response
from zmesh.serve._server.user_callable import wait_forever
from zmesh.serve._system_actors import PRELOAD_MODULES, other_listeners, this_host
from zmesh.serve.config import HTTPOptions, ProxyLocation

LISTEN = b"L"  # the kind of datagram that carries the listening socket; see failover.py for the others
FAILOVER_SOCKET = "door"  # file name of the socket on which replicas report their connections
PORT_FILE = "port"  # stores the port number for a restarted listener
READER_TIMEOUT_S = 1.0  # a router that does not poll again within this time is considered gone
SOCKET_HANDOVER_TIMEOUT_S = 10.0  # how long a restarted listener waits for a replica to return the socket
BACKLOG = 2048
DISCOVERY_INTERVAL_S = 2.0  # between checks for new hosts; dead hosts are noticed sooner, by failing calls
JOIN_TIMEOUT_S = 30.0  # how long a new listener waits for the applications of other hosts
REQUEST_TIMEOUT_S = 10.0  # time limit for a request to which the listener responds itself
PEEK_TIMEOUT_S = 1.0  # a client that sends nothing for this long is assumed not to be a health check
HEALTH_CHECKS = (b"GET /-/healthz", b"HEAD /-/healthz")
NOT_FOUND = closing_response("404 Not Found", "no application is running")
STARTING = closing_response("503 Service Unavailable", "the application is starting")
FAILED = closing_response("503 Service Unavailable", "the application failed to start")
DRAINING = closing_response("503 Service Unavailable", "this host is draining")
HEALTHY = closing_response("200 OK", "success")
WAITING_CLIENT = "door"  # the source of the load report for an HTTP client that waits for a first replica


@own_work
class Listener:
    """The listener actor. Each host that takes part in Serve has one.

    Args:
        http: The HTTP options.
    """

    __zmesh_service__ = "Serve"

    __preload__ = PRELOAD_MODULES

    def __init__(self, http: HTTPOptions) -> None:
        self._http = http
        self._directory = os.path.join(internal.node_info().run_dir, "serve")  # for sockets of replicas
        os.makedirs(self._directory, mode=0o700, exist_ok=True)
        self._listening: socket.socket | None = None
        self._opening = asyncio.Lock()
        self._has_socket = asyncio.Event()  # set once this listener has the listening socket
        self._table: AppTable = {}
        self._starting: dict[str, Any] = {}  # {application: the controller of its starting version}
        self._failed: set[str] = set()  # applications whose last start failed
        self._opened_port = False  # stays False if replicas returned the socket after a restart
        self._port_error = ""  # why the latest attempt to open the port failed
        self._version = 0
        self._deleted_at: dict[str, float] = {}  # {application: timestamp of the latest deleted version}
        self._readers: dict[str, int] = {}  # {reader that polls the table: the version that it has}
        self._changed = asyncio.Condition()
        self._responders: set[asyncio.Task[None]] = set()  # for clients that find no application or no replica
        self._turn = 0
        self._scale_up_version = -1  # the table version at which controllers were last asked to start replicas
        self._failover: FailoverManager | None = None
        self._joining = asyncio.Lock()
        self._has_joined = False

    async def settings(self) -> tuple[HTTPOptions, str]:
        """Return the HTTP options, and the directory for the replicas' sockets."""
        return self._http, self._directory

    async def configure(self, http: HTTPOptions) -> HTTPOptions:
        """Replace the HTTP options, unless the port is already open. Return the options in effect."""
        if self._listening is None:
            self._http = http
        return self._http

    async def listen(self) -> tuple[str, int]:
        """Open the port if necessary, and return its address.

        Raises:
            ConfigError: The port is in use, or HTTP is disabled.
        """
        async with self._opening:
            if self._listening is None:
                try:
                    await self._open()
                except ConfigError as error:
                    self._port_error = str(error)
                    raise
        assert self._listening is not None
        host, port = self._listening.getsockname()[:2]
        return host, port

    async def port_status(self) -> tuple[str, bool]:
        """Return why the port cannot be opened, or "", and whether this host is draining."""
        return self._port_error if self._listening is None else "", is_draining()

    async def _open(self) -> None:
        if self._http.location == ProxyLocation.Disabled:
            raise ConfigError('this host has no HTTP port, because the proxy location is "Disabled"')
        self._ensure_failover()
        path, http = os.path.join(self._directory, PORT_FILE), self._http
        was_restarted = os.path.exists(path)
        if was_restarted:
            with open(path, "rb") as file:
                http = replace(http, port=int(file.read()))
        try:
            self._adopt_socket(_bind_port(http))
            self._opened_port = True
        except ConfigError:
            if not was_restarted:
                raise
            # The port is in use because replicas still hold the previous listener's socket. Wait until one returns it.
            async with asyncio.timeout(SOCKET_HANDOVER_TIMEOUT_S):
                await self._has_socket.wait()
        assert self._listening is not None
        with open(path, "wb") as file:
            file.write(b"%d" % self._listening.getsockname()[1])
        self._update_accepting()

    def _ensure_failover(self) -> FailoverManager:
        """Return the failover manager, starting it if necessary."""
        if self._failover is None:
            path = os.path.join(self._directory, FAILOVER_SOCKET)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)  # left by a listener that was killed
            self._failover = FailoverManager(path, self._adopt_socket)
        return self._failover

    def _adopt_socket(self, listening: socket.socket) -> None:
        """Adopt a listening socket, unless this listener already has one."""
        if self._listening is None:
            self._listening = listening
            self._has_socket.set()
        elif listening is not self._listening:
            listening.close()

    async def send_socket(self, path: str) -> None:
        """Send the listening socket to the replica whose Unix socket is at `path`."""
        await self.listen()
        assert self._listening is not None
        with _system.datagram_socket() as sender:
            sender.connect(path)
            socket.send_fds(sender, [LISTEN], [self._listening.fileno()])

    async def table(self, version: int, reader: str = "") -> tuple[int, AppTable]:
        """Long poll: return (version, table) as soon as the version differs. `reader` identifies a repeated caller."""
        async with self._changed:
            if reader:
                self._readers[reader] = version
                self._changed.notify_all()
            await self._changed.wait_for(lambda: self._version != version)
            return self._version, self._table

    async def wait_until_readers_updated(self) -> None:
        """Wait until all readers have the current table, so that any connection can reach a new application."""
        async with self._changed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READER_TIMEOUT_S):
                    await self._changed.wait_for(lambda: set(self._readers.values()) <= {self._version})
            self._readers = {reader: known for reader, known in self._readers.items() if known == self._version}

    async def lookup(self, name: str, prefix: str | None, others: Collection[str] = ()) -> AppEntry | None:
        """Return the entry of an application, or None if it is not running. Also check that `prefix` is available.

        Args:
            others: Applications whose prefixes do not count, because they are about to be moved or deleted.

        Raises:
            ConfigError: Another application has the prefix.
        """
        for other, entry in self._table.items():
            if other != name and other not in others and prefix is not None and entry.prefix == prefix:
                raise ConfigError(
                    f"application {other!r} already uses the route prefix {prefix!r}; pass a different route_prefix "
                    f"for {name!r}, or call serve.delete({other!r}) first"
                )
        return self._table.get(name)

    async def controllers(self) -> dict[tuple[str, bool], Any]:
        """Return {(application, whether the version is starting): its controller} for this host."""
        running = {(name, False): entry.controller for name, entry in self._table.items()}
        return running | {(name, True): controller for name, controller in self._starting.items()}

    async def join_applications(self) -> None:
        """Wait until the table has the applications that other hosts were running when this listener started.

        Their leaders would notice this listener only after a while. Later applications find it when they start.
        """
        async with self._joining:
            if not self._has_joined:
                with contextlib.suppress(MeshError, TimeoutError):  # the next call tries again
                    async with asyncio.timeout(JOIN_TIMEOUT_S):
                        await self._join()
                    self._has_joined = True

    async def _join(self) -> None:
        listeners = await event_loop.in_thread(list, other_listeners())
        replies = await asyncio.gather(
            *(listener.controllers.remote() for _, listener in listeners), return_exceptions=True
        )
        controllers = {
            key: controller for reply in replies if isinstance(reply, dict) for key, controller in reply.items()
        }
        await asyncio.gather(
            *(
                controller.add_hosts.remote([this_host()])
                for (name, _), controller in controllers.items()
                if name not in self._table
            )
        )

    async def begin_start(self, name: str, controller: Any) -> Any:
        """Record that a version is starting. Return the controller of another version that still is, or None."""
        previous, self._starting[name] = self._starting.get(name), controller
        return None if previous == controller else previous

    async def end_start(self, name: str, controller: Any, failed: bool = False) -> None:
        """Record that a version has started, or has failed to start."""
        if self._starting.get(name) == controller:
            del self._starting[name]
            (self._failed.add if failed else self._failed.discard)(name)

    async def starting(self) -> dict[str, Any]:
        """Return {application: its controller} for the applications that are starting for the first time."""
        return {name: controller for name, controller in self._starting.items() if name not in self._table}

    async def new_timestamp(self, name: str) -> float:
        """Return a timestamp for a new version that is later than all known ones, even if the hosts' clocks differ."""
        return max(time.time(), self._latest_timestamp(name) + 0.001)

    def _latest_timestamp(self, name: str) -> float:
        return max(self._table[name].created_at if name in self._table else 0.0, self._deleted_at.get(name, 0.0))

    async def version_state(self, name: str, created_at: float) -> str:
        """Return "deleted" or "replaced" for an obsolete version of an application, or "" for the latest."""
        if created_at <= self._deleted_at.get(name, 0.0):
            return "deleted"
        return "replaced" if created_at < self._latest_timestamp(name) else ""

    async def publish(self, name: str, entry: AppEntry) -> None:
        """Store an application's entry in the table. Of two versions, the older one is asked to retire.

        The listener sends that request, because the newer controller might itself be replaced at any moment.
        """
        if await self.version_state(name, entry.created_at):
            entry.controller.retire.remote(self._table[name].sockets if name in self._table else ())
            return
        old_controller = self._table[name].controller if name in self._table else None
        async with self._changed:
            self._table = {**self._table, name: entry}
            self._version += 1
            self._changed.notify_all()
        self._update_accepting()
        if old_controller is not None and old_controller != entry.controller:
            old_controller.retire.remote(entry.sockets)

    async def unpublish(self, name: str) -> Any:
        """Remove an application from the table. Return its controller, or None if it is not running or starting."""
        async with self._changed:
            self._deleted_at[name] = self._latest_timestamp(name)
            self._failed.discard(name)
            self._table = {**self._table}
            entry = self._table.pop(name, None)
            self._version += 1
            self._changed.notify_all()
        self._update_accepting()
        if self._failover is not None:
            self._failover.app_deleted(name)
        return entry.controller if entry else self._starting.get(name)

    async def members(self, known: list[str]) -> list[str]:
        """Long poll: return the IDs of all live hosts, this one first, as soon as they differ from `known`."""
        while True:
            membership: tuple[list[str], bool] = await event_loop.in_thread(_members)
            members, may_change = membership
            if members != known:
                return members
            await (asyncio.sleep(DISCOVERY_INTERVAL_S) if may_change else wait_forever())

    def _update_accepting(self) -> None:
        """Watch the listening socket while no replica does.

        That is the case when the applications have no replicas yet, or when there is no application.
        """
        for name, entry in self._table.items():
            self._ensure_failover().set_replicas(name, entry.sockets)
        if self._listening is None:
            return
        entries = [entry for entry in self._table.values() if entry.prefix is not None]
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._listening.fileno())
        if entries and not any(entry.sockets for entry in entries):
            loop.add_reader(self._listening.fileno(), self._accept_waiting_client)
        elif not entries and (self._opened_port or self._deleted_at):
            loop.add_reader(self._listening.fileno(), self._respond_without_app)

    def _accept_waiting_client(self) -> None:
        """Accept a connection for applications that have no replicas on this host."""
        assert self._listening is not None
        connection = accept(self._listening, self._update_accepting)
        if connection is not None:
            is_full = len(self._responders) >= BACKLOG
            self._spawn_responder(_respond(connection, STARTING, self._http) if is_full else self._hold(connection))

    async def _hold(self, connection: socket.socket) -> None:
        """Pass a connection to the next replica, unread. Respond here to a health check, or if none will start.

        A TLS connection cannot be passed on once it has been read, so its health checks cannot be recognized here. It
        therefore gets a 503 as soon as constructors fail, even if a replica has started before.
        """
        with connection:
            if (await _peek(connection)).startswith(HEALTH_CHECKS):
                status, text = health(self._table, may_name=not self._http.token)
                text = text.encode("ascii", "backslashreplace").decode()
                response = closing_response("200 OK" if status == 200 else "503 Service Unavailable", text)
                await _respond(connection, DRAINING if is_draining() else response, self._http)
                return
            fatal_outages = {Outage.BROKEN, Outage.FAILING} if self._http.ssl_certfile else {Outage.BROKEN}
            while True:
                version, entries = (
                    self._version,
                    [entry for entry in self._table.values() if entry.prefix is not None],
                )
                paths = [path for entry in entries for path in entry.sockets]
                self._turn += 1
                for path in paths[self._turn % max(1, len(paths)) :] + paths:
                    with contextlib.suppress(OSError):  # the replica has died
                        send_connection(path, connection.fileno(), b"")
                        return
                if fatal_outages.issuperset(ingress_outages(self._table)):
                    await _respond(connection, FAILED if entries else NOT_FOUND, self._http)
                    return
                if not paths and version != self._scale_up_version:
                    self._scale_up_version = version
                    for entry in entries:
                        entry.controller.report_load.remote(entry.ingress, WAITING_CLIENT, 1)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.table(version), PEEK_TIMEOUT_S if paths else None)

    def _spawn_responder(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._responders.add(task)
        task.add_done_callback(self._responders.discard)

    def _respond_without_app(self) -> None:
        """Accept a connection, and respond that no application is available."""
        assert self._listening is not None
        connection = accept(self._listening, self._update_accepting)
        if connection is not None:
            idle = DRAINING if is_draining() else NOT_FOUND
            response = STARTING if self._starting else FAILED if self._failed else idle
            self._spawn_responder(_respond(connection, response, self._http))

    async def wait_for_exit(self) -> None:
        """Never return. The call fails when this actor exits, which notifies the caller."""
        await wait_forever()

    async def close(self) -> None:
        """Close the port, and remove the directory."""
        if self._listening is not None:
            asyncio.get_running_loop().remove_reader(self._listening.fileno())
            self._listening.close()
            self._listening = None
        if self._failover is not None:
            self._failover.close()
            self._failover = None
        with contextlib.suppress(OSError):
            shutil.rmtree(self._directory)


def is_draining() -> bool:
    """Return whether this host is leaving the mesh, so that a load balancer should send it no more requests."""
    return get_runtime_context().leaving_in() is not None


def _members() -> tuple[list[str], bool]:
    """Return the IDs of the nodes that can serve, and whether more can join. None can join a private node."""
    hosts = cluster.compatible_node_ids()
    return hosts, len(hosts) > 1 or cluster.nodes()[0]["NodeManagerPort"] != 0


async def _peek(connection: socket.socket) -> bytes:
    """Return the first bytes that a client sends, and leave them unread."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), readable.set)
    try:
        await asyncio.wait_for(readable.wait(), PEEK_TIMEOUT_S)
        return connection.recv(64, socket.MSG_PEEK)
    except OSError:  # includes the timeout
        return b""
    finally:
        loop.remove_reader(connection.fileno())


async def _respond(connection: socket.socket, response: bytes, http: HTTPOptions) -> None:
    """Read one request and send `response`. If that is NOT_FOUND, a health check gets 200 instead."""
    reader = asyncio.StreamReader()
    transport: Any = None
    try:
        with contextlib.suppress(OSError, EOFError, TimeoutError, asyncio.LimitOverrunError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), connection, ssl=http.ssl_context()
                )
                head = await reader.readuntil(b"\r\n\r\n")
                transport.write(HEALTHY if response is NOT_FOUND and head.split()[1:2] == [b"/-/healthz"] else response)
                if transport.can_write_eof():
                    transport.write_eof()
                while await reader.read(1 << 16):  # closing earlier could discard the response
                    pass
    finally:
        (transport or connection).close()


def _bind_port(http: HTTPOptions) -> socket.socket:
    family = socket.AF_INET6 if ":" in http.host else socket.AF_INET
    # Naming the protocol makes asyncio disable Nagle's algorithm, which delays responses by 40 ms.
    listening = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listening.bind((http.host, http.port))
        listening.listen(BACKLOG)
    except OSError as error:
        listening.close()
        text = f"cannot listen on {http.host}:{http.port}: {error.strerror}"
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            text += ". Use serve.start(http_options={'port': 0}) to select a free port"
        raise ConfigError(text) from None
    listening.setblocking(False)
    return listening
