"""Tracks which notebook cell is running. A program that is not a notebook counts as one long cell."""

import sys
from contextvars import Context, copy_context
from typing import Any


class Cell:
    """One execution of a notebook cell. `expired` becomes True when the next one starts."""

    __slots__ = ("context", "expired")

    def __init__(self, context: Context | None, *, expired: bool = False) -> None:
        self.context = context  # tells ipykernel under which cell to show output; None outside notebooks
        self.expired = expired


_cell = Cell(None)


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
