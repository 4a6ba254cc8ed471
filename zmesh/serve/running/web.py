"""The HTTP server inside a replica: it accepts from the socket of the host, and answers with the user's object."""

import asyncio
import contextlib
import functools
import hmac
import json
import logging
import os
import random
import socket
import time
from collections.abc import Callable, Sequence
from email.utils import formatdate
from typing import Any

from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect

import zmesh.serve.context as context
import zmesh.serve.running.adoption as adoption
from zmesh.exceptions import MeshError
from zmesh.serve.config import HTTPOptions
from zmesh.serve.context import RequestContext
from zmesh.serve.exceptions import BackPressureError, DeploymentUnavailableError, ElsewhereError, RayServeException
from zmesh.serve.hosts import relay
from zmesh.serve.router import Router, liking, this_host
from zmesh.serve.running.accepting import accept
from zmesh.serve.running.adoption import SECOND_TRY, Protection, give
from zmesh.serve.running.board import TWICE, free_places
from zmesh.serve.running.door import KNOCK, LISTEN, NEWS
from zmesh.serve.running.exchange import Exchange, ends_response, log_failure
from zmesh.serve.running.loads import Counts
from zmesh.serve.running.places import Places
from zmesh.serve.running.protocol import READ_S, Connection
from zmesh.serve.running.servable import JSON, TEXT, Lifespan, Servable
from zmesh.util._private_api import private_api

START_S = 60.0  # how long a client waits for the first replica of an application
MOVE_S = 0.01  # a request that has waited so long for a place goes to another replica that has one
MOVED_MAX = 16  # requests that other replicas may send to this one at a time
FOUND_MAX = 256  # paths whose route is remembered, and characters of each
LAYERS_MAX = 100  # of middleware that are searched
READ_BYTES_MAX = 256 * 1024  # at once
_WISHES = frozenset(  # headers that few requests have
    (b"serve_multiplexed_model_id", b"serve-multiplexed-model-id", b"x-request-timeout-seconds", b"transfer-encoding")
)

Route = tuple[str, str, list[str]]  # (prefix, application, the sockets of its replicas)

_log = logging.getLogger("zmesh.serve")


