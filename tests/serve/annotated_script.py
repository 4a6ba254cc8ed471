"""A script whose routes use names that appear only in string annotations. Prints the responses as JSON."""

from __future__ import annotations

import http.client
import json
import socket
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

from fastapi import APIRouter, Body, Cookie, Depends, FastAPI, Header, Request
from pydantic import BaseModel, NonNegativeInt, PositiveInt
from typing_extensions import TypedDict

import zmesh
from zmesh import serve

if TYPE_CHECKING:
    from decimal import Decimal

app, router = FastAPI(), APIRouter()


class Model(BaseModel):
    size: PositiveInt


@dataclass
class Record:
    size: PositiveInt


class Row(TypedDict):
    size: NonNegativeInt


class Pair(NamedTuple):
    size: PositiveInt


@dataclass
class Caller:
    user: Annotated[str, Header()] = "anon"


class Unpicklable:
    lock = threading.Lock()


def current_user(user: Annotated[str, Cookie()] = "anon"):
    return user


@router.get("/router")
def in_router(user: Annotated[str, Depends(current_user)] = "anon"):
    return user


app.include_router(router)


def make_class():
    @serve.ingress(app)
    class Api:
        @app.get("/header")
        def header(self, user: Annotated[str, Header()] = "anon"):
            return user

        @app.get("/quoted")
        def quoted(self, request: "Request"):
            return request.headers["user"]

        @app.get("/function")
        def function(self, user=Depends(current_user)):  # noqa: B008
            return user

        @app.get("/class")
        def by_class(self, caller: Annotated[Caller, Depends()]):
            return caller.user

        @app.post("/body")
        def body(self, model: Model, record: Record, row: Row, pair: Annotated[Pair, Body()]) -> Model:
            return {"size": model.size + record.size + row["size"] + pair.size, "private": True}

        def not_a_route(self, first: Unpicklable, second: Decimal, third: Literal["main"]):
            pass

    return Api


def make_app():
    inner = FastAPI()

    @inner.get("/header")
    def header(user: Annotated[str, Header()] = "anon"):
        return user

    return inner


def main():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def fetch(path, body=None):
        client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        headers = {"user": "bob", "cookie": "user=bob", "content-type": "application/json"}
        client.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        return client.getresponse().read().decode()

    zmesh.init(num_cpus=2)
    serve.start(http_options={"port": port})
    serve.run(serve.deployment(make_class()).bind())
    serve.run(serve.deployment(serve.ingress(make_app)()).bind(), name="factory", route_prefix="/factory")
    users = {path: fetch(path) for path in ("/header", "/quoted", "/function", "/class", "/router", "/factory/header")}
    body = fetch("/body", {"model": {"size": 1}, "record": {"size": 2}, "row": {"size": 3}, "pair": [4]})
    print(json.dumps([users, body, fetch("/openapi.json")]))
    serve.shutdown()


if __name__ == "__main__":
    main()
