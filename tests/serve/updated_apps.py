"""Deployments for the tests of updates. This module imports little, because every new replica imports it."""

import asyncio
import importlib
import os
import pathlib
import sys
import time
from urllib.request import urlopen

from zmesh import serve


@serve.deployment(graceful_shutdown_wait_loop_s=0.1, max_constructor_retry_count=1)
class Model:
    def __init__(self, folder, argument):
        sys.path.insert(0, folder)
        self.state = {
            "argument": 1 / argument,
            "weights": pathlib.Path(folder, "weights").read_text(),
            "module": importlib.import_module("only_in_replicas").VALUE,
            "variable": os.environ.get("VARIABLE"),
        }

    def reconfigure(self, config):
        self.state |= {key: repr(value) for key, value in config.items()}
        if "invalid" in config:
            raise ZeroDivisionError

    async def __call__(self):
        await asyncio.sleep(0.02)  # so that concurrent calls reach all replicas
        return self.state | {"replicas": serve.get_replica_context().world_size}


@serve.deployment(graceful_shutdown_wait_loop_s=0.1)
class Front:
    def __init__(self, *models):
        self.model = models[-1]

    async def __call__(self):
        return {"front": await self.model.remote()}


@serve.deployment(graceful_shutdown_wait_loop_s=0.1)
class Process:
    first = second = 0

    def __init__(self, log=os.devnull):
        self.log = log

    def reconfigure(self, value):
        self.first = value
        time.sleep(0.2)
        self.second = value

    def pid(self):
        with open(self.log, "a") as file:
            file.write("called\n")
        return os.getpid()

    def __call__(self):
        first = self.first
        time.sleep(0.01)
        return [first, self.second]

    async def endless(self):
        yield
        await asyncio.Event().wait()


@serve.deployment(graceful_shutdown_wait_loop_s=0.1, rolling_update_percentage=1.0)
class WarmsUp:
    reply = None

    def reconfigure(self, route):
        handle = serve.get_deployment_handle("WarmsUp", "default")
        if route == "handle":
            self.reply = handle.remote().result(timeout_s=30)
        else:
            [self.reply] = handle.options(stream=True).stream.remote()

    def __call__(self):
        return "warm"

    def stream(self):
        yield "warm"

    def last_reply(self):
        return self.reply


@serve.deployment(graceful_shutdown_wait_loop_s=0.1)
class WarmsUpByHttp:
    state = "cold"

    async def reconfigure(self, url):
        with await asyncio.to_thread(urlopen, url, timeout=60) as response:
            self.state = f"{response.read().decode()}, then warm"

    def __call__(self):
        return self.state


@serve.deployment(graceful_shutdown_wait_loop_s=0.1, max_constructor_retry_count=1, user_config={"a": 1})
class Gated:
    def __init__(self, uri):  # a URI, because changes to a path argument would replace the replicas
        folder = pathlib.Path(uri.removeprefix("file://"))
        self.rank = int(serve.get_replica_context().rank)
        while (folder / "closed").exists():
            (folder / "waiting").touch()
            time.sleep(0.01)
        assert not (folder / "broken").exists()

    async def reconfigure(self, config):
        if "invalid" in config:
            raise ZeroDivisionError
        self.a = config["a"]

    def __call__(self):
        return {"rank": self.rank, "a": self.a}


@serve.deployment(graceful_shutdown_wait_loop_s=0.1, max_constructor_retry_count=1)
class Accumulates:
    def __init__(self):
        self.state = {}

    def reconfigure(self, config):
        assert "fatal" not in self.state.values()
        self.state |= config
        time.sleep(0.2)
        if {"invalid", "fatal"} & {*config.values()}:
            raise ZeroDivisionError

    def __call__(self):
        return self.state

    def stream(self):
        yield self.state


@serve.deployment(graceful_shutdown_wait_loop_s=0.1)
class CallsItsModel:
    def __init__(self, model):
        self.model = model

    async def reconfigure(self, value):
        await asyncio.sleep(0.2)  # until the model's replica has retired
        self.state = [value, await self.model.remote()]

    def __call__(self):
        return self.state


@serve.deployment(graceful_shutdown_wait_loop_s=0.1)
class Stalls:
    state = "old"

    def __init__(self):
        sys.modules["zmesh.serve._server.replica"].RECONFIGURE_PAUSE_S = 0.2

    def reconfigure(self, path):
        self.state = "half"
        pathlib.Path(path).touch()
        while os.path.exists(path):
            time.sleep(0.01)
        self.state = "new"

    def __call__(self):
        return self.state


@serve.deployment(graceful_shutdown_wait_loop_s=0.1)
class Loads:
    model = "old"

    async def reconfigure(self, path):
        pathlib.Path(path).touch()
        while os.path.exists(path):
            await asyncio.sleep(0.01)
        self.model = "new"

    def __call__(self):
        return [self.model]


@serve.deployment(graceful_shutdown_wait_loop_s=0.1, user_config=2)
class Rejects:
    def reconfigure(self, value):
        self.value = value
        time.sleep(0.2)
        self.inverse = 1 / value

    def __call__(self):
        return [self.value, self.inverse]


@serve.deployment(graceful_shutdown_wait_loop_s=0.1, user_config=2)
class RejectsLater:
    async def reconfigure(self, value):
        await asyncio.sleep(0.2)
        self.value = value
        self.inverse = 1 / value

    def __call__(self):
        return [self.value, self.inverse]
