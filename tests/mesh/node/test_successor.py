"""A node that is started again has the socket paths of the former one, but none of its programs."""

import os
import signal

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.processes import gone
from tests.until import until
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
