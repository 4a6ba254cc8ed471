"""`zmesh up --hosts` and `zmesh down --hosts`, with a real sshd."""

import os
import pathlib
import subprocess
import tempfile
from collections.abc import Iterator

import pytest
from click.testing import CliRunner

import zmesh
from cli.node import down, up
from tests.hosts import recipes
from tests.hosts.sshd import SSHD, ZMESH, servers
from tests.until import until
from zmesh import hosts, lifecycle, pools
from zmesh._runtime.host.ssh import run_on_all
from zmesh._runtime.share import ability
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


def command(*arguments: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run([ZMESH, *arguments], capture_output=True, text=True, timeout=200, check=False)


@pytest.mark.slow
@pytest.mark.skipif(SSHD is None, reason="there is no sshd")
def test_up_command_forms_a_mesh_and_adds_missing_hosts_when_rerun(three: pathlib.Path) -> None:
    first = command("up", "--hosts", "a,nowhere.invalid,b", "--num-cpus", "1", "--store-memory", "100M")
    assert first.returncode == 1, "one host does not exist"
    assert "nowhere.invalid: ssh: Could not resolve hostname" in first.stderr
    assert "2 of 3 host(s) are up" in first.stdout, first.stdout + first.stderr
    assert first.stdout.count(f"It {ability.describe(ability.probe(str(three)))}.") == 2, first.stdout
    (three / "list").write_text("# the lab\na\nb  # second row\nc\n")
    second = command("up", "--hosts", str(three / "list"), "--num-cpus", "1", "--store-memory", "100M")
    assert second.returncode == 0, second.stdout + second.stderr
    assert second.stdout.count("is already running") == 2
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
def test_an_autoscaling_pool_starts_and_stops_nodes_over_ssh(three: pathlib.Path) -> None:
    del three
    assert command("up", "--num-cpus", "1", "--store-memory", "100M").returncode == 0
    applied = pools.apply(recipes.pool("lab") | {"hosts": ["a", "b"], "min": 1, "idle_s": 2})
    assert applied["max"] == 2
    until(lambda: [host["state"] for host in pools.list_pools()[0]["members"]] == ["up"])
    assert [host["host"] for host in pools.list_pools()[0]["members"]] == ["a"]
    assert command("pool", "set", "lab", "--min", "2").returncode == 0
    until(lambda: [host["state"] for host in pools.list_pools()[0]["members"]] == ["up", "up"])
    assert command("pool", "remove", "lab").returncode == 0
    until(lambda: sum(row["state"] != "left" for row in lifecycle.status("default")["members"]) == 1)
    until(lambda: "there are no pools" in command("pool", "list").stdout)  # after its stop commands have ended
    assert command("down").returncode == 0


@pytest.mark.slow
def test_down_now_does_not_warn_about_the_nodes_that_it_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(prefix="zt-") as folder:
        for variable in ("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME"):
            monkeypatch.setenv(variable, folder)
        try:
            assert command("up", "--name", "a", "--num-cpus", "0").returncode == 0
            assert command("up", "--name", "b", "--num-cpus", "0", "--join", "a").returncode == 0
            until(lambda: len(lifecycle.status("a")["members"]) == 2)
            assert command("down", "--now", "--node", "b").returncode == 0
            until(lambda: lifecycle.status("a")["members"][1]["state"] in ("left", "dead"))
            assert lifecycle.status("a")["members"][1]["state"] == "left"
        finally:
            last = command("down", "--all", "--now")
        assert (last.stdout, last.stderr) == ("node a is down\n", "")


def install(scripts, tmp_path, monkeypatch):
    """Put stand-ins for commands on the PATH."""
    for name, text in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))


def test_a_node_finds_the_commands_in_the_home_directory(tmp_path, monkeypatch):
    (tmp_path / ".local/bin").mkdir(parents=True)
    scripts = {
        "ssh": f'for last; do :; done; HOME={tmp_path} PATH={os.defpath} sh -c "$last"',
        ".local/bin/zmesh": "[ $1 != up ] || uv",
        ".local/bin/uv": "echo node default is up: address 192.0.2.1:27700.",
    }
    install(scripts, tmp_path, monkeypatch)
    assert hosts.start(["h"], [], lambda result: None)[0].address == "192.0.2.1:27700"


@pytest.mark.parametrize(
    ("text", "message"), [("a,a", "twice"), (",", "no host"), ("-oProxyCommand=x", "not a valid host")]
)
def test_an_invalid_host_list_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        hosts.parse(text)


STATUS = '{"members": [{"address": "192.0.2.1:27700"}]}'


