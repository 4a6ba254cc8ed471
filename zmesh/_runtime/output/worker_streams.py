"""Connects a worker's stdout and stderr to its node through pipes. Tasks write whole lines to the pipes.

The node reads the name of the running function from the worker's shared-memory status record. If a pipe is not empty
when another function starts, the worker writes a marker into the pipe. All output is thus labelled with the function
that produced it, even the output of C libraries and subprocesses. Flushing a partial line writes the line and then a
marker. The output of tasks is told apart in the same way.
"""

import binascii
import contextlib
import ctypes
import io
import logging
import os
import select
import sys
from collections.abc import Callable
from functools import partial
from threading import RLock, get_ident
from time import monotonic, sleep
from typing import Any

from zmesh import _system
from zmesh._core.output.lines import RECORD, mark, task_mark
from zmesh._core.output.writers import Writers
from zmesh._core.tasks.execution import Running
from zmesh._runtime.program.silence import withheld
from zmesh._wire.ids import task_id

UNFINISHED_BYTES_MAX = 64 * 1024  # a longer unfinished line is written at once
# How long an exiting worker waits for the node to drain the pipes. The wait is limited because a subprocess may never
# stop writing.
LINGER_S = 60.0
LINGER_POLL_INTERVAL_S = 0.001
NAME_LENGTH_MAX = select.PIPE_BUF // 8  # of the function in the marker of a log record
CHECKED_S = 0.001  # after a shorter task, the pipes are examined only if it has written through Python
_IOLBF = 1  # line buffering, see setvbuf(3)

_libc = ctypes.CDLL(None)
_setvbuf = _libc.setvbuf
_setvbuf.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_size_t]
_c_stdout = ctypes.c_void_p.in_dll(_libc, _system.C_STDOUT)


def _buffer_by_line() -> None:
    """Make C's stdout and `sys.__stdout__` line-buffered. By default, both are block-buffered on a pipe."""
    # `write_through` means that PYTHONUNBUFFERED is set, so the stream is already unbuffered.
    if isinstance(sys.__stdout__, io.TextIOWrapper) and not sys.__stdout__.write_through:
        sys.__stdout__.reconfigure(line_buffering=True)
        _setvbuf(_c_stdout, None, _IOLBF, 0)


class _Lines(io.RawIOBase):
    """A raw stream for stdout or stderr.

    Each line is written with a single call, so that lines from different threads are not mixed.
    """

    def __init__(self, fd: int, output: "WorkerOutput") -> None:
        self._fd = fd
        self._output = output

    def writable(self) -> bool:
        """Return True."""
        return True

    def fileno(self) -> int:
        """Return the descriptor of the pipe."""
        return self._fd

    def write(self, data: Any) -> int:
        """Write the complete lines in `data`, and buffer the rest. Blocks while the pipe is full."""
        if get_ident() in withheld:
            withheld[get_ident()].append(partial(self.write, bytes(data)))
            return len(data)
        unfinished, key = self._output.unfinished, (self._fd, get_ident())
        text = unfinished.pop(key, b"") + bytes(data)
        if not text.endswith(b"\n") and len(text) < UNFINISHED_BYTES_MAX:
            complete, newline, rest = text.rpartition(b"\n")
            unfinished[key] = rest
            text = complete + newline
        if text:
            self._output.write(self._fd, text)
        # A carriage return indicates a progress bar. Python's own streams also flush on this character.
        if b"\r" in unfinished.get(key, b""):
            self.flush()
        return len(data)

    def flush(self) -> None:
        """Write the unfinished line of this thread, and let the driver print it."""
        text = self._output.unfinished.pop((self._fd, get_ident()), None)
        if text:
            self._output.write(self._fd, text)
            self._output.mark_flushed(self._fd)


