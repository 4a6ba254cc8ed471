"""A node disconnects a process that sends a malformed message, and keeps serving the others."""

import os
import pathlib
import signal
from typing import Any

import msgpack
import pytest

import zmesh
from tests.mesh.programs import Programs
from tests.until import until
from zmesh import lifecycle
from zmesh._wire import messages as m

# Sends a raw frame, as any process of the same user could through the node's socket.
ROGUE = """
from zmesh._api.connection import _session as session
def send(frame):
    with session.reactor.lock:
        session.reactor.sockets.send(session.core.node, frame)
"""


def frame(kind: Any, *fields: object) -> bytes:
    packed: bytes = msgpack.packb([kind.CODE, *fields])
    return packed


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (frame(m.Hold, 1, [[b"short", 7]]), "Hold.holders is malformed"),
        (frame(m.Release, [b"x"]), "Release.objects is malformed"),
        (b"\xc1", "frame of 1 bytes is not a message"),
    ],
)
def test_a_driver_that_violates_the_protocol_is_disconnected_with_the_reason(
    node: lifecycle.RunningNode, programs: Programs, bad: bytes, why: str
) -> None:
    zmesh.init(node.name)
    counted = zmesh.put("held")
    code = f"""{ROGUE}
assert zmesh.get(zmesh.remote(abs).remote(-1)) == 1
send({bad!r})
try:
    while True:
        zmesh.get(zmesh.remote(abs).remote(-1), timeout=60)
except zmesh.exceptions.NodeDiedError as error:
    print(error)
"""
    assert why in programs.run(node, code)
    assert zmesh.get(zmesh.remote(len).remote([counted])) == 1
    assert [client["kind"] for client in zmesh.status()["clients"]].count("driver") == 1
    log = pathlib.Path(os.environ["XDG_RUNTIME_DIR"], "zmesh", node.name, "log")
    until(lambda: f"is dropped: {why}" in log.read_text())


def test_a_worker_that_breaks_the_protocol_is_killed_and_its_task_fails(node: lifecycle.RunningNode) -> None:
    zmesh.init(node.name)

    @zmesh.remote(max_retries=0)
    def rogue() -> None:
        from zmesh._api.functions import auto_init

        session = auto_init()
        with session.reactor.lock:
            session.reactor.sockets.send(session.core.node, frame(m.Fetch, ["x"]))
        signal.pause()

    with pytest.raises(zmesh.exceptions.WorkerDiedError):
        zmesh.get(rogue.remote(), timeout=60)
    assert zmesh.get(zmesh.remote(abs).remote(-1), timeout=60) == 1
