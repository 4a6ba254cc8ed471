"""Compares `zmesh.serve` with Ray Serve and plain uvicorn, using the same handlers.

    python -m perf.benchmarks.serving                              # needs wrk, uvicorn and starlette
    python -m perf.benchmarks.serving --ray /tmp/ray/bin/python    # an environment with ray[serve]

The servers take turns in rotated order. In "two deployments", the ingress calls a second deployment. "Model" multiplies
by a 1024 x 1024 matrix, in batches where the server supports them. "Stream" sends 100 chunks.
"""

import argparse
import contextlib
import http.client
import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time

from perf.support.table import OURS, Round, print_table, rotated
from perf.workloads.serving_apps import PLAIN, RAY, SERVED

PATHS = {"echo": "/", "two deployments": "/compose", "model": "/model", "stream": "/stream"}
SCRIPT = (
    'wrk.method = "POST"\nwrk.headers["Content-Type"] = "application/json"\n'
    'wrk.body = \'{"name": "a name", "numbers": [1, 2, 3, 4, 5, 6, 7, 8], "text": "some more text here"}\'\n'
)
KILLS, KILL_EVERY_S, CLIENTS = 10, 0.5, 16
Servers = dict[str, tuple[subprocess.Popen[str], int]]  # {contender: (its process, port)}


def family(pid: int) -> list[int]:
    """Return a process and all that descend from it."""
    found = [pid]
    for one in found:
        with contextlib.suppress(FileNotFoundError), open(f"/proc/{one}/task/{one}/children") as file:
            found += map(int, file.read().split())
    return found


def memory_mb(pids: list[int]) -> float:
    """Return what processes take together; what they share counts once."""
    total = 0
    for pid in pids:
        with contextlib.suppress(OSError), open(f"/proc/{pid}/smaps_rollup") as file:
            total += int(re.findall(r"Pss:\s+(\d+)", file.read())[0])
    return total / 1024


def measure(url: str, connections: int, seconds: int, script: str) -> float:
    """Return the requests per second of one turn."""
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout", "30s", "-s", script, url]
    told = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "Non-2xx" not in told, told
    return float(re.findall(r"Requests/sec:\s+([\d.]+)", told)[0])


def ask(port: int, path: str) -> bytes:
    """Return an answer, in a connection of its own."""
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        client.request("POST", path, b'{"numbers": [1, 2, 3, 4, 5, 6, 7, 8]}')
        answer = client.getresponse()
        found = answer.read()
        assert answer.status == 200, answer.status
        return found
    finally:
        client.close()


def start(name: str, python: str, port: int, workers: int) -> tuple["subprocess.Popen[str]", float]:
    """Start a contender. Returns its process and how long that took, to the first answer."""
    command = [python, "-m", "perf.workloads.serving_apps", name, str(port), str(workers)]
    environment = os.environ | {"PYTHONPATH": os.getcwd(), "OPENBLAS_NUM_THREADS": "1"}
    environment["RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S"] = "60"  # else it does not start on a busy machine
    begun = time.monotonic()
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
    while process.poll() is None:
        try:
            ask(port, "/")
        except OSError, AssertionError, http.client.HTTPException:
            time.sleep(0.02)
        else:
            return process, time.monotonic() - begun
    raise SystemExit(f"{name} does not start")


def killed(port: int, kills: int) -> int:
    """Kill one of two replicas again and again, and return how many requests failed."""
    counts = [0, 0]
    over = threading.Event()

    def keep_asking() -> None:
        client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        while not over.is_set():
            try:
                client.request("GET", "/killed")
                answer = client.getresponse()
                answer.read()
                counts[answer.status != 200] += 1
            except OSError, http.client.HTTPException:
                counts[1] += 1
                client.close()

    threads = [threading.Thread(target=keep_asking) for _ in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for _ in range(kills):
        time.sleep(KILL_EVERY_S)
        with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
            os.kill(int(ask(port, "/killed")), signal.SIGKILL)
    over.set()
    for thread in threads:
        thread.join()
    assert counts[0], "no request succeeded"
    return counts[1]


def grown(port: int) -> float:
    """Return how long it takes from a load for three replicas until these answer."""
    pids: set[bytes] = set()
    begun = time.monotonic()

    def keep_asking() -> None:
        while len(pids) < 3 and time.monotonic() < begun + 60:
            pids.add(ask(port, "/scaled"))

    threads = [threading.Thread(target=keep_asking) for _ in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return time.monotonic() - begun


def main() -> None:
    """Start all servers, measure, and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="of each turn")
    parser.add_argument("--workers", type=int, default=1, help="processes that answer the path /")
    parser.add_argument("--connections", type=int, nargs="+", default=[1, 16, 64])
    parser.add_argument("--only", choices=PATHS, nargs="+", default=list(PATHS))
    parser.add_argument("--ray", help="the Python of an environment with Ray Serve")
    parser.add_argument("--kills", type=int, default=KILLS, help="of replicas, one each half second")
    parser.add_argument("--port", type=int, default=18200)
    given = parser.parse_args()
    servers: Servers = {}
    once: Round = {}
    rounds: list[Round] = [{} for _ in range(given.rounds)]
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        script.write(SCRIPT)
        script.flush()
        try:
            for number, name in enumerate((PLAIN, SERVED, RAY) if given.ray else (PLAIN, SERVED)):
                python, port = given.ray if name == RAY else sys.executable, given.port + number
                process, seconds = start(name, python, port, given.workers)
                title = OURS if name == SERVED else name
                servers[title] = process, port
                once[title] = {"Start to first response, s": seconds, "Memory, MiB": memory_mb(family(process.pid))}
            deploy_all(servers)
            for what, connections in itertools.product(given.only, given.connections):
                row = f"{what.capitalize()}, {connections} connection{'s' * (connections > 1)}, requests/s"
                for number, figures in enumerate(rounds):
                    for name in rotated(servers, number):
                        url = f"http://127.0.0.1:{servers[name][1]}{PATHS[what]}"
                        figures.setdefault(name, {})[row] = measure(url, connections, given.seconds, script.name)
            for name, (_, port) in list(servers.items())[1:]:
                once[name][f"Errors while a replica is killed {given.kills} times"] = killed(port, given.kills)
                once[name]["Autoscaling to three replicas, s"] = grown(port)
            print_table([*rounds, once])
        finally:
            for process, _ in servers.values():
                assert process.stdin is not None
                process.stdin.close()
                process.terminate()
                process.wait()


def deploy_all(servers: Servers) -> None:
    """Have the other applications started, and let them settle."""
    for process, _ in list(servers.values())[1:]:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write("\n")
        process.stdin.flush()
        while process.stdout.readline() != "all\n":
            assert process.poll() is None, "it has ended"
    time.sleep(2)


if __name__ == "__main__":
    main()