class WebServer:
    """Serves the connections of one replica. Event loop only.

    Args:
        app: name of the application.
        settings: of the deployment; see Replica.
        path: where the socket of this replica lies, by which others send it connections.
        counts: counts the requests that this replica answers itself.
        is_draining: returns whether this host is leaving the mesh.
    """

    def __init__(
        self, app: str, servable: Servable, places: Places, router: Router, http: HTTPOptions, settings: Any, path: str,
        counts: Counts, is_draining: Callable[[], bool] = lambda: False,
    ) -> None:  # fmt: skip
        self.loop = asyncio.get_running_loop()
        self.connections: set[Any] = set()  # those of HTTP, and the websockets of uvicorn
        self.running: set[Any] = set()  # the tasks of requests: the event loop holds only weak references
        self.app_state: dict[str, Any] = {}
        self.retiring = False
        self.buffer = memoryview(bytearray(READ_BYTES_MAX))  # for all connections: they copy what they read at once
        self.protection: Protection | None = None  # None: connections cannot move, as they have TLS
        self.idempotent = bool(settings["idempotent"])
        self.keep_alive_s = http.keep_alive_timeout_s
        self.body_bytes_max = http.max_body_bytes
        self.entrance = self.answer  # where each request begins
        if http.forwarded_allow_ips:
            self.entrance = _behind_proxies(self.answer, http.forwarded_allow_ips)
        self._app = app
        self._deployment = settings["name"]
        self._counts = counts
        self._is_draining = is_draining
        self._servable = servable
        self._answer = servable.answer if servable.asgi is None else servable.asgi
        self._places = places
        self._router = router
        self._http = http
        self._token = http.token and http.token.encode()
        self._backpressure = settings["backpressure"]
        self._queued_max = settings["queued_max"]
        self._prefix = settings["prefix"]
        self._queue: dict[Connection, None] = {}  # those whose request waits for a place
        self._moving: asyncio.TimerHandle | None = None
        self._asking: asyncio.Task[None] | None = None
        self._path = path
        self._routes: dict[str, Route] = {}  # {prefix without a slash at its end: route}
        self._found: dict[str, Route | None] = {}  # {path that was asked for: its route}
        self._prefix_max = 0  # characters
        self._table: Any = None
        self._rng = random.Random()  # the user's code may give `random` the same seed in each replica
        self._ssl = http.ssl_context()
        self._listening: socket.socket | None = None
        self._inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._idle = asyncio.Event()
        self._beginning: dict[asyncio.Task[Any], tuple[Connection, socket.socket]] = {}  # {what joins the two: both}
        self._successors: list[str] = []
        self._lifespan: Lifespan | None = None
        self._uvicorn: Any = None  # what its websockets share
        self._turn = self._second = 0
        self._date = b""

    async def start(self) -> None:
        """Start the lifespan of the app, and open the socket for connections."""
        if self._servable.asgi is not None:
            self._lifespan = Lifespan(self._servable.asgi)
            await self._lifespan.tell("startup")
            self.app_state = self._lifespan.state
        self._door = Protection(os.path.join(os.path.dirname(self._path), NEWS), self._path, self._app)
        if self._ssl is None:
            self.protection = self._door
            self._places.listen(self._tell_places, MOVED_MAX)
            self._tell_places()
        self._inbox.bind(self._path)
        self._inbox.setblocking(False)
        self.loop.add_reader(self._inbox.fileno(), self._receive)
        self.greet()  # before others hear of this replica, and give it connections

    def _tell_places(self) -> None:
        """Write on the board how many requests other replicas may send here."""
        self._door.board.tell_places(max(0, min(self._places.free, MOVED_MAX)))

    def greet(self) -> bool:
        """Tell the door, which may be a new one, of this replica. Returns whether it needs the socket that listens."""
        connections = [one for one in self.connections if isinstance(one, Connection) and one.trace.slot]
        kept = {one.trace.slot: one.transport.get_extra_info("socket").fileno() for one in connections}
        kept |= {one.trace.slot: found.fileno() for one, found in self._beginning.values() if one.trace.slot}
        with contextlib.suppress(OSError):  # it was killed; the keeper lets this replica greet the next one
            self._door.greet(self._listening, kept)
        return self._listening is None

    async def stop(self, timeout_s: float, successors: Sequence[str]) -> None:
        """Take no more connections, pass on those that are idle, and wait for the others."""
        self.retiring = True
        self._successors = [path for path in successors if path != self._path]
        if self._listening is not None:
            self.loop.remove_reader(self._listening.fileno())
            self._listening.close()
        for connection in list(self.connections):
            if isinstance(connection, Connection):
                connection.leave()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.connections or self._beginning:
                    self._idle.clear()
                    await self._idle.wait()
                while self._lifespan is not None and self._places.ongoing:  # background tasks may need what it holds
                    await asyncio.sleep(MOVE_S)
        for connection in list(self.connections):
            connection.shutdown()
        self.loop.remove_reader(self._inbox.fileno())
        self._inbox.close()
        with contextlib.suppress(OSError):
            os.unlink(self._path)
        self._door.close()
        if self._lifespan is not None:
            try:
                await self._lifespan.tell("shutdown")
            except RayServeException as error:
                _log.error("%s", error)

    def connection_ended(self) -> None:
        """A connection has ended, or begun."""
        if self.retiring:
            self._idle.set()

    @private_api("uvicorn", "0.58")
    def websocket(self) -> Any:
        """Return a protocol of asyncio for a websocket. The first one imports uvicorn, which others do not need."""
        if self._uvicorn is None:
            from uvicorn import Config
            from uvicorn.server import ServerState

            http_class: Any = Connection  # which uvicorn then does not choose and import; it never makes one
            config = Config(
                self.answer_here, interface="asgi3", lifespan="off", log_config=None, access_log=False,
                proxy_headers=False, server_header=False, date_header=False, http=http_class,
            )  # fmt: skip
            config.load()
            state = ServerState()
            state.connections = self.connections
            self._uvicorn = config, state
        config, state = self._uvicorn
        made: Any = config.ws_protocol_class
        return made(config=config, server_state=state, app_state=self.app_state)

    @property
    def date(self) -> bytes:
        """The line with the date in the answers of this second."""
        now = int(time.time())
        if now != self._second:
            self._second = now
            self._date = b"date: %b" % formatdate(now, usegmt=True).encode()
        return self._date

    # Connections come from the socket that listens, and from other replicas.

    def _receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                data, descriptors = adoption.receive(self._inbox)
                if descriptors:
                    self._received(data, descriptors)

    def _received(self, data: bytes, descriptors: list[int]) -> None:
        found = socket.socket(fileno=descriptors[0])
        found.setblocking(False)
        kind = data[:1]
        if kind == LISTEN:
            self._listening = found
            self._start_accepting()
        else:
            self._begin(found, data[1:], second_try=kind == SECOND_TRY)

    def _start_accepting(self) -> None:
        if self._listening is not None and not self.retiring:
            self.loop.add_reader(self._listening.fileno(), self._accept)

    def _accept(self) -> None:
        """Take one connection, and leave the others to replicas that are idle."""
        assert self._listening is not None
        connection = accept(self._listening, self._start_accepting)
        if connection is not None:
            self._begin(connection, None)

    def _begin(self, connection: socket.socket, head: bytes | None, *, second_try: bool = False) -> None:
        protocol = Connection(self, head, second_try=second_try)
        protocol.trace.begin(connection, head)  # now: until the door has it, it would die with this process
        limit_s = READ_S if self._ssl else None
        made = self.loop.connect_accepted_socket(
            lambda: protocol, connection, ssl=self._ssl, ssl_handshake_timeout=limit_s
        )
        task = self.loop.create_task(made)
        self._beginning[task] = protocol, connection
        task.add_done_callback(self._begun)

    def _begun(self, task: Any) -> None:
        protocol, _ = self._beginning.pop(task)
        self.connection_ended()
        if not task.cancelled() and task.exception() is not None:
            protocol.trace.forget()
            _log.debug("a connection failed at its start: %s", task.exception())

    def send(self, path: str, transport: Any, head: bytes, slot: int) -> bool:
        """Send a connection, with its slot on the board, to another replica. Returns whether that worked."""
        if transport.get_extra_info("sslcontext") is not None:
            return False  # the keys of the connection are in this process
        if self._door.move(slot, path, head):
            return True
        try:
            give(path, transport.get_extra_info("socket").fileno(), head)
        except OSError as error:  # that replica has just died; the door knows another one
            if not self._door.move(slot, path, head, adoption.SEND_S):
                _log.warning("a connection could not be passed on: %s", error)
                return False
        return True

    # Which application answers which path.

    def _refresh(self) -> None:
        table = self._table = self._router.table
        by_age = sorted(table.items(), key=lambda item: item[1]["born"])  # of two with one prefix the last counts
        found = [(entry["prefix"], app, entry["sockets"]) for app, entry in by_age if entry["prefix"] is not None]
        if self._app not in table:  # which others may hear before this replica does
            found.insert(0, (self._prefix, self._app, []))
        self._routes = {route[0].rstrip("/"): route for route in found}
        self._prefix_max = max(map(len, self._routes), default=0)
        self._found = {}

    def _find(self, path: str) -> Route | None:
        """Return the route with the longest prefix of a path."""
        if self._router.table is not self._table:
            self._refresh()
        if path not in self._found:
            prefix = path[: self._prefix_max + 1]  # a client may send thousands of slashes
            while prefix and prefix not in self._routes:
                prefix = prefix.rpartition("/")[0]
            if len(self._found) >= FOUND_MAX or len(path) > FOUND_MAX:
                return self._routes.get(prefix)
            self._found[path] = self._routes.get(prefix)
        return self._found[path]

    def elsewhere(self, path: str) -> str | None:
        """Return the socket of a replica of another application, if that answers a path; "" if it has none yet."""
        route = self._find(path)
        if route is None or route[1] == self._app:
            return None
        if not route[2]:
            return ""
        self._turn += 1
        return route[2][self._turn % len(route[2])]

    async def first_replica(self, path: str) -> str | None:
        """Let the application that answers a path start a replica, and return its socket; "" after a time."""
        route = self._find(path)
        if route is None:
            return None
        entry = self._router.table[route[1]]
        entry["keeper"].loaded.remote(entry["ingress"], KNOCK, 1)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                while (found := self.elsewhere(path)) == "":
                    await self._router.next_table()
                return found
        return None

    def successor(self) -> str | None:
        """Return the socket of the replica that gets the next connection of this one, which ends."""
        self._turn += 1
        return self._successors[self._turn % len(self._successors)] if self._successors else None

    # Requests.

    async def answer_here(self, scope: Any, receive: Any, send: Any) -> None:
        """Answer a websocket, or a request that came to another host: ASGI."""
        await self.entrance(None, scope, receive, _Answer(send))

    async def answer(
        self, connection: Connection | None, scope: Any, receive: Any, answer: "Exchange | _Answer"
    ) -> None:
        """Answer a request.

        Args:
            connection: to this replica; None: it cannot go to another one.
        """
        began = time.perf_counter()
        kind, path, http, passed_here = scope["type"], scope["path"], self._http, relay.HOP in scope
        headers, method = dict(scope["headers"]), scope.get("method", "WS")
        if known := headers.get(b"x-request-id"):
            request_id, answer.request_id = known.decode("latin-1"), known
        else:
            request_id = self._rng.getrandbits(128).to_bytes(16).hex()
            answer.request_id = request_id.encode()
            scope["headers"].append((b"x-request-id", answer.request_id))
        model_id, limit = "", http.request_timeout_s
        if not _WISHES.isdisjoint(headers):
            asked = headers.get(b"serve_multiplexed_model_id") or headers.get(b"serve-multiplexed-model-id", b"")
            model_id, limit = asked.decode(errors="replace"), self._limit(headers)
            if kind == "http" and b"transfer-encoding" in headers:
                receive = _Counted(receive, http.max_body_bytes)
        context.request.set(RequestContext(request_id, model_id, method in TWICE))
        if passed_here:
            path = path.removeprefix(http.root_path)  # which the host has added that passed it on
        route = self._find(path)
        run = self._run
        if route is not None and route[1] != self._app:
            run = functools.partial(self._relay, route[1])
            route = None if passed_here else route
        refusal = self._refusal(path, headers, route)
        if refusal is not None and refusal[0] == 401 and route is not None and _is_preflight(method, headers):
            if route[1] != self._app:
                refusal = None  # the replica to which it is relayed decides in the same way
            elif (cors := _cors_middleware(self._servable.asgi)) is not None:
                await cors(scope, receive, answer.send)  # which responds by itself: the application does not run
                return
        if refusal is not None:
            await _say(kind, answer.send, *refusal)
            return
        if model_id and connection is not None and self._goes_to_model(connection, model_id, route):
            return
        assert route is not None, "else it is refused"
        scope["root_path"] = http.root_path if route[0] == "/" else http.root_path + route[0]
        if http.root_path:
            scope["path"] = http.root_path + path
        try:
            if limit is None or kind != "http":
                await run(connection, scope, receive, answer.send)
            else:
                await _within(limit, functools.partial(run, connection, scope, receive), answer.send, request_id)
        except asyncio.CancelledError:
            return  # its client has left, and nobody else cancels it
        except Exception as error:
            if answer.is_disconnected and isinstance(error, OSError | ClientDisconnect):
                return
            if answer.status:
                raise  # where it is logged
            await _say(kind, answer.send, *self._told(error, request_id, path))
        finally:
            if answer.status and passed_here == (relay.HOP in scope):  # else another host counts it
                self._counts.note(method, path, answer.status, time.perf_counter() - began)

    def _goes_to_model(self, connection: Connection, model_id: str, route: Any) -> bool:
        """Pass a request on to the replica of this host that has its model, if that has a place."""
        if route[1] != self._app or not connection.is_untried:
            return False
        path = max(route[2], key=lambda one: liking(model_id, os.path.basename(one)), default=self._path)
        if path == self._path or free_places(f"{path}.board") <= 0:
            return False
        connection.pass_on(path)
        return True

    def _limit(self, headers: dict[bytes, bytes]) -> float | None:
        """Return how long a request may take, in seconds."""
        limit = self._http.request_timeout_s
        asked = headers.get(b"x-request-timeout-seconds")
        if asked is not None:
            with contextlib.suppress(ValueError):
                if float(asked) > 0:
                    limit = min(float(asked), limit or float("inf"))
        return limit

    async def _run(self, connection: Connection | None, scope: Any, receive: Any, send: Any) -> None:
        """Run a request when there is a place for it, here or in another replica."""
        here = self._places.take_nowait() or await self._wait_for_place(connection)
        try:
            if connection is not None:
                connection.runs(scope["method"])
            if here:
                await self._answer(scope, receive, send)
            else:
                await relay.Relay(self._app, self._deployment, far=True)(scope, receive, send)
        finally:
            if here:
                self._places.leave()

    async def _wait_for_place(self, connection: Connection | None) -> bool:
        """Return True when a request has a place here, or False if it should run on another host."""
        if connection is not None:
            self._queue[connection] = None
            if 0 <= self._queued_max <= -self._places.free:
                self._move()
                if connection in self._queue:
                    del self._queue[connection]
                    raise BackPressureError("all replicas are busy")
            elif self._moving is None:
                self._moving = self.loop.call_later(MOVE_S, self._move)
        try:
            await self._places.take(may_leave=connection is not None)
        except ElsewhereError:
            return False
        finally:
            if connection is not None:
                self._queue.pop(connection, None)
        return True

    async def _relay(self, app: str, connection: Connection | None, scope: Any, receive: Any, send: Any) -> None:
        """Answer by another application, to which the connection could not go: one with TLS cannot."""
        if connection is not None:
            connection.runs(scope["method"])
        await relay.Relay(app, self._router.table[app]["ingress"])(scope, receive, send)

    def _move(self) -> None:
        """Send requests that wait here to replicas that have places."""
        if self._moving is not None:
            self._moving.cancel()
            self._moving = None
        waiting = [one for one in self._queue if one.may_move]
        for path in next((sockets for _, app, sockets in self._routes.values() if app == self._app), []):
            if path != self._path and waiting:
                places = free_places(f"{path}.board")
                for connection in waiting[:places]:
                    del self._queue[connection]
                    connection.pass_on(path)
                waiting = waiting[places:]
        if self._queue:
            self._moving = self.loop.call_later(MOVE_S, self._move)
            if self._asking is None or self._asking.done():
                self._asking = self.loop.create_task(self._ask_another_host())

    async def _ask_another_host(self) -> None:
        """Let requests that wait run on another host, as many as have places there."""
        known = self._router.table.get(self._app, {}).get("deployments", {}).get(self._deployment, {})
        far = [actor for host, actor in known.get("replicas", {}).values() if host != this_host()]
        if far:
            with contextlib.suppress(MeshError):
                self._places.send_away(await random.choice(far).places.remote())

    def _refusal(self, path: str, headers: dict[bytes, bytes], route: Any) -> tuple[int, str, list[Any]] | None:
        """Return (status, text, headers) for a request that does not get to the user's object."""
        if path == "/-/healthz":
            return (503, "this host is draining", []) if self._is_draining() else (200, "success", [])
        if self._token and not _bears(headers.get(b"authorization", b""), self._token):
            return 401, "a token is needed: Authorization: Bearer ...", [(b"www-authenticate", b"Bearer")]
        if path == "/-/routes":
            return 200, json.dumps({prefix: app for prefix, app, _ in self._routes.values()}), [(b"content-type", JSON)]
        if route is None:
            known = ", ".join(prefix for prefix, *_ in self._routes.values())
            return 404, f"Path '{path}' not found. Applications: {known or 'none'}", []
        if self.is_too_large(headers):
            return 413, f"a body may have {self._http.max_body_bytes} bytes", [(b"connection", b"close")]
        return None

    def refuses(self, scope: Any) -> bool:
        """Return whether a request is answered without the user's object, so that its body is of no use."""
        return self._refusal(scope["path"], dict(scope["headers"]), self._find(scope["path"])) is not None

    def is_too_large(self, headers: dict[bytes, bytes]) -> bool:
        """Return whether a request announces a body above the limit."""
        return _content_length(headers) > self._http.max_body_bytes

    def _told(self, error: Exception, request_id: str, path: str) -> tuple[int, str, list[Any]]:
        """Return (status, text, headers) for an exception, and log those of the user's code."""
        if isinstance(error, BackPressureError):
            wait = max(1, round(self._backpressure.get("retry_after_s", 1)))
            return self._backpressure.get("status_code", 503), "busy: try again later", [(b"retry-after", b"%d" % wait)]
        if isinstance(error, DeploymentUnavailableError):
            _log.error("request %s of %s failed: %s", request_id, path, error)  # which may quote a replica's stderr
            return 502, f"a deployment has died or was deleted. Request {request_id} may have run", []
        if isinstance(error, json.JSONDecodeError | UnicodeDecodeError) and _of_request(error):
            return 400, f"the body is no JSON: {error}", []
        if isinstance(error, HTTPException):
            text = error.detail if isinstance(error.detail, str) else json.dumps(error.detail)
            told = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in (error.headers or {}).items()]
            return error.status_code, "" if error.status_code in (204, 304) else text, told
        log_failure(f"request {request_id} of {path} failed", error)
        return 500, f"Internal Server Error. Request {request_id}", []


