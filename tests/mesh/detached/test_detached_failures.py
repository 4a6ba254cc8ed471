"""Detached actors that are killed or fail to start: the name is released, and the cause is logged."""

import os
import pathlib
import signal

import pytest

import zmesh
from tests.mesh.actor_classes import Minimal
from tests.mesh.programs import Programs
from tests.until import until
from zmesh import lifecycle
from zmesh.exceptions import ActorNotFoundError


@pytest.mark.slow
def test_kill_releases_the_actor_name_immediately(node: lifecycle.RunningNode) -> None:
    """This holds even before the owner process, which is suspended here, has handled the kill."""
    zmesh.init(node.name)
    actor_class = zmesh.remote(Minimal).options(name="x", lifetime="detached", num_cpus=0)
    first = actor_class.remote()
    assert zmesh.get(first.call.remote(), timeout=60) == 7
    [owner] = [client["pid"] for client in zmesh.status()["clients"] if client["kind"] == "owner"]
    os.kill(owner, signal.SIGSTOP)
    try:
        zmesh.kill(first)
        with pytest.raises(ActorNotFoundError):
            zmesh.get_actor("x")
    finally:
        os.kill(owner, signal.SIGCONT)
    second = actor_class.remote()
    assert zmesh.get(second.call.remote(), timeout=60) == 7
    zmesh.kill(second)
    third = actor_class.options(get_if_exists=True).remote()
    assert zmesh.get(third.call.remote(), timeout=60) == 7


def test_an_error_in_the_actor_constructor_is_logged_after_the_driver_has_exited(
    node: lifecycle.RunningNode, programs: Programs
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
