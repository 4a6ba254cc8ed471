"""`zmesh up --hosts` and `zmesh down --hosts`, with a real sshd."""

import os
import pathlib
import subprocess
import tempfile
from collections.abc import Iterator

import pytest

import zmesh
from tests.hosts import recipes
from tests.hosts.sshd import SSHD, ZMESH, servers
from tests.until import until
from zmesh import hosts, lifecycle, pools
from zmesh.exceptions import ConfigError


@pytest.fixture
def three(monkeypatch: pytest.MonkeyPatch) -> Iterator[pathlib.Path]:
    """Three hosts named a, b and c, and an `ssh` that reaches them."""
    with tempfile.TemporaryDirectory(prefix="zt-") as text:  # sockets need a short path
        folder = pathlib.Path(text)
        for name in ("run", "config"):
            (folder / name).mkdir(mode=0o700)
        monkeypatch.setenv("XDG_RUNTIME_DIR", f"{folder}/run")
        monkeypatch.setenv("XDG_CONFIG_HOME", f"{folder}/config")
        with servers(folder, ["a", "b", "c"]) as commands:
            monkeypatch.setenv("PATH", f"{commands}:{os.environ['PATH']}")
            yield folder


def command(*words: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run([ZMESH, *words], capture_output=True, text=True, timeout=200, check=False)


@pytest.mark.slow
@pytest.mark.skipif(SSHD is None, reason="there is no sshd")
def test_one_command_makes_hosts_a_mesh_and_adds_what_is_missing(three: pathlib.Path) -> None:
    first = command("up", "--hosts", "a,nowhere.invalid,b", "--num-cpus", "1", "--store-memory", "100M")
    assert first.returncode == 1, "one host is not there"
    assert "nowhere.invalid: ssh: Could not resolve hostname" in first.stderr
    assert "2 of 3 host(s) are up" in first.stdout, first.stdout + first.stderr
    (three / "list").write_text("# the lab\na\nb  # second row\nc\n")
    second = command("up", "--hosts", str(three / "list"), "--num-cpus", "1", "--store-memory", "100M")
    assert second.returncode == 0, second.stdout + second.stderr
    assert second.stdout.count("runs already") == 2
    address = second.stdout.split()[-1]
    living = [row for row in lifecycle.status(address)["members"] if row["state"] == "alive"]
    assert len(living) == 3
    with zmesh.init(address):
        assert zmesh.get(zmesh.remote(len).remote("abc")) == 3
    end = command("down", "--hosts", "a,b,c")
    assert end.returncode == 0, end.stderr
    assert end.stdout.count("node default is down") == 3
    again = command("down", "--hosts", "a")
    assert (again.returncode, again.stderr.count("a: no node named 'default'")) == (1, 1), again.stderr


@pytest.mark.slow
@pytest.mark.skipif(SSHD is None, reason="there is no sshd")
def test_a_pool_of_machines_that_are_reached_by_ssh(three: pathlib.Path) -> None:
    del three
    assert command("up", "--num-cpus", "1", "--store-memory", "100M").returncode == 0
    made = pools.apply(recipes.pool("lab") | {"hosts": ["a", "b"], "min": 1, "idle_s": 2})
    assert made["max"] == 2
    until(lambda: [host["state"] for host in pools.list_pools()[0]["members"]] == ["up"])
    assert [host["host"] for host in pools.list_pools()[0]["members"]] == ["a"]
    assert command("pool", "set", "lab", "--min", "2").returncode == 0
    until(lambda: [host["state"] for host in pools.list_pools()[0]["members"]] == ["up", "up"])
    assert command("pool", "remove", "lab").returncode == 0
    until(lambda: sum(row["state"] != "left" for row in lifecycle.status("default")["members"]) == 1)
    assert "there are no pools" in command("pool", "list").stdout
    assert command("down").returncode == 0


@pytest.mark.parametrize(("text", "said"), [("a,a", "twice"), (",", "no host"), ("-oProxyCommand=x", "is no host")])
def test_what_names_no_hosts_is_refused(text: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        hosts.parse(text)
