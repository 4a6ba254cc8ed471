"""The ASGI lifespan protocol."""

import asyncio
from typing import Any

import pytest

from zmesh.serve._server.asgi_app import Lifespan
from zmesh.serve.exceptions import RayServeException


def run_lifespan(app: Any) -> dict[str, Any]:
    """Run an app's startup and shutdown, and return its lifespan state."""

    async def scenario() -> dict[str, Any]:
        lifespan = Lifespan(app)
        await lifespan.send_event("startup")
        await lifespan.send_event("shutdown")
        return lifespan.state

    return asyncio.run(scenario())


def test_an_app_receives_startup_and_shutdown_and_can_store_state() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        for event in ("startup", "shutdown"):
            scope["state"][event] = await receive()
            await send({"type": f"lifespan.{event}.complete"})

    assert run_lifespan(app) == {event: {"type": f"lifespan.{event}"} for event in ("startup", "shutdown")}


def test_an_app_without_lifespan_support_starts() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        assert scope["type"] == "http"

    assert run_lifespan(app) == {}


def test_a_failed_startup_raises_with_its_cause() -> None:
    async def reports_failure(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "lifespan.startup.failed", "message": "no database"})

    async def raises(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        raise OSError("no database")

    async def is_cancelled(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        raise asyncio.CancelledError("no database")

    for app in (reports_failure, raises, is_cancelled):
        with pytest.raises(RayServeException, match=r"startup of the ASGI app failed: .*no database"):
            run_lifespan(app)


def test_each_forwarded_request_gets_a_copy_of_the_state(tmp_path):
    from tests.serve.in_process_server import App, serving

    states = []

    async def app(scope, receive, send):
        if scope["type"] == "lifespan":
            scope["state"]["model"] = "loaded"
        else:
            states.append(dict(scope["state"]))
            scope["state"]["user"] = "first"

    async def main():
        async with serving(tmp_path, App, app) as connect:
            for _ in range(2):
                scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "zmesh.hop": True}
                await connect.server.handle_asgi(scope, None, None)

    asyncio.run(main())
    assert states == [{"model": "loaded"}] * 2
