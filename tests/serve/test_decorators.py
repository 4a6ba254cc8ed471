"""How `batch`, `multiplexed` and `ingress` bind methods and enforce their limits."""

import asyncio

import pytest

from zmesh import serve
from zmesh.serve._server.asgi_app import build_ingress_app


def gather(*calls):
    async def run():
        return await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 60)

    return asyncio.run(run())


class Concurrency:
    now = peak = 0

    async def work(self):
        self.now += 1
        self.peak = max(self.peak, self.now)
        await asyncio.sleep(0.01)
        self.now -= 1


@pytest.mark.parametrize("limit", [1, 2])
def test_concurrent_model_loads_are_limited_to_the_cache_size(limit):
    loads = Concurrency()

    @serve.multiplexed(max_num_models_per_replica=limit)
    async def load(name):
        await loads.work()
        if name == "b":
            raise ValueError(name)
        return name

    assert "".join(map(str, gather(*map(load, "abcde" * 3)))) == "abcde" * 3
    assert loads.peak == limit


def test_a_model_loader_can_load_another_model_without_deadlock():
    @serve.multiplexed(max_num_models_per_replica=1)
    async def load(name):
        return name if name == "base" else f"{await load('base')}+{name}"

    assert gather(load("a"), load("b")) == ["base+a", "base+b"]


def test_batches_run_concurrently_up_to_their_limit():
    batches = Concurrency()

    @serve.batch(max_batch_size=1, max_concurrent_batches=3)
    async def echo(values):
        await batches.work()
        return values

    assert gather(*map(echo, range(9))) == list(range(9))
    assert batches.peak == 3


def test_a_batched_override_can_call_the_batched_base_method():
    class Base:
        @serve.batch
        async def shout(self, words):
            return [word.upper() for word in words]

    class Twice(Base):
        @serve.batch
        async def shout(self, words):
            return [await super().shout(words[0]) + await Base.shout(self, words[0])]

    assert gather(Twice().shout("a")) == ["AA"]


def test_only_unbound_methods_receive_the_instance():
    fastapi = pytest.importorskip("fastapi")
    app, router = fastapi.FastAPI(), fastapi.APIRouter()

    class Api:
        def __init__(self):
            app.get("/bound")(self.method)
            app.get("/inner")(lambda word: word)

        @router.get("/method")
        def method(self, word):
            return word

        @staticmethod
        @app.get("/static")
        def static(word):
            return word

    for prefix in ("/a", "/b"):
        app.include_router(router, prefix=prefix)
    build_ingress_app(app, Api(), bind=True)

    async def get(path):
        sent = asyncio.LifoQueue()
        await app(
            {"type": "http", "method": "GET", "path": path, "query_string": b"word=x", "headers": []}, None, sent.put
        )
        return sent.get_nowait()["body"]

    assert gather(*map(get, ["/a/method", "/b/method", "/bound", "/inner", "/static"])) == [b'"x"'] * 5