class WorkerOutput:
    """Replaces a worker's sys.stdout and sys.stderr with streams that write whole lines to the node's pipes.

    Args:
        writers: Is notified of every write.

    Attributes:
        current_call: In a concurrent actor, returns the call that is writing.
    """

    def __init__(self, writers: Writers) -> None:
        self._writers = writers
        self._pipes: list[int] = []
        self._stdout: io.TextIOWrapper | None = None
        self._stderr: io.TextIOWrapper | None = None
        self._function = ""  # the running or most recent function
        self.unfinished: dict[tuple[int, int], bytes] = {}  # unfinished lines, by (descriptor, thread)
        self.current_call: Callable[[], Running] | None = None
        self._marked_calls: dict[int, bytes] = {}  # the last of those on each descriptor
        self._marking = RLock()
        self._pid = 0
        self._has_written = False  # since the last task ended

    def open(self) -> None:
        """Replace sys.stdout and sys.stderr of this process."""
        self._pipes = [os.dup(1), os.dup(2)]  # duplicated, because a task may redirect descriptors 1 and 2
        self._pid = os.getpid()
        self._stdout = self._stderr = None
        self.restore()
        _buffer_by_line()

    def restore(self) -> None:
        """Undo a task's changes to sys.stdout and sys.stderr, which would hide the output of later tasks."""
        if not self._pipes:  # in local mode `open` is not called, and tasks use the driver's streams
            return
        if sys.stdout is not self._stdout or self._stdout.closed:
            if self._stdout is None or self._stdout.closed:
                self._stdout = self._stream(1)
            sys.stdout = self._stdout
        if sys.stderr is not self._stderr or self._stderr.closed:
            if self._stderr is None or self._stderr.closed:
                self._stderr = self._stream(2)
            sys.stderr = self._stderr

    def _stream(self, fd: int) -> io.TextIOWrapper:
        lines: Any = _Lines(fd, self)
        return io.TextIOWrapper(lines, encoding="utf-8", errors="backslashreplace", write_through=True)

    def write(self, fd: int, text: bytes) -> None:
        """Write all of `text`. Waits while the pipe is full."""
        self._writers.note()
        self._has_written = True
        if self.current_call is None or os.getpid() != self._pid:  # a forked child may have inherited the lock
            _write_all(fd, text)
            return
        with self._marking:
            self._mark_call(fd, self.current_call())
            _write_all(fd, text)

    def mark_current_call(self) -> None:
        """Attribute further output to `current_call`, including that of C libraries and subprocesses."""
        assert self.current_call is not None
        with self._marking, contextlib.suppress(OSError):  # user code has closed the descriptor
            for fd in (1, 2):
                self._mark_call(fd, self.current_call())

    def _mark_call(self, fd: int, call: Running) -> None:
        if self._marked_calls.get(fd) != (task := task_id(call.victim, call.seq)):
            self._marked_calls[fd] = task
            os.write(self._pipes[fd - 1], task_mark(self._function, after=task))

    def finish_lines(self, thread: int | None = None) -> None:
        """Write a thread's unfinished lines after its task or call has ended. The default is the calling thread."""
        thread = thread or get_ident()
        for fd in [fd for fd, writer in list(self.unfinished) if writer == thread]:
            text = self.unfinished.pop((fd, thread))
            with contextlib.suppress(OSError):  # the descriptor was closed
                self.write(fd, text)

    def mark_flushed(self, fd: int) -> None:
        """Write the marker that makes the node forward a partial line."""
        os.write(self._pipes[fd - 1], mark(self._function, self._function))

    def send_record(self, record: logging.LogRecord) -> None:
        """Write a pickled log record for the driver, in markers so small that the pipe never splits or mixes them."""
        from zmesh._runtime.output.log_records import pack

        if get_ident() in withheld:
            withheld[get_ident()].append(partial(self.send_record, record))
            return
        self._writers.note()
        text, function = binascii.b2a_base64(pack(record), newline=False).decode(), self._function[:NAME_LENGTH_MAX]
        writer = f"{RECORD}{os.getpid()}.{get_ident()}"
        size = select.PIPE_BUF - len(mark(function, f"{writer} + "))
        for start in range(0, len(text), size):
            continues = "+" if start + size < len(text) else "."
            os.write(self._pipes[1], mark(function, f"{writer} {continues} {text[start : start + size]}"))

    def end(self, running: Running) -> None:
        """Write a task's unfinished lines, and mark the end of its output if the node has yet to read some."""
        if self.unfinished:
            self.finish_lines()
        if self.current_call is None and (self._has_written or monotonic() - running.started > CHECKED_S):
            self._has_written = False
            with contextlib.suppress(OSError):  # the task has closed the descriptor
                for pipe in filter(_system.unread_bytes, self._pipes):
                    os.write(pipe, task_mark(self._function, before=task_id(running.victim, running.seq)))

    def switch(self, function: str) -> None:
        """Record that another function starts. Call this before updating the worker's shared-memory status record."""
        for pipe in self._pipes:
            if self._function and _system.unread_bytes(pipe):
                os.write(pipe, mark(self._function, function))
        self._function = function

    def linger(self) -> None:
        """Wait until the node has read the output of this process, which is about to end.

        Otherwise a series of short-lived workers could queue unlimited output for a driver that prints slowly.
        """
        for _, thread in list(self.unfinished):
            self.finish_lines(thread)
        deadline = monotonic() + LINGER_S
        while any(map(_system.unread_bytes, self._pipes)) and monotonic() < deadline:
            sleep(LINGER_POLL_INTERVAL_S)


def _write_all(fd: int, text: bytes) -> None:
    view = memoryview(text)
    while view:
        view = view[os.write(fd, view) :]
