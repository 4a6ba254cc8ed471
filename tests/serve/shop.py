"""A FastAPI app for the tests. It is kept out of apps.py, because each replica takes a second to import FastAPI."""

import os
import threading
from typing import Any

from fastapi import APIRouter, FastAPI, WebSocket
from starlette.requests import Request

from zmesh import serve

web = FastAPI()
back = APIRouter(prefix="/back")


@web.get("/plain/{number}")
async def plain(number: int) -> dict[str, int]:
    return {"number": number}


class OpeningHours:
    """Defines a route that `Shop` inherits."""

    @web.get("/hours")
    async def hours(self) -> str:
        return type(self).__name__


@serve.deployment
@serve.ingress(web)
class Shop(OpeningHours):
    def __init__(self, prices: dict[str, int]) -> None:
        self.prices = prices

    @web.get("/price/{item}")
    def price(self, item: str, count: int = 1) -> int:
        return self.prices[item] * count

    @web.get("/where")
    async def where(self, request: Request) -> dict[str, Any]:
        return {"root": request.scope["root_path"], "pid": os.getpid(), "thread": threading.current_thread().name}

    @back.get("/stock")
    async def stock(self) -> int:
        return len(self.prices)

    @web.websocket("/talk")
    async def talk(self, socket: WebSocket) -> None:
        await socket.accept()
        async for text in socket.iter_text():
            await socket.send_text(f"{text}: {self.prices[text]}")


web.include_router(back)
