"""`zmesh up --hosts --install` in a lab that runs the last release, over sshd."""

import json
import pty
import re
from pathlib import Path

import pytest

import zmesh
from tests.hosts import recipes
from tests.hosts.lab import HOME
from tests.hosts.test_install import environments, make_lab, node_of, reports, states_of_hosts  # noqa: F401
from tests.releases.history import LAST_RELEASE, LAST_VERSION
from tests.until import until

pytestmark = pytest.mark.slow
INSTALL = "zmesh up --hosts a,b,c --install"
IN_PROJECT = "export ZMESH_NODE=a:27700; mkdir -p ~/project; cd ~/project"
WORK = """
import time, zmesh
from zmesh import serve

keeper = zmesh.remote(list).options(name="keeper", lifetime="detached", num_cpus=0).remote()
zmesh.get(keeper.copy.remote())
serve.run(serve.deployment(name="Echo", ray_actor_options={"num_cpus": 0})(lambda request: "hi").bind(), name="shop")
print("ready", flush=True)
time.sleep(600)
"""
BREAKING_SSH = """#!/usr/bin/env python3
import subprocess, sys
request, host = sys.stdin.buffer.read(), sys.argv[sys.argv.index("--") + 1]
if host == "b" and b'"step": "start"' in request:
    sys.exit("Connection to b closed by remote host.")
sys.exit(subprocess.run(["/usr/bin/ssh", "-F", "/tmp/setup/ssh_config", *sys.argv[1:]], input=request).returncode)
"""


def old_lab(make_lab, extras="lab"):  # noqa: F811
    lab = make_lab(3, extras)
    lab.check_out(LAST_RELEASE)
    lab.run(f"python3 -m venv .venv; . .venv/bin/activate; pip install -q '.[{extras}]'; rm -r zmesh cli")
    lab.run(f"{INSTALL} --num-cpus 2 --label rack=1")
    return lab


def upgrade_laptop(lab):
    lab.git_pull()
    lab.run("pip install -q '.[lab]'; rm -r zmesh cli")


def versions(lab):
    return {node_of(lab, host)["version"] for host in lab.names}


def jobs(lab):
    return {job["name"]: job for job in json.loads(lab.run(f"{IN_PROJECT}; zmesh job list --json"))}


def test_jobs_their_files_and_the_key_survive(make_lab):  # noqa: F811
    lab = old_lab(make_lab, "lab,serve")
    key, before = lab.run("zmesh key export 2>/dev/null"), [node_of(lab, host)["node"] for host in "abc"]
    submit = f"{IN_PROJECT}; echo input >input.txt; zmesh job submit 2>/dev/null"
    done = lab.run(f"{submit} --name done -- 'cp input.txt out.txt; echo finished'").strip()
    lab.run(f"{IN_PROJECT}; zmesh job wait {done}")
    script = f"zmesh --version | grep -q {LAST_VERSION} && echo waiting && sleep 600; zmesh --version >resumed.txt"
    long = lab.run(f"{submit} --name long --restarts 1 -- '{script}'").strip()
    until(lambda: "waiting" in lab.run(f"{IN_PROJECT}; zmesh job logs {long}"))
    lab.path("laptop", f"{HOME}/project/work.py").write_text(WORK)
    program = lab.popen(f"{IN_PROJECT}; exec python work.py")
    assert "ready\n" in iter(program.stdout.readline, "")
    upgrade_laptop(lab)

    refusal = lab.run(f"{IN_PROJECT}; zmesh job list", status=2)
    assert re.search(rf"zmesh {zmesh.__version__} .* zmesh {LAST_VERSION}, .* --hosts HOSTS --install", refusal)
    output = lab.run(INSTALL, status=1)
    assert re.findall(r"^  (.*)", output, re.MULTILINE) == [
        "application shop",
        "detached actor keeper (list)",
        f"job {long}: {script}",
        "program python work.py",
    ]
    assert "repeat the command with --yes" in output
    assert "the membership of c, which is not among --hosts" in lab.run("zmesh up --hosts a,b --install", status=1)
    assert [node_of(lab, host)["node"] for host in "abc"] == before
    assert program.poll() is None
    program.kill(), program.communicate()

    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", 0) as keys, open(terminal, "rb") as stdin:
        keys.write(b"y\n")
        process = lab.popen(INSTALL, stdin=stdin)
        output = process.communicate(timeout=280)[0]
    assert (process.returncode, output.count("its node was restarted"), "Go on?" in output) == (0, 3, True), output
    assert versions(lab) == {zmesh.__version__}
    assert sorted(reports(lab)) == lab.names
    for host in lab.names:
        settings = node_of(lab, host)["settings"]
        assert (settings["num_cpus"], settings["labels"], len(environments(lab, host))) == (2, {"rack": "1"}, 1)
        assert lab.run(f"ssh {host} .local/share/zmesh/{host}/default/current/bin/zmesh key export 2>/dev/null") == key
    assert lab.run("zmesh key export 2>/dev/null") == key

    assert lab.run(f"{IN_PROJECT}; zmesh job logs {done}") == "finished\n"
    lab.run(f"{IN_PROJECT}; zmesh job fetch {done}; timeout 120 zmesh job wait {long}; zmesh job fetch {long}")
    assert {name: job["state"] for name, job in jobs(lab).items()} == {"done": "SUCCEEDED", "long": "SUCCEEDED"}
    assert lab.path("laptop", f"{HOME}/project/out.txt").read_text() == "input\n"
    assert zmesh.__version__ in lab.path("laptop", f"{HOME}/project/resumed.txt").read_text()
    assert "restarted" not in lab.run(INSTALL)


