"""Prints task output in a dedicated thread, so that a slow consumer of stdout or stderr blocks no other thread."""

import binascii
import contextlib
import io
import itertools
import os
import queue
import select
import stat
import sys
import threading
from collections.abc import Callable
from contextvars import Context
from time import monotonic
from typing import Any, TextIO

from zmesh import _system
from zmesh._base.escaping import escape_unprintable
from zmesh._core import effects as fx
from zmesh._core.output.lines import RECORD, UNPREFIXED
from zmesh._core.output.screen import Notebook, Screen, Terminal
from zmesh._runtime.program import notebook, ray_mode

_CHARACTER_BYTES_MAX = 4  # in UTF-8
POLL_INTERVAL_MS = 200  # how often a thread that waits for a slow reader checks whether the printer was closed


class Printer:
    """Prints task output on the driver's stdout and stderr, in the order in which it was queued.

    Args:
        shown: called in the printing thread with each effect whose output was printed.
    """

    def __init__(self, shown: Callable[[fx.Show], None]) -> None:
        self._shown = shown
        self._queue: queue.SimpleQueue[fx.Show | None] = queue.SimpleQueue()
        # The state of the last line of each terminal or file that output is printed to.
        self._screens: dict[Any, Screen] = {}
        self.begun = False  # whether the task output on stdout or stderr currently ends in the middle of a line
        self._change = threading.Condition()
        self._pending = 0
        self.printed = 0  # number of output messages printed
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._records: dict[tuple[bytes, str], list[str]] = {}  # unfinished log records, by worker and thread
        notebook.watch()

    def put(self, effect: fx.Show) -> None:
        """Queue output for printing, without blocking. May be called from any thread."""
        with self._change:
            self._pending += 1
        self._queue.put(effect)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="zmesh-print", daemon=True)
            self._thread.start()

    def wait(self, until: float | None = None) -> bool:
        """Wait until all queued output is printed. Return False if the monotonic deadline `until` passes first."""
        with self._change:
            return self._change.wait_for(lambda: not self._pending, None if until is None else until - monotonic())

    def end_line(self, until: float | None = None) -> None:
        """End a task's partial line, because the driver may print next.

        Block until the line is printed or the monotonic deadline `until` passes.
        """
        if self.begun:
            for stream in (1, 2):
                self.put(fx.Show(stream, [], b"", b""))
            self.wait(until)

    @property
    def busy(self) -> bool:
        """Whether some output is not printed yet."""
        return self._pending > 0

    def close(self) -> None:
        """Stop the thread. Output that is not printed yet is dropped."""
        self._is_closed = True
        self._queue.put(None)

    def _run(self) -> None:
        while (effect := self._queue.get()) is not None and not self._is_closed:
            for is_record, texts in itertools.groupby(effect.texts, lambda text: text[0] == RECORD):
                if is_record:
                    with contextlib.suppress(ValueError):  # a task has printed bytes that resemble a record
                        self._log(effect.worker, [piece for _, piece in texts])
                else:
                    self._try_to_show(fx.Show(effect.stream, list(texts), effect.node, effect.worker))
            if not effect.texts:
                self._try_to_show(effect)
            self.begun = any(screen.last for screen in self._screens.values())
            with self._change:
                self._pending -= 1
                self.printed += 1
                self._change.notify_all()
            if effect.texts:
                self._shown(effect)

    def _log(self, worker: bytes, pieces: list[str]) -> None:
        """Pass the records that these pieces complete to the program's loggers."""
        from zmesh._runtime.output import log_records

        if any(screen.last for screen in self._screens.values()):  # a handler may print
            self._try_to_show(fx.Show(2, [], b"", b""))
        context = notebook.cell().context
        for piece in pieces:
            writer, continues, text = piece.split(" ")
            self._records.setdefault((worker, writer), []).append(text)
            if continues != "+":
                record = binascii.a2b_base64("".join(self._records.pop((worker, writer))))
                (Context() if context is None else context.copy()).run(log_records.handle, record)

    def _try_to_show(self, effect: fx.Show) -> None:
        # Drop the text if it cannot be written: the driver may have closed its stdout, or the process that reads the
        # driver's output may have exited.
        with contextlib.suppress(OSError, ValueError):
            self._show(sys.stdout if effect.stream == 1 else sys.stderr, effect)

    def _show(self, stream: TextIO | None, effect: fx.Show) -> None:
        """Print one output message. A message without text ends an unfinished line."""
        if stream is None:
            return
        screen = self._screen(stream, effect)
        is_new_line = screen.last is None
        is_plain = effect.stream == 1 and not ray_mode.has_semantics()
        texts = [
            screen.end() + text
            if is_plain and label.removeprefix("(").startswith(UNPREFIXED)
            else screen.show((effect.worker, effect.stream, escape_unprintable(label)), text)
            for label, text in effect.texts
        ]
        text = "".join(texts) if texts else screen.end()
        if text and is_new_line and type(screen) is Terminal:
            text = f"\x1b[K{text}"  # erase a progress line after the cursor. Source: ECMA-48, "erase in line"
        tqdm = _tqdm_with_bars() if type(screen) is Terminal else None
        if text and tqdm is not None:
            with tqdm.external_write_mode(stream):  # tqdm clears its bars and redraws them below the text
                self._print(stream, text + screen.end())
        else:
            self._print(stream, text)

    def _screen(self, stream: TextIO, effect: fx.Show) -> Screen:
        """Return the Screen that tracks the last line of a stream's destination."""
        if _is_notebook(stream):
            return self._screens.setdefault(("notebook", effect.stream), Notebook())
        destination: Any = effect.stream
        columns = None
        # Streams in notebooks, or captured by tests, may have no descriptor.
        with contextlib.suppress(AttributeError, OSError, ValueError):
            info = os.fstat(stream.fileno())
            destination = info.st_dev, info.st_ino  # stdout and stderr may be the same file
            columns = os.get_terminal_size(stream.fileno()).columns
        screen = self._screens.get(destination)
        if screen is None:
            screen = self._screens[destination] = Screen() if columns is None else Terminal(columns)
        return screen

    def _print(self, stream: TextIO, text: str) -> None:
        """Print text without blocking in `write`, which would hold the stream's lock and keep Python from exiting."""
        context = notebook.cell().context
        if context is not None and _is_notebook(stream):
            # Some versions of ipykernel print the output of a thread under the cell that started the thread, unless the
            # thread's context names another cell. Only one thread at a time can be in a context, so this thread uses a
            # copy of the context.
            context.copy().run(_write, stream, text)
            return
        # Escape characters the stream cannot encode.
        if not text.isascii() and getattr(stream, "errors", None) == "strict":
            text = text.encode(stream.encoding, "backslashreplace").decode(stream.encoding)
        try:
            poll = select.poll()
            poll.register(stream.fileno(), select.POLLOUT)
        except AttributeError, OSError, ValueError:  # the stream has no descriptor, as when a test captures it
            _write(stream, text)
            return
        size = 1 if text.isascii() else _CHARACTER_BYTES_MAX
        start = 0
        while start < len(text):
            while not poll.poll(POLL_INTERVAL_MS):
                if self._is_closed:
                    return
            end = start + _writable_bytes(stream.fileno()) // size
            if end < len(text):
                # Split at a newline, so that other threads' output does not land in the middle of a line.
                end = text.rfind("\n", start, end) + 1 or end
            _write(stream, text[start:end])
            start = end


def _is_notebook(stream: TextIO) -> bool:
    # A TextIOWrapper means that IPython is running in a terminal.
    return notebook.cell().context is not None and not isinstance(stream, io.TextIOWrapper)


def _tqdm_with_bars() -> Any:
    """Return the tqdm class if the driver is displaying progress bars, or else None."""
    tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)
    return tqdm if getattr(tqdm, "_instances", ()) else None


def _write(stream: TextIO, text: str) -> None:
    stream.write(text)
    stream.flush()


def _writable_bytes(fd: int) -> int:
    """Return how many bytes can be written to `fd` without blocking, once `poll` has reported it as ready."""
    mode = os.fstat(fd).st_mode
    if stat.S_ISREG(mode):
        return sys.maxsize
    if not stat.S_ISFIFO(mode):
        return select.PIPE_BUF
    # Subtract twice the unread bytes, because the kernel stores a pipe's data in pages that may each be only half full.
    return max(select.PIPE_BUF, _system.pipe_capacity(fd) - 2 * _system.unread_bytes(fd))
