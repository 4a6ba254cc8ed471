"""`zmesh up --hosts --install` and the page "Set up a lab", on hosts that share nothing."""

import contextlib
import json
import os
import re
import signal
from pathlib import Path

import pytest

from tests.hosts import recipes
from tests.hosts.lab import HOME, PASSWORD, UID, Lab
from tests.hosts.namespaces import why_not
from tests.hosts.sshd import SSHD
from tests.until import until
from tests.wheels import wheel

pytestmark = pytest.mark.slow
PAGE = "start/lab.md"
INSTALL = "zmesh up --hosts a,b --install"
REPORT = """
import importlib.metadata, json, os, shutil, socket, zmesh

@zmesh.remote
def report():
    packages = {package.name: package.version for package in importlib.metadata.distributions()}
    commands = [shutil.which(name) for name in ("uv", "zmesh")]
    names = {"tiny", "mine", "editable", "private", "twin"} & packages.keys()
    values = {name: __import__(name).VALUE for name in names}
    process = dict(uid=os.getuid(), mark=os.environ.get("MARK"))
    return socket.gethostname(), dict(packages=packages, commands=commands, values=values, **process)

zmesh.init("a:27700")
pin = zmesh.util.scheduling_strategies.NodeAffinitySchedulingStrategy
nodes = [node["NodeID"] for node in zmesh.nodes() if node["Alive"]]
refs = [report.options(scheduling_strategy=pin(node, soft=False)).remote() for node in nodes]
print(json.dumps(dict(zmesh.get(refs))))
"""


@pytest.fixture
def make_lab():
    pytest.importorskip("uv")
    if why := why_not() or (SSHD is None and "there is no sshd"):
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield lambda *arguments: Lab(stack, *arguments)


def with_zmesh(lab):
    """Install zmesh on the laptop, from a clone that is then deleted."""
    lab.run("python3 -m venv .venv; .venv/bin/pip install -q '.[lab]'; rm -r zmesh cli build setup.cfg pyproject.toml")
    return lab


def reports(lab):
    lab.path("laptop", f"{HOME}/report.py").write_text(REPORT)
    return json.loads(lab.run("python - <~/report.py").splitlines()[-1])


def node_of(lab, host):
    return json.loads(lab.path(host, f"/tmp/zmesh-{UID}/default/node.json").read_text())


def states_of_hosts(lab, address):
    status = json.loads(lab.run(f"zmesh status --json --node {address} 2>/dev/null || echo {{}}"))
    return [member["state"] for member in status.get("members", ())]


def environments(lab, host):
    return sorted(path.name for path in lab.path(host, f"{HOME}/.local/share/zmesh/{host}/default").glob("env-*"))


def add_wheel(lab, name, version, value, *, published, extra=""):
    """Install a wheel on the laptop by name. Unless it is published, no host can find it."""
    directory = lab.published(name) if published else lab.path("laptop", "/tmp/setup")
    wheel(directory, name, version, f"VALUE = {value}\n{extra}")
    lab.run(f"pip install -q --find-links /tmp/setup {name}=={version}")


