"""Real nodes and programs of earlier releases, taken from the history, beside those of this one."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zmesh
from tests.releases.history import ROOT, extract_release
from tests.releases.host import CURRENT, SHARE_A_MESH, temporary_host
from tests.until import until

BOTH = re.compile(rf"(?s)(?=.*zmesh 0\.1\.0\.dev0)(?=.*zmesh {re.escape(zmesh.__version__)})")
PROGRAM = "import sys, zmesh; zmesh.init(*sys.argv[1:]); print(zmesh.get(zmesh.remote(abs).remote(-1)))"

pytestmark = pytest.mark.slow


@pytest.fixture
def host():
    with temporary_host() as host:
        yield host


@pytest.fixture(scope="module", params=["b710b078", "8ba8d941"])
def earlier(request, tmp_path_factory):
    return extract_release(request.param, tmp_path_factory.mktemp(request.param))


def is_refused(done):
    assert done.returncode != 0
    assert BOTH.match(done.stderr), done.stderr
    assert "firewall" not in done.stderr
    return True


def test_status_up_and_down_work_on_a_node_of_an_earlier_release(host, earlier):
    host.up(earlier, "default")
    pid = host.status("default")["pid"]
    assert "0.1.0.dev0 (this command" in host.zmesh(CURRENT, "status").stdout
    again = host.zmesh(CURRENT, "up", "--num-cpus", "1")
    assert again.returncode == 0
    assert "is already running" in again.stdout
    assert BOTH.match(again.stderr)
    assert is_refused(host.zmesh(CURRENT, "objects"))
    assert is_refused(host.python(CURRENT, "-c", PROGRAM))
    down = host.zmesh(CURRENT, "down")
    assert (down.returncode, down.stdout, down.stderr) == (0, "node default is down\n", "")
    host.up(CURRENT, "default")
    assert host.status("default")["pid"] != pid
    assert host.python(CURRENT, "-c", PROGRAM, "auto").stdout == "1\n"


def is_turned_away(done, earlier):
    """The first release has another handshake, so over the network neither side learns the other's version."""
    return done.returncode != 0 if "b710b078" in str(earlier) else is_refused(done)


def test_joining_a_mesh_of_an_earlier_release_names_both_versions(host, earlier):
    address = host.up(earlier, "old")
    assert is_turned_away(host.zmesh(CURRENT, "up", "--name", "new", "--join", address), earlier)
    assert is_turned_away(host.python(CURRENT, "-c", PROGRAM, address), earlier)
    assert len(host.status("old")["members"]) == 1


def test_nodes_and_programs_of_an_earlier_release_are_told_both_versions(host, earlier):
    address = host.up(CURRENT, "default")
    assert is_turned_away(host.zmesh(earlier, "up", "--name", "old", "--join", address), earlier)
    assert is_refused(host.python(earlier, "-c", PROGRAM))
    assert is_turned_away(host.python(earlier, "-c", PROGRAM, address), earlier)
    assert len(host.status("default")["members"]) == 1


WORK = """
import os, pathlib, sys, time, numpy, zmesh

@zmesh.remote(max_restarts=-1, max_task_retries=-1, num_cpus=0)
class Doubler:
    def double(self, number):
        return 2 * number

@zmesh.remote
def block(number):
    time.sleep(0.05)
    return numpy.full(20_000, number)

@zmesh.remote
def total(array):
    return int(array.sum()), zmesh.get_runtime_context().get_node_id()

zmesh.init(sys.argv[1])
doubler = Doubler.remote()
while not os.path.exists("stop"):
    refs = [total.remote(block.remote(doubler.double.remote(number))) for number in range(10)]
    results = zmesh.get(refs, timeout=50)
    assert [result for result, _ in results] == [40_000 * number for number in range(10)]
    for _, node in results:
        pathlib.Path(f"worked-{node}").touch()
print("right")
"""


@pytest.mark.parametrize("client", ["released", "current"])
@pytest.mark.parametrize(("commit", "version"), SHARE_A_MESH.items())
def test_a_mesh_is_upgraded_one_host_at_a_time_while_work_runs(host, commit, version, client, tmp_path):
    def wait_for_work_on(name):
        worked = Path(host.home, f"worked-{host.status(name)['node']}")
        until(lambda: worked.exists() or program.poll() is not None)
        assert program.poll() is None, program.communicate()[1]

    def versions(name):
        return sorted(one["version"] for one in host.status(name)["members"] if one["state"] == "alive")

    released = extract_release(commit, tmp_path)
    address = host.up(released, "a")
    host.up(released, "b", "--join", "a")
    assert versions("a") == [version, version]
    assert host.zmesh(released, "run", "--node", "a", "--", "echo", "before").stdout == "before\n"
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    environment = host.environment(released if client == "released" else CURRENT)
    with subprocess.Popen([sys.executable, "-c", WORK, address], cwd=host.home, env=environment, **pipes) as program:
        try:
            wait_for_work_on("b")
            for name, other, expected in ("a", "b", version), ("b", "a", zmesh.__version__):
                assert host.zmesh(released, "down", "--node", name).returncode == 0
                host.up(CURRENT, name, "--join", other)
                wait_for_work_on(name)
                assert versions(name) == sorted([expected, zmesh.__version__])
                for release, node in (CURRENT, other), (released, name):
                    assert host.python(release, "-c", PROGRAM, node).stdout == "1\n"
                    assert "echo before" in host.zmesh(release, "job", "list", "--node", node).stdout
            Path(host.home, "stop").touch()
            output, errors = program.communicate(timeout=120)
        finally:
            program.kill()
    assert output == "right\n", errors
    assert "unknown" not in errors


