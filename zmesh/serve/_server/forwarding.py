"""Forwards HTTP requests through actor calls, when their connection cannot be handed to the right replica.

    client --HTTP--> Relay (an ASGI app) --Replica.handle_forwarded--> ForwardedRequest in another replica

ASGI messages are passed unchanged. A short response is the result of a single call. The rest of a longer one follows as
a stream, and messages from a WebSocket client are sent as further calls.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.exceptions import ActorError
from zmesh.serve import context
from zmesh.serve._routing import router
from zmesh.serve._routing.replica_pool import (
    RunningReplica,
)
from zmesh.serve._server.journal import IDEMPOTENT_METHODS
from zmesh.serve._server.request_cycle import ends_response

BUFFERED_MESSAGES_MAX = 16
FORWARDED = "zmesh.hop"  # scope key that marks a forwarded request
_REQUEST_ID = b"x-request-id"
_FORWARDED_SCOPE_KEYS = (
    "type",
    "asgi",
    "http_version",
    "server",
    "client",
    "scheme",
    "method",
    "root_path",
    "path",
    "raw_path",
    "query_string",
    "headers",
    "subprotocols",
    FORWARDED,
)

App = Callable[[Any, Any, Any], Coroutine[Any, Any, None]]


class Relay:
    """An ASGI app that forwards requests to a deployment. Use it only from the event loop.

    Args:
        app, deployment: Names of the destination.
        prefer_remote: Prefer replicas on other hosts, even if this host has one.
    """

    def __init__(self, app: str, deployment: str, *, prefer_remote: bool = False) -> None:
        self._prefer_remote = prefer_remote
        self._app = app
        self._deployment = deployment

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward a request and relay its response."""
        if scope["type"] == "lifespan":
            for event in ("startup", "shutdown"):
                await receive()
                await send({"type": f"lifespan.{event}.complete"})
            return
        scope[FORWARDED] = True
        forwarded_scope = {name: scope[name] for name in _FORWARDED_SCOPE_KEYS if name in scope}
        forwarded_scope["headers"] = [
            *scope["headers"],
            (_REQUEST_ID, context.request.get().request_id.encode("latin-1")),
        ]
        is_websocket = scope["type"] == "websocket"
        first = await receive() if is_websocket else {"type": "http.request", "body": await _read_body(receive)}
        forward_id = int.from_bytes(os.urandom(8))
        actor: Any = None  # the replica that was called last

        def forward(replica: RunningReplica) -> Any:
            nonlocal actor
            actor = replica.actor
            return replica.actor.handle_forwarded.remote(forwarded_scope, first, forward_id)

        pool = await (await router.get_router("")).pool(self._app, self._deployment)
        messages, is_complete = await pool.call(
            forward, idempotent=scope.get("method") in IDEMPOTENT_METHODS or None, prefer_remote=self._prefer_remote
        )
        client_task = (
            asyncio.ensure_future(_relay_client_messages(actor, forward_id, receive)) if is_websocket else None
        )
        try:
            await _send(messages, send)
            if not is_complete:
                await _relay_stream(
                    actor.stream_forwarded.options(generator_backpressure=BUFFERED_MESSAGES_MAX).remote(forward_id),
                    send,
                )
        finally:
            if client_task is not None:
                client_task.cancel()


def serialized_relay(app: str, deployment: str) -> bytes:
    """Return an application's Relay, serialized as the target of a replica."""
    return internal.serialize((Relay(app, deployment), (), {}), "relay")[0]


async def _read_body(receive: Any) -> bytes:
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
        if message["type"] == "http.response.start":  # drop the request ID, because this host adds it again
            message["headers"] = [(name, value) for name, value in message["headers"] if name != _REQUEST_ID]
        await send(message)


async def _relay_stream(rest: Any, send: Any) -> None:
    """Relay the rest of a response, until it ends or the client disconnects."""
    try:
        async for messages in rest:
            await _send(await messages, send)
    except asyncio.CancelledError:
        api.cancel(rest)
        raise


async def _relay_client_messages(actor: Any, forward_id: int, receive: Any) -> None:
    """Forward the messages of a WebSocket client."""
    message: Any = {"type": ""}
    while message["type"] != "websocket.disconnect":
        message = await receive()
        try:
            await actor.receive_forwarded.remote(forward_id, message)
        except ActorError:
            return  # the response stream fails too, and reports the error


_background_tasks: set[Any] = set()  # tasks that outlive their request: the event loop holds only weak references


class ForwardedRequest:
    """Runs one forwarded request in an ASGI app, and buffers its response. Use it only from the event loop.

    Args:
        app: The ASGI app.
        first: The first message that it receives.
    """

    def __init__(self, app: App, scope: Any, first: Any) -> None:
        self._incoming: asyncio.Queue[Any] = asyncio.Queue()
        self._incoming.put_nowait(first)
        self._ready: asyncio.Queue[Any] = asyncio.Queue(BUFFERED_MESSAGES_MAX)
        self._task = asyncio.ensure_future(self._run(app, scope))
        self.put_message = self._incoming.put_nowait
        self.is_complete = False  # there is nothing more to send
        self._is_closed = False  # `close` was called, so nobody reads the response
        self._discarded = 0  # messages discarded since `close`
        self._responded = False  # the response is complete, so the app only runs background tasks

    async def _run(self, app: App, scope: Any) -> None:
        try:
            await app(scope, self._incoming.get, self._send)
        finally:
            await self._send(None)

    async def _send(self, message: Any) -> None:
        self._responded = self._responded or (message is not None and ends_response(message))
        if not self._is_closed:
            await self._ready.put(message)
            return
        self._discarded += 1
        if self._discarded > BUFFERED_MESSAGES_MAX:
            await asyncio.sleep(0)  # the app may never yield to the loop otherwise

    async def next(self) -> list[Any]:
        """Wait for at least one response message, and return all that are ready."""
        messages = [await self._ready.get()]
        while messages[-1] is not None and not self._ready.empty():
            messages.append(self._ready.get_nowait())
        if messages[-1] is None:
            self.is_complete = True
            await self._task  # raises what the app raised
            messages.pop()
        return messages

    def close(self) -> None:
        """Stop the app, because the client has disconnected or has the whole response.

        The cancellation is deferred, so that an app that is blocked in `send` first returns to its generator. The
        generator is then cancelled at one of its own awaits. Otherwise only a later garbage collection would close it.
        """
        self._is_closed = True
        while not self._ready.empty():
            self._ready.get_nowait()
        if self._responded:
            _background_tasks.add(self._task)
            self._task.add_done_callback(_background_tasks.discard)
        else:
            asyncio.get_running_loop().call_soon(self._task.cancel)
