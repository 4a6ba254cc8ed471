"""`zmesh doctor` on healthy hosts and on broken ones."""

import errno
import importlib.metadata
import json
import os
import pathlib
import platform
import pwd
import resource
import subprocess
import sys
import tempfile

import pytest
from click.testing import CliRunner

from tests.until import until
from zmesh import lifecycle
from zmesh._runtime.host import capacity, gpus, rundir
from zmesh._runtime.network.keyring import Keyring, keyring_path
from zmesh._runtime.node import start
from zmesh._system import cgroups
from zmesh_cli import doctor
from zmesh_cli.main import main


@pytest.fixture(autouse=True)
def fresh_host(tmp_path, monkeypatch):
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:
        monkeypatch.setenv("XDG_RUNTIME_DIR", runtime)
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        for name in ("ZMESH_NODE", gpus.CUDA, gpus.HIP, gpus.ROCR):
            monkeypatch.delenv(name, raising=False)
        yield


def run(*options):
    """Return (exit code, {name: check}), after comparing the text with the JSON."""
    text, as_json = (CliRunner().invoke(main, ["doctor", *options, *format_flags]) for format_flags in ([], ["--json"]))
    report = json.loads(as_json.stdout[as_json.stdout.index("{") :])
    checks = {check["name"]: check for check in (*report["host"], *report["mesh"])}
    assert text.exit_code == as_json.exit_code == (not report["ok"])
    assert all(f"{check['status']:7}  {name}" in text.stdout for name, check in checks.items())
    assert all(check["advice"] in text.stdout for check in checks.values())
    return text.exit_code, checks


def checks_of(*options):
    _, checks = run(*options)
    return checks


def problems(checks):
    return [name for name, check in checks.items() if check["status"] == "problem"]


def test_doctor_on_a_fresh_host_reports_only_that_no_node_is_running():
    code, checks = run()
    assert (code, problems(checks)) == (1, ["node"])
    assert list(checks) == ["versions", "cpus", "memory", "open files", "gpus", "spilling", "sockets", "key", "node"]
    assert not os.path.exists(keyring_path())
    code, checks = run("--node", "absent")
    assert (code, checks["node"]["status"]) == (1, "problem")


def test_doctor_reports_a_key_file_that_other_users_can_read():
    Keyring.load_or_create(keyring_path())
    assert checks_of()["key"]["status"] == "ok"
    os.chmod(keyring_path(), 0o644)
    code, checks = run()
    assert (code, checks["key"]["advice"]) == (1, f"run chmod 600 {keyring_path()}")


def test_doctor_warns_about_low_system_limits_and_gives_advice(monkeypatch):
    monkeypatch.setattr(cgroups, "cpu_limit", lambda: 0.5)
    monkeypatch.setattr(cgroups, "memory_limits", lambda: {"/absent": 1 << 29})
    real = resource.getrlimit
    monkeypatch.setattr(resource, "getrlimit", lambda of: (1024, 1024) if of == resource.RLIMIT_NOFILE else real(of))
    monkeypatch.setattr(gpus, "installed", lambda: ["A100"])
    monkeypatch.setenv(gpus.CUDA, "-1")
    _, checks = run()
    assert problems(checks) == ["node"]
    for name, words in {"cpus": "quota of 0.5", "memory": "0.5 GiB of", "open files": "1,024", "gpus": "=-1"}.items():
        assert (checks[name]["status"], words in checks[name]["found"]) == ("warning", True), checks[name]
        assert checks[name]["advice"]


def test_doctor_reports_outdated_versions(monkeypatch):
    monkeypatch.setattr(platform, "release", lambda: "4.18.0-553.el8")
    monkeypatch.setattr(importlib.metadata, "requires", lambda name: ["msgpack>=99.1", 'click>=99; extra == "dev"'])
    code, checks = run()
    assert (code, checks["versions"]["status"]) == (1, "problem")
    assert checks["packages"]["advice"] == "pip install 'msgpack>=99.1'"


def test_doctor_reports_a_member_that_cannot_reach_another_member():
    a, b = ({"node": name, "name": name, "address": "h:1", "state": "alive", "link": "connected"} for name in "ab")
    check = doctor._check_member(a, {"members": [a, b | {"link": "no answer"}]}, [a, b])
    assert (check["status"], check["found"]) == ("problem", "a at h:1 sees b at h:1 as alive; link: no answer")
    assert "ports" in check["advice"]


