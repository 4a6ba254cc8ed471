"""Deploys app factories whose routes require authentication, and prints the outcomes as JSON.

The driver never imports FastAPI.
"""

from __future__ import annotations

import http.client
import json
import socket
import sys
import threading
from typing import TYPE_CHECKING, Annotated

import zmesh
from zmesh import serve
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from decimal import Decimal


def refuse():
    from fastapi import HTTPException

    raise HTTPException(401)


def depends(dependency):
    from fastapi import Depends

    return Depends(dependency)


class LockedAuth:
    def __init__(self):
        self.lock = threading.Lock()

    def __call__(self):
        refuse()


locked_auth = LockedAuth()


def global_names():
    from fastapi import FastAPI

    app = FastAPI()

    @app.get("/")
    def secret(user: Annotated[str, depends(refuse)] = "anon"):
        return "secret"

    return app


class Builder:
    def __serve_build_asgi_app__(self):
        return global_names()


def mere_hints():
    from fastapi import Depends, FastAPI, Query

    app = FastAPI()

    @app.get("/")
    def secret(user: Decimal = Depends(refuse), price: Decimal = Query(None)):  # noqa: B008
        return "secret"

    return app


def local_names():
    from fastapi import Depends, FastAPI

    app = FastAPI()

    @app.get("/")
    def secret(user: Annotated[str, Depends(refuse)] = "anon"):
        return "secret"

    return app


def unpicklable():
    from fastapi import FastAPI

    app = FastAPI()

    @app.get("/")
    def secret(user: Annotated[str, depends(locked_auth)] = "anon"):
        return "secret"

    return app


def nested():
    from fastapi import APIRouter, Depends, FastAPI
    from fastapi.middleware.gzip import GZipMiddleware

    def current_user(token: Annotated[str, Depends(refuse)] = "anon"):
        return token

    outer, inner, router = FastAPI(), FastAPI(), APIRouter()
    router.get("/")(lambda: "secret")
    inner.include_router(router, dependencies=[Depends(current_user)])
    outer.mount("/", GZipMiddleware(inner))
    return outer


def main():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def outcome(name, cls):
        try:
            serve.run(serve.deployment(cls).bind(), name=name, route_prefix=f"/{name}")
        except MeshError as error:
            return str(error)
        client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        client.request("GET", f"/{name}/")
        return client.getresponse().status

    zmesh.init(num_cpus=8)
    serve.start(http_options={"port": port})
    factories = global_names, mere_hints, local_names, unpicklable, nested
    classes = {factory.__name__: serve.ingress(factory)() for factory in factories}
    outcomes = {name: outcome(name, cls) for name, cls in (classes | {"method": serve.ingress()(Builder)}).items()}
    assert "fastapi" not in sys.modules
    print(json.dumps(outcomes))
    serve.shutdown()


if __name__ == "__main__":
    main()
