"""Tasks inherit the driver's working directory, environment, import path and logging setup at submission."""

import os
import pathlib
import pickle
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=1)
    yield
    zmesh.shutdown()


@zmesh.remote
def look() -> list[Any]:
    return [os.getcwd(), os.environ.get("STAGE"), sys.path[0]]


@zmesh.remote
def look_through_another() -> list[Any]:
    return zmesh.get(look.remote())


@zmesh.remote
class Looker:
    def look(self) -> list[Any]:
        return zmesh.get(look_through_another.remote())


def test_tasks_and_actors_inherit_cwd_and_env_vars_and_sys_path_from_the_driver(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = zmesh.get([look.remote(), look_through_another.remote()])
    monkeypatch.chdir(tmp_path)
    assert zmesh.get(look.remote()) == [str(tmp_path), *first[0][1:]]
    monkeypatch.setenv("STAGE", "test")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    now = [str(tmp_path), "test", str(tmp_path)]
    assert zmesh.get([look.remote(), look_through_another.remote(), Looker.remote().look.remote()]) == [now] * 3
    monkeypatch.undo()
    assert zmesh.get([look.remote(), look_through_another.remote()]) == first


def test_a_task_uses_the_working_directory_at_submission(tmp_path: pathlib.Path) -> None:
    refs = []
    for name in ("a", "b", "a"):
        (tmp_path / name).mkdir(exist_ok=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(tmp_path / name)
            refs.append(look.remote())
    assert [pathlib.Path(state[0]).name for state in zmesh.get(refs)] == ["a", "b", "a"]


def test_chdir_in_a_task_does_not_affect_the_next_task(tmp_path: pathlib.Path) -> None:
    @zmesh.remote
    def go(path: str) -> str:
        before = os.getcwd()
        os.chdir(path)
        return before

    assert zmesh.get([go.remote(str(tmp_path)) for _ in range(2)]) == [os.getcwd()] * 2


def test_a_runtime_env_overrides_the_drivers_state(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = tmp_path / "files"
    files.mkdir()
    (files / "data.txt").write_text("data")
    own = look.options(runtime_env={"working_dir": str(files), "env_vars": {"STAGE": "own"}})
    first = zmesh.get(own.remote())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STAGE", "test")
    assert zmesh.get(own.remote()) == first
    assert first[1] == "own"
    assert os.path.exists(os.path.join(first[0], "data.txt"))


def test_wrapped_os_functions_behave_like_the_originals() -> None:
    assert pickle.loads(pickle.dumps(os.chdir)) is os.chdir
    assert os.chdir in os.supports_fd
    with pytest.raises(FileNotFoundError, match="/not/there"):
        os.chdir("/not/there")


SCRIPT = """
import logging, sys
logging.basicConfig(level=logging.INFO, format="{levelname}, {name}: {message}", style="{")
import zmesh

@zmesh.remote
def arguments():
    logging.getLogger("work").info("begun")
    logging.debug("not shown")
    return sys.argv

assert zmesh.get(arguments.remote()) == sys.argv
logging.getLogger().setLevel(logging.DEBUG)
zmesh.get(zmesh.remote(arguments.function).remote())
"""


def test_task_log_records_use_the_drivers_format_and_level(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, str(script), "--steps", "3"], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.splitlines() == ["INFO, work: begun", "INFO, work: begun", "DEBUG, root: not shown"]


LOGGING = """
import logging, sys, zmesh

class User(logging.Filter):
    def filter(self, record):
        record.user = "ann"
        return True

shown = logging.StreamHandler(sys.stdout)
shown.setFormatter(logging.Formatter("%(user)s %(name)s %(message)s"))
shown.addFilter(User())
kept = logging.FileHandler("run.log", mode="w")
logging.basicConfig(level=logging.WARNING, handlers=[shown, kept])
logging.getLogger("work").setLevel(logging.DEBUG)

@zmesh.remote
def work(step):
    logging.getLogger("work").debug("step %d", step)
    logging.getLogger("other").info("not shown")

for step in range(3):
    zmesh.get(work.remote(step))
    logging.warning("after %d", step)
"""


def test_task_log_records_reach_the_drivers_log_file(tmp_path: pathlib.Path) -> None:
    """Records stay in order with the program's own, and the level of every logger applies."""
    (tmp_path / "script.py").write_text(LOGGING)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    expected = [text for step in range(3) for text in (f"DEBUG:work:step {step}", f"WARNING:root:after {step}")]
    assert (tmp_path / "run.log").read_text().splitlines() == expected
    assert done.stdout.splitlines()[::2] == [f"ann work step {step}" for step in range(3)]


def test_a_filter_that_a_module_adds_on_import_changes_a_record_once(tmp_path: pathlib.Path) -> None:
    (tmp_path / "tagged.py").write_text(
        "import logging\n"
        "def tag(record): record.msg = f'[tag] {record.msg}'; return True\n"
        "log = logging.getLogger('tagged'); log.addFilter(tag)\n"
        "def work(): log.warning('done')\n"
    )
    (tmp_path / "script.py").write_text(
        "import logging, sys, tagged, zmesh\n"
        "logging.basicConfig(stream=sys.stdout, format='%(message)s')\n"
        "for _ in range(2): zmesh.get(zmesh.remote(tagged.work).remote())\n"
    )
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.stdout, done.stderr) == ("[tag] done\n" * 2, "")


RECORDS = """
import logging, threading, zmesh, noisy

class Secret:
    def __str__(self): return "hunter2"

class Keep(logging.Handler):
    def emit(self, record):
        record.args = tuple("***" if isinstance(value, Secret) else value for value in record.args)
        kept.append((record, self.format(record)))

@zmesh.remote
def work():
    log = logging.getLogger("study")
    log.warning("%s %r %s", Secret(), threading.Lock(), "x" * 3_000_000)
    try: {}["key"]
    except KeyError: log.exception("failed")
    noisy.log.warning("once")

kept = []
zmesh.init("local", num_cpus=1, log_to_driver=False)
zmesh.get(work.remote())
logging.getLogger("study").addHandler(Keep())
zmesh.get(work.remote())
(_, long), (failure, text) = kept
assert long.startswith("*** <unlocked _thread.lock") and long.endswith(" " + "x" * 3_000_000)
assert failure.exc_info[0] is KeyError and "in work" in text and failure.process != __import__("os").getpid()
"""


def test_a_later_handler_gets_whole_records_and_that_of_a_module_gets_each_once(tmp_path: pathlib.Path) -> None:
    (tmp_path / "script.py").write_text(RECORDS)
    noisy = "import logging\nlog = logging.getLogger('noisy')\nlog.addHandler(logging.StreamHandler())"
    (tmp_path / "noisy.py").write_text(noisy)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "once\nonce\n")


@pytest.mark.slow
def test_tasks_inherit_the_drivers_initial_environment_variables(tmp_path: pathlib.Path) -> None:
    """This holds even on a node that was started earlier, without them."""
    (tmp_path / "run").mkdir(mode=0o700)
    bare = {name: value for name, value in os.environ.items() if name != "STAGE"}
    bare |= {"XDG_RUNTIME_DIR": str(tmp_path / "run"), "ZMESH_NODE": "variables"}
    command = [sys.executable, "-c", "import sys; from zmesh import lifecycle; lifecycle.start('variables', {})"]
    subprocess.run(command, env=bare, timeout=60, check=True)
    try:
        ask = "import os, zmesh; print(zmesh.get(zmesh.remote(lambda: os.environ.get('STAGE')).remote()))"
        runs = [
            subprocess.run([sys.executable, "-c", ask], env=env, capture_output=True, text=True, timeout=60, check=True)
            for env in (bare | {"STAGE": "test"}, bare)
        ]
        assert [done.stdout.strip() for done in runs] == ["test", "None"]
    finally:
        command[-1] = "from zmesh import lifecycle; lifecycle.stop('variables')"
        subprocess.run(command, env=bare, timeout=60, check=True)
