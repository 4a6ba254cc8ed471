"""Requests that another host has forwarded, without a mesh."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from zmesh.serve._server.forwarding import ForwardedRequest


@pytest.mark.parametrize("steps", [0, 1, 2, 100])
def test_the_app_of_a_client_of_another_host_hears_at_once_that_it_left(steps: int) -> None:
    """Also if it was about to send; its generator must not need a garbage collection."""
    over = []

    async def count() -> AsyncIterator[int]:
        try:
            while True:
                yield 1
                await asyncio.sleep(0)
        finally:
            over.append(True)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        async for number in kept:
            await send({"type": "http.response.body", "body": b"%d" % number, "more_body": True})

    async def leave() -> None:
        answers = ForwardedRequest(app, {}, {})
        await answers.next()
        for _ in range(steps):
            await asyncio.sleep(0)
        answers.close()
        await asyncio.wait([answers._task])

    kept = count()
    asyncio.run(asyncio.wait_for(leave(), 60))
    assert over


def test_background_work_for_a_client_of_another_host_outlives_the_response():
    async def main():
        finished = asyncio.Event()

        async def app(scope, receive, send):
            await send({"type": "http.response.body", "body": b""})
            await asyncio.sleep(0.05)
            finished.set()

        answers = ForwardedRequest(app, {}, None)
        await answers.next()
        answers.close()
        await asyncio.wait_for(finished.wait(), 60)

    asyncio.run(main())
