"""Runs a zmesh node on each host of namespaces.py, and programs on any of them."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

from tests.hosts.namespaces import Hosts
from tests.until import HANGS_S

ZMESH = os.path.join(os.path.dirname(sys.executable), "zmesh")
PREAMBLE = '''
import collections, os, sys, time, json, signal
import numpy as np
import zmesh

@zmesh.remote
def where(seconds=0.0):
    time.sleep(seconds)
    return zmesh.get_runtime_context().get_node_id()

def work_on(hosts, each):
    """Submit tasks until `hosts` nodes have each run at least `each`. Return their IDs."""
    done = collections.Counter()
    while len(done) < hosts or min(done.values()) < each:
        done.update(zmesh.get([where.remote(0.05) for _ in range(10 * hosts)]))
    return sorted(done)
'''


class Cluster:
    """A mesh with one node per host."""

    def __init__(self, count: int, *, cpus: int = 1, store: str = "400M", disk_bytes: int | None = None) -> None:
        self.hosts = Hosts(count, disk_bytes=disk_bytes)
        self.count = count
        self._options = ["--num-cpus", str(cpus), "--store-memory", store]

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *exc: object) -> None:
        self.hosts.close()

    def up(self, host: int, join: int | None = None, *options: str) -> None:
        """Start the node of a host."""
        argv = [ZMESH, "up", "--host", self.hosts.address(host), "--name", "default", *self._options, *options]
        if join is not None:
            argv += ["--join", self.hosts.address(join)]
        result = self.hosts.run(host, argv, timeout=60)
        assert result.returncode == 0, result.stdout + result.stderr

    def start(self) -> None:
        """Start all nodes, with the first as the seed."""
        self.up(0)
        for host in range(1, self.count):
            self.up(host, 0)
        for host in range(self.count):
            self.await_members(host, self.count)

    def status(self, host: int) -> dict[str, Any]:
        """Return the output of `zmesh status --json` on a host."""
        result = self.hosts.run(host, [ZMESH, "status", "--json"], timeout=60)
        assert result.returncode == 0, result.stdout + result.stderr
        status: dict[str, Any] = json.loads(result.stdout)
        return status

    def living(self, host: int) -> list[str]:
        """Return the addresses of the members that a host considers alive."""
        members = self.status(host)["members"]
        return sorted(member["address"] for member in members if member["state"] in ("alive", "suspect"))

    def await_members(self, host: int, count: int, seconds: float = HANGS_S) -> None:
        """Wait until a host sees exactly `count` live members."""
        started = time.monotonic()
        while len(addresses := self.living(host)) != count:
            assert time.monotonic() < started + seconds, (host, addresses)
            time.sleep(0.05)

    def node_id(self, host: int) -> str:
        """Return the NodeID of a host's node."""
        node_id: str = self.status(host)["node"]
        return node_id

    def pid(self, host: int) -> int:
        """Return the pid of a host's node."""
        pid: int = self.status(host)["pid"]
        return pid

    @contextlib.contextmanager
    def program(self, host: int, code: str) -> "Iterator[subprocess.Popen[str]]":
        """Like `start_program`, and wait for it. After a failure it is killed, since waiting could hide the error."""
        with self.start_program(host, code) as process:
            try:
                yield process
            except BaseException:
                process.kill()
                raise

    def start_program(self, host: int, code: str) -> "subprocess.Popen[str]":
        """Start a program on a host, where it connects to the local node."""
        return self.hosts.popen(
            host, [sys.executable, "-c", PREAMBLE + code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def ask(self, host: int, code: str, seconds: float = 60.0) -> Any:
        """Run a program and return its last line of output, parsed as JSON."""
        with self.program(host, code) as process:
            try:
                out, err = process.communicate(timeout=seconds)
            except subprocess.TimeoutExpired:
                process.kill()
                out, err = process.communicate()
                raise AssertionError(f"not in {seconds} s: {out}\n{err[-3000:]}") from None
        assert process.returncode == 0, out + err[-3000:]
        return json.loads(out.splitlines()[-1])
