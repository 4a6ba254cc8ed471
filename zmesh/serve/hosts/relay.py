"""HTTP over a hop: a host without a replica of an application answers by those of other hosts.

    client --HTTP--> Relay (an ASGI app) --Replica.answer--> Answers in a replica elsewhere

The messages of ASGI travel as they are. Those of a short answer are the result of one call. The others follow as a
stream, and those of a websocket's client as calls.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import zmesh.serve.context as context
import zmesh.serve.router as router
from zmesh import api
from zmesh.exceptions import ActorError
from zmesh.runtime.values import serialization
from zmesh.serve.running.board import TWICE
from zmesh.serve.running.exchange import ends_response

AHEAD = 16  # messages that wait for their reader
HOP = "zmesh.hop"  # in the scope of a request that another host has passed on
_ID = b"x-request-id"
_TRAVELS = (
    *("type", "asgi", "http_version", "server", "client", "scheme", "method", "root_path", "path", "raw_path"),
    *("query_string", "headers", "subprotocols", HOP),
)

App = Callable[[Any, Any, Any], Coroutine[Any, Any, None]]


class Relay:
    """An ASGI app that passes requests on. Event loop only.

    Args:
        app, deployment: names of what answers.
        far: other hosts should, even if this one could.
    """

    def __init__(self, app: str, deployment: str, *, far: bool = False) -> None:
        self._far = far
        self._app = app
        self._deployment = deployment

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Answer a request."""
        if scope["type"] == "lifespan":
            for event in ("startup", "shutdown"):
                await receive()
                await send({"type": f"lifespan.{event}.complete"})
            return
        scope[HOP] = True
        told = {name: scope[name] for name in _TRAVELS if name in scope}
        told["headers"] = [*scope["headers"], (_ID, context.request.get().request_id.encode("latin-1"))]
        is_socket = scope["type"] == "websocket"
        first = await receive() if is_socket else {"type": "http.request", "body": await _body(receive)}
        number = random.getrandbits(64)
        used: list[Any] = []

        def ask(target: router.Target) -> Any:
            used[:] = [target.actor]
            return target.actor.answer.remote(told, first, number)

        targets = await (await router.router("")).targets(self._app, self._deployment)
        messages, is_whole = await targets.call(ask, again=scope.get("method") in TWICE or None, far=self._far)
        feeding = asyncio.ensure_future(_feed(used[0], number, receive)) if is_socket else None
        try:
            await _send(messages, send)
            if not is_whole:
                await _follow(used[0].rest.options(generator_backpressure=AHEAD).remote(number), send)
        finally:
            if feeding is not None:
                feeding.cancel()


def packed(app: str, deployment: str) -> bytes:
    """Return a relay for an application as a replica gets it."""
    return serialization.to_inline(serialization.pack((Relay(app, deployment), (), {}), "relay"))


async def _body(receive: Any) -> bytes:
    parts = []
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise asyncio.CancelledError
        parts.append(message.get("body", b""))
        if not message.get("more_body"):
            return b"".join(parts)


async def _send(messages: list[Any], send: Any) -> None:
    for message in messages:
        if message["type"] == "http.response.start":  # this host adds the ID, too
            message["headers"] = [one for one in message["headers"] if one[0] != _ID]
        await send(message)


async def _follow(rest: Any, send: Any) -> None:
    """Send what comes, until that ends, or the client leaves."""
    try:
        async for messages in rest:
            await _send(await messages, send)
    except asyncio.CancelledError:
        api.cancel(rest)
        raise


async def _feed(actor: Any, number: int, receive: Any) -> None:
    """Pass on what the client of a websocket says."""
    message: Any = {"type": ""}
    while message["type"] != "websocket.disconnect":
        message = await receive()
        try:
            await actor.hear.remote(number, message)
        except ActorError:
            return  # which ends the stream of answers, too


_background: set[Any] = set()  # tasks that outlive their Answers: the event loop holds only weak references


class Answers:
    """An ASGI app that answers one request which came to another host. Event loop only.

    Args:
        app: the app.
        first: what it receives first.
    """

    def __init__(self, app: App, scope: Any, first: Any) -> None:
        self._heard: asyncio.Queue[Any] = asyncio.Queue()
        self._heard.put_nowait(first)
        self._ready: asyncio.Queue[Any] = asyncio.Queue(AHEAD)
        self._task = asyncio.ensure_future(self._run(app, scope))
        self.hear = self._heard.put_nowait
        self.is_whole = False  # there is nothing more to send
        self._left = False  # nobody reads what is sent from now on
        self._unread = 0  # messages since then
        self._responded = False  # all that the app still does is background work

    async def _run(self, app: App, scope: Any) -> None:
        try:
            await app(scope, self._heard.get, self._send)
        finally:
            await self._send(None)

    async def _send(self, message: Any) -> None:
        self._responded = self._responded or (message is not None and ends_response(message))
        if not self._left:
            await self._ready.put(message)
            return
        self._unread += 1
        if self._unread > AHEAD:
            await asyncio.sleep(0)  # it never waits by itself

    async def next(self) -> list[Any]:
        """Return the messages that are ready, as soon as there is one."""
        messages = [await self._ready.get()]
        while messages[-1] is not None and not self._ready.empty():
            messages.append(self._ready.get_nowait())
        if messages[-1] is None:
            self.is_whole = True
            await self._task  # raises what the app raised
            messages.pop()
        return messages

    def close(self) -> None:
        """The client has left, or has all.

        An app that is about to send does so first. So its generator is cancelled where it waits by itself: else it
        would hear of the end at some later garbage collection.
        """
        self._left = True
        while not self._ready.empty():
            self._ready.get_nowait()
        if self._responded:
            _background.add(self._task)
            self._task.add_done_callback(_background.discard)
        else:
            asyncio.get_running_loop().call_soon(self._task.cancel)
