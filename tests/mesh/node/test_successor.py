"""A node that is started again has the socket paths of the former one, but none of its programs."""

import os
import signal
import subprocess
import sys

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.processes import gone
from tests.until import HANGS_S, until
from zmesh import lifecycle
from zmesh._runtime.session.session import get_current
from zmesh.exceptions import NodeDiedError


def test_a_program_of_the_former_node_cannot_use_the_store(tmp_path):
    """The node would never free its segments. A suspended program may resume there, unaware of the restart."""
    with nodes_in(tmp_path) as nodes, zmesh.init((node := nodes.start()).name):
        store = get_current().store
        os.kill(node.pid, signal.SIGKILL)
        until(lambda: gone(node.pid))
        lifecycle.start(node.name, {"num_cpus": 1})
        with pytest.raises(NodeDiedError):
            store._channel.open()


def test_connecting_to_a_node_that_has_just_removed_its_directory_fails_and_does_not_hang(tmp_path):
    program = """
import os, shutil, sys, zmesh
from zmesh._runtime.network.local_sockets import ClientSockets as Sockets
def listen(self, original=Sockets.listen):
    shutil.rmtree(os.path.dirname(self._path_of(self._me)))
    original(self)
Sockets.listen = listen
zmesh.init(sys.argv[1])
"""
    with nodes_in(tmp_path) as nodes:
        node = nodes.start()
        command = [sys.executable, "-c", program, node.name]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANGS_S, check=False)
        os.kill(node.pid, signal.SIGKILL)
    assert "NotRunningError: the node ended while this program connected" in done.stderr
