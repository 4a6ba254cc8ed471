"""A node's resources and ports, and its diagnosis of unreachable hosts."""

import socket

import pytest

from zmesh._runtime.host import machine
from zmesh._runtime.host.capacity import total_resources


def test_an_accelerator_type_can_be_given_as_a_resource() -> None:
    total = total_resources({"num_cpus": 1, "num_gpus": 0, "resources": {"accelerator_type:TPU-V4": 1}})
    assert total["accelerator_type:TPU-V4"] == 10_000


def test_a_node_finds_a_free_port_even_if_other_sockets_hold_all_advisory_port_locks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Any user of the host may bind an abstract name."""
    monkeypatch.setattr(machine, "PORTS", range(26100, 26130, 10))
    held = [socket.socket(socket.AF_UNIX) for _ in machine.PORTS]
    for claim, port in zip(held, machine.PORTS, strict=True):
        claim.bind(f"\0zmesh-port-{port}")
    with socket.socket() as busy:
        busy.bind(("127.0.0.1", 26101))
        assert machine.listen_address({}) == ("127.0.0.1", 26110)
    for claim in held:
        claim.close()


def test_a_filtered_port_is_distinguished_from_a_closed_one() -> None:
    with socket.socket() as server, socket.socket() as first, socket.socket() as second:
        server.bind(("127.0.0.1", 0))
        address = server.getsockname()
        assert machine.why_unreachable(*address) == "the host responds, but nothing is listening on this port"
        server.listen(0)
        assert machine.why_unreachable(*address) == ""
        server.accept()[0].close()
        for client in (first, second):  # fill the accept queue, so that the kernel drops further connections
            client.setblocking(False)
            client.connect_ex(address)
        assert "a firewall drops the packets" in machine.why_unreachable(*address, timeout_s=0.1)
    assert "the host name 'no-such-host.invalid' is unknown" in machine.why_unreachable("no-such-host.invalid", 1)
