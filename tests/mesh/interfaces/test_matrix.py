"""Every way to submit work, in every everyday situation. Each cell passes, or NOT_APPLICABLE says why it is omitted.

The rows "the client sleeps" and "the client is offline" need a network, and are in tests/hosts/test_absent_clients.py.
"""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys

import pytest

from tests.mesh.interfaces import program
from tests.mesh.nodes import nodes_in
from tests.until import HANGS_S, until
from zmesh import lifecycle, pools

INTERFACES = [*program.PYTHON, *program.COMMANDS]
ONE_GANG = "a run has a fixed number of workers, which all start before it begins"
NO_PYTHON = "a command has no Python handler, exception or module; tests/cli covers Ctrl-C"
NOT_APPLICABLE = {
    ("backlog", "Train"): ONE_GANG,
    ("join", "Train"): ONE_GANG,
    **{(row, name): NO_PYTHON for row in ("Ctrl-C", "handler", "large", "notebook") for name in program.COMMANDS},
}
QUICK = {("backlog", "zmesh.map"), ("login", "Executor"), ("large", "Executor")}


def cells(row):
    return pytest.mark.parametrize(
        "interface",
        [
            pytest.param(name, marks=() if (row, name) in QUICK else pytest.mark.slow)
            for name in INTERFACES
            if (row, name) not in NOT_APPLICABLE
        ],
    )


@pytest.fixture
def nodes(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("m")) as nodes:
        yield nodes


@contextlib.contextmanager
def running(interface, situation, folder, **variables):
    """Run the program, attached to the first node."""
    command = [sys.executable, program.__file__, interface, situation]
    variables = os.environ | {"ZMESH_NODE": "n0"} | variables
    with subprocess.Popen(command, cwd=folder, env=variables, start_new_session=True) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def calls(folder, process=None):
    """Return the ancestor processes of each call. Fail early if the program has ended."""
    assert process is None or process.poll() is None
    return [set(map(int, path.name.split("-")[1:])) for path in folder.glob("call-*")]


def apply_pool(start, stop="true"):
    pools.apply({"name": "spare", "start": start, "stop": stop, "resources": {"CPU": 1}, "boot_s": 5}, "n0")


@cells("zero")
def test_pool_grows_from_zero_and_runs_all_calls(interface, nodes, tmp_path):
    nodes.start(num_cpus=0)
    apply_pool("{up} --num-cpus 1 --store-memory 100M", "zmesh down --node {id} || true")
    with running(interface, "few", tmp_path, ELASTIC="1") as process:
        assert process.wait(HANGS_S) == 0
        (pool,) = pools.list_pools("n0")
        (host,) = [lifecycle.status(member["id"])["pid"] for member in pool["members"]]
    assert calls(tmp_path)
    assert all(host in call for call in calls(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("interface", "start", "messages"),
    [
        ("zmesh map", "echo expired; false", ["its start command failed: expired"]),
        ("Executor", "echo expired; false", ["its start command failed: expired"]),
        ("Executor", "true", ["waiting for a host of pool spare", "did not join in time"]),
    ],
)
@pytest.mark.expects_warnings("pools.no_cpus")
def test_calls_run_without_cpus_if_the_pool_cannot_deliver(interface, start, messages, nodes, tmp_path, capfd):
    nodes.start(num_cpus=0)
    apply_pool(start)
    with running(interface, "few", tmp_path, ELASTIC="1") as process:
        assert process.wait(HANGS_S) == 0
    assert calls(tmp_path)
    errors = capfd.readouterr().err
    assert [errors.count(message) for message in messages] == [1] * len(messages)


@cells("backlog")
def test_pool_starts_a_host_for_a_long_backlog(interface, nodes, tmp_path):
    nodes.start()
    apply_pool(f"touch {tmp_path}/started")
    with running(interface, "many", tmp_path, ELASTIC="1") as process:
        until(lambda: calls(tmp_path, process) and (tmp_path / "started").exists())


@cells("join")
def test_host_that_joins_during_a_run_gets_calls(interface, nodes, tmp_path):
    nodes.start()
    with running(interface, "many", tmp_path) as process:
        until(lambda: calls(tmp_path, process))
        second = nodes.start()
        until(lambda: any(second.pid in call for call in calls(tmp_path, process)))


@cells("login")
def test_node_without_cpus_runs_no_calls(interface, nodes, tmp_path):
    login, other = nodes.start(num_cpus=0), nodes.start(num_cpus=2)
    nodes.await_members(login, 2)
    with running(interface, "few", tmp_path) as process:
        assert process.wait(HANGS_S) == 0
    assert calls(tmp_path)
    assert all(other.pid in call for call in calls(tmp_path))


def run_alone(interface, situation, nodes, folder):
    nodes.start(num_cpus=2)
    with running(interface, situation, folder) as process:
        assert process.wait(2 * HANGS_S) == 0


@cells("Ctrl-C")
@pytest.mark.expects_warnings("train.interrupted", "tune.interrupted")
@pytest.mark.expects_warnings("session.dropped_work")  # Ctrl-C leaves tasks running
def test_interface_works_after_ctrl_c(interface, nodes, tmp_path):
    run_alone(interface, "Ctrl-C", nodes, tmp_path)


@cells("handler")
@pytest.mark.expects_warnings("session.dropped_work")
def test_interface_works_after_a_signal_handler_has_raised(interface, nodes, tmp_path):
    run_alone(interface, "handler", nodes, tmp_path)


@cells("large")
def test_large_exception_keeps_its_class(interface, nodes, tmp_path):
    run_alone(interface, "large", nodes, tmp_path)


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    """Run each interface before and after modules are edited. Return {interface: what it computed afterwards}."""
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    folder = tmp_path_factory.mktemp("notebook")
    (folder / "model.py").write_text("def score(item): return 1")
    (folder / "hidden.py").write_text("VALUE = 10")
    definitions = pathlib.Path(program.__file__).read_text().partition("if __name__")[0]
    start = "%load_ext autoreload\n%autoreload 2\nimport model\nzmesh.init('local', num_cpus=2)\n"
    start += "def lazy(item):\n    import hidden\n    return hidden.VALUE"
    edit = "open('model.py', 'w').write('def score(item): return  2'); open('hidden.py', 'w').write('VALUE =  20')"
    runs = [
        f"print(*{{*PYTHON[{name!r}](model.score, range(4)), *PYTHON[{name!r}](lazy, range(4))}})"
        for name in program.PYTHON
    ]
    sources = [definitions, start, *runs, edit, *runs]
    book = nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, sources)))
    resources = {"metadata": {"path": str(folder)}}
    nbclient.NotebookClient(book, timeout=HANGS_S, kernel_name="python3", resources=resources).execute()
    last = book.cells[-len(runs) :]
    texts = ["".join(output.text for output in cell.outputs if output.get("name") == "stdout") for cell in last]
    return dict(zip(program.PYTHON, texts, strict=True))


@cells("notebook")
def test_modules_that_are_edited_in_a_notebook_are_reloaded(interface, notebook):
    assert set(notebook[interface].splitlines()[-1].split()) == {"2", "20"}