def _bears(authorization: bytes, token: bytes) -> bool:
    """Return whether a header has the token. Source: RFC 9110, 11.1, for the case of the scheme."""
    scheme, _, given = authorization.partition(b" ")
    return scheme.lower() == b"bearer" and hmac.compare_digest(given, token)


def _content_length(headers: dict[bytes, bytes]) -> int:
    """Return the announced length of a body. The parser takes only digits, but more leading zeros than `int` does."""
    return int(headers.get(b"content-length", b"").lstrip(b"0") or 0)


def _is_preflight(method: str, headers: dict[bytes, bytes]) -> bool:
    """Return whether a request is a CORS preflight, which never has credentials. Source: the Fetch standard."""
    has_body = b"transfer-encoding" in headers or _content_length(headers) > 0
    asks = headers.get(b"origin") and headers.get(b"access-control-request-method")
    return method == "OPTIONS" and bool(asks) and not has_body


def _cors_middleware(app: Any) -> CORSMiddleware | None:
    """Return the CORSMiddleware among the layers of an ASGI app that has started, if it has one."""
    for _ in range(LAYERS_MAX):
        if app is None or isinstance(app, CORSMiddleware):
            return app
        app = getattr(app, "middleware_stack", None) or getattr(app, "app", None)
    return None


def _behind_proxies(answer: Any, proxies: list[str] | str) -> Any:
    """Return `WebServer.answer` for requests whose client and scheme are those that one of the proxies tells."""
    from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

    async def nothing(*_: Any) -> None:
        """Leave the scope as the middleware has changed it."""

    correct: Any = ProxyHeadersMiddleware(nothing, proxies)

    async def entrance(connection: Connection | None, scope: Any, receive: Any, sent: Any) -> None:
        if relay.HOP not in scope:  # else the host to which it came has done so
            await correct(scope, None, None)
        await answer(connection, scope, receive, sent)

    return entrance


