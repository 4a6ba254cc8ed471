"""Stateless helpers of the HTTP server: header checks, timeouts, plain-text responses and ASGI adapters."""

import asyncio
import hmac
from collections.abc import Sequence
from typing import Any, NamedTuple

from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware

from zmesh.serve._server.request_cycle import ends_response
from zmesh.serve._server.response_encoding import TEXT

LAYERS_MAX = 100  # middleware layers that are searched for CORSMiddleware


def has_bearer_token(authorization: bytes, token: bytes) -> bool:
    """Return whether an Authorization header holds the token. The scheme is case-insensitive: RFC 9110, 11.1."""
    scheme, _, credentials = authorization.partition(b" ")
    return scheme.lower() == b"bearer" and hmac.compare_digest(credentials, token)


def content_length(headers: dict[bytes, bytes]) -> int:
    """Return the declared body length. Leading zeros are stripped, because `int` limits the number of digits."""
    return int(headers.get(b"content-length", b"").lstrip(b"0") or 0)


def is_preflight(method: str, headers: dict[bytes, bytes]) -> bool:
    """Return whether a request is a CORS preflight, which never has credentials. Source: the Fetch standard."""
    has_body = b"transfer-encoding" in headers or content_length(headers) > 0
    has_cors_headers = headers.get(b"origin") and headers.get(b"access-control-request-method")
    return method == "OPTIONS" and bool(has_cors_headers) and not has_body


def find_cors_middleware(app: Any) -> CORSMiddleware | None:
    """Return the CORSMiddleware among the layers of a started ASGI app, or None."""
    for _ in range(LAYERS_MAX):
        if app is None or isinstance(app, CORSMiddleware):
            return app
        app = getattr(app, "middleware_stack", None) or getattr(app, "app", None)
    return None


async def run_with_timeout(limit_s: float, run: Any, send: Any, request_id: str) -> None:
    """Call `run(send)`, and cancel it unless its response is complete in time.

    Background tasks have no time limit. A TimeoutError from user code is treated like any other exception.
    """

    async def send_in_time(message: Any) -> None:
        await send(message)
        if ends_response(message) and not timer.expired():
            timer.reschedule(None)

    try:
        async with asyncio.timeout(limit_s) as timer:
            await run(send_in_time)
    except TimeoutError:
        if timer.expired():
            raise HTTPException(408, f"Request {request_id} timed out") from None
        raise


def is_request_error(error: BaseException) -> bool:
    """Return whether an error was raised by `request.json()`."""
    trace = error.__traceback__
    while trace is not None:
        frame = trace.tb_frame
        if frame.f_globals.get("__name__") == "starlette.requests" and frame.f_code.co_name == "json":
            return True
        trace = trace.tb_next
    return False


class TextResponse(NamedTuple):
    """A response that the server generates itself."""

    status: int
    text: str
    headers: Sequence[tuple[bytes, bytes]] = ()


async def send_text(kind: str, send: Any, response: TextResponse) -> None:
    """Send a plain-text response, or close a WebSocket with the text as the reason."""
    status, text, headers = response
    if kind == "websocket":
        await send({"type": "websocket.close", "code": 1011, "reason": text[:100]})
        return
    body = text.encode()
    response_headers = [(b"content-length", b"%d" % len(body)), *headers]
    if b"content-type" not in dict(headers):
        response_headers.append((b"content-type", TEXT))
    await send({"type": "http.response.start", "status": status, "headers": response_headers})
    await send({"type": "http.response.body", "body": body})


class AsgiResponder:
    """The response side of a WebSocket or a forwarded request, with the same interface as RequestCycle."""

    def __init__(self, send: Any) -> None:
        self._send = send
        self.request_id = b""
        self.status = 0
        self.is_disconnected = False  # stays False, because a disconnect cancels the request's task instead

    async def send(self, message: Any) -> None:
        """Send an ASGI message."""
        if message["type"] == "http.response.start":
            self.status = message["status"]
            message["headers"] = [*message.get("headers", ()), (b"x-request-id", self.request_id)]
        await self._send(message)


class LimitedReceive:
    """An ASGI `receive` that enforces the size limit on a body without a Content-Length."""

    def __init__(self, receive: Any, bytes_max: int) -> None:
        self._receive = receive
        self._remaining_bytes = bytes_max

    async def __call__(self) -> Any:
        message = await self._receive()
        self._remaining_bytes -= len(message.get("body", b""))
        if self._remaining_bytes < 0:
            raise HTTPException(
                413, "the request body is too large", {"connection": "close"}
            )  # ASGI apps know this class
        return message
