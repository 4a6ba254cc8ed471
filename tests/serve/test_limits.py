"""What a client may do to a replica: a web server as there, in this process and without a mesh."""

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

from tests.serve.in_process_server import App, Client, answer, ask, serving
from zmesh.exceptions import ConfigError
from zmesh.serve._server import failover, journal, request_cycle
from zmesh.serve._server.listener import FAILOVER_SOCKET
from zmesh.serve._server.route_table import Route, RouteTable
from zmesh.serve.config import HTTPOptions
from zmesh.serve.exceptions import DeploymentUnavailableError

pytestmark = pytest.mark.slow  # uvicorn and starlette are in the extra `libraries`
web = pytest.importorskip("zmesh.serve._server.http_server", reason="uvicorn is in the extra `libraries`")
protocol = pytest.importorskip("zmesh.serve._server.connection")
StreamingResponse = pytest.importorskip("starlette.responses").StreamingResponse


def test_what_is_too_large_or_too_slow_is_refused(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App(), max_body_bytes=1000) as connect:
            many = "".join(f"\r\nx-{number}: 1" for number in range(200))
            assert (await ask(await connect(), "GET / HTTP/1.1" + many))[0] == 431
            assert (await ask(await connect(), "GET / HTTP/1.1\r\nx: " + "y" * 200_000))[0] == 431
            assert (await ask(await connect(), "POST / HTTP/1.1", bytes(2000)))[0] == 413
            monkeypatch.setattr(protocol, "READ_TIMEOUT_S", 0.05)
            for half in (b"GET / HT", b"POST / HTTP/1.1\r\ncontent-length: 10\r\n\r\n{"):
                slow = await connect()
                slow[1].write(half)
                assert (await answer(slow))[0] == 408
                assert await slow[0].read() == b"", "the connection is closed"

    asyncio.run(clients())


def test_a_client_that_sends_too_much_can_read_that_it_does(tmp_path: pathlib.Path) -> None:
    """Most clients read when they have sent all. The socket must be open until then."""

    async def clients() -> None:
        async with serving(tmp_path, App(), max_body_bytes=1000) as connect:
            client = await connect()
            client[1].write(b"POST / HTTP/1.1\r\ncontent-length: 20000000\r\n\r\n" + bytes(20_000_000))
            await client[1].drain()
            assert (await answer(client))[0] == 413
            assert await client[0].read() == b"", "the connection is closed"

    asyncio.run(clients())


