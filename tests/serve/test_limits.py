"""Limits, timeouts and error responses of a replica's HTTP server, run in this process without a mesh."""

import asyncio
import contextlib
import gc
import json
import pathlib
import random
import socket
import weakref
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from tests.serve.in_process_server import App, Client, fetch, read_response, serving
from zmesh.exceptions import ConfigError
from zmesh.serve._server import failover, journal, request_cycle
from zmesh.serve._server.listener import FAILOVER_SOCKET
from zmesh.serve._server.route_table import Route, RouteTable
from zmesh.serve.config import HTTPOptions
from zmesh.serve.exceptions import DeploymentUnavailableError

pytestmark = pytest.mark.slow  # uvicorn and starlette are in the extra `libraries`
http_server = pytest.importorskip("zmesh.serve._server.http_server", reason="uvicorn is in the extra `libraries`")
protocol = pytest.importorskip("zmesh.serve._server.connection")
StreamingResponse = pytest.importorskip("starlette.responses").StreamingResponse


def test_oversized_and_slow_requests_are_rejected(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App(), max_body_bytes=1000) as connect:
            many = "".join(f"\r\nx-{number}: 1" for number in range(200))
            assert (await fetch(await connect(), "GET / HTTP/1.1" + many)).status == 431
            assert (await fetch(await connect(), "GET / HTTP/1.1\r\nx: " + "y" * 200_000)).status == 431
            assert (await fetch(await connect(), "POST / HTTP/1.1", bytes(2000))).status == 413
            monkeypatch.setattr(protocol, "READ_TIMEOUT_S", 0.05)
            for partial in (b"GET / HT", b"POST / HTTP/1.1\r\ncontent-length: 10\r\n\r\n{"):
                slow = await connect()
                slow.writer.write(partial)
                assert (await read_response(slow)).status == 408
                assert await slow.reader.read() == b"", "the connection is closed"

    asyncio.run(scenario())


def test_a_client_that_is_still_uploading_can_read_the_413(tmp_path: pathlib.Path) -> None:
    """Most clients read only after they have sent the whole request, so the socket must stay open until then."""

    async def scenario() -> None:
        async with serving(tmp_path, App(), max_body_bytes=1000) as connect:
            client = await connect()
            client.writer.write(b"POST / HTTP/1.1\r\ncontent-length: 20000000\r\n\r\n" + bytes(20_000_000))
            await client.writer.drain()
            assert (await read_response(client)).status == 413
            assert await client.reader.read() == b"", "the connection is closed"

    asyncio.run(scenario())


