"""The door of a host: it has the listening socket, and the table of what is served, which all others ask for.

Replicas accept connections themselves. The door passes them the socket, so that a request takes no hop.
"""

import asyncio
import contextlib
import errno
import os
import socket
import time
from collections.abc import Collection
from dataclasses import replace
from typing import Any

import zmesh.serve.home as home
import zmesh.serve.router as router
from zmesh import api, cluster
from zmesh.exceptions import ConfigError
from zmesh.runtime_context import get_runtime_context
from zmesh.serve.config import HTTPOptions
from zmesh.serve.running.accepting import accept
from zmesh.serve.running.adoption import Adoption
from zmesh.serve.running.exchange import last_answer
from zmesh.serve.running.servable import forever

LISTEN = b"L"  # the datagram brings the socket that listens
NEWS = "door"  # name of the socket by which replicas tell of their connections
PORT = "port"  # name of the file with the port, for a door that is restarted
TELL_S = 1.0  # a reader that has not asked again by then is gone
OFFER_S = 10.0  # how long such a door waits for a replica that has the socket
BACKLOG = 2048
LOOK_S = 2.0  # how often to look for hosts that are new; those that die are missed by their callers at once
ASK_S = 10.0  # a client has so long for a request that no application answers
NOTHING = last_answer("404 Not Found", "no application runs here")
STARTING = last_answer("503 Service Unavailable", "the application is starting")
FAILED = last_answer("503 Service Unavailable", "the application failed to start")
DRAINING = last_answer("503 Service Unavailable", "this host is draining")
HEALTHY = last_answer("200 OK", "success")
KNOCK = "door"  # by this name a keeper hears that a client of HTTP waits for the first replica