async def _within(limit_s: float, run: Any, send: Any, request_id: str) -> None:
    """Call `run(send)`, and cancel it unless its response is complete in time.

    Background tasks have no time limit. A TimeoutError of the user's code is an exception like any other.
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


def _of_request(error: BaseException) -> bool:
    """Return whether an error was raised by `request.json()`."""
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_globals.get("__name__") == "starlette.requests":
            return True
        trace = trace.tb_next
    return False


async def _say(kind: str, send: Any, status: int, text: str, headers: list[Any]) -> None:
    """Answer with a text."""
    if kind == "websocket":
        await send({"type": "websocket.close", "code": 1011, "reason": text[:100]})
        return
    body = text.encode()
    told = [(b"content-length", b"%d" % len(body)), *headers]
    if b"content-type" not in dict(headers):
        told.append((b"content-type", TEXT))
    await send({"type": "http.response.start", "status": status, "headers": told})
    await send({"type": "http.response.body", "body": body})


class _Answer:
    """What a websocket sends, or the answer to a request that came to another host; see Exchange."""

    def __init__(self, send: Any) -> None:
        self._send = send
        self.request_id = b""
        self.status = 0
        self.is_disconnected = False  # its task is cancelled instead

    async def send(self, message: Any) -> None:
        """Send a message of ASGI."""
        if message["type"] == "http.response.start":
            self.status = message["status"]
            message["headers"] = [*message.get("headers", ()), (b"x-request-id", self.request_id)]
        await self._send(message)


class _Counted:
    """`receive` of a request that did not say how long its body is."""

    def __init__(self, receive: Any, bytes_max: int) -> None:
        self._receive = receive
        self._left = bytes_max

    async def __call__(self) -> Any:
        message = await self._receive()
        self._left -= len(message.get("body", b""))
        if self._left < 0:
            raise HTTPException(413, "the body is too large", {"connection": "close"})  # which apps know, too
        return message
