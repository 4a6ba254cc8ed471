"""What browsers, proxies, load balancers and TLS clients need from a replica's HTTP server."""

import asyncio
import contextlib
import errno
import http.client
import json
import math
import socket
import ssl
import subprocess

import numpy
import pytest

from tests.serve.in_process_server import App, fetch, serving
from zmesh.serve._server import accept_loop
from zmesh.serve._server.response_encoding import encode_body

pytestmark = pytest.mark.slow
Starlette = pytest.importorskip("starlette.applications").Starlette
CORSMiddleware = pytest.importorskip("starlette.middleware.cors").CORSMiddleware
PREFLIGHT = (
    "OPTIONS / HTTP/1.1\r\norigin: https://{}.example\r\naccess-control-request-method: POST\r\n"
    "access-control-request-headers: authorization"
)


@pytest.mark.parametrize("cors", ["added", "wrapped", "none"])
def test_cors_preflights_need_no_token_and_reach_only_the_middleware(tmp_path, cors):
    ran = []

    async def endpoint(request):
        ran.append(request.method)
        return pytest.importorskip("starlette.responses").Response("secret")

    app = Starlette()
    app.add_route("/", endpoint, methods=["POST", "OPTIONS"])
    policy = {"allow_origins": ["https://ours.example"], "allow_methods": ["*"], "allow_headers": ["*"]}
    if cors == "added":
        app.add_middleware(CORSMiddleware, **policy)
    elif cors == "wrapped":
        app = CORSMiddleware(app, **policy)

    async def browser():
        async with serving(tmp_path, App(), asgi=app, token="t") as connect:
            client = await connect()
            status, headers, _ = await fetch(client, PREFLIGHT.format("ours"))
            allowed = (401, None) if cors == "none" else (200, "https://ours.example")
            assert (status, headers.get("access-control-allow-origin")) == allowed
            assert "access-control-allow-origin" not in (await fetch(client, PREFLIGHT.format("other"))).headers
            assert (await fetch(client, "OPTIONS / HTTP/1.1\r\norigin: https://ours.example")).status == 401
            assert (await fetch(client, PREFLIGHT.format("ours").replace("OPTIONS", "POST"))).status == 401
            assert not ran
            assert (await fetch(client, "POST / HTTP/1.1\r\nauthorization: Bearer t")).body == b"secret"

    asyncio.run(browser())


@pytest.mark.parametrize(("proxies", "client"), [(["127.0.0.0/8"], b"192.0.2.7"), (["10.0.0.0/8"], b"127.0.0.1")])
def test_forwarded_allow_ips_accepts_networks(tmp_path, proxies, client):
    async def proxy():
        async with serving(tmp_path, lambda request: request.client.host, forwarded_allow_ips=proxies) as connect:
            assert (await fetch(await connect(), "GET / HTTP/1.1\r\nx-forwarded-for: 192.0.2.7")).body == client

    asyncio.run(proxy())


def test_a_tls_client_that_sends_before_it_reads_gets_the_413(tmp_path):
    certificate, key = str(tmp_path / "certificate"), str(tmp_path / "key")
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=localhost"
    subprocess.run([*create.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    context = ssl.create_default_context(cafile=certificate)
    context.check_hostname = False

    def upload(address):
        with contextlib.closing(http.client.HTTPSConnection(*address, context=context, timeout=60)) as client:
            client.request("POST", "/", bytes(20_000_000))
            return client.getresponse().status

    async def run():
        async with serving(tmp_path, App(), ssl_certfile=certificate, ssl_keyfile=key, max_body_bytes=10) as connect:
            assert await asyncio.to_thread(upload, connect.address) == 413
            while connect.server.connections:
                await asyncio.sleep(0.01)

    asyncio.run(run())


@pytest.mark.expects_warnings("serve.open_files")
def test_accepting_pauses_and_resumes_when_file_descriptors_run_out(tmp_path, monkeypatch, caplog):
    attempts, accept = [], socket.socket.accept

    def exhausted(listening):
        attempts.append(asyncio.get_running_loop().time())
        if len(attempts) == 3:
            monkeypatch.setattr(socket.socket, "accept", accept)
        raise OSError(errno.EMFILE, "Too many open files")

    async def run():
        async with serving(tmp_path, App()) as connect:
            assert (await fetch(await connect(), "GET / HTTP/1.1")).status == 200

    monkeypatch.setattr(socket.socket, "accept", exhausted)
    asyncio.run(run())
    assert attempts[2] - attempts[0] > 1.9 * accept_loop.PAUSE_S
    assert caplog.text.count("Too many open files") == 1


def test_nan_and_infinity_are_encoded_as_null():
    value = {"score": math.nan, "all": numpy.array([1.5, -math.inf]), "text": "NaN", numpy.int64(1): math.inf}
    assert json.loads(encode_body(value)[0]) == {"score": None, "all": [1.5, None], "text": "NaN", "1": None}
    assert encode_body([math.nan])[0] == b"[null]"


@pytest.mark.parametrize(
    "headers", [[(b"", b"1")], [(b"content-length", b"-1")], [(b"content-length", b"1"), (b"content-length", b"2")]]
)
def test_invalid_or_ambiguous_response_headers_give_500(tmp_path, headers):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 200, "headers": headers})

    async def run():
        async with serving(tmp_path, App(), asgi=app) as connect:
            assert (await fetch(await connect(), "GET / HTTP/1.1")).status == 500

    asyncio.run(run())


WEBSOCKET = (
    b"GET / HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n"
    b"sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # some uvicorn versions use deprecated websockets APIs
@pytest.mark.parametrize("is_supported", [True, False])
def test_websockets_work_or_report_an_unsupported_uvicorn(tmp_path, monkeypatch, caplog, is_supported):
    async def app(scope, receive, send):
        if scope["type"] == "websocket":
            await receive()
            await send({"type": "websocket.accept"})
            await receive()

    async def run():
        async with serving(tmp_path, App(), asgi=app) as connect:
            reader, writer = await connect()
            writer.write(WEBSOCKET)
            return await reader.readexactly(12)

    if not is_supported:
        monkeypatch.delattr("uvicorn.server.ServerState")
    assert asyncio.run(run()) == (b"HTTP/1.1 101" if is_supported else b"HTTP/1.1 500")
    assert ("zmesh does not support uvicorn" in caplog.text) != is_supported
