"""Requests that another host has forwarded, without a mesh."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from zmesh.serve._server.forwarding import ForwardedRequest


@pytest.mark.parametrize("steps", [0, 1, 2, 100])
def test_a_disconnect_closes_the_generator_of_a_forwarded_request(steps: int) -> None:
    """This holds even if the app is blocked in `send`, and must not depend on garbage collection."""
    closed = []

    async def count() -> AsyncIterator[int]:
        try:
            while True:
                yield 1
                await asyncio.sleep(0)
        finally:
            closed.append(True)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        async for number in generator:
            await send({"type": "http.response.body", "body": b"%d" % number, "more_body": True})

    async def disconnect() -> None:
        forwarded = ForwardedRequest(app, {}, {})
        await forwarded.next()
        for _ in range(steps):
            await asyncio.sleep(0)
        forwarded.close()
        await asyncio.wait([forwarded._task])

    generator = count()
    asyncio.run(asyncio.wait_for(disconnect(), 60))
    assert closed


def test_background_tasks_of_a_forwarded_request_outlive_the_response():
    async def main():
        finished = asyncio.Event()

        async def app(scope, receive, send):
            await send({"type": "http.response.body", "body": b""})
            await asyncio.sleep(0.05)
            finished.set()

        forwarded = ForwardedRequest(app, {}, None)
        await forwarded.next()
        forwarded.close()
        await asyncio.wait_for(finished.wait(), 60)

    asyncio.run(main())
