"""A driver's sockets: when they are drained, and how direct links cope without descriptors or keys."""

import pathlib
import shutil
from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from zmesh._core import effects as fx
from zmesh._core.links.direct_links import DirectLinks
from zmesh._core.links.reliable_link import Links
from zmesh._core.timers import Timers
from zmesh._runtime.network import local_sockets as sockets_module
from zmesh._runtime.network.direct_sockets import DirectSockets
from zmesh._runtime.network.keyring import Keyring
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._wire.ids import node_peer

HERE, THERE = b"driverAA", b"farnodeB"
ME = HERE + b"driver.."
NOWHERE = fx.DialNode(THERE, ("127.0.0.1", 9), b"token...")


class Driver:
    def __init__(self, directory: pathlib.Path, context: Any) -> None:
        (directory / "mesh").mkdir(mode=0o700)
        self.keyring = Keyring.create(str(directory / "mesh" / "keyring.json")).path
        self.sockets = ClientSockets(node_peer(HERE), lambda peer: str(directory / peer.hex()[-4:]))
        self.sockets.open(ME)
        effects: list[Any] = []
        self.core = DirectLinks(ME, effects, Links(effects, Timers()))
        self.direct = DirectSockets(self.core, self.sockets, self.keyring, lambda source, frame: None)
        self.context = context

    def do(self, effect: Any) -> None:
        self.direct.handlers[type(effect)](effect)

    def dialled(self) -> int:
        return len(self.sockets.descriptors()) - 1  # excluding the socket to the node


@pytest.fixture
def driver(request: pytest.FixtureRequest, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Driver]:
    context = zmq.Context()
    context.max_sockets = getattr(request, "param", 100)
    monkeypatch.setattr(sockets_module, "new_context", lambda **limits: context)
    driver = Driver(tmp_path, context)
    yield driver
    driver.sockets.close(0)
    assert context.closed


@pytest.mark.parametrize("driver", [1, 2, 3], indirect=True)
def test_driver_at_its_socket_limit_continues_without_a_direct_link(driver: Driver) -> None:
    """The link to the node takes one socket. A direct link takes three, and a partly opened one is closed."""
    driver.do(NOWHERE)
    driver.do(fx.Redial(THERE))
    assert driver.dialled() == 0


def test_closing_a_connection_closes_its_socket_and_its_monitor(driver: Driver) -> None:
    driver.do(NOWHERE)
    assert driver.dialled() == 2
    driver.do(fx.Redial(THERE))
    assert driver.dialled() == 2
    driver.do(fx.HangUp(THERE))
    driver.do(fx.Redial(THERE))
    assert driver.dialled() == 0


def test_direct_link_recovers_from_a_temporarily_missing_keyring(driver: Driver) -> None:
    driver.do(NOWHERE)
    shutil.move(driver.keyring, driver.keyring + ".away")
    driver.do(fx.Redial(THERE))
    assert driver.dialled() == 0
    shutil.move(driver.keyring + ".away", driver.keyring)
    driver.do(fx.Redial(THERE))
    assert driver.dialled() == 2


def test_descriptor_closed_after_a_poll_reported_it_is_skipped(driver: Driver) -> None:
    """A polling thread calls `ready` without the lock, so the link may have been closed by then."""
    victim = HERE + b"victim.."
    driver.sockets.connect(victim)
    fd = driver.sockets.descriptors()[-1]
    driver.sockets.disconnect(victim)
    driver.sockets.ready(fd)
    driver.sockets.take_seen(lambda peer, frame: None)
    assert not driver.sockets.touched


def test_socket_is_read_again_if_its_zmq_monitor_consumed_the_readiness_event(driver: Driver) -> None:
    """A monitor is drained after its socket and consumes that socket's edge, so the socket must be read again."""
    reads: list[str] = []

    def monitor() -> None:
        if reads == ["socket"]:
            driver.sockets.touch(1001)
        reads.append("monitor")

    driver.sockets.adopt(1001, lambda: reads.append("socket"))
    driver.sockets.adopt(1002, monitor)
    driver.sockets.drain(lambda peer, frame: None)
    assert reads == ["socket", "monitor", "socket"]
    assert not driver.sockets.touched
    driver.sockets.disown(1001)
    driver.sockets.disown(1002)