@pytest.mark.parametrize(
    ("shell", "zmesh_says", "expected"),
    [
        ("echo Welcome; RUN", "", "node default is up"),
        ("printf '{motd'; echo warning >&2; RUN; echo bye", STATUS, "already running: address 192.0.2.1:27700"),
        ("RUN", "{activated}" + chr(10) + STATUS, "already running: address 192.0.2.1:27700"),
        ("echo Welcome", "", "its shell did not run the command"),
        ("echo 'Permission denied' >&2; exit 255", "", "Permission denied"),
        ("export FAIL=1; RUN; echo bye >&2; exit 1", "", "no key"),
    ],
)
def test_login_shell_output_is_ignored(tmp_path, monkeypatch, shell, zmesh_says, expected):
    scripts = {
        "ssh": "for last; do :; done; " + shell.replace("RUN", 'sh -c "$last"'),
        "zmesh": f"[ -z \"$FAIL\" ] || {{ echo no key >&2; exit 1; }}; case $1 in status) echo '{zmesh_says}';; "
        "up) echo node default is up: address 192.0.2.1:27700.;; down) echo node default is down;; esac",
    }
    install(scripts, tmp_path, monkeypatch)
    (result,) = hosts.start(["h"], [], lambda result: None)
    assert expected in result.text
    assert result.failed == ("node default" not in result.text)
    if not result.failed:
        assert hosts.stop(["h"], [], lambda result: None)[0].text == "node default is down"


@pytest.mark.parametrize(
    ("variable", "name"), [("192.0.2.1:27700", "default"), ("192.0.2.1", "default"), ("lab", "lab")]
)
def test_an_address_in_zmesh_node_is_not_passed_on_as_a_name(tmp_path, monkeypatch, variable, name):
    ssh = f'echo "$@" >> {tmp_path}/calls; for last; do :; done; sh -c "$last"'
    node = "[ $1 != up ] || echo node is up: address 192.0.2.1:27700."
    install({"ssh": ssh, "zmesh": node}, tmp_path, monkeypatch)
    monkeypatch.setenv("ZMESH_NODE", variable)
    started = CliRunner().invoke(up, ["--hosts", "h", "--host", "192.0.2.1"])
    assert "export ZMESH_NODE=192.0.2.1:27700\n" in started.output
    assert CliRunner().invoke(down, ["--hosts", "h"]).exit_code == 0
    calls = (tmp_path / "calls").read_text()
    assert f" up --host auto --host 192.0.2.1 --name {name}" in calls
    assert f" down --node {name}" in calls
    assert "several --hosts" in str(CliRunner().invoke(up, ["--hosts", "g,h", "--host", "192.0.2.1"]).exception)


@pytest.mark.parametrize("is_installed", [True, False])
def test_hosts_with_an_installed_environment_keep_their_options(tmp_path, monkeypatch, is_installed):
    def start(*arguments):
        (tmp_path / "calls").write_text("")
        result = CliRunner().invoke(up, ["--hosts", *arguments])
        assert result.exit_code == 0, result.output
        return (tmp_path / "calls").read_text(), result.stderr

    node = f'[ $1 != up ] || {{ echo "$@" >>{tmp_path}/calls; echo node default is up: address 192.0.2.1:27700.; }}'
    install({"ssh": f'for last; do :; done; HOME={tmp_path} sh -c "$last"', "zmesh": node}, tmp_path, monkeypatch)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("zmesh._install.rollout.install", lambda *arguments: {})
    start("g,h", "--num-cpus", "1", "--label", "a=b", *["--install"] * is_installed)
    calls, notes = start("g,h")
    assert calls.count("--num-cpus 1") == calls.count("a=b") == 2 * is_installed == 2 * ("as before" in notes)
    calls, _ = start("h", "--num-cpus", "2")
    assert ("--num-cpus 1" in calls, "--num-cpus 2" in calls, "a=b" in calls) == (False, True, is_installed)
    calls, notes = start("g,h")
    assert "--num-cpus" not in calls
    assert notes.count("without its earlier --num-cpus") == 2 * is_installed


def test_a_shared_virtual_environment_is_activated(tmp_path, monkeypatch):
    install({"ssh": 'for last; do :; done; PATH=/usr/bin:/bin sh -c "$last"'}, tmp_path, monkeypatch)
    (tmp_path / "venv/bin").mkdir(parents=True)
    for name in ("pyvenv.cfg", "bin/zmesh", "bin/sort"):
        (tmp_path / "venv" / name).touch(0o755)
    monkeypatch.setattr("sys.executable", f"{tmp_path}/venv/bin/python")
    (result,) = run_on_all(["h"], "command -v sort; echo $VIRTUAL_ENV", "", 60, "unused")
    assert result.output.split() == [f"{tmp_path}/venv/bin/sort", f"{tmp_path}/venv"]