def test_a_failure_leaves_a_working_lab_and_the_command_can_be_repeated(make_lab):  # noqa: F811
    lab = old_lab(make_lab)
    upgrade_laptop(lab)
    before = [node_of(lab, host)["node"] for host in "abc"]

    lab.run("ssh c chmod 0 .local/share/zmesh")
    assert "the installation failed on c. No node was restarted" in lab.run(INSTALL, status=1)
    lab.run("ssh c chmod 700 .local/share/zmesh")
    assert [node_of(lab, host)["node"] for host in "abc"] == before

    assert lab.run(f"{INSTALL} --store-memory 1", status=1).count("The old one is running again") == 3
    assert versions(lab) == {LAST_VERSION}
    assert "members    3" in lab.run("ssh a .local/share/zmesh/a/default/current/bin/zmesh status")

    # The connection to b breaks after the nodes have stopped.
    ssh = lab.path("laptop", "/tmp/bin/ssh").read_text()
    lab.command("laptop", "ssh", BREAKING_SSH)
    output = lab.run(INSTALL, status=1)
    assert "out of the mesh until you repeat the command" in output, output
    assert sorted(reports(lab)) == ["a", "c"]
    lab.command("laptop", "ssh", ssh)
    assert lab.run(INSTALL).count("its node was restarted") == 1
    assert (sorted(reports(lab)), node_of(lab, "b")["settings"]["labels"]) == (lab.names, {"rack": "1"})
    assert not list(lab.path("b", f"{HOME}/.local/share/zmesh/b/default").glob("stopped*"))


def test_units_of_systemd_change_together_and_another_supervisor_is_named(make_lab):  # noqa: F811
    lab = old_lab(make_lab)
    lab.run("zmesh down --hosts a,b,c")
    for host in "ab":
        lab.command(host, "systemctl", Path(__file__).with_name("systemctl.py").read_text())
        unit = lab.path(host, f"{HOME}/.config/systemd/user/zmesh.service")
        unit.parent.mkdir(parents=True)
        unit.write_text(recipes.block("start/lab.md", "ini", "ExecStart"))
        lab.run(f"ssh {host} systemctl --user start zmesh")
    supervisor = lab.popen("ssh c .local/share/zmesh/c/default/current/bin/zmesh up --foreground --host auto --join a")
    assert "is up" in supervisor.stdout.readline()
    upgrade_laptop(lab)
    assert "the nodes of c run with --foreground. No node was restarted" in lab.run(INSTALL, status=1)
    assert versions(lab) == {LAST_VERSION}
    lab.run("zmesh down --hosts c")
    supervisor.communicate(timeout=60)
    lab.run("ssh c .local/share/zmesh/c/default/current/bin/zmesh up --host auto --join a")
    assert lab.run("zmesh up --hosts c,a,b --install").count("its node was restarted") == 3
    assert versions(lab) == {zmesh.__version__}
    assert states_of_hosts(lab, "a:27700") == ["alive"] * 3
    assert all(lab.run(f"ssh {host} systemctl --user is-active") == "active\n" for host in "ab")
