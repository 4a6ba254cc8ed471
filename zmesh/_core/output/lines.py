"""Splits worker output into whole lines, labelled with the function that wrote them.

A worker writes marks into its own output where one function follows another, and where it wants a line to be seen that
has not ended: see `mark`. The last bytes of stderr are kept for a death notice.
"""

MARK = b"\x00\x1dzmesh:"  # no text has it, and what is binary not by chance
_BETWEEN, _END = b"\x1d", b"\x1d\x00"
LINE_BYTES_MAX = 1024 * 1024  # a longer line is cut into pieces of this size
TAIL_BYTES_MAX = 4 * 1024

Text = tuple[str, bytes]  # (function, lines, of which the last may go on in its next text)


def mark(before: str, after: str) -> bytes:
    """Return what tells a reader that the output up to here is of function `before`, and all that follows of `after`.

    It is needed only if there is output that was not read yet: see _runtime/output/worker_streams.py. If both are the
    same, the line so far is to be shown.
    """
    return MARK + before.encode(errors="replace") + _BETWEEN + after.encode(errors="replace") + _END


class LogStream:
    """One output stream of one worker."""

    def __init__(self) -> None:
        self._name = ""
        self._rest = b""  # the last line, not yet ended
        self._tail = b""

    def feed(self, data: bytes, name: str) -> list[Text]:
        """Take what was read; returns what to show, grouped by function.

        Args:
            name: the function that the worker ran just before the read. It wrote the text, unless a mark says
            otherwise.
        """
        shown: list[Text] = []
        first, *others = data.split(MARK)
        for piece in others:
            names, _, text = piece.partition(_END)
            before, _, after = names.partition(_BETWEEN)
            self._take(before.decode(errors="replace"), first, shown)
            if before == after:
                shown += self.rest()
            first, name = text, after.decode(errors="replace")
        self._take(name, first, shown)
        return shown

    @property
    def unfinished(self) -> bool:
        """Whether there is a line that has not ended."""
        return bool(self._rest)

    def rest(self) -> list[Text]:
        """Return what was not shown yet of a line that has not ended."""
        rest, self._rest = self._rest, b""
        return [(self._name, rest)] if rest else []

    def _take(self, name: str, data: bytes, shown: list[Text]) -> None:
        if not data:
            return
        if name != self._name:
            self._finish_line(shown)
            self._name = name
        self._tail = (self._tail + data[-TAIL_BYTES_MAX:])[-TAIL_BYTES_MAX:]
        ended = data.rfind(b"\n") + 1
        if ended:
            shown.append((name, self._rest + data[:ended]))
            self._rest = b""
        self._rest += data[ended:]
        while len(self._rest) > LINE_BYTES_MAX:
            cut = LINE_BYTES_MAX
            while self._rest[cut] & 0xC0 == 0x80 and cut > LINE_BYTES_MAX - 4:  # in the midst of a UTF-8 character
                cut -= 1
            shown.append((name, self._rest[:cut] + b"\n"))
            self._rest = self._rest[cut:]
        if self._rest.endswith(b"\r"):
            shown += self.rest()  # a state of a progress bar

    def _finish_line(self, shown: list[Text]) -> None:
        if self._rest:
            shown.append((self._name, self._rest + b"\n"))
            self._rest = b""

    def tail(self) -> str:
        """The last that was written, an unfinished line included."""
        return self._tail.decode(errors="replace").rstrip("\n")
