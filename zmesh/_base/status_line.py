"""A progress line on stderr: updated in place on a terminal or in a notebook, and printed line by line elsewhere."""

import contextlib
import shutil
import sys
import unicodedata
from typing import Any

ERASE = "\r\x1b[K"


class StatusLine:
    """One line of progress. The caller decides how often to update it.

    The cursor stays at the start of the line, because the output of tasks erases whatever follows the cursor.

    Args:
        in_place: Update in place even if stderr is not a terminal.

    Attributes:
        is_live: Whether updates replace the line. If not, each update adds a line, so they should be rare.
    """

    def __init__(self, *, in_place: bool = False) -> None:
        self._display = _notebook_display()
        self._output: Any = None  # the handle of the notebook's output
        self.is_live = in_place or self._display is not None or (sys.stderr is not None and sys.stderr.isatty())
        self._text = ""
        self.is_visible = False

    def show(self, text: str) -> None:
        """Replace the text."""
        if self._display is not None:
            if self._output is None:
                self._output = self._display({"text/plain": text}, raw=True, display_id=True)
            else:
                self._output.update({"text/plain": text}, raw=True)
        elif self.is_live:
            self._text, self.is_visible = _truncate(text, width()), True
            _write(f"{ERASE}{self._text}\r")
        else:
            _write(f"{text}\n")

    def hide(self) -> None:
        """Erase the line from the terminal, so that the caller can print."""
        if self.is_visible:
            self.is_visible = False
            _write(ERASE)

    def restore(self) -> None:
        """Draw the line again after `hide`."""
        if self._text and not self.is_visible:
            self.show(self._text)

    def finish(self, text: str | None = None) -> None:
        """Leave a final text on a line of its own. Default: the text that is visible, if any."""
        if text is None:
            if self.is_visible:
                _write("\n")
        elif self._display is not None:
            self.show(text)
        else:
            self.hide()
            _write(f"{text}\n")
        self._text, self.is_visible = "", False


def width() -> int:
    """Return the number of columns that a line can use without wrapping."""
    return shutil.get_terminal_size().columns - 1


def _truncate(text: str, columns: int) -> str:
    for index, character in enumerate(text):
        columns -= 2 if unicodedata.east_asian_width(character) in "WF" else 1
        if columns < 0:
            return text[:index]
    return text


def _write(text: str) -> None:
    if sys.stderr is not None:
        with contextlib.suppress(OSError):  # a full disk must not end the work that the line describes
            sys.stderr.write(text)
            sys.stderr.flush()


def _notebook_display() -> Any:
    """Return IPython's `display` if this process is a notebook kernel, or None."""
    if "ipykernel" not in sys.modules:
        return None
    from IPython import get_ipython
    from IPython.display import display

    return display if hasattr(get_ipython(), "kernel") else None
