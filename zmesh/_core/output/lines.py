"""Splits worker output into whole lines, labelled with the function that wrote them.

A worker writes a marker into its output when it switches functions, and when a partial line should be displayed; see
`mark`. The end of stderr is kept so that it can be included in the error message if the worker dies.
"""

MARK = b"\x00\x1dzmesh:"  # starts a marker; never occurs in text, and is very unlikely in binary data
_BETWEEN, _END = b"\x1d", b"\x1d\x00"
LINE_BYTES_MAX = 1024 * 1024  # a longer line is cut into pieces of this size
TAIL_BYTES_MAX = 4 * 1024

# The standard output of functions whose names begin like this is shown unchanged, as with the original libraries.
POOL_CALL, DASK_TASK = UNPREFIXED = "pool:", "dask:"

# A marker whose second name starts with this carries a piece of a log record. It is also the function of that Text.
RECORD = "\x01record"

# A marker whose second name starts with this carries the ID of the task that writes before or after it.
TASK = "\x01task"

Text = tuple[str, bytes]  # (function, lines); the last line may continue in the function's next Text


def mark(before: str, after: str) -> bytes:
    """Return a marker that separates the output of two functions.

    `before` names the function that wrote the preceding output, and `after` names the function that writes next. If
    both names are equal, the marker flushes the partial line. A marker is needed only if the pipe contains unread
    output; see _runtime/output/worker_streams.py.
    """
    return MARK + before.encode(errors="replace") + _BETWEEN + after.encode(errors="replace") + _END


def task_mark(function: str, before: bytes = b"", after: bytes = b"") -> bytes:
    """Return a marker that separates the output of two tasks.

    Args:
        before: A task that has ended with unread output.
        after: Or else a call of a concurrent actor. Each marks its output, so this holds until the next marker.
    """
    return mark(function, f"{TASK}{before.hex()} {after.hex()}")


class LogStream:
    """Splits one worker's stdout or stderr into lines.

    Attributes:
        tasks: The ID of the task that has written each text which `feed` has last returned.
        task: That of any later text.
    """

    def __init__(self) -> None:
        self._name = ""
        self._partial = b""  # the last line, if it has no newline yet
        self._tail = b""
        self.tasks: list[bytes] = []
        self.task = b""
        self._is_marked = False  # whether only markers change `task`

    def feed(self, data: bytes, name: str, task: bytes = b"") -> list[Text]:
        """Process data from the pipe, and return the text to display, grouped by function.

        Args:
            name: the function that the worker ran just before the read. The text is attributed to this function, unless
                a marker says otherwise.
            task: Likewise, the ID of the task or call.
        """
        shown: list[Text] = []
        self.tasks, self.task = [], self.task if self._is_marked else task
        first, *others = data.split(MARK)
        for piece in others:
            names, _, text = piece.partition(_END)
            before, _, after = names.partition(_BETWEEN)
            self._append(before.decode(errors="replace"), first, shown)
            if before == after:
                shown += self.rest()
            elif after.startswith(RECORD.encode()):
                shown.append((RECORD, after[len(RECORD) :]))
                after = before
            elif after.startswith(TASK.encode()):
                self._switch_task(after[len(TASK) :], len(shown))
                after = before
            first, name = text, after.decode(errors="replace")
        self._append(name, first, shown)
        self.tasks += [self.task] * (len(shown) - len(self.tasks))
        return shown

    def _switch_task(self, ids: bytes, texts: int) -> None:
        try:
            before, after = map(bytes.fromhex, ids.decode().split(" "))
        except ValueError:  # binary output that resembles a marker
            return
        self.tasks += [before or self.task] * (texts - len(self.tasks))
        if after:
            self.task, self._is_marked = after, True

    @property
    def unfinished(self) -> bool:
        """Whether a partial line is buffered."""
        return bool(self._partial)

    def rest(self) -> list[Text]:
        """Return the buffered partial line, and clear the buffer."""
        rest, self._partial = self._partial, b""
        return [(self._name, rest)] if rest else []

    def _append(self, name: str, data: bytes, shown: list[Text]) -> None:
        if not data:
            return
        if name != self._name:
            self._finish_line(shown)
            self._name = name
        self._tail = (self._tail + data[-TAIL_BYTES_MAX:])[-TAIL_BYTES_MAX:]
        ended = data.rfind(b"\n") + 1
        if ended:
            shown.append((name, self._partial + data[:ended]))
            self._partial = b""
        self._partial += data[ended:]
        while len(self._partial) > LINE_BYTES_MAX:
            cut = LINE_BYTES_MAX
            while self._partial[cut] & 0xC0 == 0x80 and cut > LINE_BYTES_MAX - 4:  # do not split a UTF-8 character
                cut -= 1
            shown.append((name, self._partial[:cut] + self._ending()))
            self._partial = self._partial[cut:]
        if self._partial.endswith(b"\r"):
            shown += self.rest()  # show a progress bar update without waiting for a newline

    def _finish_line(self, shown: list[Text]) -> None:
        if self._partial:
            shown.append((self._name, self._partial + self._ending()))
            self._partial = b""

    def _ending(self) -> bytes:
        return b"" if self._name.startswith(UNPREFIXED) else b"\n"

    def tail(self) -> str:
        """Return the most recent output, including any partial line."""
        return self._tail.decode(errors="replace").rstrip("\n")
