"""In a notebook, tasks and actors use the latest definitions, and their output appears under the right cell."""

import ast
import pathlib
from typing import Any

import pytest

nbclient = pytest.importorskip("nbclient", reason="in the extra `libraries`")
nbformat = pytest.importorskip("nbformat")

FIRST = """
%load_ext autoreload
%autoreload 2
import beside, zmesh
from beside import imported

def helper(): return "old"
class Config: name = "old"
notes = ["old"]

@zmesh.remote
def task(): return helper(), Config.name, notes[0], beside.imported(), imported(), Config()

@zmesh.remote
class Actor:
    def call(self): return helper(), imported()

zmesh.init("local", num_cpus=1)
"""
RUN = """
*words, config = zmesh.get(task.remote())
print([*words, *zmesh.get(Actor.remote().call.remote()), type(config) is Config])
"""
EDIT = """
import pathlib

def helper(): return "new"
class Config: name = "new"
notes[0] = "new"
pathlib.Path("beside.py").write_text("def imported(): return 'a new one'")
"""
AGAIN = """
spec = task._spec
task.remote()
print(task._spec is spec)
"""
FAILS = """
@zmesh.remote
def fails(): raise ValueError("in a cell")
try: zmesh.get(fails.remote())
except ValueError as error: print('raise ValueError("in a cell")' in str(error.__cause__))
"""


PRINTS = """
import zmesh

@zmesh.remote
def say(text): print(text)

zmesh.init("local", num_cpus=1)
zmesh.get(say.remote("first"))
"""


@pytest.fixture(scope="module")
def printed(tmp_path_factory: pytest.TempPathFactory) -> list[Any]:
    """Run the notebook and return the values that its cells print."""
    directory = tmp_path_factory.mktemp("notebook")
    pathlib.Path(directory, "beside.py").write_text("def imported(): return 'old'")
    cells = [nbformat.v4.new_code_cell(source) for source in (FIRST + RUN, EDIT, RUN, AGAIN, FAILS)]
    notebook = nbformat.v4.new_notebook(cells=cells)
    resources = {"metadata": {"path": str(directory)}}
    nbclient.NotebookClient(notebook, timeout=60, kernel_name="python3", resources=resources).execute()
    return [ast.literal_eval(text) for text in map(stdout_of, cells) if text]


def stdout_of(cell: Any) -> str:
    """Return what is shown under a cell."""
    return "".join(output.text for output in cell.outputs if output.get("name") == "stdout")


def test_a_call_uses_definitions_edited_since_the_previous_call(printed: list[Any]) -> None:
    assert printed[0] == ["old"] * 7 + [True]
    assert printed[1] == ["new", "new", "new", "a new one", "a new one", "new", "a new one", True]


def test_an_unchanged_function_is_not_sent_again(printed: list[Any]) -> None:
    assert printed[2] is True


def test_task_traceback_shows_the_source_line_from_the_notebook_cell(printed: list[Any]) -> None:
    assert printed[3] is True


@pytest.mark.slow
def test_task_output_appears_under_the_running_cell() -> None:
    """Some versions of ipykernel show what a thread prints under the cell that has started the thread."""
    cells = [nbformat.v4.new_code_cell(source) for source in (PRINTS, 'zmesh.get(say.remote("second"))')]
    nbclient.NotebookClient(nbformat.v4.new_notebook(cells=cells), timeout=60, kernel_name="python3").execute()
    assert [stdout_of(cell).partition(") ")[2] for cell in cells] == ["first\n", "second\n"]


STATES = """
import zmesh

@zmesh.remote
def double(x): return 2 * x

@zmesh.remote
class Counter:
    def add(self): return 1

zmesh.init("local", num_cpus=1)
counter, refs = Counter.remote(), [double.remote(1), double.remote("x" * 3), double.remote(None)]
zmesh.wait([*refs, counter.add.remote()], num_returns=4)
[*refs, counter]
"""
BAR = """
import warnings
warnings.simplefilter("error")
assert list(zmesh.map(abs, [-1, -2], progress=True)) == [1, 2]
"""
LONG = """
import os, pathlib, signal, threading, time

def interrupt():  # as the button does
    while not pathlib.Path("began").exists(): time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGINT)

@zmesh.remote
def stay():
    try:
        pathlib.Path("began").touch()
        while not pathlib.Path("go").exists(): time.sleep(0.01)
    except KeyboardInterrupt: return
    pathlib.Path("ended").touch()
threading.Thread(target=interrupt).start()
zmesh.get(ref := stay.remote())
"""
LATER = 'pathlib.Path("go").touch(); zmesh.get(ref)'


@pytest.mark.slow
def test_a_notebook_shows_reprs_and_progress_bars_and_keeps_tasks_when_interrupted(tmp_path: pathlib.Path) -> None:
    states, bar, long, _ = cells = [nbformat.v4.new_code_cell(source) for source in (STATES, BAR, LONG, LATER)]
    resources = {"metadata": {"path": str(tmp_path)}}
    notebook = nbformat.v4.new_notebook(cells=cells)
    nbclient.NotebookClient(
        notebook, timeout=60, kernel_name="python3", resources=resources, allow_errors=True
    ).execute()
    (shown,) = (output["data"]["text/plain"] for output in states.outputs if output["output_type"] == "execute_result")
    assert shown.replace("\n", "").replace("  ", " ") == (
        "[<ObjectRef: double, ready>, <ObjectRef: double, ready>, <ObjectRef: double, failed with TypeError>, "
        "<ActorHandle: Counter, alive>]"
    )
    assert "2/2" in "".join(output.get("text", "") for output in bar.outputs if output.get("name") == "stderr")
    assert [output["ename"] for output in long.outputs if output["output_type"] == "error"] == ["KeyboardInterrupt"]
    assert (tmp_path / "ended").exists()
