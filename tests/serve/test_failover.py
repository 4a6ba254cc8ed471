"""How the listener reassigns the connections of dead replicas, tested with stub replicas."""

import asyncio
import contextlib
import os
import pathlib
import socket
import subprocess
import sys

import pytest

from zmesh import _system
from zmesh.serve._server.failover import HELLO, KEEP, MOVE, FailoverManager
from zmesh.serve._server.journal import STATE, WAITING, RequestJournal


class Replica:
    """A stub with what the listener sees of a replica: a process, a journal, and a socket that receives connections."""

    def __init__(self, folder: pathlib.Path, name: str, stack: contextlib.ExitStack) -> None:
        self.path = str(folder / name)
        self.process = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
        self._stack = stack
        self.inbox = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.inbox.bind(self.path)
        self.inbox.setblocking(False)
        self.journal = RequestJournal(f"{self.path}.board")
        self.listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.listener.connect(str(folder / "door"))
        pidfd = _system.watch_process(self.process.pid)
        self.notify(HELLO, 0, pidfd, f"{self.path}\napp")
        os.close(pidfd)

    def notify(self, kind: bytes, slot: int, descriptor: int, text: str) -> None:
        socket.send_fds(self.listener, [kind, slot.to_bytes(4, "little"), text.encode()], [descriptor])

    def die(self) -> None:
        self.process.kill()
        self.process.communicate()

    async def next_connection(self) -> tuple[bytes, socket.socket]:
        """Wait for a connection, and return (the bytes read of its request, the connection)."""
        readable = asyncio.Event()
        asyncio.get_running_loop().add_reader(self.inbox.fileno(), readable.set)
        await readable.wait()
        asyncio.get_running_loop().remove_reader(self.inbox.fileno())
        data, (descriptor,), *_ = socket.recv_fds(self.inbox, 4096, 1)
        return data[1:], self._stack.enter_context(socket.socket(fileno=descriptor))


@pytest.mark.parametrize("dies", [True, False])
def test_a_connection_is_reassigned_if_its_receiver_dies_before_confirming_it(
    tmp_path: pathlib.Path, *, dies: bool
) -> None:
    """The connection leaves the first replica because that one either dies or transfers it."""

    async def scenario(stack: contextlib.ExitStack) -> None:
        listener = FailoverManager(str(tmp_path / "door"), lambda listening: None)
        first, second, third = replicas = [Replica(tmp_path, name, stack) for name in ("1", "2", "3")]
        with socket.create_server(("127.0.0.1", 0)) as listening:
            client = stack.enter_context(socket.create_connection(listening.getsockname()))
            connection, _ = listening.accept()
        slot = first.journal.allocate()
        first.journal.counters(slot)[STATE] = WAITING
        first.notify(KEEP, slot, connection.fileno(), first.path)
        connection.close()
        listener.set_replicas("app", [second.path, third.path])
        if dies:
            first.die()
        else:
            text = f"{first.path}\n{second.path}".encode()
            first.listener.send(b"".join([MOVE, slot.to_bytes(4, "little"), text, b"\0", b"GET /"]))
        head, _ = await second.next_connection()  # it receives the connection, but never confirms that
        assert head == (b"" if dies else b"GET /")
        second.die()
        head, received = await third.next_connection()
        received.send(b"answer")
        assert client.recv(100) == b"answer"
        third.notify(KEEP, third.journal.allocate(), received.fileno(), third.path)
        third.die()
        first.die()
        listener.close()
        assert [replica.process.returncode for replica in replicas] == [-9, -9, -9]

    with contextlib.ExitStack() as stack:
        asyncio.run(asyncio.wait_for(scenario(stack), 60))
