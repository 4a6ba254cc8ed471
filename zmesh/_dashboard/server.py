"""The dashboard's read-only HTTP server: the page, a JSON API, and metrics for Prometheus.

The data comes from a `zmesh.watch.schema.Source`. A query may take seconds, so each one runs in a thread.
"""

import contextlib
import gzip
import json
import socket
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh._dashboard import assets, metrics
from zmesh._dashboard.guard import WILDCARDS, Application, Guard
from zmesh.exceptions import ConfigError, MeshError

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from zmesh.watch.schema import Source

PORT = 27703
GZIP_MIN_BYTES = 4096  # larger responses are compressed, in bytes
_GZIP_HEADERS = {"content-encoding": "gzip", "vary": "accept-encoding"}
_PORTS_TRIED = 20
# Each endpoint below /api/v1/ is a method of Source. These tables declare their query parameters.
_STRINGS = dict.fromkeys(("cursor", "state", "function", "job", "node", "task", "actor", "grep", "task_id"), str)
_NUMBERS: dict[str, Callable[[str], Any]] = {"limit": int, "tail": int, "pid": int, "last_s": float, "seconds": float}
_PARAMETERS = {
    "now": ("cursor",),
    "tasks": ("state", "function", "job", "node", "limit", "cursor"),
    "task": ("task_id",),
    "failures": ("limit",),
    "actors": ("state", "function", "job", "limit"),
    "hosts": (),
    "objects": ("limit",),
    "logs": ("job", "task", "actor", "function", "node", "grep", "since_s", "tail", "cursor"),
    "jobs": (),
    "timeline": ("last_s",),
    "stack": ("node", "pid"),
    "profile": ("function", "seconds"),
}
_REQUIRED = {"task": ("task_id",), "stack": ("node", "pid")}


def application(
    source: "Source", *, token: str, port: int, names: tuple[str, ...] = (), once: list[str] | None = None
) -> Application:
    """Return the dashboard's ASGI application.

    Args:
        source: The source of the data.
        token: The access token.
        port: The port that the server listens on.
        names: Accepted host names in addition to the loopback ones. "*" accepts any.
        once: Single-use tokens. Each is removed from the list when it is used.
    """
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.routing import Route

    files = assets.load()
    page, policy = assets.served_page(files)

    async def index(request: "Request") -> "Response":
        return Response(page, media_type="text/html", headers={"cache-control": "no-store"})

    async def static(request: "Request") -> "Response":
        file = files.get(request.path_params["path"])
        if file is None:
            return Response("file not found", 404)
        headers = {"etag": f'"{file.tag}"', "cache-control": "no-cache", "content-type": file.kind}
        if request.headers.get("if-none-match") == headers["etag"]:
            return Response(b"", 304, headers)
        if file.packed and _accepts_gzip(request):
            return Response(file.packed, 200, headers | _GZIP_HEADERS)
        return Response(file.content, 200, headers)

    def api(request: "Request") -> "Response":  # not a coroutine, so Starlette runs it in a thread
        return _json(request, lambda: _query_source(source, request.path_params["what"], request.query_params))

    def scrape(request: "Request") -> "Response":
        node = request.query_params.get("node", "")
        status, result = _run_query(lambda: metrics.text(source.metrics(node=node), own=not node))
        return Response(result if status == 200 else result["error"], status, media_type=metrics.CONTENT_TYPE)

    def discover(request: "Request") -> "Response":
        address, scheme = request.headers["host"], request.url.scheme
        return _json(request, lambda: metrics.targets(source.hosts()["rows"], address, scheme))

    routes = [
        Route("/", index),
        Route("/static/{path:path}", static),
        Route("/api/v1/{what}", api),
        Route("/metrics", scrape),
        Route("/sd", discover),
    ]
    return Guard(Starlette(routes=routes), token=token, port=port, names=names, policy=policy, once=once or [])


def _accepts_gzip(request: "Request") -> bool:
    return "gzip" in request.headers.get("accept-encoding", "")


def _run_query(run: Callable[[], Any]) -> tuple[int, Any]:
    """Run a query and return (status, body): 404 for an unknown name, 400 for a bad request, 503 for a mesh error."""
    try:
        return 200, run()
    except LookupError as error:
        return 404, {"error": str(error.args[0])}
    except ConfigError as error:
        return 400, {"error": str(error)}
    except MeshError as error:
        return 503, {"error": str(error)}


def _json(request: "Request", run: Callable[[], Any]) -> "Response":
    from starlette.responses import Response

    status, result = _run_query(run)
    body = json.dumps(result, separators=(",", ":")).encode()  # ASCII, so lone surrogates in names are safe
    headers = {"cache-control": "no-store"}
    if len(body) > GZIP_MIN_BYTES and _accepts_gzip(request):
        body, headers = gzip.compress(body, 1), headers | _GZIP_HEADERS
    return Response(body, status, headers, "application/json")


