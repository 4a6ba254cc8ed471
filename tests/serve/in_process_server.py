"""A replica's HTTP server in the test's own process, without a mesh, and a raw client for it."""

import asyncio
import pathlib
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from zmesh.serve._routing.app_table import NO_DEPLOYMENT
from zmesh.serve._routing.load_reports import RequestMetrics
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.listener import LISTEN
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.config import HTTPOptions

http_server = pytest.importorskip("zmesh.serve._server.http_server", reason="uvicorn is in the extra `libraries`")

SETTINGS = replace(NO_DEPLOYMENT, name="app", backpressure={"retry_after_s": 7}, queued_max=0, prefix="/")


class Client(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


class App:
    def __init__(self) -> None:
        self.running = 0
        self.release = asyncio.Event()

    async def __call__(self, request: Any) -> Any:
        self.running += 1
        try:
            if request.url.path == "/wait":
                await self.release.wait()
            return (await request.json())["number"] if request.method == "POST" else "ok"
        finally:
            self.running -= 1


@asynccontextmanager
async def serving(folder: pathlib.Path, app: Any, asgi: Any = None, **http: Any) -> AsyncIterator[Any]:
    """Run a replica's HTTP server with two slots, and yield a function that connects a client."""
    servable = UserCallable(app, (), {})
    servable.asgi = asgi or servable.asgi
    path = str(folder / "replica")
    router: Any = SimpleNamespace(
        table={"app": SimpleNamespace(prefix="/", sockets=[path], created_at=0.0, deployments={})}
    )
    server = http_server.HTTPServer(
        "app",
        servable,
        ConcurrencyLimiter(2),
        router,
        HTTPOptions(**http),
        SETTINGS,
        path,
        RequestMetrics("app", "app"),
    )
    await server.start()
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener,
    ):
        listening.setblocking(False)
        listener.connect(path)
        socket.send_fds(listener, [LISTEN], [listening.fileno()])
        clients: list[Client] = []

        async def connect() -> Client:
            clients.append(Client(*await asyncio.open_connection(*listening.getsockname())))
            return clients[-1]

        connect.address, connect.server = listening.getsockname(), server
        try:
            yield connect
        finally:
            for _, writer in clients:
                writer.close()
            if not server.retiring:
                await server.stop(0.0, [])


async def fetch(client: Client, head: str, body: bytes = b"") -> Response:
    """Send a request and read its response. `head` is the request line, optionally followed by headers."""
    client.writer.write(head.encode() + b"\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % len(body) + body)
    return await read_response(client)


async def read_response(client: Client) -> Response:
    lines = (await client.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    headers = dict(line.lower().split(": ", 1) for line in lines[1:] if line)
    return Response(int(lines[0].split()[1]), headers, await client.reader.readexactly(int(headers["content-length"])))
