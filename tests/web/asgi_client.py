"""Sends requests to an ASGI application without a server."""

import asyncio
from collections.abc import MutableMapping
from typing import Any, NamedTuple

from zmesh._dashboard.guard import Application

TOKEN = "secret-of-this-start"


class Response(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    body: bytes


def request(
    application: Application, path: str = "/", *, method: str = "GET", host: str = "127.0.0.1:27703", **headers: str
) -> Response:
    """Send one request, and return the response. Further keyword arguments are request headers."""
    sent: list[MutableMapping[str, Any]] = []

    async def send(message: MutableMapping[str, Any]) -> None:
        sent.append(message)

    async def receive() -> MutableMapping[str, Any]:
        return {"type": "http.disconnect"}

    path, _, query = path.partition("?")
    encoded = [(name.encode(), value.encode()) for name, value in {"host": host, **headers}.items() if value]
    scope = {"type": "http", "method": method, "path": path, "query_string": query.encode(), "scheme": "http"}
    asyncio.run(application(scope | {"headers": encoded}, receive, send))
    body = b"".join(message.get("body", b"") for message in sent[1:])
    return Response(sent[0]["status"], dict(sent[0]["headers"]), body)
