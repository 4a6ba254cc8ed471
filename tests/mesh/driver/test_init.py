"""The first and the last thing a program does with zmesh, and how an error looks that it gets in between."""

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
from zmesh._runtime.connect.connect import far_address
from zmesh.exceptions import ConfigError, LocalProtocolError, NotRunningError, TaskError


@pytest.fixture
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@zmesh.remote
def fail(value: int) -> float:
    return 1 / value


@zmesh.remote
def begin_again() -> str:
    with zmesh.init() as context:
        pass
    with pytest.raises(LocalProtocolError, match="num_cpus=1, but this is a task"):
        zmesh.init(num_cpus=1)
    return str(context["node"])


def test_a_second_init_with_the_same_settings_returns_the_context(mesh: None) -> None:
    """So that the first cell of a notebook can run again, and a library may call it, too."""
    node = zmesh.init("local", num_cpus=2)["node"]
    assert zmesh.init()["node"] == node
    with zmesh.init(num_cpus=2, logging_level="WARNING"):
        pass
    assert zmesh.is_initialized(), "who found it running does not end it"
    assert zmesh.get(begin_again.remote()) == node


def test_a_second_init_with_other_settings_says_what_differs_and_who_was_first(mesh: None) -> None:
    with pytest.raises(LocalProtocolError) as told:
        zmesh.init(num_cpus=4, labels={"a": "b"})
    text = str(told.value)
    assert "init() was called with num_cpus=4, labels={'a': 'b'}, but zmesh is already running in this process" in text
    assert f"started at {__file__}:" in text
    assert "with address='local', num_cpus=2" in text
    assert zmesh.init(num_cpus=4, ignore_reinit_error=True)["private"]


def test_a_setting_that_does_not_exist_is_refused_by_any_init(mesh: None) -> None:
    """Also by one that finds zmesh running, and asks for nothing else."""
    with pytest.raises(ConfigError, match="no setting 'num_cpu'"):
        zmesh.init(num_cpu=2)
    assert zmesh.init(include_dashboard=False)["private"]


def test_a_debugger_that_reads_the_terminal_says_in_a_worker_which_one_works(mesh: None) -> None:
    with pytest.raises(TaskError, match=r"use breakpoint\(\) and `zmesh debug`"):
        zmesh.get(zmesh.remote(lambda: pdb.set_trace()).remote())


def test_a_first_call_without_init_is_said_to_have_started_zmesh() -> None:
    zmesh.put(1)
    try:
        with pytest.raises(
            LocalProtocolError, match=r"test_init\.py:\d+ with the default settings, by init\(\) or the first call"
        ):
            zmesh.init("local")
    finally:
        zmesh.shutdown()


def test_a_mesh_for_a_test_says_where_the_one_was_started_that_is_in_its_way() -> None:
    """A test that forgot its fixture breaks another, which is innocent."""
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


def test_paths_may_be_path_objects(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    """They say nothing that the text does not, and pytest and IPython print the source of each."""
    with pytest.raises(zmesh.exceptions.MeshError) as told:
        call()
    frames = traceback.extract_tb(told.value.__traceback__)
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


def test_threads_that_a_program_leaves_behind_say_nothing() -> None:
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
def test_an_address_needs_no_port_and_a_name_is_none(text: str | None, address: tuple[str, int] | None) -> None:
    assert far_address(text) == address


def test_who_names_a_host_is_told_how_to_say_that(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NotRunningError, match="If 'gpu-box' is another host, use 'gpu-box:27700'"):
        zmesh.init("gpu-box")
    with pytest.raises(ConfigError, match=r"'10\.0\.0\.2' is an address, not a name for a node"):
        zmesh.lifecycle.start("10.0.0.2", {})


def test_a_node_that_cannot_import_a_module_says_which(tmp_path: pathlib.Path) -> None:
    """A file beside the script hides the module that the node needs, and the program does not."""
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


def test_another_thread_may_ask_for_zmesh_while_its_modules_are_imported() -> None:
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


def test_a_program_with_a_node_of_its_own_can_be_watched(tmp_path: pathlib.Path) -> None:
    """It is what runs there. Beside another program it must be named."""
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


def test_a_test_that_is_a_coroutine_has_its_mesh_until_it_ends() -> None:
    @zmesh.testing.mesh(namespace="its own")
    async def case() -> str:
        ref = zmesh.put(1)
        assert await ref == 1
        return zmesh.get_runtime_context().namespace

    zmesh.shutdown()
    assert [asyncio.run(case()) for _ in range(2)] == ["its own"] * 2
    assert not zmesh.is_initialized()