def test_the_commands_of_the_page_work(make_lab):
    lab = make_lab(3)
    clone = lab.path("laptop", f"{HOME}/zmesh")
    (clone / "hello.py").write_text(recipes.block(PAGE, "python", "where"))
    (clone / "compress.py").write_text(recipes.block(PAGE, "python", "compress"))
    (clone / "scans").mkdir()
    (clone / "scans/a.tif").write_bytes(bytes(20 << 20))  # too large for a snapshot
    (clone / "zmesh.service").write_text(recipes.block(PAGE, "ini", "ExecStart"))
    for host in lab.names:
        lab.command(host, "systemctl", Path(__file__).with_name("systemctl.py").read_text())
        lab.command(host, "loginctl", "#!/bin/sh\n")
    address = ",".join(f"{lab.hosts.address(host)}:27700" for host in (1, 2, 3))
    page = re.sub(r"192\.168\.1\.7:27700\S*", address, (recipes.DOCS / PAGE).read_text())
    blocks = re.findall(r"^```console\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert len(blocks) == 8
    for block in blocks:
        script = "\n".join(re.findall(r"^\w*\$ (.*)", block, re.MULTILINE))
        script = script.replace("zmesh key import", "export XDG_CONFIG_HOME=/tmp/colleague; zmesh key import")
        output = lab.run(script.replace("python compress", f"ZMESH_NODE={address} python compress"))
        if "compress.py" in script:
            assert (clone / "scans/a.tif.gz").exists()
        for line in block.splitlines():
            assert re.match(r"\w*\$ |\.\.\.|a: ", line) or line in output.splitlines(), output
        if "--install" in script:
            assert output.endswith(f"\nexport ZMESH_NODE={address}\n")
        if "systemctl" in script:
            until(lambda: states_of_hosts(lab, address).count("alive") == 3)

    units = {host: lab.path(host, f"{HOME}/unit.pid").read_text() for host in lab.names}
    add_wheel(lab, "tiny", "1.0", 1, published=True)
    assert lab.run("zmesh up --hosts a,b,c --install").count("its node was restarted") == 3
    assert all(lab.path(host, f"{HOME}/unit.pid").read_text() != pid for host, pid in units.items())
    assert {host: report["values"] for host, report in reports(lab).items()} == {host: {"tiny": 1} for host in "abc"}

    # Only a node with a name fails, so the environment passes its check.
    broken = "import sys\nif '--foreground' in sys.argv: raise ImportError('broken')\n"
    lab.run(f'echo "{broken}" >>.venv/lib/*/site-packages/zmesh_cli/node.py')
    assert "The old one is running again" in lab.run("zmesh up --hosts b --install", status=1)
    assert sorted(reports(lab)) == lab.names


def test_hosts_get_the_packages_of_this_machine(make_lab):
    lab = with_zmesh(make_lab(2))
    lab.command("b", "uname", '#!/bin/sh\n[ "$1" = -sm ] && echo Linux other || exec /bin/uname "$@"\n')
    wheel(lab.published("zmesh"), "zmesh", "99.0")
    wheel(lab.published("mine"), "mine", "1.0", "VALUE = 'unrelated'\n")
    add_wheel(lab, "tiny", "1.0", 1, published=True)
    wheel(lab.published("tiny"), "tiny", "2.0")
    add_wheel(lab, "private", "1.0+cpu", 2, published=False)
    add_wheel(lab, "twin", "1.0", 6, published=False)
    wheel(lab.published("twin"), "twin", "1.0", "VALUE = 'unrelated'\n")
    for name in ("mine", "editable"):
        project = lab.path("laptop", f"{HOME}/{name}")
        project.mkdir()
        build_system = '[build-system]\nrequires = ["setuptools"]\nbuild-backend = "setuptools.build_meta"\n'
        description = f'[project]\nname = "{name}"\nversion = "1.0"\ndependencies = ["zmesh"]\n'
        (project / "pyproject.toml").write_text(build_system + description)
        (project / f"{name}.py").write_text("VALUE = 3\n")
    lab.run("pip install -q ~/mine -e ~/editable; rm -r ~/mine; echo 'VALUE = 4' >~/editable/editable.py")
    (site,) = lab.path("laptop", f"{HOME}/zmesh/.venv/lib").glob("*/site-packages")
    wheel(lab.published("known"), "known")
    wheel(lab.published("linux"), "linux")
    wheel(lab.published("native"), "native")
    for name, version, installer, tag in [
        ("known", "1.0", "conda", "py3-none-any"),
        ("unknown", "1.0", "conda", "py3-none-any"),
        ("native", "1.0+cpu", "pip", f"py3-none-linux_{os.uname().machine}"),
        ("bound", "1.0", "pip", f"py3-none-linux_{os.uname().machine}"),
    ]:
        info = site / f"{name}-{version}.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        (info / "WHEEL").write_text(f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
        (info / "INSTALLER").write_text(installer)
        (info / "RECORD").write_text(f"{info.name}/METADATA,,\n{info.name}/WHEEL,,\n")
    metadata = site / "private-1.0+cpu.dist-info/METADATA"
    metadata.write_text(metadata.read_text() + 'Requires-Dist: linux; sys_platform == "linux"\n')
    lab.index.paths.clear()

    output = lab.run(f"{INSTALL} --num-cpus 1")
    for line in [
        "a: sending uv",
        "b: downloading uv",
        "a: the same versions from the index, instead of from conda: known",
        "a: not installed, as no index has these packages of conda: unknown 1.0",
        "b: not installed, as they are not available for its platform: bound 1.0",
        "b: another build: native 1.0 instead of 1.0+cpu",
        "b: also installed, for its platform: linux 1.0",
    ]:
        assert line in output.splitlines(), output
    assert PASSWORD not in output + lab.path("laptop", "/tmp/ssh.log").read_text()
    assert not [path for path in lab.index.paths if re.match(r"/(zmesh|mine|editable)/", path)]
    ours = {row["name"]: row["version"] for row in json.loads(lab.run("pip list --format json"))}
    del ours["unknown"]
    found = reports(lab)
    assert found["a"]["packages"] == ours
    del ours["bound"]
    assert found["b"]["packages"] == ours | {"native": "1.0", "linux": "1.0"}
    for host, report in found.items():
        assert report["values"] == {"tiny": 1, "private": 2, "mine": 3, "editable": 4, "twin": 6}
        assert report["uid"] == UID
        commands = f"{HOME}/.local/share/zmesh/{host}/default/current/bin"
        assert report["commands"] == [f"{commands}/uv", f"{commands}/zmesh"]

    before = [node_of(lab, host)["node"] for host in "ab"]
    again = lab.run(f"{INSTALL} --num-cpus 2")
    assert "sending" not in again
    assert "a: its node keeps its options" in again
    assert "a: not installed, as no index has these packages of conda: unknown 1.0" in again
    assert [node_of(lab, host)["node"] for host in "ab"] == before
    other_key = lab.run("XDG_CONFIG_HOME=/tmp/other zmesh up --hosts a --install", status=1)
    assert "a: the installation failed" in other_key
    lab.run(f"echo 'VALUE = 5' >~/editable/editable.py; {INSTALL}")
    assert [report["values"]["editable"] for report in reports(lab).values()] == [5, 5]


def test_an_update_never_leaves_a_host_without_its_node(make_lab):
    lab = with_zmesh(make_lab(3))
    lab.run(f"pip uninstall -qy uv; cp {pytest.importorskip('uv').find_uv_bin()} /tmp/bin; {INSTALL}")
    lab.run("zmesh down --hosts a,b; zmesh up --hosts a --num-cpus 1 --label zone=a")
    lab.run("ssh b MARK=kept .local/share/zmesh/b/default/current/bin/zmesh up --host auto --join a --port 27750")

    def state():
        return [(node_of(lab, host)["node"], environments(lab, host)) for host in "ab"]

    before = state()
    add_wheel(lab, "tiny", "1.0", 1, published=True)
    lab.index.is_broken = True
    output = lab.run(INSTALL, status=1)
    assert "The installation failed on a, b." in output
    assert PASSWORD not in output
    assert state() == before
    lab.index.is_broken = False

    library = ".venv/lib/*/site-packages/zmesh/_runtime/worker/main.py"
    output = lab.run(f"cp {library} /tmp/saved; echo '1 / 0' >>{library}; {INSTALL}", status=1)
    assert "cannot run a task" in output
    assert state() == before
    lab.run(f"cp /tmp/saved {library}")

    output = lab.run("zmesh up --hosts a --install --host 192.0.2.1", status=1)
    assert "The old one is running again" in output
    assert environments(lab, "a") == before[0][1]
    assert [report["values"] for report in reports(lab).values()] == [{}, {}]

    # Ctrl-C comes while the first node is down.
    first = node_of(lab, "a")["node"]
    process = lab.popen(f"exec {INSTALL} --label rack=1", start_new_session=True)
    record = lab.path("a", f"/tmp/zmesh-{UID}/default/node.json")
    until(lambda: not record.exists(), 200)
    os.killpg(process.pid, signal.SIGINT)
    assert "Traceback" not in process.communicate(timeout=60)[0]
    until(lambda: record.exists() and environments(lab, "a") != before[0][1] and len(environments(lab, "a")) == 1)
    assert node_of(lab, "a")["node"] != first
    assert node_of(lab, "b")["node"] == before[1][0]

    # A host whose installation fails gets no node, and does not hold up the others.
    lab.command("c", "uv", '#!/bin/sh\necho "error: no download" >&2; exit 2\n')
    output = lab.run("zmesh up --hosts c,a,b --install", status=1)
    assert re.search(r"c: .* has no Python 3\.\d+, and uv could not download it.* no download", output), output
    assert output.count("its node was restarted") == 1
    settings = node_of(lab, "a")["settings"]
    assert (settings["num_cpus"], settings["labels"], node_of(lab, "b")["port"]) == (1, {"rack": "1"}, 27750)
    found = reports(lab)
    assert [(found[host]["values"], found[host]["mark"]) for host in "ab"] == [
        ({"tiny": 1}, None),
        ({"tiny": 1}, "kept"),
    ]
    assert found["a"]["commands"][0].endswith("/current/bin/uv")
    assert environments(lab, "a") == environments(lab, "b")

    # Whoever runs a node in the foreground must restart it. Until then, its environment stays.
    node = ".local/share/zmesh/b/default/current/bin/zmesh up --foreground --host auto --join a"
    lab.run("zmesh down --hosts b")
    supervisor = lab.popen(f"ssh b {node}")
    assert "is up" in supervisor.stdout.readline()
    running = node_of(lab, "b")["node"]
    output = lab.run("pip uninstall -qy tiny; zmesh up --hosts b --install", status=1)
    assert "b: the installation failed: its node runs with --foreground" in output
    assert (node_of(lab, "b")["node"], len(environments(lab, "b"))) == (running, 2)
