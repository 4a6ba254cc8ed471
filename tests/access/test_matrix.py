"""Compares the sockets and routes of every feature with docs/operations/security.md, and searches for leaked secrets.

Each feature runs on a host of its own, in namespaces, so all sockets and files there are its own.
"""

import contextlib
import http.client
import ipaddress
import itertools
import json
import os
import re
import socket
import stat
import sys
from pathlib import Path

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from tests.hosts.namespaces import Hosts, why_not
from tests.hosts.slurm_hosts import set_names
from tests.until import HANGS_S, until
from zmesh._dashboard import assets, server

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

ROOT = Path(__file__).parents[2]
MARKERS = {name: f"{name.lower()}-7f3a9c51e2d8" for name in ("TOKEN", "PASSWORD", "VARIABLE")}
TOKEN = MARKERS["TOKEN"]
# {function in features.py: its rows in the table of ports}
FEATURES = {
    **dict.fromkeys(("tasks", "pip", "data", "tune", "rl", "shell", "data_parallel"), ()),
    "cluster": ("Node", "Dashboard"),
    "serve": ("Serve",),
    "torch": ("TorchTrainer",),
    "torch_inline": ("TorchTrainer",),
    "jax": ("JaxTrainer",),
    "xgboost": (),
    "lightgbm": (),
}
WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


def documented(heading):
    """Return the rows of the table whose first column has this heading."""
    table = re.search(
        rf"(?m)^\| {heading} \|.*\n.*\n((?:\|.*\n)+)", (ROOT / "docs/operations/security.md").read_text()
    )[1]
    return [line.strip("| ").replace("`", "").split(" | ") for line in table.splitlines()]


def leaks(where, text, markers=MARKERS):
    for name, marker in markers.items():
        for line in dict.fromkeys(line for line in text.splitlines() if marker in line):
            yield f"{name} leaks in {where}: ...{line.partition(marker)[0][-100:]}"


def is_open_to_others(path, root, permission):
    """Return whether other users could access a path if they could enter `root`."""
    folders = [folder for folder in path.parents if root in folder.parents]
    return path.lstat().st_mode & permission and all(folder.stat().st_mode & stat.S_IXOTH for folder in folders)


def check_files(hosts):
    folders = (
        hosts.home(0),
        hosts.runtime(0),
        hosts.config_home,
        *(hosts.directory_of(0) + path for path in ("/tmp", "/var/tmp")),
    )
    for root in map(Path, folders):
        for path in (Path(folder, name) for folder, _, names in os.walk(root) for name in names):
            with contextlib.suppress(FileNotFoundError):
                if path.is_socket() and is_open_to_others(path, root, stat.S_IWOTH):
                    yield f"other users can connect to {path}"
                if path.is_file() and (path.suffix == ".log" or is_open_to_others(path, root, stat.S_IROTH)):
                    yield from leaks(path.relative_to(root), path.read_text("latin-1"))


def check_command_lines(hosts):
    markers = {name: MARKERS[name] for name in ("TOKEN", "VARIABLE")}  # the test itself passes a URL as an argument
    for pid in hosts.pids():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            yield from leaks("a command line", Path(f"/proc/{pid}/cmdline").read_text("latin-1"), markers)


def check_sockets(hosts, rows):
    expected = {("tcp", port, reach) for _, ports, reach, _ in rows for port in ports.split(", ")}
    listening = set()
    for line in hosts.run(0, ["ss", "-Hlntux"]).stdout.splitlines():
        kind, state, _, _, local, *_ = line.split()
        if kind.startswith("u_"):
            if local.startswith("@") and (state == "LISTEN" or kind == "u_dgr"):
                yield f"any user can connect to the abstract socket {local}"
            continue
        host, _, port = local.rpartition(":")
        host = host.strip("[]").removeprefix("::ffff:")
        if host in ("*", "::", "0.0.0.0"):
            host = "every interface"
        elif host.endswith("%lo") or ipaddress.ip_address(host).is_loopback:
            host = "loopback"
            with hosts.inside(1), contextlib.suppress(ConnectionRefusedError):
                socket.create_connection((hosts.address(0), int(port)), HANGS_S).close()
                yield f"another host can connect to {local}"
        listening.add((kind, "ephemeral" if int(port) >= 32768 else port, host))
    yield from (f"undocumented socket: {entry}" for entry in listening - expected)
    yield from (f"documented socket is missing: {entry}" for entry in expected - listening)


def check_mesh_key(hosts, port):
    public, secret = zmq.curve_keypair()
    credentials = {
        "no": {},
        "an empty": {zmq.PLAIN_USERNAME: b"user"},
        "a wrong": {zmq.CURVE_SERVERKEY: public, zmq.CURVE_PUBLICKEY: public, zmq.CURVE_SECRETKEY: secret},
    }
    for name, options in credentials.items():
        with hosts.inside(0), zmq.Context() as context, context.socket(zmq.DEALER) as client:
            for option, value in (options | {zmq.LINGER: 0}).items():
                client.set(option, value)
            with client.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED) as monitor:
                client.connect(f"tcp://127.0.0.1:{port}")
                assert monitor.poll(1000 * HANGS_S)
                event = recv_monitor_message(monitor)["event"]
                client.disable_monitor()
        if event != zmq.EVENT_DISCONNECTED:
            yield f"port {port} accepts {name} credential"


