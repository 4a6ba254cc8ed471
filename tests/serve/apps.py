"""Deployments for the tests, in an importable module, as in a user's project."""

import asyncio
import logging
import os
import signal
import time
from collections.abc import AsyncIterator
from typing import Any

from starlette.requests import Request
from starlette.responses import StreamingResponse

import zmesh
from zmesh import serve


@serve.deployment(num_replicas=2)
class Model:
    def __init__(self, factor: int) -> None:
        self.factor = factor
        self.sizes: list[int] = []

    @serve.batch(max_batch_size=8)
    async def times(self, numbers: list[int]) -> list[int]:
        self.sizes.append(len(numbers))
        await asyncio.sleep(0.01)
        return [number * self.factor for number in numbers]

    async def __call__(self, number: int) -> int:
        return await self.times(number)

    def pid(self) -> int:
        return os.getpid()

    def fail(self) -> None:
        raise KeyError("user's own")

    async def count(self, stop: int) -> AsyncIterator[int]:
        for number in range(stop):
            yield number


@serve.deployment
class Front:
    def __init__(self, models: list[Any]) -> None:
        self.models = models

    async def __call__(self, request: Request) -> Any:
        number = (await request.json())["number"]
        first = self.models[0].remote(number)
        return {"result": await self.models[1].remote(first)}


@serve.deployment(max_ongoing_requests=100)
class EndlessStream:
    """Streams until its client disconnects, and then records that in an event log."""

    def __init__(self, events: Any) -> None:
        self.events = events

    async def __call__(self, request: Request) -> StreamingResponse:
        return StreamingResponse(self.steps())

    async def steps(self) -> AsyncIterator[str]:
        try:
            while True:
                yield "step\n"
                await asyncio.sleep(0.01)
        finally:
            self.events.append.remote("closed")


@zmesh.remote
class EventLog:
    def __init__(self) -> None:
        self.entries: list[Any] = []

    def append(self, event: Any) -> None:
        self.entries.append(event)

    def read(self) -> list[Any]:
        return self.entries


@serve.deployment
class WithDestructor:
    """Records the call of its destructor in an event log."""

    def __init__(self, events: Any) -> None:
        self.events = events

    async def __del__(self) -> None:
        await self.events.append.remote("left")


@serve.deployment(idempotent=True, num_replicas=2)
class Versioned:
    def __init__(self, version: int = 0) -> None:
        if version < 0:
            raise ValueError(f"no version {version}")
        self.version = version
        self.config: Any = None

    def reconfigure(self, config: Any) -> None:
        self.config = config

    async def __call__(self, request: Any = None) -> list[Any]:
        return [self.version, self.config, os.getpid()]


@serve.deployment(max_ongoing_requests=1, max_queued_requests=1)
class ReadsRef:
    """Gets a value from the store in its constructor."""

    def __init__(self, refs: list[Any]) -> None:
        self.value = zmesh.get(refs[0])

    async def compute(self) -> None:
        """Block the event loop."""
        deadline = time.thread_time() + 0.5
        while time.thread_time() < deadline:
            pass

    async def __call__(self, wait: bool = False) -> Any:
        return await asyncio.sleep(1000 if wait else 0, self.value)


@serve.deployment
class WaitsForEvent:
    """Responds once the event log has an entry."""

    def __init__(self, events: Any) -> None:
        self.events = events

    async def __call__(self, request: Request) -> str:
        while not await self.events.read.remote():
            await asyncio.sleep(0.05)
        return "done"


@serve.deployment(num_replicas=2, max_ongoing_requests=1)
class Rendezvous:
    """Responds to `/meet` only when two such requests run at the same time."""

    def __init__(self, events: Any) -> None:
        self.events = events

    async def __call__(self, request: Request) -> int:
        if request.url.path == "/meet":
            await self.events.append.remote(os.getpid())
            while len(await self.events.read.remote()) < 2:
                await asyncio.sleep(0.01)
        return os.getpid()


@serve.deployment
class Multiplexed:
    async def __init__(self) -> None:  # type: ignore[misc]  # Ray allows an async constructor
        self.loads: list[str] = []
        await self.load("first")

    @serve.multiplexed(max_num_models_per_replica=2)
    async def load(self, model_id: str) -> str:
        self.loads.append(model_id)
        return model_id.upper()

    async def __call__(self, request: Any) -> list[Any]:
        return [await self.load(serve.get_multiplexed_model_id()), len(self.loads), os.getpid()]


@serve.deployment
class Crashing:
    async def __call__(self, request: Request) -> str:
        if "die" in request.query_params or (await request.json())["die"]:
            os.kill(os.getpid(), signal.SIGKILL)
        return "alive"


@serve.deployment
class DiesOnce:
    def __init__(self, path: str) -> None:
        self.path = path

    async def __call__(self) -> str:
        if not os.path.exists(self.path):
            open(self.path, "x").close()
            os.kill(os.getpid(), signal.SIGKILL)
        return "alive"


@serve.deployment
class NeverStarts:
    async def __init__(self) -> None:  # type: ignore[misc]  # Ray allows an async constructor
        await asyncio.Event().wait()


@serve.deployment
class Delegating:
    def __init__(self, inner: Any) -> None:
        self.inner = inner

    async def __call__(self, request: Request) -> Any:
        return await self.inner.remote()


@serve.deployment
class Logs:
    async def __call__(self, request: Request) -> str:
        logging.getLogger("ray.serve").debug("a request")
        return "said"


def named(args: dict[str, str]) -> serve.Application:
    """Build an application that responds with its name."""

    async def name(request: Request) -> str:
        return args["name"]

    return serve.deployment(name).bind()
