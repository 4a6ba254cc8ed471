"""The face as type checkers and editors see it: what a call returns, and which mistakes they find."""

import json
import pathlib
import subprocess
import sys

import pytest

import zmesh

HERE = pathlib.Path(__file__).parent
PROGRAM, MISTAKES = HERE / "types" / "program.py", HERE / "types" / "mistakes.py"


def mypy(*paths: pathlib.Path) -> dict[int, str]:
    """Return {line: error} of `mypy --strict`."""
    command = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", "--output", "json", *map(str, paths)]
    done = subprocess.run(command, capture_output=True, text=True, cwd=HERE.parent, check=False)
    assert not done.stderr, done.stderr
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert all(pathlib.Path(one["file"]).name in [path.name for path in paths] for one in found), found
    return {one["line"]: one["message"] for one in found if one["severity"] == "error"}


def pyright(*paths: pathlib.Path) -> dict[int, str]:
    """Return {line: error} of pyright."""
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable, *map(str, paths)]
    done = subprocess.run(command, capture_output=True, text=True, cwd=HERE.parent, check=False)
    found = json.loads(done.stdout)["generalDiagnostics"]
    return {one["range"]["start"]["line"] + 1: one["message"] for one in found if one["severity"] == "error"}


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_type_checkers_know_what_calls_return_and_find_mistakes(check: object) -> None:
    assert callable(check)
    pytest.importorskip(check.__name__, reason="type checkers are in the extra `dev`")
    assert check(PROGRAM) == {}
    wrong = [number for number, line in enumerate(MISTAKES.read_text().splitlines(), 1) if "# error" in line]
    assert sorted(check(MISTAKES)) == wrong


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_a_typed_program_of_each_library_passes(check):
    """Their `assert_type` calls must hold, and mypy reports each `type: ignore` that marks a mistake it has missed."""
    pytest.importorskip(check.__name__, reason="type checkers are in the extra `dev`")
    assert check(*(HERE / "types" / f"{name}_program.py" for name in ("data", "serve", "tune", "train", "rl"))) == {}


def test_completion_after_a_handle_shows_the_methods_of_the_actor() -> None:
    class Counter:
        def add(self) -> None: ...

    zmesh.init(local=True)
    try:
        assert [name for name in dir(zmesh.remote(Counter).remote()) if not name.startswith("_")] == ["add"]
    finally:
        zmesh.shutdown()


def test_completion_after_the_module_shows_its_names_and_nothing_else() -> None:
    assert dir(zmesh) == sorted(zmesh.__all__)
    source = pathlib.Path(zmesh.__file__).read_text().partition("if not TYPE_CHECKING")[0]
    shown = [line.split(" as ")[1].split()[0] for line in source.splitlines() if line.startswith("    from zmesh")]
    assert sorted([*shown, "__version__"]) == sorted(zmesh.__all__)
