"""Detached actors that were killed, or never came to be: names are free, and somebody can read why."""

import os
import pathlib
import signal

import pytest

import zmesh
from tests.mesh.detached.test_detached import Here, Programs, node, programs  # noqa: F401  # fixtures
from tests.mesh.cluster.test_hosts import nodes  # noqa: F401  # a fixture
from tests.until import until
from zmesh import lifecycle
from zmesh.exceptions import ActorNotFoundError


@pytest.mark.slow
def test_one_that_was_killed_is_not_found_and_its_name_can_be_taken(node: lifecycle.RunningNode) -> None:  # noqa: F811
    """Though its owner, which is stopped here, has not heard of it."""
    zmesh.init(node.name)
    made = zmesh.remote(Here).options(name="x", lifetime="detached", num_cpus=0)
    first = made.remote()
    assert zmesh.get(first.call.remote(), timeout=60) == 7
    [owner] = [client["pid"] for client in zmesh.status()["clients"] if client["kind"] == "owner"]
    os.kill(owner, signal.SIGSTOP)
    try:
        zmesh.kill(first)
        with pytest.raises(ActorNotFoundError):
            zmesh.get_actor("x")
    finally:
        os.kill(owner, signal.SIGCONT)
    second = made.remote()
    assert zmesh.get(second.call.remote(), timeout=60) == 7
    zmesh.kill(second)
    third = made.options(get_if_exists=True).remote()
    assert zmesh.get(third.call.remote(), timeout=60) == 7


def test_an_error_in_init_is_in_the_log_of_the_node_though_the_program_has_ended(
    node: lifecycle.RunningNode,  # noqa: F811
    programs: Programs,  # noqa: F811
) -> None:
    code = """
@zmesh.remote
class Broken:
    def __init__(self):
        raise KeyError("mine")

Broken.options(name="broken", lifetime="detached").remote()
"""
    programs.run(node, code)
    log = pathlib.Path(os.environ["XDG_RUNTIME_DIR"], "zmesh", node.name, "detached.log")
    until(lambda: log.exists() and "KeyError: 'mine'" in log.read_text())
    assert "Broken failed, and its result was never read" in log.read_text()
