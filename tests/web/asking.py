"""Asks an ASGI application as a browser would, without a server."""

import asyncio
from collections.abc import MutableMapping
from typing import Any

from zmesh._dashboard.guard import Application

TOKEN = "secret-of-this-start"


def ask(
    application: Application, path: str = "/", *, method: str = "GET", host: str = "127.0.0.1:27703", **headers: str
) -> tuple[int, dict[bytes, bytes], bytes]:
    """Return (status, headers, body)."""
    sent: list[MutableMapping[str, Any]] = []

    async def send(message: MutableMapping[str, Any]) -> None:
        sent.append(message)

    async def receive() -> MutableMapping[str, Any]:
        return {"type": "http.disconnect"}

    path, _, query = path.partition("?")
    told = [(name.encode(), value.encode()) for name, value in {"host": host, **headers}.items() if value]
    scope = {"type": "http", "method": method, "path": path, "query_string": query.encode(), "scheme": "http"}
    asyncio.run(application(scope | {"headers": told}, receive, send))
    body = b"".join(message.get("body", b"") for message in sent[1:])
    return sent[0]["status"], dict(sent[0]["headers"]), body
