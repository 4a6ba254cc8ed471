"""What a script defines works in its tasks and actors as if it were a module, however the script is started."""

import json
import pathlib
import subprocess
import sys
from typing import Any

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[3]
SCRIPT = pathlib.Path(__file__).resolve().with_name("script.py")


@pytest.fixture(
    scope="module",
    params=[
        "file",
        pytest.param("stdin", marks=pytest.mark.slow),
        pytest.param("module", marks=pytest.mark.slow),
    ],
)
def report(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Run the script and return its JSON report."""
    how = {"file": [str(SCRIPT)], "stdin": ["-"], "module": ["-m", "tests.mesh.user_code.script"]}[request.param]
    done = subprocess.run(
        [sys.executable, *how, str(tmp_path_factory.mktemp("script"))],
        cwd=ROOT,
        input=SCRIPT.read_text(),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)  # one line: nothing ran the script again


def test_script_classes_and_functions_behave_the_same_in_workers(report: Any) -> None:
    assert len(report["values"]) > 15
    assert {name: there for name, (_, there) in report["values"].items()} == {
        name: here for name, (here, _) in report["values"].items()
    }


def test_a_pickle_written_by_an_actor_loads_in_the_driver_and_the_actor(report: Any) -> None:
    assert report["checkpoint"] == [True, True]


def test_subprocesses_of_a_task_can_use_functions_defined_in_the_driver_script(report: Any) -> None:
    expected = [0, 2, 4, 0, 2, 4, "Data(a=3, b=[])"]
    assert report["fork"] == [expected, expected]
    assert report["spawn"] == expected


def test_class_returned_by_a_task_is_identical_to_the_original_in_the_driver(report: Any) -> None:
    assert report["class that came back"] == [True, 1, True]


def test_a_call_uses_the_definitions_at_submission(report: Any) -> None:
    assert report["redefined"] == [["old", 3], ["old", 3], ["new", 4], ["new", 4]]


def test_a_call_uses_the_variable_values_at_submission(report: Any) -> None:
    assert report["swept"] == [[1, 1], [2, 1], 3, 4, 5, 6, True]


def test_a_lambda_sees_globals_set_by_the_functions_it_calls(report: Any) -> None:
    assert report["opened"] == [1, 2]


def test_arguments_carry_the_current_state_of_their_classes_and_functions(report: Any) -> None:
    assert report["changed in place"] == [[1, "note 1"], [2, "note 2"], [1, "note 1"]]


def test_function_identity_survives_a_round_trip(report: Any) -> None:
    assert report["same function"] == [True, True]


def test_the_source_code_of_script_classes_is_available(report: Any) -> None:
    assert report.get("source", True)


def test_processes_spawned_by_a_script_can_submit_its_functions_as_tasks(tmp_path: pathlib.Path) -> None:
    """multiprocessing imports the script there under another name, which no worker could import."""
    script = tmp_path / "script.py"
    script.write_text("""
import multiprocessing

import zmesh

FACTOR = 3


class Number(int):
    pass


@zmesh.remote
def scaled(x):
    return Number(x * FACTOR)


def ask(x):
    return zmesh.get(scaled.remote(x))


if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print([(number, type(number) is Number) for number in pool.map(ask, [1, 2])])
""")
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("[(3, True), (6, True)]\n", "")