def dashboard_routes(hosts):
    """Return {route: URLs that it serves}, from the application itself."""
    queries = json.loads(Path(hosts.home(0), "queries.json").read_text())
    urls = {
        "/api/v1/*": [f"/api/v1/{name}?{queries.get(name, '')}" for name in server._PARAMETERS],
        "/static/*": [f"/static/{name}" for name in sorted(assets.load())[:3]],
    }
    routes = [
        re.sub("{.*}", "*", route.path) for route in server.application(None, token=TOKEN, port=0)._application.routes
    ]
    return {route: urls.get(route, [route]) for route in routes}


def serve_routes(hosts):
    """Return {route: URLs that it serves}. The server has no table of built-in routes, so search its source."""
    source = "".join(path.read_text() for path in (ROOT / "zmesh/serve").rglob("*.py"))
    built_in = {route: [route] for route in re.findall(r'"(/-/[^"]*)"', source)}
    return built_in | {"/*": ["/", "/any", "/-/healthz/../any", "/-/healthz%2Fany"]}


def request(hosts, port, method, url, headers):
    with hosts.inside(0), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, HANGS_S)) as connection:
        connection.request(method, url, headers=headers)
        response = connection.getresponse()
        return response.status, f"{response.headers}{response.read().decode('latin-1')}"


def invalid_credentials(port):
    """Yield (query, headers)."""
    yield "", {}
    yield "", WEBSOCKET
    yield "", {"Origin": "http://localhost", "Access-Control-Request-Method": "GET"}
    for token in ("", "wrong", TOKEN[:-1], TOKEN.upper()):
        yield f"token={token}", {}
        yield "", {"Authorization": f"Bearer {token}"}
        yield "", {"Cookie": f"zmesh-{port}={token}"}


def check_routes(hosts, name, port):
    rules = {
        route: rule for owner, routes, rule in documented("Server") if owner == name for route in routes.split(", ")
    }
    routes = {"Dashboard": dashboard_routes, "Serve": serve_routes}[name](hosts)
    assert routes.keys() == rules.keys()
    for route, url in ((route, url) for route, urls in routes.items() for url in urls):
        status, text = request(hosts, port, "GET", url, {"Authorization": f"Bearer {TOKEN}"})
        assert status == 200, (url, text)
        yield from leaks(f"the response to {url}", text)
        for method, (query, headers) in itertools.product(
            ("GET", "HEAD", "POST", "OPTIONS"), invalid_credentials(port)
        ):
            status, text = request(hosts, port, method, url + ("&" if "?" in url else "?") + query, headers)
            yield from leaks(f"an unauthenticated response to {route}", text)
            if rules[route] == "required":
                is_right = status in (401, 405) or (headers is WEBSOCKET and status in (400, 403))
            else:
                is_right = status == 200 or method != "GET" or headers is WEBSOCKET
            if not is_right:
                yield f"{method} {url} with {query or headers} returns {status}"


def check_credentials(hosts, rows):
    for name, ports, _, credential in rows:
        for port in ports.split(", "):
            if credential == "mesh key":
                yield from check_mesh_key(hosts, int(port))
            elif credential != "none":
                yield from check_routes(hosts, name, int(port))


def test_every_documented_port_belongs_to_a_tested_feature():
    assert {row[0] for row in documented("Feature")} == set().union(*FEATURES.values())


@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.expects_warnings("session.dropped_work")
def test_a_feature_opens_only_what_is_documented_and_leaks_no_secret(feature, tmp_path):
    rows = [row for row in documented("Feature") if row[0] in FEATURES[feature]]
    output = tmp_path / "output"
    with Hosts(2) as hosts, output.open("w") as file:
        set_names(hosts, 0, f"127.0.0.1 localhost\n{hosts.address(0)} host-0\n")  # libraries may bind the host name
        home = Path(hosts.home(0))
        variables = {f"MARKER_{name}": marker for name, marker in MARKERS.items()}
        variables |= {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CACHE", "DATA", "STATE")}
        variables |= {"PIP_RETRIES": "0", "no_proxy": "*"}
        argv = [sys.executable, Path(__file__).with_name("features.py"), feature, f"db://user:{MARKERS['PASSWORD']}@db"]
        program = hosts.popen(0, argv, cwd=home, env=variables, umask=0o022, stdout=file, stderr=file)
        until(lambda: (home / "paused").exists() or program.poll() is not None, 5 * HANGS_S)
        assert program.poll() is None, output.read_text()[-3000:]

        problems = [
            *check_sockets(hosts, rows),
            *check_credentials(hosts, rows),
            *check_command_lines(hosts),
            *check_files(hosts),
        ]
        (home / "paused").unlink()
        assert program.wait(HANGS_S) == 0, output.read_text()[-3000:]
        problems += [*check_files(hosts), *leaks("the output", output.read_text())]
    assert not problems, "\n".join(dict.fromkeys(problems))