class Door:
    """The actor. There is one a host.

    Args:
        http: where to listen.
    """

    __preload__ = router.MODULES

    def __init__(self, http: HTTPOptions) -> None:
        self._http = http
        self._directory = os.path.join(api.auto_init().information["run_dir"], "serve")  # for sockets of replicas
        os.makedirs(self._directory, mode=0o700, exist_ok=True)
        self._listening: socket.socket | None = None
        self._opening = asyncio.Lock()
        self._offered = asyncio.Event()
        self._table: dict[str, Any] = {}  # {application: see Keeper.entry}
        self._starting: dict[str, Any] = {}  # {application: the keeper of its new version}
        self._failed: set[str] = set()  # applications whose last start failed
        self._opened_port = False  # False also if replicas passed it on from a door that was killed
        self._version = 0
        self._ended: dict[str, float] = {}  # {application: birth of the latest version that was deleted}
        self._readers: dict[str, int] = {}  # {who asks for the table again and again: the version that it has}
        self._changed = asyncio.Condition()
        self._answers: set[asyncio.Task[None]] = set()  # to clients that find no application
        self._adoption: Adoption | None = None

    async def settings(self) -> tuple[HTTPOptions, str]:
        """Return where requests are taken, and the directory for the sockets of replicas."""
        return self._http, self._directory

    async def configure(self, http: HTTPOptions) -> HTTPOptions:
        """Take other settings, if the port is not open yet. Returns those that count."""
        if self._listening is None:
            self._http = http
        return self._http

    async def listen(self) -> tuple[str, int]:
        """Open the port, if it is not open, and return the address.

        Raises:
            ConfigError: the port is taken.
        """
        async with self._opening:
            if self._listening is None:
                await self._open()
        assert self._listening is not None
        host, port = self._listening.getsockname()[:2]
        return host, port

    async def _open(self) -> None:
        self._hear()
        path, http = os.path.join(self._directory, PORT), self._http
        before = os.path.exists(path)
        if before:
            with open(path, "rb") as file:
                http = replace(http, port=int(file.read()))
        try:
            self._take(_open(http))
            self._opened_port = True
        except ConfigError:
            if not before:
                raise
            async with asyncio.timeout(OFFER_S):  # the replicas have the socket of the door that was killed
                await self._offered.wait()
        assert self._listening is not None
        with open(path, "wb") as file:
            file.write(b"%d" % self._listening.getsockname()[1])
        self._mind()

    def _hear(self) -> Adoption:
        """Take the news of replicas from now on."""
        if self._adoption is None:
            path = os.path.join(self._directory, NEWS)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)  # of a door that was killed
            self._adoption = Adoption(path, self._take)
        return self._adoption

    def _take(self, listening: socket.socket) -> None:
        """Keep a socket that listens, unless there is one."""
        if self._listening is None:
            self._listening = listening
            self._offered.set()
        elif listening is not self._listening:
            listening.close()

    async def admit(self, path: str) -> None:
        """Send the socket that listens to a replica, whose own socket lies at `path`."""
        await self.listen()
        assert self._listening is not None
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.connect(path)
            socket.send_fds(sender, [LISTEN], [self._listening.fileno()])

    async def table(self, version: int, reader: str = "") -> tuple[int, dict[str, Any]]:
        """Return (version, table) as soon as the version is another one. A reader asks again and again."""
        async with self._changed:
            if reader:
                self._readers[reader] = version
                self._changed.notify_all()
            await self._changed.wait_for(lambda: self._version != version)
            return self._version, self._table

    async def told(self) -> None:
        """Wait until all readers know the table, so that a client finds an application from any connection."""
        async with self._changed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TELL_S):
                    await self._changed.wait_for(lambda: set(self._readers.values()) <= {self._version})
            self._readers = {reader: known for reader, known in self._readers.items() if known == self._version}

    async def check(self, name: str, prefix: str | None, others: Collection[str] = ()) -> dict[str, Any] | None:
        """Return what is known of an application, None if it does not run.

        Args:
            others: applications that will soon have another prefix, or end.

        Raises:
            ConfigError: another application has the prefix.
        """
        for other, entry in self._table.items():
            if other != name and other not in others and prefix is not None and entry["prefix"] == prefix:
                raise ConfigError(
                    f"application {other!r} has the route prefix {prefix!r} already: give {name!r} another one with "
                    f"route_prefix=, or delete the other with serve.delete({other!r})"
                )
        return self._table.get(name)

    async def expect(self, name: str, keeper: Any) -> Any:
        """An application starts, which `keeper` keeps. Returns the keeper of a version that still starts, or None."""
        before, self._starting[name] = self._starting.get(name), keeper
        return None if before == keeper else before

    async def expect_no_longer(self, name: str, keeper: Any, failed: bool = False) -> None:
        """That version has started, or failed to."""
        if self._starting.get(name) == keeper:
            del self._starting[name]
            (self._failed.add if failed else self._failed.discard)(name)

    async def starting(self) -> dict[str, Any]:
        """Return {application: its keeper} of those that start for the first time."""
        return {name: keeper for name, keeper in self._starting.items() if name not in self._table}

    async def birth(self, name: str) -> float:
        """Return the time of birth of a new version, later than that of any other, whatever the clocks of hosts say."""
        return max(time.time(), self._latest(name) + 0.001)

    def _latest(self, name: str) -> float:
        return max(self._table.get(name, {}).get("born", 0.0), self._ended.get(name, 0.0))

    async def fate(self, name: str, born: float) -> str:
        """Return what became of a version of an application: "deleted", "replaced", or "" if it is the latest."""
        if born <= self._ended.get(name, 0.0):
            return "deleted"
        return "replaced" if born < self._latest(name) else ""

    async def announce(self, name: str, entry: dict[str, Any]) -> None:
        """Take in the entry of an application. Of two versions the earlier one is told to end.

        The door tells it, as the keeper of the later one may be replaced itself in the next moment.
        """
        if await self.fate(name, entry["born"]):
            entry["keeper"].retire.remote(self._table.get(name, {}).get("sockets", ()))
            return
        before = self._table.get(name, {}).get("keeper")
        async with self._changed:
            self._table = {**self._table, name: entry}
            self._version += 1
            self._changed.notify_all()
        self._mind()
        if before not in (None, entry["keeper"]):
            before.retire.remote(entry["sockets"])

    async def withdraw(self, name: str) -> Any:
        """Forget an application, and return its keeper, None if it neither runs nor starts."""
        async with self._changed:
            self._ended[name] = self._latest(name)
            self._failed.discard(name)
            self._table = {**self._table}
            entry = self._table.pop(name, None)
            self._version += 1
            self._changed.notify_all()
        self._mind()
        return entry["keeper"] if entry else self._starting.get(name)

    async def members(self, known: list[str]) -> list[str]:
        """Return the IDs of all living hosts, this one first, as soon as they are others than `known`."""
        while True:
            found: tuple[list[str], bool] = await home.in_thread(_members)
            members, may_change = found
            if members != known:
                return members
            await (asyncio.sleep(LOOK_S) if may_change else forever())

    def _mind(self) -> None:
        """Look at the port while no replica does.

        A client may come to an application that has none yet, or while there is no application.
        """
        for name, entry in self._table.items():
            self._hear().replicas(name, entry["sockets"])
        if self._listening is None:
            return
        entries = [entry for entry in self._table.values() if entry["prefix"] is not None]
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._listening.fileno())
        if entries and not any(entry["sockets"] for entry in entries):
            loop.add_reader(self._listening.fileno(), self._knocked, entries)
        elif not entries and (self._opened_port or self._ended):
            loop.add_reader(self._listening.fileno(), self._turn_away)

    def _knocked(self, entries: list[dict[str, Any]]) -> None:
        """A client waits: let replicas start. One of them will accept the connection."""
        assert self._listening is not None
        asyncio.get_running_loop().remove_reader(self._listening.fileno())
        for entry in entries:
            entry["keeper"].loaded.remote(entry["ingress"], KNOCK, 1)

    def _turn_away(self) -> None:
        """Accept a client, and answer that no application runs."""
        assert self._listening is not None
        connection = accept(self._listening, self._mind)
        if connection is not None:
            idle = DRAINING if is_draining() else NOTHING
            response = STARTING if self._starting else FAILED if self._failed else idle
            task = asyncio.get_running_loop().create_task(_answer(connection, response, self._http))
            self._answers.add(task)
            task.add_done_callback(self._answers.discard)

    async def live(self) -> None:
        """Never return: the caller hears of the end."""
        await forever()

    async def close(self) -> None:
        """Close the port, and remove the directory."""
        import shutil  # with three libraries for compression

        if self._listening is not None:
            asyncio.get_running_loop().remove_reader(self._listening.fileno())
            self._listening.close()
            self._listening = None
        if self._adoption is not None:
            self._adoption.close()
            self._adoption = None
        with contextlib.suppress(OSError):
            shutil.rmtree(self._directory)


