"""The public surface of a running mesh: exit codes, JSON keys, the dashboard's routes, and metrics with their labels.

An observation is {entry: the set of values or JSON types that were seen there}.
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ZMESH = Path(sys.executable).with_name("zmesh")

# Gives the mesh some of everything, then prints what the Python API reports for each line of its input.
PROGRAM = """
import json, os, sys, time, numpy, zmesh
from zmesh import serve
from zmesh.util import state

zmesh.init("surface")

@zmesh.remote
def fine(x):
    print("a line")
    return x

@zmesh.remote
def bad():
    raise ValueError("intended")

@zmesh.remote(max_retries=0)
def dies():
    os._exit(3)

@zmesh.remote(resources={"licence": 1})
def long():
    for _ in range(60_000):  # a profile shows only CPU time
        time.sleep(0.005), sum(range(300_000))

@zmesh.remote(num_cpus=0)
class Actor:
    def ping(self):
        return 1

actor = Actor.options(name="one").remote()
zmesh.get(Actor.options(name="two", lifetime="detached").remote().ping.remote())
held = zmesh.get([actor.ping.remote(), *map(fine.remote, range(5))]), zmesh.put(numpy.zeros(1 << 20))
zmesh.wait([bad.remote(), dies.remote()], num_returns=2)
group = zmesh.util.placement_group([{"CPU": 1}])
zmesh.get(group.ready())
waiting = [long.remote() for _ in range(3)]
zmesh.get(zmesh.remote(memo="memo")(lambda: 1).remote())
serve.start(http_options={"port": int(sys.argv[1])})
serve.run(serve.deployment(name="Echo", ray_actor_options={"num_cpus": 0})(lambda request: "hi").bind())

calls = ["zmesh.status()", "zmesh.nodes()", "zmesh.cluster_resources()", "zmesh.util.placement_group_table(group)"]
calls += [f"state.{name}()" for name in dir(state) if name.startswith("list_")]
for _ in sys.stdin:
    results = {call: eval(call) for call in calls}
    print("RESULTS", json.dumps(results, default=lambda thing: getattr(thing, "__dict__", str(thing))), flush=True)
"""
POOL = 'name = "spot"\nstart = "true {id} {up}"\nstop = "true {id}"\nresources = {x = 1}'
JSON_COMMANDS = (
    *(f"{name} --json" for name in ("status", "objects", "tasks", "actors", "workers", "failures", "top", "logs")),
    *(f"{name} --json" for name in ("stack", "job list", "pool list", "memo list memo")),
    "serve status",
)
ROUTES = (
    *(f"/api/v1/{path}" for path in ("now", "failures?limit=9", "hosts", "objects?limit=9", "jobs", "none")),
    *(f"/api/v1/tasks?{query}" for query in ("limit=50", "state=failed&function=bad", "limit=x")),
    *(f"/api/v1/{path}" for path in ("timeline?last_s=600", "logs?tail=9&grep=line&since_s=0", "profile?seconds=0.2")),
    *("/", "/sd", "/metrics"),
)
EXIT_CODE_COMMANDS = (
    *("--version", "nonsense", "status --nonsense", "status --node absent", "down --node absent", "up --name .bad"),
    *("up --name surface --num-cpus 1", "doctor", "key create", "key path", "map true ::: 1 2", "map false ::: 1 2 3"),
    *("map --halt now,fail=1 exit ::: 7", "exec --all -- false", "run --num-cpus 0 -- false", "job wait absent"),
    *("cat absent", "why absent", "pool remove absent", "serve delete absent"),
)
JSON_TYPES = {dict: "object", list: "list", str: "text", bool: "bool", int: "number", float: "number"}


def note_keys(value, path, found):
    """Note each path of keys in a JSON value, with the type at its end. Keys that are IDs count as `*`."""
    found.setdefault(path, set()).update(() if value is None else [JSON_TYPES[type(value)]])
    if isinstance(value, list):
        for item in value:
            note_keys(item, f"{path}[]", found)
    elif isinstance(value, dict) and not path.endswith(".tables"):  # those are the node's private attributes
        for key, item in value.items():
            note_keys(item, f"{path}.{'*' if re.search(r'[0-9a-f]{8}|^[0-9]+$|:', key) else key}", found)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def fetch(port, route, token=""):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{route}", headers={"Authorization": f"Bearer {token}"})
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def observe_dashboard(port, token, found):
    for route in ROUTES:
        status, body = fetch(port, route, token)
        found[f"route {route}"] = {status}
        with contextlib.suppress(ValueError):
            note_keys(json.loads(body), f"key {route} ", found)
        for name, kind in re.findall(r"^# TYPE (zmesh_\w+) (\w+)", body, re.MULTILINE):
            found[f"metric {name}"] = {kind}
        for name, labels in re.findall(r"^(zmesh_\w+)\{(.*)\}", body, re.MULTILINE):
            found |= {f"metric {name} by {label}": set() for label in re.findall(r'(\w+)="', labels)}


@contextlib.contextmanager
def observed_mesh(folder):
    """Run a node, a program and a dashboard in a directory with a short path. Yield a function that observes them."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ZMESH_", "XDG_"))}
    environment |= {"HOME": str(folder), "XDG_RUNTIME_DIR": str(folder / "run")}
    options = {"cwd": folder, "env": environment, "text": True, "stdout": subprocess.PIPE}
    dashboard_port, serve_port = free_port(), free_port()

    def run(line):
        return subprocess.run([ZMESH, *line.split()], stdin=subprocess.DEVNULL, timeout=180, check=False, **options)

    def run_all(lines):
        with ThreadPoolExecutor(3) as pool:
            return zip(lines, pool.map(run, lines), strict=True)

    def start(*command):
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, **options))
        stack.callback(process.kill)
        return process

    def observe():
        found = dict(exit_codes)
        print(file=program.stdin, flush=True)
        results = next(line for line in program.stdout if line.startswith("RESULTS "))
        for call, value in json.loads(results.removeprefix("RESULTS ")).items():
            note_keys(value, f"key {call}", found)
        fetch(serve_port, "/")
        for line, done in run_all(JSON_COMMANDS):
            for document in [done.stdout] if done.stdout[:2] in ("{\n", "[\n") else done.stdout.splitlines():
                with contextlib.suppress(ValueError):
                    note_keys(json.loads(document), f"key zmesh {line} ", found)
        observe_dashboard(dashboard_port, (folder / "token").read_text().strip(), found)
        return found

    (folder / "run").mkdir(0o700)
    (folder / "program.py").write_text(PROGRAM)
    (folder / "pool.toml").write_text(POOL)
    with contextlib.ExitStack() as stack:
        run('up --name surface --num-cpus 4 --resources {"licence":1}').check_returncode()
        stack.callback(run, "down --name surface")
        environment["ZMESH_NODE"] = "surface"
        exit_codes = {f"exit zmesh {line}": {done.returncode} for line, done in run_all(EXIT_CODE_COMMANDS)}
        run("pool apply pool.toml")
        dashboard = start(ZMESH, "dashboard", "--no-browser", "--port", str(dashboard_port), "--token-file", "token")
        program = start(sys.executable, "program.py", str(serve_port))
        dashboard.stdout.readline()
        yield observe


def live_change(recorded, seen):
    """Return why what was `seen` at an entry (None: nothing) does not match what was recorded, or ""."""
    if seen is None:
        return "is gone"
    return f"was {recorded}, and is {sorted(seen)}" if recorded and seen and seen.isdisjoint(recorded) else ""
