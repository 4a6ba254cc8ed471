"""Decides who responds to a request: the server itself, this replica's application, or another one (route_table.py)."""

import asyncio
import contextlib
import functools
import json
import logging
import random
import time
from collections.abc import Callable
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from zmesh._api import internal
from zmesh._base.escaping import escape_unprintable
from zmesh._base.log import warn
from zmesh.serve import context
from zmesh.serve._outages import Outage, health
from zmesh.serve._routing.app_table import DeploymentSettings
from zmesh.serve._routing.load_reports import RequestMetrics
from zmesh.serve._routing.router import Router
from zmesh.serve._server import forwarding
from zmesh.serve._server.connection import Connection
from zmesh.serve._server.http_helpers import (
    AsgiResponder,
    LimitedReceive,
    TextResponse,
    content_length,
    find_cors_middleware,
    has_bearer_token,
    is_preflight,
    is_request_error,
    run_with_timeout,
    send_text,
)
from zmesh.serve._server.journal import IDEMPOTENT_METHODS, read_capacity
from zmesh.serve._server.request_cycle import RequestCycle, log_failure
from zmesh.serve._server.request_queue import RequestQueue
from zmesh.serve._server.response_encoding import JSON
from zmesh.serve._server.route_table import Route, RouteTable
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.config import HTTPOptions
from zmesh.serve.context import RequestContext
from zmesh.serve.exceptions import (
    BackPressureError,
    DeploymentUnavailableError,
    RetiredError,
)

_RARE_HEADERS = frozenset(  # checked together, to keep the common case fast
    (b"serve_multiplexed_model_id", b"serve-multiplexed-model-id", b"x-request-timeout-seconds", b"transfer-encoding")
)
_PROXY_HEADERS = frozenset((b"x-forwarded-for", b"x-forwarded-proto"))

_log = logging.getLogger("zmesh.serve")


