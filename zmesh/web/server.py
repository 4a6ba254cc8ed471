"""The server of the dashboard: the page, the answers of the mesh as JSON, metrics for Prometheus. It only reads.

Answers come from a `zmesh.watch.answers.Source`, which may take seconds, so each is asked for in a thread.
"""

import contextlib
import gzip
import json
import socket
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError, MeshError
from zmesh.web import assets, metrics
from zmesh.web.guard import WILDCARDS, Application, Guard

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from zmesh.watch.answers import Source

PORT = 27703
PACKED_ABOVE = 4096  # bytes of an answer
_PACKED = {"content-encoding": "gzip", "vary": "accept-encoding"}
_PORTS_TRIED = 20
# {path below /api/v1/: what it may be asked with}. A path is a method of Source.
_TEXTS = dict.fromkeys(("cursor", "state", "function", "job", "node", "task", "actor", "grep", "task_id"), str)
_NUMBERS: dict[str, Callable[[str], Any]] = {"limit": int, "tail": int, "pid": int, "last_s": float, "seconds": float}
_ASKED = {
    "now": ("cursor",),
    "tasks": ("state", "function", "job", "node", "limit", "cursor"),
    "task": ("task_id",),
    "failures": ("limit",),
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
    """Return the ASGI application of a dashboard.

    Args:
        source: what answers.
        token: the secret of this start.
        port: on which it listens.
        names: hosts by which it may be called, besides this machine's own; "*": any.
        once: secrets that are good for one request; it takes out those that were used.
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
            return Response("there is no such file", 404)
        headers = {"etag": f'"{file.tag}"', "cache-control": "no-cache", "content-type": file.kind}
        if request.headers.get("if-none-match") == headers["etag"]:
            return Response(b"", 304, headers)
        if file.packed and _unpacks(request):
            return Response(file.packed, 200, headers | _PACKED)
        return Response(file.content, 200, headers)

    def answer(request: "Request") -> "Response":  # in a thread, as it is no coroutine
        return _json(request, lambda: _ask(source, request.path_params["what"], request.query_params))

    def scrape(request: "Request") -> "Response":
        node = request.query_params.get("node", "")
        status, answer = _answered(lambda: metrics.text(source.metrics(node=node), own=not node))
        return Response(answer if status == 200 else answer["error"], status, media_type=metrics.CONTENT_TYPE)

    def discover(request: "Request") -> "Response":
        address, scheme = request.headers["host"], request.url.scheme
        return _json(request, lambda: metrics.targets(source.hosts()["rows"], address, scheme))

    routes = [
        Route("/", index),
        Route("/static/{path:path}", static),
        Route("/api/v1/{what}", answer),
        Route("/metrics", scrape),
        Route("/sd", discover),
    ]
    return Guard(Starlette(routes=routes), token=token, port=port, names=names, policy=policy, once=once or [])


def _unpacks(request: "Request") -> bool:
    return "gzip" in request.headers.get("accept-encoding", "")


def _answered(ask: Callable[[], Any]) -> tuple[int, Any]:
    """Return (status, what a question brings); an error of the question is 400, one of the mesh 503."""
    try:
        return 200, ask()
    except LookupError as error:
        return 404, {"error": str(error.args[0])}
    except ConfigError as error:
        return 400, {"error": str(error)}
    except MeshError as error:
        return 503, {"error": str(error)}


def _json(request: "Request", ask: Callable[[], Any]) -> "Response":
    from starlette.responses import Response

    status, answer = _answered(ask)
    body = json.dumps(answer, separators=(",", ":")).encode()  # ASCII: half a surrogate in a name does no harm
    headers = {"cache-control": "no-store"}
    if len(body) > PACKED_ABOVE and _unpacks(request):
        body, headers = gzip.compress(body, 1), headers | _PACKED
    return Response(body, status, headers, "application/json")


def _ask(source: "Source", what: str, query: Any) -> Any:
    if what not in _ASKED:
        raise LookupError(f"there is no {what[:40]!r}: ask for {', '.join(_ASKED)}")
    given: dict[str, Any] = {}
    for name, text in query.items():
        if name == "token":
            continue
        if name not in _ASKED[what]:
            known = ", ".join(_ASKED[what]) or "no parameters"
            raise ConfigError(f"{what} has no parameter {name[:40]!r}: it takes {known}")
        try:
            given[name] = ({**_TEXTS, **_NUMBERS, "since_s": float})[name](text)
            if name not in _TEXTS and not abs(given[name]) < 2**63:  # also NaN
                raise ValueError
        except ValueError:
            raise ConfigError(f"{name} must be a number, not {text[:40]!r}") from None
    missing = [name for name in _REQUIRED.get(what, ()) if name not in given]
    if missing:
        raise ConfigError(f"{what} is missing required parameters: {', '.join(missing)}")
    answer = getattr(source, what)(**given)
    return {"time_s": time.time()} | answer  # the clock of the browser may be another


def listen(host: str, port: int | None) -> socket.socket:
    """Return a socket that listens there.

    Args:
        host: address of this machine.
        port: None: 27703, or the next that is free; 0: any.

    Raises:
        ConfigError: the port is taken, or the address is not of this machine.
    """
    ports = range(PORT, PORT + _PORTS_TRIED) if port is None else (port,)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for one in ports:
        # With the protocol given asyncio switches off Nagle's algorithm, which delays answers by 40 ms.
        listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, one))
            listener.listen(128)
        except OSError as error:
            listener.close()
            if one == ports[-1]:
                raise ConfigError(f"the dashboard cannot listen on {host}, port {one}: {error.strerror}") from None
        else:
            return listener
    raise AssertionError("there is a last port")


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
    """Serve a dashboard until the process is told to end by SIGINT or SIGTERM. Main thread only.

    Args:
        source: what answers.
        listener: from `listen`.
        token: the secret that the address has at its end.
        announce: is called with the address, once the page can be opened.
        names: hosts by which it may be called, besides this machine's own; "*": any.
        once: secrets that are good for one request.
        tls: paths of the certificate and of its key.
    """
    import uvicorn

    host, port = listener.getsockname()[:2]
    shown = socket.gethostname() if host in WILDCARDS else f"[{host}]" if ":" in host else host
    address = f"{'https' if tls else 'http'}://{shown}:{port}/?token={token}"
    app = application(source, token=token, port=port, names=(*names, host), once=once)
    certificate, key = tls or (None, None)
    config = uvicorn.Config(
        app,
        access_log=False,  # it would have the token
        log_level="error",
        lifespan="off",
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
    """Serve the dashboard of a node until this process is told to end.

    Args:
        node: name of a node of this host, or the address of a member elsewhere.
        listener: from `listen`.
        token: the secret that the address has at its end.
        announce: is called with the address, once the page can be opened.
        settings: `names`, `once` and `tls`, as for `serve`.

    Raises:
        NotRunningError: there is no such node.
    """
    from zmesh.watch.watch import Watch

    source = Watch(node)
    try:
        serve(source, listener, token=token, announce=announce, **settings)
    finally:
        source.close()
