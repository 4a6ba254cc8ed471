"""A long-running node accumulates nothing from its drivers, and rejoins the mesh after a restart."""

import os
import pathlib
import subprocess
import sys

import pytest

from tests.ports import free_ports
from tests.until import until
from zmesh import lifecycle

PROGRAM = """
import zmesh

@zmesh.remote
class Counter:
    def count(self):
        yield 1

zmesh.init("n0")
streams = [Counter.remote().count.remote() for _ in range(3)]
print([zmesh.get(ref) for stream in streams for ref in stream])
"""


def test_a_driver_exits_without_leftover_socket_files_or_generator_tracebacks(nodes):
    directory = pathlib.Path(os.environ["XDG_RUNTIME_DIR"], "zmesh", nodes.start().name)
    before = {path for path in directory.iterdir() if path.is_socket()}
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120)
    assert (done.stdout, done.stderr) == ("[1, 1, 1]\n", "")
    until(lambda: {path for path in directory.iterdir() if path.is_socket()} == before)


@pytest.mark.slow
def test_members_rediscover_a_seed_node_that_restarts_without_a_join_address(nodes):
    port = free_ports()
    first, _ = nodes.start(port=port), nodes.start()
    lifecycle.stop(first.name)
    nodes.await_members(nodes.start(port=port, join=[]), 2, seconds=15)  # a seed is otherwise tried after 24 to 36 s