class RequestHandler:
    """Handles the requests of one replica. Use it only from the event loop. `HTTPServer` describes the arguments."""

    def __init__(
        self,
        app: str,
        servable: UserCallable,
        queue: RequestQueue,
        router: Router,
        routes: RouteTable,
        http: HTTPOptions,
        settings: DeploymentSettings,
        path: str,
        metrics: RequestMetrics,
        is_draining: Callable[[], bool],
    ) -> None:
        self.entry_point = self.handle  # connections call this for each request
        if http.forwarded_allow_ips:
            self.entry_point = _behind_proxies(self.handle, http.forwarded_allow_ips)
        # Proxy headers take the slow path too, until the warning that they are ignored has been logged.
        self._rare_headers = _RARE_HEADERS | _PROXY_HEADERS if http.forwarded_allow_ips is None else _RARE_HEADERS
        self._app = app
        self._servable = servable
        self._queue = queue
        self._router = router
        self._routes = routes
        self._http = http
        self._token = http.token and http.token.encode()
        self._backpressure = settings.backpressure
        self._path = path
        self._metrics = metrics
        self._is_draining = is_draining
        self._check_files = internal.file_check()
        self._rng = random.Random()  # user code may seed `random` identically in every replica

    async def handle(
        self, connection: Connection | None, scope: Any, receive: Any, response: RequestCycle | AsgiResponder
    ) -> None:
        """Handle a request.

        Args:
            connection: Its connection, or None if the request cannot be transferred to another replica.
        """
        started_at = time.perf_counter()
        kind, path, http, was_forwarded = scope["type"], scope["path"], self._http, forwarding.FORWARDED in scope
        headers, method = dict(scope["headers"]), scope.get("method", "WS")
        request_id = self._request_id(scope, headers, response)
        model_id, timeout_s = "", http.request_timeout_s
        if not self._rare_headers.isdisjoint(headers):
            model_id, timeout_s = self._read_rare_headers(scope, headers)
            if kind == "http" and b"transfer-encoding" in headers:
                receive = LimitedReceive(receive, http.max_body_bytes)
        context.request.set(RequestContext(request_id, model_id, method in IDEMPOTENT_METHODS))
        if was_forwarded:
            path = path.removeprefix(http.root_path)  # added by the forwarding host
        route = self._routes.find(path)
        run = self._queue.run
        if route is not None and route.app != self._app:
            run = functools.partial(self._relay, route.app)
            route = None if was_forwarded else route
        builtin = self._builtin_response(path, headers, route)
        if builtin is not None and await self._send_builtin(builtin, route, headers, scope, receive, response.send):
            return
        assert route is not None, "a request without a route was rejected above"
        if model_id and connection is not None and self._transfer_to_model(connection, model_id, route):
            return
        scope["root_path"] = http.root_path if route.prefix == "/" else http.root_path + route.prefix
        if http.root_path:
            scope["path"] = http.root_path + path
        send = response.send if self._check_files is None else _after_check(self._check_files, response.send)
        try:
            if timeout_s is None or kind != "http":
                await run(connection, scope, receive, send)
            else:
                await run_with_timeout(timeout_s, functools.partial(run, connection, scope, receive), send, request_id)
        except asyncio.CancelledError:
            return  # only a client's disconnect cancels it
        except Exception as error:
            if response.is_disconnected and isinstance(error, OSError | ClientDisconnect):
                return
            if response.status:
                raise  # the caller logs it
            if was_forwarded and isinstance(error, RetiredError):
                raise
            await send_text(kind, response.send, self._error_response(error, request_id, path))
        finally:
            # A request that this replica has forwarded is counted by the replica that ran it.
            if response.status and was_forwarded == (forwarding.FORWARDED in scope):
                self._metrics.record(method, path, response.status, time.perf_counter() - started_at)

    async def _send_builtin(
        self,
        builtin: TextResponse,
        route: Route | None,
        headers: dict[bytes, bytes],
        scope: Any,
        receive: Any,
        send: Any,
    ) -> bool:
        """Respond without the application. Return False instead for a CORS preflight that must be relayed."""
        if builtin.status == 401 and route is not None and is_preflight(scope.get("method", "WS"), headers):
            if route.app != self._app or isinstance(self._servable.asgi, forwarding.Relay):
                return False  # the replica to which it is relayed decides in the same way
            if (cors := find_cors_middleware(self._servable.asgi)) is not None:
                await cors(scope, receive, send)
                return True
        await send_text(scope["type"], send, builtin)
        return True

    def _request_id(self, scope: Any, headers: dict[bytes, bytes], response: RequestCycle | AsgiResponder) -> str:
        """Return the client's ID for a request, or a new one, and attach it to the response."""
        if client_request_id := headers.get(b"x-request-id"):
            request_id, response.request_id = escape_unprintable(client_request_id.decode("latin-1")), client_request_id
        else:
            request_id = self._rng.getrandbits(128).to_bytes(16).hex()
            response.request_id = request_id.encode()
            scope["headers"].append((b"x-request-id", response.request_id))
        return request_id

    def _read_rare_headers(self, scope: Any, headers: dict[bytes, bytes]) -> tuple[str, float | None]:
        """Return the model ID and the timeout of a request."""
        if self._rare_headers is not _RARE_HEADERS and forwarding.FORWARDED not in scope:
            self._warn_of_local_proxy(scope, headers)
        model_header = headers.get(b"serve_multiplexed_model_id") or headers.get(b"serve-multiplexed-model-id", b"")
        return model_header.decode(errors="replace"), self._request_timeout(headers)

    def _warn_of_local_proxy(self, scope: Any, headers: dict[bytes, bytes]) -> None:
        """Warn once if a proxy on this host sends headers that uvicorn would trust."""
        client, _ = scope.get("client") or ("", 0)
        if not _PROXY_HEADERS.isdisjoint(headers) and client.startswith(("127.", "::1", "::ffff:127.")):
            self._rare_headers = _RARE_HEADERS
            warn(
                "serve.untrusted_proxy",
                f"ignoring the X-Forwarded headers from {client}, so all clients of that proxy appear to be local. "
                f"To trust them as uvicorn does, set http_options={{'forwarded_allow_ips': {client!r}}}; [] silences "
                "this warning",
            )

    def _transfer_to_model(self, connection: Connection, model_id: str, route: Route) -> bool:
        """Transfer a request to the local replica that owns its model, if that one has a free slot."""
        if route.app != self._app or not connection.is_untried:
            return False
        path = route.socket_for_model(model_id)
        if path is None or path == self._path or read_capacity(f"{path}.board") <= 0:
            return False
        connection.transfer(path)
        return True

    def _request_timeout(self, headers: dict[bytes, bytes]) -> float | None:
        """Return the timeout of a request in seconds, or None."""
        timeout_s = self._http.request_timeout_s
        requested = headers.get(b"x-request-timeout-seconds")
        if requested is not None:
            with contextlib.suppress(ValueError):
                if float(requested) > 0:
                    timeout_s = min(float(requested), timeout_s or float("inf"))
        return timeout_s

    async def _relay(self, app: str, connection: Connection | None, scope: Any, receive: Any, send: Any) -> None:
        """Forward a request to another application, because its connection cannot move there, as with TLS."""
        if connection is not None:
            connection.mark_running(scope["method"])
        await forwarding.Relay(app, self._routes.ingress_of(app))(scope, receive, send)

    def _builtin_response(self, path: str, headers: dict[bytes, bytes], route: Route | None) -> TextResponse | None:
        """Return the response if the server responds itself, without calling user code."""
        if path == "/-/healthz":
            if self._is_draining():
                return TextResponse(503, "this host is draining")
            return TextResponse(*health(self._router.table, may_name=not self._token))
        if self._token and not has_bearer_token(headers.get(b"authorization", b""), self._token):
            return TextResponse(
                401,
                "authentication required: send the header Authorization: Bearer <token>",
                [(b"www-authenticate", b"Bearer")],
            )
        if path == "/-/routes":
            return TextResponse(200, json.dumps(self._routes.apps_by_prefix()), [(b"content-type", JSON)])
        if route is None:
            prefixes = ", ".join(self._routes.apps_by_prefix())
            return TextResponse(404, f"Path '{path}' not found. Applications: {prefixes or 'none'}")
        if self.is_too_large(headers):
            return TextResponse(
                413,
                f"the request body exceeds the limit of {self._http.max_body_bytes} bytes",
                [(b"connection", b"close")],
            )
        return None

    def rejects(self, scope: Any) -> bool:
        """Return whether the server responds to a request itself, so that its body is not needed."""
        path = scope["path"]
        return self._builtin_response(path, dict(scope["headers"]), self._routes.find(path)) is not None

    def is_too_large(self, headers: dict[bytes, bytes]) -> bool:
        """Return whether a request's Content-Length exceeds the limit."""
        return content_length(headers) > self._http.max_body_bytes

    def _error_response(self, error: Exception, request_id: str, path: str) -> TextResponse:
        """Return the response for an exception, and log it if it comes from user code."""
        path = escape_unprintable(path)
        if isinstance(error, BackPressureError):
            retry_after_s = max(1, round(self._backpressure.get("retry_after_s", 1)))
            return TextResponse(
                self._backpressure.get("status_code", 503),
                "all replicas are busy; retry later",
                [(b"retry-after", b"%d" % retry_after_s)],
            )
        if isinstance(error, DeploymentUnavailableError):
            _log.error("request %s to %s failed: %s", request_id, path, error)  # may quote a replica's stderr
            if Outage.BROKEN in str(error):
                return TextResponse(503, "the application failed to start")
            return TextResponse(502, f"a deployment died or was deleted. Request {request_id} may have run")
        if isinstance(error, ValueError | RecursionError) and is_request_error(error):
            return TextResponse(400, f"the request body is not valid JSON: {error}")
        if isinstance(error, HTTPException):
            text = error.detail if isinstance(error.detail, str) else json.dumps(error.detail)
            response_headers = [
                (name.encode("latin-1"), value.encode("latin-1")) for name, value in (error.headers or {}).items()
            ]
            return TextResponse(error.status_code, "" if error.status_code in (204, 304) else text, response_headers)
        log_failure(f"request {request_id} to {path} failed", error)
        return TextResponse(500, f"Internal Server Error. Request {request_id}")


def _after_check(check_files: Callable[[float], None], send: Any) -> Any:
    """Wrap `send` so that no response leaves that may depend on a file which the replica lacks."""
    started_s = time.monotonic()

    def checked_send(message: Any) -> Any:
        check_files(started_s)
        return send(message)

    return checked_send


def _behind_proxies(handle: Any, proxies: list[str] | str) -> Any:
    """Wrap `RequestHandler.handle` so that it takes the client and scheme from the headers of trusted proxies."""
    from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

    async def no_app(*_: Any) -> None:
        """Do nothing. The middleware is called only for its changes to the scope."""

    apply_headers: Any = ProxyHeadersMiddleware(no_app, proxies)

    async def entry_point(connection: Connection | None, scope: Any, receive: Any, response: Any) -> None:
        if forwarding.FORWARDED not in scope:  # otherwise the forwarding host has already done this
            await apply_headers(scope, None, None)
        await handle(connection, scope, receive, response)

    return entry_point