def test_a_client_that_does_not_read_is_cut_off(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def clients() -> None:
        cut = asyncio.Event()

        async def endless(request: Any) -> AsyncIterator[bytes]:
            try:
                while True:
                    yield bytes(100_000)
            finally:
                cut.set()

        async with serving(tmp_path, endless) as connect:
            monkeypatch.setattr(protocol, "WRITE_TIMEOUT_S", 0.05)
            client = await connect()  # whose buffers are full after some MB
            client[1].write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await cut.wait()

    asyncio.run(clients())


def test_a_stream_that_never_waits_does_not_hold_up_the_replica_when_its_reader_leaves(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def clients() -> None:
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
            client[1].write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await full.wait()
            client[1].transport.abort()
            for _ in range(100):
                assert (await ask(other, "GET /-/healthz HTTP/1.1"))[0] == 200

    asyncio.run(clients())


def test_a_new_connection_gets_an_answer_from_a_replica_that_ends(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other can have it; but one that has had an answer is closed."""

    async def clients() -> None:
        servers: list[Any] = []
        start = web.HTTPServer.start
        monkeypatch.setattr(web.HTTPServer, "start", lambda self: (servers.append(self), start(self))[1])
        monkeypatch.setattr(protocol, "FIRST_REQUEST_TIMEOUT_S", 60.0)
        async with serving(tmp_path, App()) as connect:
            known = await connect()
            assert (await ask(known, "GET / HTTP/1.1"))[0] == 200
            client = await connect()
            while not servers[0]._connecting:  # it was accepted, and is not ready yet
                await asyncio.sleep(0)
            end = asyncio.create_task(servers[0].stop(60.0, []))
            assert await known[0].read() == b""
            assert (await ask(client, "GET / HTTP/1.1"))[2] == b"ok"
            await end

    asyncio.run(clients())


def test_requests_that_come_together_are_answered_in_order(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            for number in range(5):
                body = json.dumps({"number": number}).encode()
                client[1].write(b"POST / HTTP/1.1\r\ncontent-length: %d\r\n\r\n" % len(body) + body)
            assert [(await answer(client))[2] for _ in range(5)] == [b"0", b"1", b"2", b"3", b"4"]
            large = json.dumps({"number": 6, "more": "x" * 1_000_000}).encode()
            assert (await ask(client, "POST / HTTP/1.1", large))[2] == b"6"
            client[1].write(b"POST / HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: 12\r\n\r\n")
            assert await client[0].readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
            client[1].write(b'{"number":7}')
            assert (await answer(client))[2] == b"7"

    asyncio.run(clients())


def test_a_wish_for_another_protocol_is_passed_over(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            wish = "POST / HTTP/1.1\r\nconnection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings: AA"
            for number in (1, 2):
                assert (await ask(client, wish, json.dumps({"number": number}).encode()))[::2] == (200, b"%d" % number)
            client[1].write(f"{wish}\r\ncontent-length: 12\r\n\r\n".encode())
            await client[1].drain()
            client[1].write(b'{"number":3}')
            assert (await answer(client))[2] == b"3"

    asyncio.run(clients())


def test_mistakes_are_told_apart_and_no_traceback_leaves(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            assert (await ask(client, "POST / HTTP/1.1", json.dumps({"number": 3}).encode()))[2] == b"3"
            assert (await ask(client, "POST / HTTP/1.1", b"{"))[0] == 400
            status, headers, body = await ask(client, "POST / HTTP/1.1\r\nx-request-id: 42", b"{}")
            assert (status, headers["x-request-id"]) == (500, "42")
            assert body == b"Internal Server Error. Request 42"

    asyncio.run(clients())


def test_a_full_replica_says_so_and_clients_that_leave_free_it(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        app = App()
        async with serving(tmp_path, app, request_timeout_s=60) as connect:
            waiting = [await connect() for _ in range(2)]
            for one in waiting:
                one[1].write(b"GET /wait HTTP/1.1\r\nhost: x\r\n\r\n")
            while app.running < 2:
                await asyncio.sleep(0.001)
            client = await connect()
            status, headers, _ = await ask(client, "GET / HTTP/1.1")
            assert (status, headers["retry-after"]) == (503, "7")
            assert (await ask(client, "GET /-/healthz HTTP/1.1"))[0] == 200
            waiting[0][1].close()
            while app.running > 1:
                await asyncio.sleep(0.001)
            assert (await ask(client, "GET / HTTP/1.1"))[2] == b"ok"
            assert (await ask(client, "GET /wait HTTP/1.1\r\nx-request-timeout-seconds: 0.01"))[0] == 408
            app.go_on.set()
            assert (await answer(waiting[1]))[2] == b"ok"

    asyncio.run(clients())


def test_a_client_of_http_1_0_reads_a_stream_to_the_end_of_the_connection(tmp_path: pathlib.Path) -> None:
    """It does not know chunks."""

    async def steps(request: Any) -> AsyncIterator[str]:
        yield "one "
        yield "two"

    async def clients() -> None:
        async with serving(tmp_path, steps) as connect:
            client = await connect()
            client[1].write(b"GET / HTTP/1.0\r\n\r\n")
            head, _, body = (await client[0].read()).partition(b"\r\n\r\n")
            assert (b"transfer-encoding" in head, body) == (False, b"one two")

    asyncio.run(clients())


def test_a_function_may_raise_an_answer(tmp_path: pathlib.Path) -> None:
    from starlette.exceptions import HTTPException

    async def refuse(request: Any) -> None:
        raise HTTPException(409, "sold out", {"x-left": "0"})

    async def clients() -> None:
        async with serving(tmp_path, refuse) as connect:
            status, headers, body = await ask(await connect(), "GET / HTTP/1.1")
            assert (status, headers["x-left"], body) == (409, "0", b"sold out")

    asyncio.run(clients())


def test_a_body_that_trickles_takes_no_place(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            slow = [await connect() for _ in range(5)]
            for one in slow:
                one[1].write(b"POST / HTTP/1.1\r\ncontent-length: 12\r\n\r\n")
            assert (await ask(await connect(), "GET / HTTP/1.1"))[2] == b"ok"
            for one in slow[:2]:
                one[1].write(b'{"number":7}')
                assert (await answer(one))[2] == b"7"

    asyncio.run(clients())


@pytest.mark.parametrize("begun", [0, 1_000_000])
def test_nor_does_a_large_one_or_one_that_waits_to_be_asked_for(begun: int, tmp_path: pathlib.Path) -> None:
    body = json.dumps({"more": "x" * begun, "number": 7}).encode()

    async def clients() -> None:
        async with serving(tmp_path, App()) as connect, asyncio.timeout(30):
            slow = [await connect() for _ in range(3)]
            for one in slow:
                one[1].write(b"POST / HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: %d\r\n\r\n" % len(body))
                assert await one[0].readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
                one[1].write(body[:begun])
            while request_cycle.Spool.all_bytes < 3 * (begun - protocol.BODY_BYTES_MAX):
                await asyncio.sleep(0.001)
            assert (await ask(await connect(), "GET / HTTP/1.1"))[2] == b"ok"
            for one in slow[:2]:
                one[1].write(body[begun:])
                assert (await answer(one))[2] == b"7"
            slow[2][1].close()
            while request_cycle.Spool.all_bytes:
                await asyncio.sleep(0.001)

    asyncio.run(clients())


@pytest.mark.parametrize("room", [0, 1_000_000, 10_000_000])
def test_an_upload_comes_in_pieces_whether_or_not_there_is_room_for_its_file(
    room: int, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    body, spooled = random.Random(0).randbytes(3_000_000), []

    async def app(request: Any) -> Any:
        spooled.append(request_cycle.Spool.all_bytes)
        pieces = [piece async for piece in request.stream()]
        return [b"".join(pieces) == body, max(map(len, pieces)) < 500_000]

    async def clients() -> None:
        async with serving(tmp_path, app) as connect, asyncio.timeout(30):
            client = await connect()
            for _ in range(2):
                assert (await ask(client, "POST / HTTP/1.1", body))[2] == b"[true,true]"
                assert request_cycle.Spool.all_bytes == 0

    monkeypatch.setattr(request_cycle, "SPOOLED_BYTES_MAX", room)
    asyncio.run(clients())
    assert min(room, len(body)) - 500_000 < spooled[0] <= room


def test_a_body_that_will_be_refused_is_neither_asked_for_nor_kept(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App(), token="secret", max_body_bytes=500_000) as connect, asyncio.timeout(30):
            chunked = b"authorization: Bearer secret\r\ntransfer-encoding: chunked\r\n\r\nfffff\r\n"
            for rest, status in (
                (b"expect: 100-continue\r\ncontent-length: 1\r\n\r\n", 401),
                (b"content-length: 400000\r\n\r\n" + bytes(300_000), 401),
                (chunked + bytes(1_000_000), 413),
            ):
                client = await connect()
                client[1].write(b"POST / HTTP/1.1\r\n" + rest)
                assert (await answer(client))[0] == status
                assert request_cycle.Spool.all_bytes == 0

    asyncio.run(clients())


def test_a_body_is_asked_for_when_the_request_before_is_answered(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App()) as connect, asyncio.timeout(30):
            client = await connect()
            client[1].write(
                b"GET / HTTP/1.1\r\n\r\nPOST / HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: 12\r\n\r\n"
            )
            assert (await answer(client))[2] == b"ok"
            assert await client[0].readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
            client[1].write(b'{"number":7}')
            assert (await answer(client))[2] == b"7"

    asyncio.run(clients())


def test_with_a_token_only_the_health_is_told_to_all(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App(), token="secret") as connect:
            client = await connect()
            assert (await ask(client, "GET / HTTP/1.1"))[0] == 401
            assert (await ask(client, "GET /-/routes HTTP/1.1\r\nauthorization: Bearer secrets"))[0] == 401
            assert (await ask(client, "GET /-/healthz HTTP/1.1"))[0] == 200
            assert (await ask(client, "GET / HTTP/1.1\r\nauthorization: Bearer secret"))[0] == 200

    asyncio.run(clients())


def test_a_client_that_reads_a_stream_slowly_is_not_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The buffer is as full at each look, as the stream fills it again."""

    async def reading() -> None:
        server = SimpleNamespace(loop=asyncio.get_running_loop(), failover=None, buffer=None)
        connection, cuts = protocol.Connection(server), []
        connection.transport = SimpleNamespace(get_write_buffer_size=lambda: 70_000, abort=lambda: cuts.append(1))
        monkeypatch.setattr(protocol, "WRITE_TIMEOUT_S", 0.0)
        connection.pause_writing()
        monkeypatch.setattr(protocol, "WRITE_TIMEOUT_S", 60.0)
        connection.resume_writing()
        connection.pause_writing()
        await asyncio.sleep(0.01)
        assert not cuts

    asyncio.run(reading())


def test_headers_are_limited_if_they_come_at_once_and_after_the_body(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            assert (await ask(await connect(), "GET / HTTP/1.1\r\nx: " + "y" * 70_000))[0] == 431
            client = await connect()
            client[1].write(b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx: ")
            await asyncio.sleep(0.05)
            client[1].write(b"y" * 70_000)
            assert (await asyncio.wait_for(answer(client), 5))[0] == 431

    asyncio.run(clients())


def test_a_body_that_is_too_large_is_refused_at_its_header(tmp_path: pathlib.Path) -> None:
    async def clients() -> None:
        async with serving(tmp_path, App(), max_body_bytes=1000) as connect:
            client = await connect()
            client[1].write(b"POST / HTTP/1.1\r\ncontent-length: 400000000\r\n\r\n")
            assert (await answer(client))[0] == 413

    asyncio.run(clients())


def test_the_status_says_whose_mistake_it_was_and_the_text_no_more(tmp_path: pathlib.Path) -> None:
    async def app(request: Any) -> Any:
        if request.url.path == "/own":
            raise TimeoutError("of a database")
        if request.url.path == "/dead":
            raise DeploymentUnavailableError("its stderr: Traceback")
        await asyncio.sleep(1000 if request.url.path == "/long" else 0.01)
        return await request.json()

    async def clients() -> None:
        async with serving(tmp_path, app) as connect:
            client, limit = await connect(), " HTTP/1.1\r\nx-request-timeout-seconds: "
            assert (await ask(client, f"GET /own{limit}100"))[0] == 500
            assert (await ask(client, f"GET /long{limit}0.01"))[0] == 408
            assert (await ask(client, f"POST /{limit}0", b"1"))[0] == 200, "0 is no limit, as in Ray"
            assert (await ask(client, "POST / HTTP/1.1", b'"\xff"'))[0] == 400
            status, _, text = await ask(client, "GET /dead HTTP/1.1")
            assert (status, b"Traceback" in text) == (502, False)

    asyncio.run(clients())


def test_only_a_connection_that_has_never_asked_is_closed_early(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def asking(address: Any, path: str) -> Client:
        """Send before the server, which has this event loop, can accept."""
        made = socket.create_connection(address)
        made.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
        return await asyncio.open_connection(sock=made)

    async def clients() -> None:
        app = App()
        monkeypatch.setattr(protocol, "READ_TIMEOUT_S", 0.05)
        async with serving(tmp_path, app, keep_alive_timeout_s=1000) as connect, asyncio.timeout(30):
            address = (await connect())[1].get_extra_info("peername")
            used, waiting = await asking(address, "/"), await asking(address, "/wait")
            assert (await answer(used))[0] == 200
            assert await (await connect())[0].read() == b""
            app.go_on.set()
            assert (await answer(waiting))[0] == (await ask(used, "GET / HTTP/1.1"))[0] == 200
            for _, writer in (used, waiting):
                writer.close()

    asyncio.run(clients())


@pytest.mark.parametrize(
    ("proxies", "seen"),
    [
        (None, b"http 127.0.0.1"),
        (["10.0.0.0/8"], b"http 127.0.0.1"),
        ("127.0.0.1", b"https 10.0.0.2"),
        ("127.0.0.1, 10.0.0.0/8", b"https 192.0.2.7"),
    ],
)
def test_forwarded_headers_count_only_from_named_proxies(proxies: Any, seen: bytes, tmp_path: pathlib.Path) -> None:
    async def app(request: Any) -> str:
        return f"{request.url.scheme} {request.client.host}"

    async def clients() -> None:
        async with serving(tmp_path, app, forwarded_allow_ips=proxies) as connect:
            client = await connect()
            told = "\r\nx-forwarded-for: 198.51.100.1, 192.0.2.7, 10.0.0.2\r\nx-forwarded-proto: https"
            assert (await ask(client, "GET / HTTP/1.1" + told))[2] == seen
            assert (await ask(client, "GET / HTTP/1.1"))[2] == b"http 127.0.0.1"

    asyncio.run(clients())


def test_a_proxy_is_named_by_its_address() -> None:
    with pytest.raises(ConfigError, match=r"forwarded_allow_ips.*'nginx'"):
        HTTPOptions(forwarded_allow_ips="nginx")


def test_the_listener_hears_of_a_connection_as_it_is_accepted_and_finds_it_in_the_journal(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica that is killed before that takes the connection with it. The next turn of its loop may be far."""
    steps: list[Any] = []
    accept = web.HTTPServer._accept

    def tell(self: Any, kind: bytes, slot: int, *_: Any) -> None:
        if kind == failover.KEEP:
            steps.append(journal.read(str(tmp_path / "replica.board"), [slot])[slot].state)

    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            assert (await ask(await connect(), "GET / HTTP/1.1"))[0] == 200

    monkeypatch.setattr(failover.FailoverClient, "_notify", tell)
    monkeypatch.setattr(web.HTTPServer, "_accept", lambda self: (accept(self), steps.append("the loop goes on")))
    asyncio.run(clients())
    assert steps == [journal.WAITING, "the loop goes on"]


def test_the_files_of_large_requests_have_a_limit_and_end_with_them(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "LARGE_BYTES_MAX", 500_000)

    async def kept(request: Any) -> Any:
        slot = journal.read(str(tmp_path / "replica.board"), [1])[1]
        return [slot.state, slot.data.endswith(await request.body())]

    async def clients() -> None:
        async with serving(tmp_path, kept) as connect:
            client = await connect()
            for size in (400_000, 600_000, 400_000):
                found = json.loads((await ask(client, "PUT / HTTP/1.1", random.randbytes(size)))[2])
                assert found == ([journal.RETRYABLE, True] if size < 500_000 else [journal.INCOMPLETE, False])
                assert not list(tmp_path.glob("replica.board.*"))

    asyncio.run(clients())


def test_a_connection_for_a_replica_that_has_just_died_goes_to_the_listener_though_that_is_busy(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listener is busy when a replica has died, and the others do not know of the death yet."""

    def heard() -> list[bytes]:
        kinds = []
        with contextlib.suppress(BlockingIOError):
            while True:
                kinds.append(listener.recv(failover.MESSAGE_BYTES_MAX)[:1])
        return kinds

    def refuse(*_: Any) -> None:
        heard()  # now the listener has time again
        refused.set()
        raise ConnectionRefusedError

    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other, contextlib.suppress(BlockingIOError):
                while True:
                    other.sendto(b"-", socket.MSG_DONTWAIT, str(tmp_path / FAILOVER_SOCKET))
            client = await connect()
            client[1].write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            await refused.wait()
            assert heard() == [failover.KEEP, failover.MOVE]

    refused = asyncio.Event()
    monkeypatch.setattr(web, "send_connection", refuse)
    monkeypatch.setattr(RouteTable, "find_other_app", lambda self, path: Route("/", "other", [str(tmp_path / "dead")]))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / FAILOVER_SOCKET))
        listener.setblocking(False)
        asyncio.run(clients())


def test_a_closed_connection_is_freed_without_the_collector(tmp_path: pathlib.Path) -> None:
    """A server whose requests leave no garbage collects rarely, so thousands of connections would gather."""

    async def clients() -> None:
        async with serving(tmp_path, App()) as connect:
            client = await connect()
            assert (await ask(client, "GET / HTTP/1.1"))[0] == 200
            (found,) = [weakref.ref(one) for one in gc.get_objects() if type(one) is protocol.Connection]
            client[1].write_eof()
            assert await client[0].read() == b""
            assert found() is None

    gc.collect()
    gc.disable()
    try:
        asyncio.run(clients())
    finally:
        gc.enable()
