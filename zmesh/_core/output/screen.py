"""Formats worker output for display: each line, even a partial one, is prefixed with its writer's name and pid.

Such a line stands last, and what its writer adds follows it; if others write before, it ends there.
"""

from zmesh._wire.ids import PeerID

Writer = tuple[PeerID, int, str]  # (worker, stream, label of its lines)

ERASED = "\r\x1b[K"  # the last line is empty again. Source: ECMA-48, "erase in line"
BARS_MAX = 1024  # progress bars that have not ended: one that is forgotten may end in an empty line


class Screen:
    """A file or pipe, where carriage returns separate the states of a progress bar until others write."""

    def __init__(self) -> None:
        self.last: Writer | None = None  # whose line stands last, and has not ended

    def show(self, writer: Writer, text: str) -> str:
        """Return what to print to have `text` follow what this writer has written."""
        begin = ""
        if writer != self.last:
            begin, text = self.end() + writer[2], text.lstrip("\r") or "\n"
        text = text.replace("\r\n", "\n")
        if text.endswith("\r"):  # otherwise the next state would overwrite the prefix
            text = f"{text[:-1]}\n"
        self.last = None if text.endswith("\n") else writer
        return begin + text[:-1].replace("\n", f"\n{writer[2]}").replace("\r", f"\r{writer[2]}") + text[-1:]

    def end(self) -> str:
        """Return what to print before others write."""
        last, self.last = self.last, None
        return "" if last is None else "\n"


class Terminal(Screen):
    """A terminal, where a new state of a progress bar takes the place of the old one. So does what others write, until
    the bar moves again.

    Args:
        columns: of the terminal, as a longer line could not be erased; 0 if it does not say.
    """

    def __init__(self, columns: int) -> None:
        super().__init__()
        self._columns = columns
        self._bars: dict[Writer, str] = {}  # {writer: the state of the progress bar on its last line, with its "\r"}

    def show(self, writer: Writer, text: str) -> str:
        """As Screen.show."""
        line = self._bars.get(writer, "") + text.replace("\r\n", "\n")
        if "\r" not in line:
            return super().show(writer, line)
        shown = self.end()
        self._bars.pop(writer, None)
        *ended, rest = line.split("\n")
        shown += "".join([f"{writer[2]}{_state(line)}\n" for line in ended])
        if rest:
            if len(self._bars) >= BARS_MAX:
                del self._bars[next(iter(self._bars))]
            self._bars[writer] = f"\r{_state(rest)}" + "\r" * rest.endswith("\r")
            self.last = writer
            shown += (writer[2] + _state(rest))[: self._columns - 1 if self._columns else None]
        return shown

    def end(self) -> str:
        """As Screen.end."""
        if self.last not in self._bars:
            return super().end()
        self.last = None
        return ERASED


def _state(line: str) -> str:
    """Return the last state of a progress bar."""
    return line.rstrip("\r").rpartition("\r")[2]
