"""Hosts whose packages differ from the program's: the warnings, `zmesh doctor`, and uv projects."""

import json
import os
import pathlib
import random
import re
import shutil
import sys

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.wheels import wheel

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

# The name of a distribution's metadata, the module that it provides, and the files that say so.
LAYOUTS = {
    "same": ("same-{}.dist-info", "same", {"RECORD": "same/__init__.py,,\nsame/sub/__init__.py,,\n"}),
    "other-name": ("Other_Name-{}.dist-info", "renamed", {"RECORD": "renamed.py,,\n_hook.py,,\n../../bin/x,,\n"}),
    "space-one": ("space.one-{}.dist-info", "space.one", {"RECORD": "space/one/__init__.py,,\n"}),
    "space-two": ("space_two-{}.dist-info", "space.two", {"RECORD": "space/two/__init__.py,,\n"}),
    "debian": ("debian-{}-py3.11.egg-info", "packaged", {"top_level.txt": "packaged\n"}),
    "editable": ("editable-{}.dist-info", "editable", {"RECORD": "_editable.pth,,\n"}),
}
METADATA = "Metadata-Version: 2.1\nName: same\nVersion: {}\n"
CALLS = {
    "task": "zmesh.get(on_host(load).remote(names))",
    "failure": "zmesh.wait([on_host(lambda: (load(names), 1 / 0)).remote()])",
    "nested": "zmesh.get(on_host(lambda: zmesh.get(on_host(load).remote(names))).remote())",
    "actor": "zmesh.get(on_host(Loader).remote().load.remote(names))",
    "generator": "zmesh.get(next(on_host(stream).remote(names)))",
}
PROGRAM = """
import importlib, sys, zmesh

def load(names):
    for name in names:
        importlib.import_module(name)

def stream(names):
    yield load(names)

class Loader:
    def load(self, names):
        load(names)

load({in_program})
zmesh.init(sys.argv[1], log_to_driver=False)
names = {in_tasks}
for host in "1", "2", "1":
    def on_host(code, host=host):
        return zmesh.remote(resources={{"host" + host: 0.1}})(code)
    {call}
"""


def private(cluster, host, name):
    """Return a directory that only this host has, as the test sees it and as the host does."""
    there = f"/tmp/{name}-{host}" + "/site-packages" * (name == "site")
    path = pathlib.Path(cluster.hosts.directory_of(host) + there)
    path.mkdir(parents=True, exist_ok=True)
    return path, there


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def install(cluster, host, versions):
    site, _ = private(cluster, host, "site")
    shutil.rmtree(site)
    site.mkdir()
    for name, version in versions.items():
        info, module, files = LAYOUTS[name]
        write(site / info.format(version), files)
        write(site, {f"{module.replace('.', '/')}/__init__.py": ""})


def start(cluster):
    for host in 1, 2:
        argv = [ZMESH, "up", "--host", cluster.hosts.address(host), "--num-cpus", "2", "--store-memory", "100M"]
        argv += ["--resources", json.dumps({f"host{host}": 1}), *(["--join", cluster.hosts.address(1)] * (host - 1))]
        done = cluster.hosts.run(host, argv, env={"PYTHONPATH": private(cluster, host, "site")[1]}, cwd="/")
        assert done.returncode == 0, done.stderr
    cluster.await_members(1, 2)
    return f"{cluster.hosts.address(1)}:27700"


@pytest.fixture(scope="module")
def lab():
    with Cluster(3) as cluster:
        yield cluster, start(cluster)


