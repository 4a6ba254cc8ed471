"""`zmesh key`: exit codes, output streams, and that a key never appears on a command line."""

import os
import pathlib
import stat
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

ZMESH = os.path.join(os.path.dirname(sys.executable), "zmesh")
Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture
def run(tmp_path: pathlib.Path) -> Run:
    def call(*argv: str, home: str = "a", stdin: str = "") -> Any:
        environment = {"PATH": os.environ["PATH"], "XDG_CONFIG_HOME": str(tmp_path / home)}
        return subprocess.run(
            [ZMESH, "key", *argv], env=environment, input=stdin, capture_output=True, text=True, timeout=60, check=False
        )

    return call


def test_a_created_key_can_be_exported_and_imported_on_another_host(run: Run) -> None:
    created = run("create")
    assert created.returncode == 0
    path = run("path").stdout.strip()
    assert path in created.stdout
    exported = run("export")
    assert exported.returncode == 0
    assert exported.stdout.startswith("zmesh-key-1:")
    assert "shell access to every node" in exported.stderr
    for _ in range(2):
        imported = run("import", home="b", stdin=exported.stdout)
        assert imported.returncode == 0, imported.stderr
        assert imported.stdout.split()[1] == created.stdout.split()[1]
    assert run("export", home="b").stdout == exported.stdout


def test_key_command_errors_print_one_line_and_exit_with_code_2(run: Run) -> None:
    run("create")
    run("create", home="b")
    other = run("export", home="b").stdout
    for result, words in (
        (run("create"), "a key already exists"),
        (run("export", home="none"), "there is no key"),
        (run("rotate", home="none"), "there is no key"),
        (run("import", stdin="rubbish"), "this is not a key"),
        (run("import", stdin=other), "another mesh"),
    ):
        assert result.returncode == 2
        assert words in result.stderr
        assert result.stderr.count("\n") == 1
        assert other.strip() not in result.stderr
    assert run("import", "--force", stdin=other).returncode == 0


def test_key_rotation_creates_a_new_key_and_retires_the_old_one_when_finished(run: Run) -> None:
    first = run("create").stdout.split()[1]
    rotated = run("rotate")
    assert first in rotated.stdout
    second = rotated.stdout.split()[1]
    assert second != first
    line = run("export").stdout
    assert run("rotate", "--finish").stdout.split("accepted: ")[1].split()[0] == second
    assert run("import", home="b", stdin=line).returncode == 0


def test_an_exported_key_file_is_readable_only_by_its_owner(run: Run, tmp_path: pathlib.Path) -> None:
    run("create")
    target = tmp_path / "key.txt"
    assert run("export", "--output", str(target)).returncode == 0
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    again = run("export", "--output", str(target))
    assert again.returncode == 2
    assert "exists" in again.stderr.lower()
    assert run("import", str(target), home="b").returncode == 0
