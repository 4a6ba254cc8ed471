"""Measures a large mesh of real nodes in network namespaces of this machine. Needs root.

    python -m perf.benchmarks.scale [--hosts 64]           membership and scheduling
    python -m perf.benchmarks.scale --only join --hosts 128
    python -m perf.benchmarks.scale --only driver          no-op tasks on one remote host and on eight
    python -m perf.benchmarks.scale --only delay           two hosts with a round trip of 20 and of 80 ms
    python -m perf.benchmarks.scale --only serve           the cost of starting eight replicas on 8 to 32 hosts
    python -m perf.benchmarks.scale --only libraries       the same for Tune, jobs, a shuffle and the dashboard
    python -m perf.benchmarks.scale --only envelope        the limits that Ray publishes, as far as memory allows

Nodes declare two CPUs, and tasks sleep. All hosts share the cores of this machine, which limits most of the figures.
"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import zmq

from perf.support.processes import busy_loops
from perf.support.table import format_number, markdown
from tests.hosts.cluster import ZMESH, Cluster
from tests.relay import Relay
from zmesh._core.scheduling.memory_monitor import STEADY_AT
from zmesh._system import memory_file

PROGRAMS = str(Path(__file__).resolve().parents[1] / "workloads/scale_programs.py")
PROGRAM_S = 300.0
IDLE_S = 10.0
WORKER_BYTES = 12_000_000  # of a worker whose task waits for an actor on another host, with room to spare
PORT, RELAY_PORT = 27700, 27800

ROWS = {
    "reach": "Hosts that a later program reaches, %",
    "fetch": "`get` of 1,000 arrays of 200 kB from one host, s",
    "share": "Share of a second program, %",
    "stage": "A stage of 1 s after one with another `num_cpus`, s",
    "nested": "Nested tasks with 4 s of work for each CPU, s",
    "busy": "Workers busy with tasks of 1 s, %",
    "task_cpu": "Driver CPU time for a task of 50 ms, µs",
    "noop_cpu": "Driver CPU time for a no-op task, µs",
    "join": "All hosts join at once, s",
    "failed": "Failed joins",
    "false_deaths": "Live nodes declared dead",
    "idle_bytes": "Traffic of an idle node, kB/s",
    "idle_cpu": "CPU use of an idle node, % of a core",
    "killed": "Time to detect that a tenth of the nodes were killed, s",
    "healed": "Time to heal a partition, s",
    "status": "`zmesh status`, s",
}


class Mesh(Cluster):
    """A mesh that runs the programs of scale_programs.py."""

    _failed = 0  # nodes that did not join, and so have no log

    def __enter__(self) -> "Mesh":
        return self

    def join_all(self, *first_options: str) -> int:
        """Start the first node, then all others at once. Return how many failed."""
        self.up(0, None, *first_options)
        joiners = [
            self.hosts.popen(
                host,
                [ZMESH, "up", "--host", self.hosts.address(host), "--join", self.hosts.address(0), *self._options],
                stdout=subprocess.DEVNULL,
            )
            for host in range(1, self.count)
        ]
        failed = self._failed = sum(joiner.wait() != 0 for joiner in joiners)
        for host in (0, self.count - 1) if not failed else ():
            self.await_members(host, self.count, PROGRAM_S)
        return failed

    def launch(self, host: int, name: str, *arguments: Any) -> "subprocess.Popen[str]":
        """Start a program on a host."""
        argv = [sys.executable, PROGRAMS, name, *map(json.dumps, arguments)]
        return self.hosts.popen(host, argv, stdout=subprocess.PIPE, text=True)

    def run(self, host: int, name: str, *arguments: Any) -> Any:
        """Run a program on a host, and return its result."""
        return result_of(self.launch(host, name, *arguments))

    def watch(self, members: int) -> "subprocess.Popen[str]":
        """Start a program whose result is the time at which the first host knows of so many living members."""
        watcher = self.launch(0, "await_members", members)
        assert watcher.stdout is not None
        watcher.stdout.readline()
        return watcher

    def usage(self) -> tuple[float, int]:
        """Return the CPU seconds of all living processes of the hosts, and the bytes that the hosts have sent."""
        seconds, sent = 0.0, 0
        for pid in self.hosts.pids():
            with contextlib.suppress(psutil.NoSuchProcess):
                seconds += sum(psutil.Process(pid).cpu_times()[:4])
        for host in range(self.count):
            with self.hosts.inside(host):
                lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
            sent += next(int(line.split()[9]) for line in lines if "eth0:" in line)
        return seconds, sent

    def idle_rates(self) -> list[float]:
        """Return the two figures of `usage` per second, while no program runs."""
        time.sleep(self.count / 3)  # after a join all loads are flooded twice
        before, started = self.usage(), time.monotonic()
        time.sleep(IDLE_S)
        after, took_s = self.usage(), time.monotonic() - started
        return [(new - old) / took_s for new, old in zip(after, before, strict=True)]

    def deaths(self) -> int:
        """Return how often any node has declared another one dead."""
        logs = [log for host in range(self.count) for log in Path(self.hosts.runtime(host)).rglob("*log")]
        assert len(logs) >= self.count - self._failed
        return sum(log.read_text().count("is considered dead") for log in logs)


def result_of(program: "subprocess.Popen[str]") -> Any:
    """Wait for a program, and return its result."""
    output, _ = program.communicate(timeout=PROGRAM_S)
    assert program.returncode == 0, program.args
    return json.loads(output.splitlines()[-1])


def measure(hosts: int, *, join_only: bool = False) -> Iterator[tuple[str, float]]:
    """Yield the figures of ROWS as they are measured."""
    with Mesh(hosts, cpus=2) as mesh:
        started = time.monotonic()
        yield "failed", mesh.join_all()
        yield "join", time.monotonic() - started
        cpu_s, sent = mesh.idle_rates()
        yield "idle_cpu", 100 * cpu_s / hosts
        yield "idle_bytes", sent / 1000 / hosts
        started = time.monotonic()
        mesh.status(0)
        yield "status", time.monotonic() - started
        if not join_only:
            yield from scheduling(mesh)
        yield "false_deaths", mesh.deaths()
        if not join_only:
            yield from failures(mesh)


def scheduling(mesh: Mesh) -> Iterator[tuple[str, float]]:
    """Yield the figures of programs, each from another host."""
    yield "fetch", mesh.run(0, "fetch", 1000, 200_000)
    found = mesh.run(1, "efficiency")
    yield from (("busy", 100 * found["busy"]), ("stage", found["stage_s"]))
    yield from (("task_cpu", 1e6 * found["task_cpu_s"]), ("noop_cpu", 1e6 * found["noop_cpu_s"]))
    yield "nested", mesh.run(2, "nested")
    window = (time.time() + 14, time.time() + 19)
    first = mesh.launch(3, "compete", *window)
    time.sleep(7)
    second = mesh.run(4, "compete", *window)
    yield "share", 100 * second / (second + result_of(first))
    yield "reach", 100 * mesh.run(5, "reach") / mesh.count


def failures(mesh: Mesh) -> Iterator[tuple[str, float]]:
    """Kill a tenth of the nodes, then cut the rest in two until each half has given up the other."""
    living = mesh.count - max(1, mesh.count // 10)
    pids, watcher = [mesh.pid(host) for host in range(living, mesh.count)], mesh.watch(living)
    started = time.time()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    yield "killed", result_of(watcher) - started
    half = living // 2
    watcher = mesh.watch(half)
    mesh.hosts.partition(range(half), range(half, living))
    result_of(watcher)
    watcher = mesh.watch(living)
    started = time.time()
    mesh.hosts.heal()
    yield "healed", result_of(watcher) - started


def driver() -> None:
    """Print the rate of no-op tasks of a driver whose own host has no CPUs."""
    rates = {}
    for remote in (1, 8):
        with Mesh(1 + remote, cpus=4) as mesh:
            mesh.join_all("--num-cpus", "0")
            rates[remote] = sorted(mesh.run(0, "remote_noops") for _ in range(3))[1]
    print(
        markdown(
            [
                ["", "1 remote host", "8 remote hosts"],
                ["No-op tasks of one driver, tasks/s", *map(format_number, rates.values())],
            ]
        )
    )


def tcp_rate(mesh: Mesh, round_trip_s: float, size: int) -> float:
    """Return the bytes a second of a plain TCP download through a delaying relay."""
    address = mesh.hosts.address(1)
    with mesh.hosts.inside(1):
        server = socket.create_server((address, 0))
        relay = Relay(address, server.getsockname()[1], address)

    def send() -> None:
        with server.accept()[0] as connection:
            connection.recv(1)
            connection.sendall(bytes(size))

    with server, relay:
        relay.delay(round_trip_s / 2)
        threading.Thread(target=send).start()
        with mesh.hosts.inside(0), socket.create_connection((address, relay.port)) as connection:
            started = time.monotonic()
            connection.send(b"?")
            while connection.recv(1 << 20):
                pass
            return size / (time.monotonic() - started)


def curve_rate(mesh: Mesh, round_trip_s: float, count: int, size: int) -> float:
    """Return the same for messages that plain ZeroMQ encrypts, and that are written to new shared memory."""
    address, data, (public, secret) = mesh.hosts.address(1), os.urandom(size), zmq.curve_keypair()
    with contextlib.ExitStack() as stack:
        with mesh.hosts.inside(1):
            server = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.DEALER))
            server.curve_secretkey, server.curve_server = secret, True
            relay = stack.enter_context(Relay(address, server.bind_to_random_port(f"tcp://{address}"), address))
        relay.delay(round_trip_s / 2)
        with mesh.hosts.inside(0):
            client = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.DEALER))
            client.curve_serverkey, client.curve_publickey, client.curve_secretkey = public, *zmq.curve_keypair()
            client.connect(f"tcp://{address}:{relay.port}")
        server.send(b"ready")
        client.recv()
        started = time.monotonic()
        client.send(b"?")
        server.recv()
        for _ in range(count):
            server.send(data, copy=False)
        for _ in range(count):
            stack.callback(os.close, fd := memory_file("array"))
            os.write(fd, client.recv(copy=False).buffer)
        return count * size / (time.monotonic() - started)


def delay() -> None:
    """Print how busy the workers of a distant host are, and how fast arrays come from it: medians of five rounds."""
    rates = ("500 arrays", "One of 100 MB", "500 messages of plain ZeroMQ", "Plain TCP")
    rows = [["Round trip, ms", "Busy with tasks of 50 ms, %", *(f"{title}, MB/s" for title in rates)]]
    with Mesh(2, cpus=4) as mesh, contextlib.ExitStack() as stack:
        address = mesh.hosts.address(1)
        with mesh.hosts.inside(1):
            relays = [stack.enter_context(Relay(address, PORT + i, address, RELAY_PORT + i)) for i in range(3)]
        mesh.up(0, None, "--num-cpus", "0")
        mesh.up(1, 0, "--port", str(PORT), "--advertise", f"{address}:{RELAY_PORT}")
        for round_trip_s in (0.02, 0.08):
            for relay in relays:
                relay.delay(round_trip_s / 2)
            rounds = [
                [
                    *(100 / mesh.run(0, "fetch", count, 10**8 // count) for count in (500, 1)),
                    curve_rate(mesh, round_trip_s, 500, 200_000) / 1e6,
                    tcp_rate(mesh, round_trip_s, 10**8) / 1e6,
                ]
                for _ in range(5)
            ]
            medians = map(statistics.median, zip(*rounds, strict=True))
            cells = [1000 * round_trip_s, 100 * mesh.run(0, "busy", 0.05), *medians]
            rows.append([f"{cell:.0f}" for cell in cells])
    print(markdown(rows))


def growth(*meshes: dict[str, tuple[Any, ...]]) -> None:
    """Print what each {title: (program, arguments...)} costs on 8 to 32 hosts, beyond what an idle mesh does.

    The programs of each argument get a new mesh. 32 hosts overload the machine, which adds retransmissions and periodic
    messages. So 8 hosts are also measured beside busy loops, which on two cores make them about as slow.
    """
    columns = {"8 hosts": (8, 0), "8 hosts and 12 busy loops": (8, 12), "16 hosts": (16, 0), "32 hosts": (32, 0)}
    rows: dict[str, list[str]] = {}
    for (hosts, loops), programs in itertools.product(columns.values(), meshes):
        with Mesh(hosts, cpus=2) as mesh:
            mesh.join_all()
            idle = mesh.idle_rates()
            for title, program in programs.items():
                before, started = mesh.usage(), time.monotonic()
                with busy_loops(loops):
                    mesh.run(0, *program)
                after, took_s = mesh.usage(), time.monotonic() - started
                cpu_s, sent = (new - old - rate * took_s for new, old, rate in zip(after, before, idle, strict=True))
                for unit, figure in (("s", took_s), ("CPU s", cpu_s), ("MB sent", sent / 1e6)):
                    rows.setdefault(f"{title}, {unit}", []).append(format_number(figure))
    print(markdown([["", *columns], *([title, *cells] for title, cells in rows.items())]))


def envelope() -> None:
    """Print how long large numbers of tasks, actors, placement groups and readers take."""
    memory = psutil.virtual_memory()
    room = STEADY_AT * memory.total - (memory.total - memory.available)  # beyond that, nodes start no workers
    processes = min(10_000, int(room) // WORKER_BYTES // 500 * 500)
    print("| | Hosts | Seconds |\n|---|---:|---:|")
    for hosts, name, amount, title in (
        (8, "queued", 1_000_000, "queued tasks"),
        (8, "groups", 1000, "placement groups"),
        (8, "actors", min(2000, processes), "actors"),
        (8, "running", processes, "running tasks"),
        (51, "broadcast", 32_000_000, "bytes broadcast to 50 hosts"),
    ):
        with Mesh(hosts, cpus=4) as mesh:
            mesh.join_all()
            print(f"| {amount:,} {title} | {hosts} | {mesh.run(0, name, amount):.1f} |", flush=True)


OTHERS = {
    "driver": driver,
    "delay": delay,
    "serve": lambda: growth(
        {"Serve: eight replicas without a route": ("serve_replicas", 8, None)},
        {"Serve: eight replicas, a port on each host": ("serve_replicas", 8, "/")},
    ),
    "libraries": lambda: growth(
        {
            "Dashboard: ten overviews": ("dashboard",),
            "Tune: two trials for each CPU": ("tune_trials",),
            "Data: shuffle 1 MB for each host": ("shuffle",),
            "Jobs: one for each CPU": ("jobs",),  # last, because job managers stay
        }
    ),
    "envelope": envelope,
}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=64, choices=range(8, 201), metavar="N", help="from 8 to 200")
    parser.add_argument("--only", choices=("join", *OTHERS))
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the hosts are removed
    if options.only not in (None, "join"):
        OTHERS[options.only]()
        return
    print(f"| | {options.hosts} hosts |\n|---|---:|")
    for key, figure in measure(options.hosts, join_only=bool(options.only)):
        print(f"| {ROWS[key]} | {format_number(figure)} |", flush=True)


if __name__ == "__main__":
    main()
