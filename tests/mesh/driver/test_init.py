"""`init`, `shutdown`, and the errors and tracebacks that a program sees."""

import asyncio
import os
import pathlib
import pdb
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zmesh
import zmesh.testing
from zmesh._runtime.connect.connect import parse_remote_address
from zmesh.exceptions import ConfigError, LocalProtocolError, NotRunningError, TaskError


@pytest.fixture
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@zmesh.remote
def fail(value: int) -> float:
    return 1 / value


@zmesh.remote
def init_in_task() -> str:
    with zmesh.init() as context:
        pass
    with pytest.raises(LocalProtocolError, match="num_cpus=1, but this is a task"):
        zmesh.init(num_cpus=1)
    return str(context["node"])


def test_a_second_init_with_the_same_settings_returns_the_context(mesh: None) -> None:
    """This lets a notebook rerun its first cell, and lets a library call `init` too."""
    node = zmesh.init("local", num_cpus=2)["node"]
    assert zmesh.init()["node"] == node
    with zmesh.init(num_cpus=2, logging_level="WARNING"):
        pass
    assert zmesh.is_initialized(), "a nested init does not shut down the session"
    assert zmesh.get(init_in_task.remote()) == node


def test_a_conflicting_init_reports_the_settings_and_the_first_call_site(mesh: None) -> None:
    with pytest.raises(LocalProtocolError) as caught:
        zmesh.init(num_cpus=4, labels={"a": "b"})
    text = str(caught.value)
    assert "init() was called with num_cpus=4, labels={'a': 'b'}, but zmesh is already running in this process" in text
    assert f"started at {__file__}:" in text
    assert "with address='local', num_cpus=2" in text
    assert zmesh.init(num_cpus=4, ignore_reinit_error=True)["private"]


def test_an_unknown_setting_is_rejected_by_a_second_init(mesh: None) -> None:
    """Settings are validated even if zmesh is already running."""
    with pytest.raises(ConfigError, match="no setting 'num_cpu'"):
        zmesh.init(num_cpu=2)
    assert zmesh.init(include_dashboard=False)["private"]


def test_calling_pdb_in_a_worker_suggests_using_breakpoint_instead(mesh: None) -> None:
    with pytest.raises(TaskError, match=r"use breakpoint\(\) and `zmesh debug`"):
        zmesh.get(zmesh.remote(lambda: pdb.set_trace()).remote())


def test_a_conflicting_init_reports_where_auto_init_happened() -> None:
    zmesh.put(1)
    try:
        with pytest.raises(
            LocalProtocolError, match=r"test_init\.py:\d+ with the default settings, by init\(\) or the first call"
        ):
            zmesh.init("local")
    finally:
        zmesh.shutdown()


def test_mesh_context_manager_reports_where_an_already_running_session_was_started() -> None:
    """A test that forgets its fixture makes a later, unrelated test fail."""
    zmesh.put(1)
    try:
        with pytest.raises(LocalProtocolError, match=r"started at .*test_init\.py:\d+"), zmesh.testing.mesh():
            pass
    finally:
        zmesh.shutdown()
    with (
        zmesh.testing.mesh(),
        pytest.raises(LocalProtocolError, match=r"started at .*test_init\.py:\d+"),
        zmesh.testing.mesh(),
    ):
        pass