@pytest.mark.slow
def test_doctor_reports_a_preemption_notice_command_that_cannot_run():
    lifecycle.start("default", {"num_cpus": 1, "store_bytes": 1 << 26, "leave_when": "no-such-curl | grep -q TRUE"})
    try:
        until(lambda: lifecycle.check_host()[-1]["name"] == "notice")
        code, checks = run()
    finally:
        lifecycle.stop("default")
    assert (code, checks["member"]["status"]) == (0, "ok")
    assert "no-such-curl: not found" in checks["notice"]["found"]


@pytest.mark.slow
def test_a_node_starts_without_the_home_environment_variable():
    environment = {name: value for name, value in os.environ.items() if name not in ("HOME", "XDG_CACHE_HOME")}
    program = "import zmesh; print(zmesh.get(zmesh.remote(len).remote('ab')))"
    assert subprocess.check_output([sys.executable, "-c", program], env=environment, timeout=60) == b"2\n"


def test_missing_home_directory_error_suggests_env_vars_to_set(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: {}[uid])
    assert capacity.spill_settings({}).directory.startswith("/var/tmp/")
    assert not pathlib.Path("~").exists()
    for home, refused in (("/", "/.config"), ("/nonexistent", "/nonexistent")):
        monkeypatch.setenv("HOME", home)
        assert "set HOME or XDG_CONFIG_HOME" in start._describe_os_error(
            OSError(errno.EACCES, "Permission denied", refused)
        )


def test_doctor_warns_about_members_with_another_minor_version_of_python(monkeypatch):
    common = {"name": "", "state": "alive", "link": "connected"}
    members = [common | {"node": node, "host": node, "address": f"{node}:1", "python": "3.11.2"} for node in "ab"]
    monkeypatch.setattr(lifecycle, "ask_all", lambda *_: [(member, {"members": members}) for member in members])
    monkeypatch.setattr(doctor.pools, "list_pools", lambda node: [])
    members[1]["python"] = "3.11.9"
    assert {check["status"] for check in doctor._check_mesh("default")} == {"ok"}
    members[1]["python"] = "3.13.0"
    warning = doctor._check_mesh("default")[-1]
    assert warning["status"] == "warning"
    assert warning["found"].endswith("3.11 at a; 3.13 at b")


def test_directories_that_a_node_cannot_use_are_reported(tmp_path, monkeypatch):
    long = tmp_path / ("x" * 100)
    long.mkdir(0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(long))
    monkeypatch.setenv("XDG_CONFIG_HOME", "/proc/none")
    checks = {check["name"]: check for check in lifecycle.check_host()}
    assert (checks["sockets"]["status"], checks["key"]["status"]) == ("problem", "warning")
    assert "shorter path" in checks["sockets"]["advice"]


@pytest.mark.slow
def test_doctor_finds_a_node_with_a_custom_name_and_checks_its_open_file_limit():
    lifecycle.start("other", {"num_cpus": 1, "store_bytes": 1 << 26})
    try:
        resource.prlimit(rundir.find("other")["pid"], resource.RLIMIT_NOFILE, (1024, 1024))
        assert "one that runs: other" in checks_of()["node"]["found"]
        assert "1,024 for the running node" in checks_of("--node", "other")["open files"]["found"]
    finally:
        lifecycle.stop("other")


def test_doctor_warns_about_a_failed_start_command_of_an_autoscaling_pool():
    host = {"id": "spot-1", "state": "ordered", "said": ""}
    assert not doctor._check_pool({"name": "spot", "why": "", "members": [host]})
    (check,) = doctor._check_pool({"name": "spot", "why": "", "members": [host | {"said": "quota exceeded\n"}]})
    assert (check["status"], check["found"]) == ("warning", "spot-1 (ordered): quota exceeded")


@pytest.mark.parametrize(("limit", "status"), [(1 << 30, "warning"), (1 << 16, "problem")])
def test_a_limit_on_file_sizes_is_reported(monkeypatch, limit, status):
    assert "file size" not in checks_of()
    real = resource.getrlimit
    monkeypatch.setattr(resource, "getrlimit", lambda of: (limit, limit) if of == resource.RLIMIT_FSIZE else real(of))
    check = checks_of()["file size"]
    assert check["status"] == status
    assert "ulimit -f" in check["advice"]
