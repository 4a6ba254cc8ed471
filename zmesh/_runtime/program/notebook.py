"""Tracks which notebook cell is running. A program that is not a notebook counts as one long cell."""

import contextlib
import os
import sys
from contextvars import Context, copy_context
from typing import Any


class Cell:
    """One execution of a notebook cell. `expired` becomes True when the next one starts."""

    __slots__ = ("context", "expired")

    def __init__(self, context: Context | None, *, expired: bool = False) -> None:
        self.context = context  # tells ipykernel under which cell to show output; None outside notebooks
        self.expired = expired


FILES_MAX = 2000  # the number of directory entries that are searched for edited modules

_cell = Cell(None)
_mtimes: dict[str, int] = {}  # the first modification time seen for each source file
_edits: tuple[Cell | None, dict[str, int]] = None, {}  # the last result of `edited_unimported`, and its cell


def watch() -> bool:
    """Start tracking cells, and return whether this is a notebook. Call it while a cell is running."""
    if _cell.context is None and "IPython" in sys.modules:
        shell = sys.modules["IPython"].get_ipython()
        if shell is not None:
            _cell.context = copy_context()
            shell.events.register("pre_run_cell", _start_cell)
    return _cell.context is not None


def _start_cell(*_: Any) -> None:
    global _cell
    _cell.expired = True
    _cell = Cell(copy_context())


def invalidate() -> None:
    """Act as if a new cell had started, so that every remote function is pickled again at its next call."""
    global _cell
    _cell.expired = True
    _cell = Cell(_cell.context)


def cell() -> Cell:
    """Return the running cell."""
    return _cell


def edited_unimported() -> dict[str, int]:
    """Return {name: modification time} for the edited modules of the working directory that only tasks may import."""
    global _edits
    if _edits[0] is not _cell:
        edited, left = {}, FILES_MAX
        folders = [("", ".")]
        for package, folder in folders:
            with contextlib.suppress(OSError), os.scandir(os.path.abspath(folder)) as entries:
                for entry in entries:
                    if (left := left - 1) < 0:
                        break
                    if entry.name.endswith(".py"):
                        name, mtime_ns = (package + entry.name[:-3]).removesuffix(".__init__"), entry.stat().st_mtime_ns
                        if _mtimes.setdefault(entry.path, mtime_ns) != mtime_ns and name not in sys.modules:
                            edited[name] = mtime_ns
                    elif entry.name.isidentifier() and entry.is_dir(follow_symlinks=False):
                        folders.append((f"{package}{entry.name}.", entry.path))
        _edits = _cell, edited
    return _edits[1]