def test_a_client_that_does_not_read_is_disconnected(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        closed = asyncio.Event()

        async def endless(request: Any) -> AsyncIterator[bytes]:
            try:
                while True:
                    yield bytes(100_000)
            finally:
                closed.set()

        async with serving(tmp_path, endless) as connect:
            monkeypatch.setattr(protocol, "WRITE_TIMEOUT_S", 0.05)
            client = await connect()  # it never reads, so its buffers fill up after a few MB
            client.writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await closed.wait()

    asyncio.run(scenario())


def test_a_stream_without_awaits_does_not_block_the_replica_after_a_disconnect(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        full = asyncio.Event()
        pause = protocol.Connection.pause_writing
        monkeypatch.setattr(protocol.Connection, "pause_writing", lambda self: (pause(self), full.set()))

        async def steps() -> AsyncIterator[bytes]:
            while True:
                yield bytes(100_000)

        async def endless(request: Any) -> Any:
            return StreamingResponse(steps())

        async with serving(tmp_path, endless) as connect:
            client, other = await connect(), await connect()
            client.writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await full.wait()
            client.writer.transport.abort()
            for _ in range(100):
                assert (await fetch(other, "GET /-/healthz HTTP/1.1")).status == 200

    asyncio.run(scenario())


def test_a_stopping_replica_serves_the_first_request_of_a_new_connection(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other replica can take the connection. An idle connection that has had a response is closed instead."""

    async def scenario() -> None:
        servers: list[Any] = []
        start = http_server.HTTPServer.start
        monkeypatch.setattr(http_server.HTTPServer, "start", lambda self: (servers.append(self), start(self))[1])
        monkeypatch.setattr(protocol, "FIRST_REQUEST_TIMEOUT_S", 60.0)
        async with serving(tmp_path, App()) as connect:
            used = await connect()
            assert (await fetch(used, "GET / HTTP/1.1")).status == 200
            client = await connect()
            while not servers[0]._connecting:  # wait until it is accepted, but its transport is not set up
                await asyncio.sleep(0)
            stopping = asyncio.create_task(servers[0].stop(60.0, []))
            assert await used.reader.read() == b""
            assert (await fetch(client, "GET / HTTP/1.1")).body == b"ok"
            await stopping

    asyncio.run(scenario())


def test_pipelined_requests_get_their_responses_in_order(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            for number in range(5):
                body = json.dumps({"number": number}).encode()
                client.writer.write(b"POST / HTTP/1.1\r\ncontent-length: %d\r\n\r\n" % len(body) + body)
            assert [(await read_response(client)).body for _ in range(5)] == [b"0", b"1", b"2", b"3", b"4"]
            large = json.dumps({"number": 6, "more": "x" * 1_000_000}).encode()
            assert (await fetch(client, "POST / HTTP/1.1", large)).body == b"6"
            client.writer.write(b"POST / HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: 12\r\n\r\n")
            assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
            client.writer.write(b'{"number":7}')
            assert (await read_response(client)).body == b"7"

    asyncio.run(scenario())


def test_an_upgrade_to_an_unsupported_protocol_is_ignored(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            upgrade = "POST / HTTP/1.1\r\nconnection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings: AA"
            for number in (1, 2):
                assert (await fetch(client, upgrade, json.dumps({"number": number}).encode()))[::2] == (
                    200,
                    b"%d" % number,
                )
            client.writer.write(f"{upgrade}\r\ncontent-length: 12\r\n\r\n".encode())
            await client.writer.drain()
            client.writer.write(b'{"number":3}')
            assert (await read_response(client)).body == b"3"

    asyncio.run(scenario())


def test_invalid_json_gives_400_and_a_handler_error_500_without_a_traceback(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            assert (await fetch(client, "POST / HTTP/1.1", json.dumps({"number": 3}).encode())).body == b"3"
            assert (await fetch(client, "POST / HTTP/1.1", b"{")).status == 400
            status, headers, body = await fetch(client, "POST / HTTP/1.1\r\nx-request-id: 42", b"{}")
            assert (status, headers["x-request-id"]) == (500, "42")
            assert body == b"Internal Server Error. Request 42"

    asyncio.run(scenario())


def test_a_full_replica_responds_503_until_a_disconnect_frees_a_slot(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        app = App()
        async with serving(tmp_path, app, request_timeout_s=60) as connect:
            waiting = [await connect() for _ in range(2)]
            for waiting_client in waiting:
                waiting_client.writer.write(b"GET /wait HTTP/1.1\r\nhost: x\r\n\r\n")
            while app.running < 2:
                await asyncio.sleep(0.001)
            client = await connect()
            status, headers, _ = await fetch(client, "GET / HTTP/1.1")
            assert (status, headers["retry-after"]) == (503, "7")
            assert (await fetch(client, "GET /-/healthz HTTP/1.1")).status == 200
            waiting[0].writer.close()
            while app.running > 1:
                await asyncio.sleep(0.001)
            assert (await fetch(client, "GET / HTTP/1.1")).body == b"ok"
            assert (await fetch(client, "GET /wait HTTP/1.1\r\nx-request-timeout-seconds: 0.01")).status == 408
            app.release.set()
            assert (await read_response(waiting[1])).body == b"ok"

    asyncio.run(scenario())


def test_a_stream_to_an_http_1_0_client_ends_by_closing_the_connection(tmp_path: pathlib.Path) -> None:
    """HTTP/1.0 has no chunked encoding."""

    async def steps(request: Any) -> AsyncIterator[str]:
        yield "one "
        yield "two"

    async def scenario() -> None:
        async with serving(tmp_path, steps) as connect:
            client = await connect()
            client.writer.write(b"GET / HTTP/1.0\r\n\r\n")
            head, _, body = (await client.reader.read()).partition(b"\r\n\r\n")
            assert (b"transfer-encoding" in head, body) == (False, b"one two")

    asyncio.run(scenario())


def test_a_handler_can_raise_http_exception(tmp_path: pathlib.Path) -> None:
    from starlette.exceptions import HTTPException

    async def refuse(request: Any) -> None:
        raise HTTPException(409, "sold out", {"x-left": "0"})

    async def scenario() -> None:
        async with serving(tmp_path, refuse) as connect:
            status, headers, body = await fetch(await connect(), "GET / HTTP/1.1")
            assert (status, headers["x-left"], body) == (409, "0", b"sold out")

    asyncio.run(scenario())


def test_a_slow_upload_holds_no_slot(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            slow = [await connect() for _ in range(5)]
            for client in slow:
                client.writer.write(b"POST / HTTP/1.1\r\ncontent-length: 12\r\n\r\n")
            assert (await fetch(await connect(), "GET / HTTP/1.1")).body == b"ok"
            for client in slow[:2]:
                client.writer.write(b'{"number":7}')
                assert (await read_response(client)).body == b"7"

    asyncio.run(scenario())


@pytest.mark.parametrize("sent_bytes", [0, 1_000_000])
def test_a_spooled_or_100_continue_upload_holds_no_slot(sent_bytes: int, tmp_path: pathlib.Path) -> None:
    body = json.dumps({"more": "x" * sent_bytes, "number": 7}).encode()

    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect, asyncio.timeout(30):
            slow = [await connect() for _ in range(3)]
            for client in slow:
                client.writer.write(
                    b"POST / HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: %d\r\n\r\n" % len(body)
                )
                assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
                client.writer.write(body[:sent_bytes])
            while request_cycle.Spool.all_bytes < 3 * (sent_bytes - protocol.BODY_BYTES_MAX):
                await asyncio.sleep(0.001)
            assert (await fetch(await connect(), "GET / HTTP/1.1")).body == b"ok"
            for client in slow[:2]:
                client.writer.write(body[sent_bytes:])
                assert (await read_response(client)).body == b"7"
            slow[2].writer.close()
            while request_cycle.Spool.all_bytes:
                await asyncio.sleep(0.001)

    asyncio.run(scenario())


@pytest.mark.parametrize("spool_limit", [0, 1_000_000, 10_000_000])
def test_an_upload_is_streamed_in_chunks_whether_or_not_it_can_be_spooled(
    spool_limit: int, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    body, spooled = random.Random(0).randbytes(3_000_000), []

    async def app(request: Any) -> Any:
        spooled.append(request_cycle.Spool.all_bytes)
        pieces = [piece async for piece in request.stream()]
        return [b"".join(pieces) == body, max(map(len, pieces)) < 500_000]

    async def scenario() -> None:
        async with serving(tmp_path, app) as connect, asyncio.timeout(30):
            client = await connect()
            for _ in range(2):
                assert (await fetch(client, "POST / HTTP/1.1", body)).body == b"[true,true]"
                assert request_cycle.Spool.all_bytes == 0

    monkeypatch.setattr(request_cycle, "SPOOLED_BYTES_MAX", spool_limit)
    asyncio.run(scenario())
    assert min(spool_limit, len(body)) - 500_000 < spooled[0] <= spool_limit


def test_the_body_of_a_rejected_request_is_neither_requested_nor_spooled(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App(), token="secret", max_body_bytes=500_000) as connect, asyncio.timeout(30):
            chunked = b"authorization: Bearer secret\r\ntransfer-encoding: chunked\r\n\r\nfffff\r\n"
            for rest, status in (
                (b"expect: 100-continue\r\ncontent-length: 1\r\n\r\n", 401),
                (b"content-length: 400000\r\n\r\n" + bytes(300_000), 401),
                (chunked + bytes(1_000_000), 413),
            ):
                client = await connect()
                client.writer.write(b"POST / HTTP/1.1\r\n" + rest)
                assert (await read_response(client)).status == status
                assert request_cycle.Spool.all_bytes == 0

    asyncio.run(scenario())


def test_100_continue_is_sent_after_the_previous_pipelined_response(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect, asyncio.timeout(30):
            client = await connect()
            client.writer.write(
                b"GET / HTTP/1.1\r\n\r\nPOST / HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: 12\r\n\r\n"
            )
            assert (await read_response(client)).body == b"ok"
            assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
            client.writer.write(b'{"number":7}')
            assert (await read_response(client)).body == b"7"

    asyncio.run(scenario())


def test_only_the_health_check_works_without_the_token(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App(), token="secret") as connect:
            client = await connect()
            assert (await fetch(client, "GET / HTTP/1.1")).status == 401
            assert (await fetch(client, "GET /-/routes HTTP/1.1\r\nauthorization: Bearer secrets")).status == 401
            assert (await fetch(client, "GET /-/healthz HTTP/1.1")).status == 200
            assert (await fetch(client, "GET / HTTP/1.1\r\nauthorization: Bearer secret")).status == 200

    asyncio.run(scenario())


def test_a_client_that_reads_a_stream_slowly_is_not_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The write buffer is equally full at each check, because the stream refills it."""

    async def reading() -> None:
        server = SimpleNamespace(loop=asyncio.get_running_loop(), failover=None, buffer=None)
        connection, aborts = protocol.Connection(server), []
        connection.transport = SimpleNamespace(get_write_buffer_size=lambda: 70_000, abort=lambda: aborts.append(1))
        monkeypatch.setattr(protocol, "WRITE_TIMEOUT_S", 0.0)
        connection.pause_writing()
        monkeypatch.setattr(protocol, "WRITE_TIMEOUT_S", 60.0)
        connection.resume_writing()
        connection.pause_writing()
        await asyncio.sleep(0.01)
        assert not aborts

    asyncio.run(reading())


def test_the_header_limit_applies_to_a_single_read_and_to_trailers(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            assert (await fetch(await connect(), "GET / HTTP/1.1\r\nx: " + "y" * 70_000)).status == 431
            client = await connect()
            client.writer.write(b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx: ")
            await asyncio.sleep(0.05)
            client.writer.write(b"y" * 70_000)
            assert (await asyncio.wait_for(read_response(client), 5)).status == 431

    asyncio.run(scenario())


def test_an_oversized_content_length_is_rejected_before_the_body_arrives(tmp_path: pathlib.Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, App(), max_body_bytes=1000) as connect:
            client = await connect()
            client.writer.write(b"POST / HTTP/1.1\r\ncontent-length: 400000000\r\n\r\n")
            assert (await read_response(client)).status == 413

    asyncio.run(scenario())


def test_each_kind_of_failure_gets_its_status_code_without_internal_details(tmp_path: pathlib.Path) -> None:
    async def app(request: Any) -> Any:
        if request.url.path == "/own":
            raise TimeoutError("of a database")
        if request.url.path == "/dead":
            raise DeploymentUnavailableError("its stderr: Traceback")
        await asyncio.sleep(1000 if request.url.path == "/long" else 0.01)
        return await request.json()

    async def scenario() -> None:
        async with serving(tmp_path, app) as connect:
            client, limit = await connect(), " HTTP/1.1\r\nx-request-timeout-seconds: "
            assert (await fetch(client, f"GET /own{limit}100")).status == 500
            assert (await fetch(client, f"GET /long{limit}0.01")).status == 408
            assert (await fetch(client, f"POST /{limit}0", b"1")).status == 200, "0 is no limit, as in Ray"
            assert (await fetch(client, "POST / HTTP/1.1", b'"\xff"')).status == 400
            status, _, text = await fetch(client, "GET /dead HTTP/1.1")
            assert (status, b"Traceback" in text) == (502, False)

    asyncio.run(scenario())


def test_only_a_connection_without_any_request_is_closed_before_the_keep_alive_timeout(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect_and_send(address: Any, path: str) -> Client:
        """Send a request with blocking calls, so that it arrives before the server in this event loop accepts."""
        raw = socket.create_connection(address)
        raw.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
        return Client(*await asyncio.open_connection(sock=raw))

    async def scenario() -> None:
        app = App()
        monkeypatch.setattr(protocol, "READ_TIMEOUT_S", 0.05)
        async with serving(tmp_path, app, keep_alive_timeout_s=1000) as connect, asyncio.timeout(30):
            address = (await connect()).writer.get_extra_info("peername")
            used, waiting = await connect_and_send(address, "/"), await connect_and_send(address, "/wait")
            assert (await read_response(used)).status == 200
            assert await (await connect()).reader.read() == b""
            app.release.set()
            assert (await read_response(waiting)).status == (await fetch(used, "GET / HTTP/1.1")).status == 200
            for _, writer in (used, waiting):
                writer.close()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("proxies", "seen"),
    [
        (None, b"http 127.0.0.1"),
        (["10.0.0.0/8"], b"http 127.0.0.1"),
        ("127.0.0.1", b"https 10.0.0.2"),
        ("127.0.0.1, 10.0.0.0/8", b"https 192.0.2.7"),
    ],
)
@pytest.mark.expects_warnings("serve.untrusted_proxy")
def test_x_forwarded_headers_are_trusted_only_from_listed_proxies(
    proxies: Any, seen: bytes, tmp_path: pathlib.Path
) -> None:
    async def app(request: Any) -> str:
        return f"{request.url.scheme} {request.client.host}"

    async def scenario() -> None:
        async with serving(tmp_path, app, forwarded_allow_ips=proxies) as connect:
            client = await connect()
            headers = "\r\nx-forwarded-for: 198.51.100.1, 192.0.2.7, 10.0.0.2\r\nx-forwarded-proto: https"
            assert (await fetch(client, "GET / HTTP/1.1" + headers)).body == seen
            assert (await fetch(client, "GET / HTTP/1.1")).body == b"http 127.0.0.1"

    asyncio.run(scenario())


def test_forwarded_allow_ips_rejects_host_names() -> None:
    with pytest.raises(ConfigError, match=r"forwarded_allow_ips.*'nginx'"):
        HTTPOptions(forwarded_allow_ips="nginx")


def test_a_connection_is_journaled_and_reported_to_the_listener_as_it_is_accepted(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then the connection would die with the replica, and the next event loop iteration may be long delayed."""
    events: list[Any] = []
    accept = http_server.HTTPServer._accept

    def notify(self: Any, kind: bytes, slot: int, *_: Any) -> None:
        if kind == failover.KEEP:
            events.append(journal.read(str(tmp_path / "replica.board"), [slot])[slot].state)

    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            assert (await fetch(await connect(), "GET / HTTP/1.1")).status == 200

    monkeypatch.setattr(failover.FailoverClient, "_notify", notify)
    monkeypatch.setattr(
        http_server.HTTPServer, "_accept", lambda self: (accept(self), events.append("the loop goes on"))
    )
    asyncio.run(scenario())
    assert events == [journal.WAITING, "the loop goes on"]


def test_journal_overflow_files_are_limited_and_removed_after_each_request(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "OVERFLOW_BYTES_MAX", 500_000)

    async def journal_state(request: Any) -> Any:
        slot = journal.read(str(tmp_path / "replica.board"), [1])[1]
        return [slot.state, slot.data.endswith(await request.body())]

    async def scenario() -> None:
        async with serving(tmp_path, journal_state) as connect:
            client = await connect()
            for size in (400_000, 600_000, 400_000):
                result = json.loads((await fetch(client, "PUT / HTTP/1.1", random.randbytes(size))).body)
                assert result == ([journal.RETRYABLE, True] if size < 500_000 else [journal.INCOMPLETE, False])
                assert not list(tmp_path.glob("replica.board.*"))

    asyncio.run(scenario())


def test_a_transfer_to_a_dead_replica_falls_back_on_the_listener_even_if_it_is_busy(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listener's queue is full, and the sending replica has not yet learned that the destination is dead."""

    def drain_messages() -> list[bytes]:
        kinds = []
        with contextlib.suppress(BlockingIOError):
            while True:
                kinds.append(listener.recv(failover.MESSAGE_BYTES_MAX)[:1])
        return kinds

    def refuse(*_: Any) -> None:
        drain_messages()  # empty the listener's queue
        refused.set()
        raise ConnectionRefusedError

    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other, contextlib.suppress(BlockingIOError):
                while True:
                    other.sendto(b"-", socket.MSG_DONTWAIT, str(tmp_path / FAILOVER_SOCKET))
            client = await connect()
            client.writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await refused.wait()
            assert drain_messages() == [failover.KEEP, failover.MOVE]

    refused = asyncio.Event()
    monkeypatch.setattr(http_server, "send_connection", refuse)
    monkeypatch.setattr(RouteTable, "find_other_app", lambda self, path: Route("/", "other", [str(tmp_path / "dead")]))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / FAILOVER_SOCKET))
        listener.setblocking(False)
        asyncio.run(scenario())


def test_a_closed_connection_is_freed_without_garbage_collection(tmp_path: pathlib.Path) -> None:
    """Requests create little garbage, so collections are rare and thousands of closed connections would pile up."""

    async def scenario() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            assert (await fetch(client, "GET / HTTP/1.1")).status == 200
            (reference,) = [
                weakref.ref(tracked) for tracked in gc.get_objects() if type(tracked) is protocol.Connection
            ]
            client.writer.write_eof()
            assert await client.reader.read() == b""
            assert reference() is None

    gc.collect()
    gc.disable()
    try:
        asyncio.run(scenario())
    finally:
        gc.enable()