def _query_source(source: "Source", what: str, query: Any) -> Any:
    if what not in _PARAMETERS:
        raise LookupError(f"unknown endpoint {what[:40]!r}: use one of {', '.join(_PARAMETERS)}")
    arguments: dict[str, Any] = {}
    for name, text in query.items():
        if name == "token":
            continue
        if name not in _PARAMETERS[what]:
            known = ", ".join(_PARAMETERS[what]) or "no parameters"
            raise ConfigError(f"{what} has no parameter {name[:40]!r}: it takes {known}")
        try:
            arguments[name] = ({**_STRINGS, **_NUMBERS, "since_s": float})[name](text)
            if name not in _STRINGS and not abs(arguments[name]) < 2**63:  # also NaN
                raise ValueError
        except ValueError:
            raise ConfigError(f"{name} must be a number; got {text[:40]!r}") from None
    missing = [name for name in _REQUIRED.get(what, ()) if name not in arguments]
    if missing:
        raise ConfigError(f"{what} is missing required parameters: {', '.join(missing)}")
    result = getattr(source, what)(**arguments)
    return {"time_s": time.time()} | result  # the browser's clock may differ


def listen(host: str, port: int | None) -> socket.socket:
    """Return a listening socket.

    Args:
        host: An address of this machine.
        port: The port. None selects 27703 or the next free port, and 0 selects any free port.

    Raises:
        ConfigError: The port is in use, or the address does not belong to this machine.
    """
    ports = range(PORT, PORT + _PORTS_TRIED) if port is None else (port,)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for candidate in ports:
        # With an explicit protocol, asyncio disables Nagle's algorithm, which would delay responses by 40 ms.
        listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, candidate))
            listener.listen(128)
        except OSError as error:
            listener.close()
            if candidate == ports[-1]:
                raise ConfigError(
                    f"the dashboard cannot listen on {host}, port {candidate}: {error.strerror}"
                ) from None
        else:
            return listener
    raise AssertionError("unreachable: the last port either binds or raises")


def serve(
    source: "Source",
    listener: socket.socket,
    *,
    token: str,
    announce: Callable[[str], None],
    names: tuple[str, ...] = (),
    once: list[str] | None = None,
    tls: tuple[str, str] | None = None,
) -> None:
    """Serve a dashboard until the process receives SIGINT or SIGTERM. Call this only from the main thread.

    Args:
        source: The source of the data.
        listener: A socket from `listen`.
        token: The access token, which is appended to the URL.
        announce: Called with the URL once the server is ready.
        names: Accepted host names in addition to the loopback ones. "*" accepts any.
        once: Single-use tokens.
        tls: The paths of the certificate and its private key.
    """
    import uvicorn

    from zmesh._dashboard.protocol import HEADER_BYTES_MAX, LimitedProtocol

    host, port = listener.getsockname()[:2]
    shown = socket.gethostname() if host in WILDCARDS else f"[{host}]" if ":" in host else host
    address = f"{'https' if tls else 'http'}://{shown}:{port}/?token={token}"
    app = application(source, token=token, port=port, names=(*names, host), once=once)
    certificate, key = tls or (None, None)
    config = uvicorn.Config(
        app,
        access_log=False,  # it would contain the token
        log_level="error",
        lifespan="off",
        http=LimitedProtocol,
        h11_max_incomplete_event_size=HEADER_BYTES_MAX,
        ws="none",
        server_header=False,
        timeout_graceful_shutdown=1,
        ssl_certfile=certificate,
        ssl_keyfile=key,
    )

    class Announcing(uvicorn.Server):
        async def startup(self, sockets: list[socket.socket] | None = None) -> None:
            await super().startup(sockets)
            announce(address)

    with contextlib.suppress(KeyboardInterrupt):
        Announcing(config).run([listener])


def watch(node: str, listener: socket.socket, *, token: str, announce: Callable[[str], None], **settings: Any) -> None:
    """Serve the dashboard of a node until the process receives SIGINT or SIGTERM.

    Args:
        node: The name of a node on this host, or the address of a remote member.
        listener: A socket from `listen`.
        token: The access token, which is appended to the URL.
        announce: Called with the URL once the server is ready.
        settings: `names`, `once` and `tls`, as for `serve`.

    Raises:
        NotRunningError: The node is not running.
    """
    from zmesh.watch.watch import Watch

    source = Watch(node)
    try:
        serve(source, listener, token=token, announce=announce, **settings)
    finally:
        source.close()
