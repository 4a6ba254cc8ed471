"""How `--join NAME` and `--host auto` are resolved."""

import socket
from typing import Any

import pytest

from zmesh._runtime.host import addresses
from zmesh.exceptions import ConfigError

NAMES = {"seeds": ["10.1.0.1", "10.1.0.2", "10.1.0.3"], "other": ["10.1.0.9"], "me": ["127.0.1.1"]}
NAMES |= {"dual": ["::1", "127.0.0.1"], "six": ["fd00::9"]}


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(name: str, port: int, **_: Any) -> list[Any]:
        if name == "unknown":
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in NAMES.get(name, [name])]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.delenv("SSH_CONNECTION", raising=False)


@pytest.mark.parametrize(
    ("join", "expected"),
    [
        ("seeds", ["10.1.0.1", "10.1.0.3"]),
        ("other", ["other"]),
        ("unknown", ["unknown"]),
        ("me", []),
        ("127.0.0.1", ["127.0.0.1"]),
        ("localhost", ["localhost"]),
    ],
)
def test_a_seed_name_resolves_to_all_its_addresses_except_this_node(join: str, expected: list[str]) -> None:
    assert addresses.seeds([(join, 26990)], "10.1.0.2", 26990) == [(ip, 26990) for ip in expected]


@pytest.mark.parametrize(
    ("host", "join"), [("10.1.0.2", "10.1.0.2"), ("other", "10.1.0.9"), ("0.0.0.0", "127.0.0.1"), ("::1", "::1")]
)
def test_a_node_excludes_its_own_ip_address_and_port_from_its_seeds(host, join):
    assert addresses.seeds([(join, 26990)], host, 26990) == []
    assert addresses.seeds([(join, 26980)], host, 26990) == [(join, 26980)]


def test_node_whose_only_seed_is_itself_starts_a_new_mesh() -> None:
    settings = addresses.resolve({"host": "127.0.0.1", "port": 26990, "join": [["me", 26990]]})
    assert (settings["join"], settings["alone"]) == ([], True)
    assert not addresses.resolve({"host": "127.0.0.1", "port": 26990})["alone"]


def test_auto_host_option_resolves_to_the_address_that_other_members_can_reach(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as member:
        assert addresses.own([("127.0.0.1", member.getsockname()[1])]) == "127.0.0.1"
    routes = {"10.1.0.1": "", "10.1.0.2": "10.1.0.7", "198.51.100.1": "192.168.1.7"}
    monkeypatch.setattr(addresses, "_source", lambda host, port: routes.get(host, ""))
    assert addresses.own([("seeds", 26990)]) == "10.1.0.7"
    assert addresses.own([("me", 26990)]) == "192.168.1.7", "others do not reach it on loopback"
    monkeypatch.setenv("SSH_CONNECTION", "10.1.0.4 40000 10.1.0.8 22")
    assert addresses.own([]) == "192.168.1.7", "a variable from another host says nothing of this one"
    monkeypatch.setattr(addresses, "_is_here", lambda host: True)
    assert addresses.own([]) == "10.1.0.8"
    monkeypatch.delenv("SSH_CONNECTION")
    routes.clear()
    with pytest.raises(ConfigError, match="specify one"):
        addresses.own([])


def test_only_hosts_without_an_ipv4_address_need_ipv6():
    hosts = ("dual", "other", "10.1.0.1", "six", "::1", "unknown", "*")
    assert [host for host in hosts if addresses.needs_ipv6(host)] == ["six", "::1", "unknown", "*"]


def test_ipv6_node_advertises_the_ipv6_address_of_a_dual_stack_hostname():
    assert addresses.resolve({"host": "::1", "port": 26990, "advertise": "dual:7000"})["advertise"] == "[::1]:7000"
    assert addresses.resolve({"host": "::", "port": 26990, "advertise": "dual"})["advertise"] == "dual"