def is_draining() -> bool:
    """Return whether this host is leaving the mesh, so that a load balancer should send it no more requests."""
    return get_runtime_context().leaving_in() is not None


def _members() -> tuple[list[str], bool]:
    """Return (IDs of the nodes that can serve, whether there can be others: a private node remains alone)."""
    return cluster.compatible_node_ids(), cluster.nodes()[0]["NodeManagerPort"] != 0


async def _answer(connection: socket.socket, response: bytes, http: HTTPOptions) -> None:
    """Send `response`, whatever the request asks for. A host that merely has no application is healthy."""
    reader = asyncio.StreamReader()
    transport: Any = None
    try:
        with contextlib.suppress(OSError, EOFError, TimeoutError, asyncio.LimitOverrunError):
            async with asyncio.timeout(ASK_S):
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), connection, ssl=http.ssl_context()
                )
                head = await reader.readuntil(b"\r\n\r\n")
                transport.write(HEALTHY if response is NOTHING and head.split()[1:2] == [b"/-/healthz"] else response)
                if transport.can_write_eof():
                    transport.write_eof()
                while await reader.read(1 << 16):  # a socket that is closed before would take the answer with it
                    pass
    finally:
        (transport or connection).close()


def _open(http: HTTPOptions) -> socket.socket:
    family = socket.AF_INET6 if ":" in http.host else socket.AF_INET
    # With the protocol given asyncio switches off Nagle's algorithm, which delays answers by 40 ms.
    made = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        made.bind((http.host, http.port))
        made.listen(BACKLOG)
    except OSError as error:
        made.close()
        text = f"cannot listen on {http.host}:{http.port}: {error.strerror}"
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            text += ". serve.start(http_options={'port': 0}) takes any free port"
        raise ConfigError(text) from None
    made.setblocking(False)
    return made