def on_laptop(cluster, *argv, **env):
    env = {"PYTHONPATH": private(cluster, 0, "site")[1]} | env
    done = cluster.hosts.run(0, argv, env=env, cwd=private(cluster, 0, "project")[1], timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def warned(stderr):
    lines = re.findall(r"host host-(\d) has (.*), so tasks there", stderr)
    return sorted((int(host), *one) for host, text in lines for one in re.findall(r"([\w-]+) (\S+) \(", text))


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "10"))))
@pytest.mark.expects_warnings("connect.package_versions")
def test_each_imported_distribution_that_differs_is_named_once_for_each_host(lab, seed):
    cluster, address = lab
    rng = random.Random(seed)
    versions = [{name: rng.choice(["1.0", "1.0", "1.0+cpu", "2.1rc1"]) for name in LAYOUTS} for _ in range(3)]
    absent = rng.choice(list(LAYOUTS))
    del versions[0][absent]
    for host in range(3):
        install(cluster, host, versions[host])
    in_program, in_tasks = rng.sample(list(versions[0]), 1), rng.sample(list(LAYOUTS), 3)
    modules = {"in_program": [LAYOUTS[n][1] for n in in_program], "in_tasks": [LAYOUTS[n][1] for n in in_tasks]}
    code = PROGRAM.format(**modules, call=list(CALLS.values())[seed % len(CALLS)])
    expected = [
        (host, name, versions[host][name])
        for host in (1, 2)
        for name in in_tasks
        if versions[host][name][0] != versions[name == absent][name][0]
    ]
    assert warned(on_laptop(cluster, sys.executable, "-c", code, address).stderr) == sorted(expected)


@pytest.mark.expects_warnings("connect.package_versions")
def test_a_module_that_the_program_sends_is_not_compared(lab):
    cluster, address = lab
    for host, version in enumerate(["1.0", "2.0", "2.0"]):
        install(cluster, host, {"same": version, "debian": version})
    code = PROGRAM.format(in_program=[], in_tasks=["same", "packaged"], call=CALLS["task"])
    code = code.replace("log_to_driver=False", "runtime_env={'py_modules': [__import__('same')]}")
    stderr = on_laptop(cluster, sys.executable, "-c", code, address).stderr
    assert warned(stderr) == [(1, "debian", "2.0"), (2, "debian", "2.0")]
    assert "(the program has 1.0)" in stderr
    assert "pip install debian==1.0" in stderr


def test_a_version_that_the_program_has_requested_is_not_reported(lab):
    cluster, address = lab
    for host, version in enumerate(["1.0", "2.0", "2.0"]):
        install(cluster, host, {"same": version})
        write(private(cluster, host, "site")[0], {f"same-{version}.dist-info/METADATA": METADATA.format(version)})
    code = PROGRAM.format(in_program=["same"], in_tasks=["same"], call=CALLS["task"])
    code = code.replace("log_to_driver=False", "runtime_env={'pip': ['same==2.0']}")
    assert not warned(on_laptop(cluster, sys.executable, "-c", code, address).stderr)


def test_doctor_lists_all_differences(lab):
    cluster, address = lab
    install(cluster, 0, {"same": "1.0", "debian": "1.0", "editable": "3"})
    install(cluster, 1, {"same": "1.0", "debian": "1.0", "other-name": "1.0"})
    install(cluster, 2, {"same": "1.0+cpu", "debian": "1.0", "other-name": "2.0"})
    checks = json.loads(on_laptop(cluster, ZMESH, "doctor", "--json", "--node", address).stdout)["mesh"]
    differing, missing = (check["found"] for check in checks if check["name"] == "packages")
    assert differing.splitlines() == [
        "other-name 1.0 (host-1); 2.0 (host-2)",
        "same 1.0 (this command, host-1); 1.0+cpu (host-2)",
    ]
    assert missing.splitlines() == [
        "not installed for host-1, host-2: editable",
        "not installed for this command: other-name",
    ]


PYPROJECT = """
[project]
name = "{name}"
version = "0.5"
requires-python = ">=3.11"
dependencies = {dependencies}
optional-dependencies = {{ wanted = ["optional"], unwanted = ["unused"] }}
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""
UV_PROGRAM = """
import importlib.metadata, importlib.util, json, subprocess, sys, zmesh
import nextdoor, study

zmesh.init(sys.argv[1], runtime_env={"uv": "uv.lock"})

def look():
    import optional, same
    child = subprocess.check_output([sys.executable, "-E", "-c", "import same, zmesh; print(same.VALUE)"], text=True)
    version, has_unused = importlib.metadata.version("study"), bool(importlib.util.find_spec("unused"))
    return [same.VALUE, int(child), study.VALUE, nextdoor.VALUE, optional.VALUE, version, has_unused]