CHANGED_CLASS = """
import zmesh

class Model:
    rate = 1

zmesh.init("new")
model = zmesh.put(Model())
Model.rate = 2
for node in "old", "new":
    describe = zmesh.remote(resources={node: 1})(lambda *values: [type(value).__name__ for value in values])
    print(*zmesh.get(describe.remote(model, 1, [model]), timeout=60))
print(zmesh.get(zmesh.remote(resources={"new": 1})(lambda model: model.rate).remote(model), timeout=60))
"""


@pytest.mark.parametrize("commit", SHARE_A_MESH)
def test_a_call_with_class_updates_has_the_same_arguments_on_a_released_node(host, commit, tmp_path):
    host.up(extract_release(commit, tmp_path), "old", "--resources", '{"old": 1}')
    host.up(CURRENT, "new", "--join", "old", "--resources", '{"new": 1}')
    done = host.python(CURRENT, "-c", CHANGED_CLASS)
    assert done.stdout == "Model int list\n" * 2 + "2\n", done.stderr


REPEATED_ARGUMENT = """
import os, sys, time, numpy, zmesh

@zmesh.remote(max_retries=0)
def total(table, number):
    while not os.path.exists("joined"):
        time.sleep(0.05)
    time.sleep(0.2)
    return table.sum() + number

zmesh.init("a")
table = numpy.ones(50_000)
refs = [total.remote(table, number) for number in range(60)]
print("submitted", flush=True)
print(zmesh.get(refs) == [50_000 + number for number in range(60)])
"""


@pytest.mark.parametrize("commit", SHARE_A_MESH)
@pytest.mark.expects_warnings("connect.failing_host")
def test_calls_with_repeated_arguments_survive_a_released_node_that_joins(host, commit, tmp_path):
    released = extract_release(commit, tmp_path)
    host.up(CURRENT, "a")
    host.up(CURRENT, "b", "--join", "a")
    options = {"cwd": host.home, "env": host.environment(CURRENT), "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", REPEATED_ARGUMENT], **options) as program:
        try:
            assert program.stdout.readline() == "submitted\n"
            host.up(released, "old", "--join", "a")
            until(lambda: host.status("old")["workers"])
            Path(host.home, "joined").touch()
            assert program.communicate(timeout=120)[0] == "True\n"
        finally:
            program.kill()


STORED_INSTANCE = """
import sys, numpy, zmesh

class Model:
    table, offsets = numpy.ones(int(sys.argv[1])), numpy.zeros(1)
    def read(self):
        return rate + self.table[0] + self.offsets[0]

zmesh.init(sys.argv[2])
on = {node: zmesh.remote(resources={node: 1})(lambda function, *args: function(*args)) for node in ("old", "new")}
rate = 0
models = [zmesh.put(Model()), *(task.remote(Model) for task in on.values())]
for change in "rate = 1", "Model.offsets[0] = 10", "Model.offsets[0] = 20", "rate = 0":
    exec(change)
    results = zmesh.get([task.remote(lambda model: model.read(), one) for task in on.values() for one in models])
    assert results == [Model().read()] * 6, (change, results)
"""


def test_stored_instances_follow_the_script_in_a_mesh_with_0_3_0(host, tmp_path):
    released = extract_release("c5f72b68", tmp_path)
    host.up(released, "old", "--resources", '{"old": 1}')
    host.up(CURRENT, "new", "--join", "old", "--resources", '{"new": 1}')
    for release, node in (CURRENT, "new"), (released, "old"):
        for size in "1", "100000":
            done = host.python(release, "-c", STORED_INSTANCE, size, node)
            assert (done.returncode, done.stderr) == (0, ""), (node, size)


SENTINEL = """
import zmesh
zmesh.init("new")
MISSING = object()
for node in "old", "new":
    check = zmesh.remote(resources={node: 1})(lambda a, b: (type(a) is object, a is b, a is MISSING))
    print(*zmesh.get(check.remote(MISSING, MISSING), timeout=60))
"""


