"""The deployments of perf/benchmarks/serving.py for zmesh and Ray Serve, and the same handlers for uvicorn."""

import asyncio
import functools
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

PLAIN, SERVED, RAY = "uvicorn", "zmesh.serve", "Ray Serve"
TOKENS = 100
SIZE = 1024


class Echo:
    """An ASGI app that answers with the JSON that came. Ray would call a function without arguments."""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Answer."""
        from starlette.requests import Request
        from starlette.responses import JSONResponse

        if scope["type"] == "lifespan":
            for event in ("startup", "shutdown"):
                await receive()
                await send({"type": f"lifespan.{event}.complete"})
        else:
            await JSONResponse(await Request(scope, receive).json())(scope, receive, send)


echo = Echo()


async def tokens() -> AsyncIterator[str]:
    """Yield words one by one."""
    for number in range(TOKENS):
        await asyncio.sleep(0)  # as one that waits for a model
        yield f"token{number} "


def weights() -> Any:
    """Return the only layer of a model."""
    import numpy as np

    return np.random.default_rng(0).standard_normal((SIZE, SIZE), np.float32)


def products(layer: Any, requests: list[Any]) -> list[float]:
    """Return what the model says of some requests."""
    import numpy as np

    inputs = np.array([one["numbers"] * (SIZE // 8) for one in requests], np.float32)
    return [float(one) for one in (inputs @ layer).sum(1)]


async def plain(scope: Any, receive: Any, send: Any) -> None:
    """Answer all paths in one process: ASGI."""
    from starlette.requests import Request
    from starlette.responses import JSONResponse, StreamingResponse

    if scope["type"] == "lifespan":
        await echo(scope, receive, send)
        return
    if scope["path"] == "/stream":
        await StreamingResponse(tokens())(scope, receive, send)
    elif scope["path"] == "/model":
        value = products(_layer(), [await Request(scope, receive).json()])[0]
        await JSONResponse(value)(scope, receive, send)
    else:
        await echo(scope, receive, send)


_made: list[Any] = []


def _layer() -> Any:
    if not _made:
        _made.append(weights())
    return _made[0]


def deploy(serve: Any, port: int, replicas: int) -> None:
    """Serve all, those of the first path before the others; a line from stdin comes between.

    Args:
        serve: the module `serve` of zmesh or of Ray.
    """
    logging = {"enable_access_log": False}
    deployment = functools.partial(serve.deployment, logging_config=logging)

    @deployment(max_ongoing_requests=1000, num_replicas=replicas)
    @serve.ingress(echo)
    class First:
        pass

    @deployment(max_ongoing_requests=1000)
    class Back:
        async def __call__(self, value: Any) -> Any:
            return value

    @deployment(max_ongoing_requests=1000)
    class Front:
        def __init__(self, back: Any) -> None:
            self.back = back

        async def __call__(self, request: Any) -> Any:
            return await self.back.remote(await request.json())

    @deployment(max_ongoing_requests=1000)
    class Model:
        def __init__(self) -> None:
            self.layer = weights()

        @serve.batch(max_batch_size=32, batch_wait_timeout_s=0)
        async def predict(self, requests: list[Any]) -> list[float]:
            return products(self.layer, requests)

        async def __call__(self, request: Any) -> Any:
            return await self.predict(await request.json())

    @deployment(max_ongoing_requests=1000)
    class Stream:
        async def __call__(self, request: Any) -> Any:
            from starlette.responses import StreamingResponse

            return StreamingResponse(tokens())

    async def pid(request: Any) -> int:
        return os.getpid()

    async def slow_pid(request: Any) -> int:
        await asyncio.sleep(0.05)
        return os.getpid()

    scaling = {"min_replicas": 1, "max_replicas": 3, "target_ongoing_requests": 2, "upscale_delay_s": 0}
    serve.start(http_options={"port": port}, logging_config=logging)
    serve.run(First.bind(), name="echo")
    sys.stdin.readline()
    serve.run(Front.bind(Back.bind()), name="compose", route_prefix="/compose")
    serve.run(Model.bind(), name="model", route_prefix="/model")
    serve.run(Stream.bind(), name="stream", route_prefix="/stream")
    serve.run(deployment(num_replicas=2)(pid).bind(), name="killed", route_prefix="/killed")
    scaled = deployment(autoscaling_config=scaling)(slow_pid)
    serve.run(scaled.bind(), name="scaled", route_prefix="/scaled")
    print("all", flush=True)
    sys.stdin.read()


def main(name: str, port: int, workers: int) -> None:
    """Be the server of a contender, until stdin is closed."""
    if name == PLAIN:
        import uvicorn

        uvicorn.run(
            "perf.workloads.serving_apps:plain",
            port=port,
            workers=workers,
            log_level="error",
            access_log=False,
            loop="asyncio",
        )
    elif name == SERVED:
        from zmesh import serve as ours

        deploy(ours, port, workers)
    else:
        import ray  # type: ignore[import-not-found,unused-ignore]  # in an environment of its own
        from ray import serve as theirs  # type: ignore[import-not-found,unused-ignore]

        ray.init(num_cpus=16, log_to_driver=False, include_dashboard=False)  # a replica takes a CPU, busy or not
        deploy(theirs, port, workers)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