on_hosts = [zmesh.remote(resources={name: 0.1})(look) for name in ("host1", "host2")]
inner = zmesh.remote(runtime_env={"uv": "uv.lock"})(look)
nested = zmesh.remote(lambda: zmesh.get(inner.options(max_retries=1).remote()))
print(json.dumps(zmesh.get([function.remote() for function in (*on_hosts, nested)])))
"""


def test_a_uv_project_runs_with_its_lock_file_which_alone_decides_on_a_new_environment(lab):
    cluster, address = lab
    uv = shutil.which("uv", path=os.path.dirname(sys.executable))
    index = pathlib.Path(cluster.hosts.config_home, "wheels")  # all hosts see this directory
    index.mkdir()
    for version in 1, 2:
        wheel(index, "same", f"{version}.0", f"VALUE = {version}")
    for name in "optional", "unused":
        wheel(index, name)
    install(cluster, 0, {})
    for host in 1, 2:
        install(cluster, host, {"same": "9.0"})
    (project, _), (neighbour, neighbour_path) = private(cluster, 0, "project"), private(cluster, 0, "neighbour")
    (fake, fake_path) = private(cluster, 0, "zmesh")  # stands for a clone that only the laptop has
    for root, name in (neighbour, "neighbour"), (fake, "zmesh"):
        write(root, {"pyproject.toml": PYPROJECT.format(name=name, dependencies=[])})
    with (neighbour / "pyproject.toml").open("a") as file:
        file.write("[tool.uv.build-backend]\nmodule-name = 'nextdoor'\n")
    write(neighbour, {"src/nextdoor/__init__.py": "VALUE = 'next door'"})
    settings = f"[tool.uv]\nno-index = true\nfind-links = ['{index}']\n[tool.uv.sources]\n"
    settings += f"neighbour = {{ path = '{neighbour_path}', editable = true }}\nzmesh = {{ path = '{fake_path}' }}\n"

    def run(version, value, comment=""):
        dependencies = [f"same=={version}.0", "neighbour", "zmesh"]
        pyproject = PYPROJECT.format(name="study", dependencies=dependencies) + settings + comment
        write(project, {"pyproject.toml": pyproject, "src/study/__init__.py": "from .value import VALUE"})
        write(project, {"src/study/value.py": f"VALUE = {value!r}", ".gitignore": "value.py" * (version - 1)})
        write(project, {"main.py": UV_PROGRAM})
        on_laptop(cluster, uv, "sync", "-p", sys.executable, "--extra=wanted", "--no-install-package=zmesh")
        (site,) = project.glob(".venv/lib/*/site-packages")
        (site / "zz.pth").write_text(f"import site; site.addsitedir({os.path.dirname(pytest.__path__[0])!r})")
        done = on_laptop(cluster, uv, "run", "--no-sync", "main.py", address)
        assert json.loads(done.stdout) == [[version, version, value, "next door", 7, "0.5", False]] * 3
        assert not warned(done.stderr)
        homes = [pathlib.Path(cluster.hosts.home(host)) for host in (1, 2)]
        return [len(list(home.glob(".cache/zmesh/venv-*/lib/*/*/optional.py"))) for home in homes]

    assert run(1, "first") == [1, 1]
    assert run(1, "edited", "# a setting of another tool") == [1, 1]
    assert run(2, "edited") == [2, 2]


@pytest.mark.parametrize("sent", ["", "'working_dir': '.'"])
def test_fetching_the_programs_files_does_not_import_the_nodes_numpy(lab, sent):
    cluster, address = lab
    numpy = wheel(pathlib.Path(cluster.hosts.config_home), "numpy", "0.1", "VALUE = 'requested'")
    write(private(cluster, 0, "project")[0], {"large.txt": os.urandom(200_000).hex()})
    code = f"import sys, zmesh\nzmesh.init(sys.argv[1], runtime_env={{'pip': [{numpy!r}], {sent}}})\n"
    code += "print(zmesh.get(zmesh.remote(lambda: __import__('numpy').VALUE).remote()))"
    assert on_laptop(cluster, sys.executable, "-c", code, address).stdout == "requested\n"