def test_path_settings_accept_pathlib_objects(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with zmesh.init("local", spill_directory=pathlib.Path("cold")):
        assert (tmp_path / "cold").is_dir()
    with pytest.raises(ConfigError, match=f"no key for a mesh at {tmp_path}/mesh.json"):
        zmesh.init("127.0.0.1", key_file=pathlib.Path("mesh.json"))


async def _awaited() -> Any:
    return await fail.remote(0)


PACKAGE = os.path.join(os.path.dirname(zmesh.__file__), "")


@pytest.mark.parametrize(
    "call",
    [
        lambda: zmesh.get(fail.remote(0)),
        lambda: zmesh.get([fail.remote(0)]),
        lambda: zmesh.get(3),
        lambda: fail.remote(),
        lambda: zmesh.wait([3]),
        lambda: next(zmesh.as_completed([3])),
        lambda: zmesh.put(zmesh.put(1)),
        lambda: zmesh.init(num_cpus=5),
        lambda: zmesh.get_actor("nobody"),
        lambda: asyncio.run(_awaited()),
    ],
)
def test_a_traceback_has_no_frames_of_zmesh(mesh: None, call: Callable[[], Any]) -> None:
    """Such frames add nothing to the message, and pytest and IPython print the source of each."""
    with pytest.raises(zmesh.exceptions.MeshError) as caught:
        call()
    frames = traceback.extract_tb(caught.value.__traceback__)
    assert [frame.filename for frame in frames if frame.filename.startswith(PACKAGE)] == []


THREADS = """
import threading, time, zmesh

zmesh.init("local", num_cpus=4)

@zmesh.remote
def nap(seconds):
    time.sleep(seconds)

def wait():
    zmesh.get(nap.remote(60))

def read():
    for ref in zmesh.as_completed([nap.remote(60)]):
        pass

def call():
    while True:
        zmesh.get(nap.remote(0))

zmesh.get(nap.remote(0))
for run in (wait, read, call):
    threading.Thread(target=run, daemon=True).start()
zmesh.get(nap.remote(0))
"""


def test_daemon_threads_print_nothing_at_exit() -> None:
    done = subprocess.run([sys.executable, "-c", THREADS], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.2", ("10.0.0.2", 27700)),
        ("10.0.0.2:5000", ("10.0.0.2", 5000)),
        ("fe80::1", ("fe80::1", 27700)),
        ("[fe80::1]:5000", ("fe80::1", 5000)),
        ("ray://box", ("box", 27700)),
        ("box", None),
        ("10.0", None),
        (None, None),
    ],
)
def test_remote_address_may_omit_the_port_but_is_not_confused_with_a_node_name(
    text: str | None, address: tuple[str, int] | None
) -> None:
    assert parse_remote_address(text) == address


def test_confusing_a_node_name_with_an_address_gives_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NotRunningError, match="If 'gpu-box' is another host, use 'gpu-box:27700'"):
        zmesh.init("gpu-box")
    with pytest.raises(ConfigError, match=r"'10\.0\.0\.2' is an address, not a name for a node"):
        zmesh.lifecycle.start("10.0.0.2", {})


def test_a_node_reports_the_module_that_it_cannot_import(tmp_path: pathlib.Path) -> None:
    """A file next to the script shadows a module that only the node imports."""
    (tmp_path / "lz4.py").write_text("raise ImportError('this is no compression')")
    (tmp_path / "program.py").write_text("import zmesh; zmesh.init('local')")
    ended = subprocess.run([sys.executable, tmp_path / "program.py"], capture_output=True, text=True, timeout=60)
    assert f"{tmp_path}/lz4.py" in ended.stderr
    assert "ImportError: this is no compression" in ended.stderr


MEANWHILE = """
import sys, zmesh

class Finder:
    def find_spec(self, name, *_):
        if name.startswith("zmesh._runtime"): zmesh.is_initialized()

zmesh.is_initialized()
sys.meta_path.insert(0, Finder())
zmesh.put(1)
"""


def test_initialization_state_can_be_queried_while_zmesh_is_still_importing() -> None:
    subprocess.run([sys.executable, "-c", MEANWHILE], timeout=60, check=True)


WATCHED = """
import subprocess, sys, zmesh
look = [sys.executable, "-m", "zmesh_cli.main", "status"]
zmesh.init(num_cpus=1)
print(subprocess.run(look, capture_output=True, text=True).stdout.split()[:2])
if len(sys.argv) < 2:
    subprocess.run([sys.executable, __file__, "again"])
else:
    print(subprocess.run(look, capture_output=True, text=True).stderr)
"""


def test_status_finds_a_node_private_to_one_driver(tmp_path: pathlib.Path) -> None:
    """A single private node is the default. If there are several, `--node` must select one."""
    (tmp_path / "run").mkdir(mode=0o700)
    (tmp_path / "program.py").write_text(WATCHED)
    environment = os.environ | {"XDG_RUNTIME_DIR": str(tmp_path / "run")}
    done = subprocess.run(
        [sys.executable, tmp_path / "program.py"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "['node', 'default']" in done.stdout, done.stderr
    assert "2 programs run here, each with a node of its own: --node takes p-" in done.stdout, done.stderr


def test_mesh_context_manager_can_decorate_a_coroutine() -> None:
    @zmesh.testing.mesh(namespace="its own")
    async def case() -> str:
        ref = zmesh.put(1)
        assert await ref == 1
        return zmesh.get_runtime_context().namespace

    zmesh.shutdown()
    assert [asyncio.run(case()) for _ in range(2)] == ["its own"] * 2
    assert not zmesh.is_initialized()