@pytest.mark.parametrize(("commit", "version"), SHARE_A_MESH.items())
def test_only_a_node_of_0_2_0_receives_a_copy_of_a_sentinel(host, commit, version, tmp_path):
    host.up(extract_release(commit, tmp_path), "old", "--resources", '{"old": 1}')
    host.up(CURRENT, "new", "--join", "old", "--resources", '{"new": 1}')
    done = host.python(CURRENT, "-c", SENTINEL)
    assert done.stdout == f"True True {version != '0.2.0'}\nTrue True True\n", done.stderr


DETACHED = """
import sys, zmesh
zmesh.init(sys.argv[1])
options = dict(name=sys.argv[2], lifetime="detached", max_restarts=1, get_if_exists=True)
print(zmesh.get(zmesh.remote(list).options(**options).remote(sys.argv[3:]).copy.remote(), timeout=60))
assert zmesh.util.placement_group([{"CPU": 0.01}], lifetime="detached").wait(60)
"""


@pytest.mark.parametrize("commit", SHARE_A_MESH)
@pytest.mark.expects_warnings("detached.cannot_move")
def test_detached_actors_work_and_move_in_a_mixed_mesh(host, commit, tmp_path):
    def run(release, *arguments):
        done = host.python(release, "-c", DETACHED, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    released = extract_release(commit, tmp_path)
    host.up(released, "old", "--num-cpus", "2")
    for name in "ab":
        host.up(CURRENT, name, "--join", "old", "--num-cpus", "2")
    for release, node in (CURRENT, "old"), (CURRENT, "a"), (released, "b"):
        assert run(release, node, f"of {node}", "first") == "['first']"
    assert host.zmesh(CURRENT, "down", "--node", "a").returncode == 0
    assert run(CURRENT, "old", "of a", "second") == run(released, "old", "of a", "second") == "['first']"


RL = """
import sys, zmesh
from zmesh import rl

zmesh.init("old")
options = {"num_learners": 1, "on_episode_step": lambda: None} if sys.argv[1:] else {}
rl.train("CartPole-v1", steps=64, train_batch_size=64, workers=3, **options)
"""


@pytest.mark.parametrize("commit", SHARE_A_MESH)
def test_rl_actors_avoid_the_hosts_that_cannot_run_them(host, commit, tmp_path):
    pytest.importorskip("gymnasium", reason="in the extra `rl`")
    host.up(extract_release(commit, tmp_path), "old", "--num-cpus", "3")
    done = host.python(CURRENT, "-c", RL)
    assert done.returncode == 0, done.stderr
    assert "upgrade more" in host.python(CURRENT, "-c", RL, "new features").stderr
    host.up(CURRENT, "new", "--join", "old")
    done = host.python(CURRENT, "-c", RL, "new features")
    assert done.returncode == 0, done.stderr


def test_jobs_can_be_submitted_from_a_machine_with_another_python(host, tmp_path):
    shutil.copytree(ROOT / "zmesh", tmp_path / "zmesh")
    shutil.copytree(ROOT / "cli", tmp_path / "zmesh_cli")
    with (tmp_path / "zmesh/_runtime/host/machine.py").open("a") as file:
        file.write("import platform\nplatform.python_version = lambda: '3.99.0'\npython_minor = lambda: '3.99'\n")
    address = host.up(tmp_path, "other")
    done = host.zmesh(CURRENT, "run", "--node", address, "--", "echo", "hello")
    assert (done.stdout, done.returncode) == ("hello\n", 0), done.stderr
    assert "echo hello" in host.zmesh(CURRENT, "job", "list", "--node", address).stdout
    listing = "import sys, zmesh; print(len(zmesh.job_submission.JobSubmissionClient(sys.argv[1]).list_jobs()))"
    assert host.python(CURRENT, "-c", listing, address).stdout == "1\n"
    assert "runs Python 3.99" in host.python(CURRENT, "-c", PROGRAM, address).stderr


def test_each_release_has_its_own_build_directory():
    """Otherwise `pip install .` in an updated clone would also install the modules that have been moved since."""
    assert f"build_base = build/{zmesh.__version__}\n" in (ROOT / "setup.cfg").read_text()


CAPTURED_POOL = """
import types, zmesh
from zmesh.util.multiprocessing import Pool

zmesh.init("new")
for kind in Pool, zmesh.Executor:
    with kind(1, options={"resources": {"old": 1}}) as pool:
        toolbox = types.SimpleNamespace(scale=2, map=pool.map)
        print(*toolbox.map(lambda number: toolbox.scale * number, [1, 2]))
        try:
            list(pool.map(lambda number: toolbox.map(abs, [number]), [1]))
        except RuntimeError as error:
            print("only in the process that created it" in str(error))
"""


@pytest.mark.parametrize("commit", SHARE_A_MESH)
def test_a_captured_pool_is_a_stub_on_a_released_node(host, commit, tmp_path):
    host.up(extract_release(commit, tmp_path), "old", "--resources", '{"old": 2}')
    host.up(CURRENT, "new", "--join", "old")
    done = host.python(CURRENT, "-c", CAPTURED_POOL)
    assert done.stdout == "2 4\nTrue\n" * 2, done.stderr
