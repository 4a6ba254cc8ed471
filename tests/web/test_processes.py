"""Dashboard processes started by a program, a node or the command line. Each exits with its parent."""

import contextlib
import http.client
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator

import pytest

from tests.ports import free_ports
from tests.until import until
from zmesh.exceptions import NotRunningError
from zmesh.watch.watch import Watch

pytestmark = pytest.mark.slow  # its packages are in the extra `libraries`, too, which CI installs for slow tests
pytest.importorskip("uvicorn", reason="in the extra `watch`")

ZMESH = [sys.executable, "-m", "zmesh_cli.main"]
ADDRESS = re.compile(r"http://127\.0\.0\.1:\d+/\?token=\S+")


@pytest.fixture(autouse=True)
def runtime(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A runtime directory of the test's own, so that a user's running node is neither used nor stopped."""
    with tempfile.TemporaryDirectory(prefix="zt-") as folder:
        monkeypatch.setenv("XDG_RUNTIME_DIR", folder)
        monkeypatch.delenv("ZMESH_NODE", raising=False)
        monkeypatch.delenv("DISPLAY", raising=False)
        yield
        zmesh("down", "--all", "--now")


def zmesh(*arguments: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run([*ZMESH, *arguments], capture_output=True, text=True, timeout=60, check=False)


def responds(address: str) -> bool:
    try:
        with urllib.request.urlopen(address, timeout=30) as page:
            return b"<title>zmesh</title>" in page.read()
    except urllib.error.URLError, http.client.HTTPException, OSError:
        return False


def address_in(text: str) -> str:
    match = ADDRESS.search(text)
    assert match, text
    return match[0]


def test_dashboard_exits_when_its_program_is_killed(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(
        "import zmesh\nfirst = zmesh.dashboard(0)\nassert zmesh.dashboard() is first\n"
        "print(first.url, flush=True)\ninput()\n"
    )
    with subprocess.Popen(
        [sys.executable, script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as program:
        assert program.stdout is not None
        address = address_in(program.stdout.readline())
        assert responds(address)
        program.kill()
    until(lambda: not responds(address))


def test_a_node_keeps_its_dashboard_running() -> None:
    port = free_ports() + 5
    address = address_in(zmesh("up", "--num-cpus", "1", "--dashboard", str(port)).stdout)
    assert responds(address)
    taken = zmesh("up", "--name", "other", "--dashboard", str(port))
    assert (taken.returncode, "cannot listen" in taken.stderr) == (2, True), taken.stderr
    (child,) = [pid for pid in os.listdir("/proc") if pid.isdecimal() and is_dashboard(pid)]
    os.kill(int(child), signal.SIGKILL)
    assert responds(address), "the node has the port, so the request waits for the next process"
    assert zmesh("down").returncode == 0
    assert not responds(address)


def test_watch_reconnects_after_its_node_restarts() -> None:
    zmesh("up", "--num-cpus", "1")
    with Watch("default") as watch:
        first = watch.names()
        zmesh("down")
        until(lambda: "zmesh up" in connection_error(watch))
        zmesh("up", "--num-cpus", "1")
        assert len(watch.names()) == 1
        assert watch.names() != first


def connection_error(watch: Watch) -> str:
    try:
        watch.members()
    except NotRunningError as error:
        return str(error)
    return ""


def is_dashboard(pid: str) -> bool:
    try:
        line = pathlib.Path(f"/proc/{pid}/cmdline").read_bytes()
        environment = pathlib.Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return False
    return (
        b"zmesh._dashboard.child" in line
        and f"XDG_RUNTIME_DIR={os.environ['XDG_RUNTIME_DIR']}\0".encode() in environment
    )


def test_the_command_prints_an_address_keeps_a_token_and_writes_a_report(tmp_path: pathlib.Path) -> None:
    zmesh("up", "--num-cpus", "1")
    token = tmp_path / "token"
    argv = [*ZMESH, "dashboard", "--no-browser", "--port", "0", "--token-file", str(token)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as command:
        assert command.stdout is not None
        address = address_in(command.stdout.readline())
        assert address.endswith(f"?token={token.read_text().strip()}")
        assert token.stat().st_mode & 0o077 == 0
        assert responds(address)
        command.send_signal(signal.SIGINT)
    assert command.returncode == 0
    done = zmesh("report", "-o", str(tmp_path / "mesh.html"))
    assert done.returncode == 0, done.stderr
    assert "Content-Security-Policy" in (tmp_path / "mesh.html").read_text()
    assert os.listdir(tmp_path) in (["token", "mesh.html"], ["mesh.html", "token"])
    full = zmesh("report", "-o", "/dev/full/mesh.html")
    assert (full.returncode, "Traceback" in full.stderr) == (1, False)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--host", "192.0.2.1"), "ssh -L 27703:127.0.0.1:27703"),
        (("--tls-cert", __file__), "must be given together"),
        (("--token-file", __file__), "only a token of 16 to 200"),
        (("--node", "nowhere"), "no node named 'nowhere'"),
        (("--port", "70000"), "70000"),
    ],
)
def test_invalid_options_give_a_helpful_error(arguments: tuple[str, ...], expected: str) -> None:
    done = zmesh("dashboard", "--no-browser", *arguments)
    assert done.returncode in (1, 2)
    assert expected in done.stderr
    assert "Traceback" not in done.stderr


def test_clients_without_a_token_cannot_hold_memory_or_connections():
    assert zmesh("up", "--num-cpus", "1").returncode == 0
    with contextlib.ExitStack() as stack:
        command = [*ZMESH, "dashboard", "--no-browser", "--port", "0"]
        dashboard = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(dashboard.terminate)
        address = address_in(dashboard.stdout.readline())
        endpoint = "127.0.0.1", urllib.parse.urlsplit(address).port
        idle, partial, second, large = (stack.enter_context(socket.create_connection(endpoint, 60)) for _ in range(4))
        partial.sendall(b"GET / HT")
        second.sendall(b"HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert second.recv(4096).startswith(b"HTTP/1.1 401")
        second.sendall(b"G")
        with pytest.raises(ConnectionError):
            large.sendall(b"GET / HTTP/1.1\r\nX: " + b"x" * (64 << 20))
        with urllib.request.urlopen(address.replace("/?", "/api/v1/profile?seconds=11&"), timeout=60) as slow:
            assert slow.status == 200, "a response may take longer than the headers"
        assert [connection.recv(4096) for connection in (idle, partial, second)] == [b""] * 3
        assert responds(urllib.request.Request(address, headers={"Cookie": "x" * 60_000}))
