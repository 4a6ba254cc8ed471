"""Connections whose replica has died, and that no other replica takes."""

import asyncio
import contextlib
import socket

import pytest

from zmesh.serve._server import failover


@pytest.mark.parametrize("cause", ["timeout", "deletion", "close"])
@pytest.mark.parametrize(("head", "response"), [(b"GET /", b"HTTP/1.1 503"), (b"", b"")])
def test_an_orphaned_connection_is_closed_with_503_if_it_has_a_request(tmp_path, monkeypatch, cause, head, response):
    if cause == "timeout":
        monkeypatch.setattr(failover, "ORPHAN_TIMEOUT_S", 0)

    async def scenario():
        client, connection = socket.socketpair()
        client.setblocking(False)
        with client, connection, contextlib.ExitStack() as stack:
            manager = failover.FailoverManager(str(tmp_path / "door"), lambda listening: None)
            stack.callback(manager.close)
            manager._transfer(failover._Transfer("app", connection, head, failover.CONNECTION))
            manager.app_deleted("other")
            assert connection.fileno() >= 0
            if cause == "deletion":
                manager.app_deleted("app")
            elif cause == "close":
                stack.close()
            assert await asyncio.get_running_loop().sock_recv(client, 12) == response
            assert connection.fileno() == -1

    asyncio.run(asyncio.wait_for(scenario(), 60))
