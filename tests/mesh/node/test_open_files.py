"""A node with a low open-file limit degrades but survives. Each connection, worker and segment uses descriptors."""

import importlib
import os
import socket
import subprocess
from collections.abc import Callable, Iterator

import numpy
import pytest

import zmesh
from tests.mesh.nodes import ZMESH, Nodes
from tests.until import until
from zmesh import lifecycle, serve

pytestmark = pytest.mark.slow
LIMIT = 256


@pytest.fixture
def limited(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., str]]:
    """Return a function that starts a node with an open-file limit and returns the stderr of `zmesh up`."""
    monkeypatch.setenv("ZMESH_NODE", "limited")

    def start(*options: str, files: int = LIMIT) -> str:
        command = ["sh", "-c", f'ulimit -n {files}; exec "$@"', "sh", *ZMESH, "up", "--num-cpus", "2", *options]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stderr

    yield start
    zmesh.shutdown()
    lifecycle.stop("limited")


def test_a_node_low_on_file_descriptors_starts_no_more_workers_until_some_exit(limited: Callable[..., str]) -> None:
    assert "16,384" in limited()
    zmesh.init("limited")

    @zmesh.remote(num_cpus=0)
    class Idle:
        def ping(self) -> int:
            return os.getpid()

    actors = [Idle.remote() for _ in range(LIMIT // 3)]
    calls = [actor.ping.remote() for actor in actors]
    until(lambda: any("open files" in demand["waits_for"] for demand in zmesh.status()["demands"]))
    zmesh.wait(calls)
    done, waiting = zmesh.wait(calls, num_returns=len(calls), timeout=0.5)
    assert waiting
    for actor, call in zip(actors, calls, strict=True):
        if call in done:
            zmesh.kill(actor)
    zmesh.get(waiting[0], timeout=60)


def test_a_node_survives_many_unauthenticated_connections(limited: Callable[..., str]) -> None:
    limited(files=512)
    port = int(zmesh.lifecycle.status("limited")["members"][0]["address"].rpartition(":")[2])
    strangers: list[socket.socket] = []
    try:
        for index in range(1200):
            strangers.append(socket.socket())
            strangers[-1].setblocking(False)
            strangers[-1].connect_ex(("127.0.0.1", port + index % 3))
            if index % 400 == 399:
                assert lifecycle.status("limited")["members"][0]["state"] == "alive"
    finally:
        for stranger in strangers:
            stranger.close()


def test_a_node_holds_more_objects_than_it_has_descriptors(limited: Callable[..., str]) -> None:
    limited("--spill-max", "0")
    zmesh.init("limited")
    refs = [zmesh.put(numpy.full(1 << 14, index)) for index in range(2 * LIMIT)]
    assert [array[-1] for array in zmesh.get(refs)] == list(range(2 * LIMIT))
    assert zmesh.get(zmesh.remote(len).remote("lives")) == 5


def test_serve_reports_an_open_file_limit_too_low_to_start_its_processes(limited, monkeypatch):
    assert "only one worker" in limited(files=100)
    monkeypatch.setattr(importlib.import_module("zmesh.serve._deploy"), "_OPEN_FILES_TIMEOUT_S", 3.0)
    zmesh.init("limited")
    with pytest.raises(zmesh.exceptions.ConfigError, match="the limit is 100: raise `ulimit -n`"):
        serve.run(serve.deployment(lambda: 1, name="one").bind(), route_prefix=None)
