"""Formats worker output for display: each line, even a partial one, is prefixed with its writer's name and pid.

A partial line stays open, so that its writer can continue it. If another writer prints first, the line is terminated.
"""

from zmesh._base.bounded import BoundedDict
from zmesh._wire.ids import PeerID

Writer = tuple[PeerID, int, str]  # (worker, stream, prefix of its lines)

ERASED = "\r\x1b[K"  # clears the current line. Source: ECMA-48, "erase in line"
# The maximum number of unfinished progress bars whose text is remembered. If a forgotten bar finishes without another
# update, its final line is displayed empty.
BARS_MAX = 1024


class Screen:
    """Formats worker output for a file or pipe.

    The updates of a progress bar are separated by carriage returns until another writer prints.
    """

    def __init__(self) -> None:
        self.last: Writer | None = None  # the writer of the last line, if that line is unterminated

    def show(self, writer: Writer, text: str) -> str:
        """Return the string to print in order to append `text` to this writer's output."""
        _, _, prefix = writer
        begin = ""
        if writer != self.last:
            begin, text = self.end() + prefix, text.lstrip("\r") or "\n"
        text = text.replace("\r\n", "\n")
        if text.endswith("\r"):  # end the line, or a progress bar's next update would overwrite the prefix
            text = f"{text[:-1]}\n"
        self.last = None if text.endswith("\n") else writer
        return begin + text[:-1].replace("\n", f"\n{prefix}").replace("\r", f"\r{prefix}") + text[-1:]

    def end(self) -> str:
        """Return a newline if the last line is unterminated, so that the next output starts on its own line."""
        last, self.last = self.last, None
        return "" if last is None else "\n"


class Terminal(Screen):
    """A terminal, where a progress bar is redrawn in place. Other output erases the bar until its next update.

    Args:
        columns: The terminal's width, or 0 if unknown. Bars are truncated to this width, since a wrapped line cannot be
            erased.
    """

    def __init__(self, columns: int) -> None:
        super().__init__()
        self._columns = columns
        # The current text of each writer's progress bar, including "\r".
        self._bars: BoundedDict[Writer, str] = BoundedDict(BARS_MAX)

    def show(self, writer: Writer, text: str) -> str:
        """Return the string to print for this writer's `text`, redrawing a progress bar in place."""
        _, _, prefix = writer
        line = self._bars.get(writer, "") + text.replace("\r\n", "\n")
        if "\r" not in line:
            return super().show(writer, line)
        shown = self.end()
        self._bars.pop(writer, None)
        *ended, rest = line.split("\n")
        shown += "".join([f"{prefix}{_state(line)}\n" for line in ended])
        if rest:
            self._bars[writer] = f"\r{_state(rest)}" + "\r" * rest.endswith("\r")
            self.last = writer
            shown += (prefix + _state(rest))[: self._columns - 1 if self._columns else None]
        return shown

    def end(self) -> str:
        """Return the string that ends the unterminated line. If that line is a progress bar, the string erases it."""
        if self.last not in self._bars:
            return super().end()
        self.last = None
        return ERASED


class Notebook(Terminal):
    """The output of a notebook cell, which handles carriage returns but cannot erase a line."""

    def __init__(self) -> None:
        super().__init__(0)

    def end(self) -> str:
        """See Terminal.end. A progress bar is overwritten with spaces."""
        writer = self.last
        ending = super().end()
        if writer is None or ending != ERASED:
            return ending
        _, _, prefix = writer
        return f"\r{' ' * len(prefix + _state(self._bars[writer]))}\r"


def _state(line: str) -> str:
    """Return the latest update of a progress bar, whose updates are separated by carriage returns."""
    return line.rstrip("\r").rpartition("\r")[2]
