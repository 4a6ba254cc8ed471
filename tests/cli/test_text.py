"""Tables and errors as the commands show them."""

import json
import os
import sys
from typing import Any, Self

import pytest
from click.testing import CliRunner

from zmesh.watch._overview import overview
from zmesh_cli.formatting import cut, table
from zmesh_cli.monitoring.debug import debug
from zmesh_cli.monitoring.top import _Screen

for imported in [name for name in sys.modules if name.partition(".")[0] == "zmesh_cli"]:
    del sys.modules[imported]  # otherwise this process counts as the CLI, whose files are never uploaded


def test_a_table_fits_the_terminal_width() -> None:
    rows = [("実行する関数の名前", 3, "x" * 100), ("f", 12, "y")]
    wide = table(("FUNCTION", "DONE", "WHY"), rows, 1000).splitlines()
    assert wide[1].endswith("x" * 100)
    assert [line.find("D") for line in wide[:1]] == [20]  # nine characters take eighteen columns
    narrow = table(("FUNCTION", "DONE", "WHY"), rows, 50).splitlines()
    assert narrow[1].startswith("実行する関数の名前  3     xxxxxxxxx")
    assert narrow[1].endswith("x…")
    assert len(narrow[1]) + 9 == 50


def test_a_line_is_truncated_by_display_width() -> None:
    assert cut("実行する", 5) == "実行"
    assert cut("abcdef", 5) == "abcde"


def test_top_command_leaves_the_bottom_right_cell_empty_to_avoid_scrolling(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "get_terminal_size", lambda: os.terminal_size((80, 24)))
    _Screen(None)._draw(overview([], [], [], version="1", now=100.0, since=70.0))
    assert len(capsys.readouterr().out.rpartition("\x1b[24;1H")[2]) == 79


class FakeWatch:
    """Simulates a mesh in which two workers each have a debugger with the number 1."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None: ...

    def debuggers(self) -> list[dict[str, Any]]:
        return [{"pid": 7, "number": 1}, {"pid": 8, "number": 1}]


def test_debug_command_gives_debuggers_of_different_workers_distinct_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.watch.watch.Watch", FakeWatch)
    debuggers = json.loads(CliRunner().invoke(debug, ["--json"]).output)
    assert [(debugger["pid"], debugger["number"]) for debugger in debuggers] == [(7, 1), (8, 2)]
