"""The process of a job: its start, its standard input, its time, its end."""

import contextlib
import fcntl
import os
import select
import signal
import time
from collections.abc import Iterator, Mapping
from typing import Any

from zmesh import _linux

from .task import INSIDE, PART_BYTES, TIMED_OUT, Copy, Data, Outcome, Part, Surroundings, Task, parts

POLL_MS_MAX = 2**31 - 1
TERM_S = 0.2  # from SIGTERM to SIGKILL
HELD_FD = 199  # see Process; shells take lower ones, and 255
CALM_S = 1.0  # between two looks at the load


class FileMissingError(Exception):
    """This host does not have the file that a part is of."""


class Process:
    """A command under way, in a process group of its own; it ends with its `with` block.

    The shell does not wait for what `>(...)` starts. So such a command is given one more pipe, which all its processes
    inherit, and it has ended when none of them holds that any longer.

    Args:
        out, err: descriptors of what it writes to.
    """

    def __init__(self, task: Task, around: Surroundings, out: int, err: int) -> None:
        _wait_until_calm(around)
        self._at_home, self._piece_bytes = around.at_home, around.piece_bytes
        self.began = time.time()
        self._deadline = None if task.timeout is None else time.monotonic() + task.timeout
        self._code = self._signal = 0
        self._input = None if task.given is None else _Input(task.given)
        if self._input is None:
            read: tuple[Any, ...] = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
        else:
            read = (os.POSIX_SPAWN_DUP2, self._input.reader, 0)
        variables = {
            b"PARALLEL_SEQ": b"%d" % task.number,
            b"PARALLEL_JOBSLOT": b"%d" % task.slot,
            b"PARALLEL_TMP": os.fsencode(f"{around.scratch}/zmesh-job-{os.urandom(8).hex()}"),  # a name, no file
        }
        opened = around.inherited.openings(task.command) if around.at_home else []
        pipe = os.pipe() if ">(" in task.command else ()
        held = [(os.POSIX_SPAWN_DUP2, writer, HELD_FD) for writer in pipe[1:]]
        self._pid = around.shell_here.start(
            task.command,
            variables | ({INSIDE: b"1"} if around.holds_cpu else {}),
            file_actions=[read, (os.POSIX_SPAWN_DUP2, out, 1), (os.POSIX_SPAWN_DUP2, err, 2), *held, *opened],
            setpgroup=0,
            setsigdef=[signal.SIGPIPE, signal.SIGINT, signal.SIGXFSZ],
        )
        self._ends = [_linux.pidfd_open(self._pid), *pipe[:1]]  # all are readable when it has ended
        self._has_ended = False
        if pipe:
            os.close(pipe[1])
        if self._input is not None:
            os.close(self._input.reader)

    def __enter__(self) -> "Process":
        return self

    def __exit__(self, *error: object) -> None:
        if self._pid:
            self._end()
        if self._input is not None:
            self._input.close()
        for fd in self._ends:
            os.close(fd)

    def wait(self, seconds: float) -> bool:
        """Return whether it ends within some seconds."""
        self._has_ended = len(select.select(self._ends, [], [], seconds)[0]) == len(self._ends)
        return self._has_ended

    def follow(self, readers: Mapping[int, int] = {}) -> Iterator[tuple[int, bytes]]:  # never changed
        """Wait for its end, and yield what comes meanwhile from pipes: (what `readers` says of it, bytes).

        After the time that it has, the job and all it started are ended.
        """
        if not self._has_ended:
            yield from self._watch(readers)
            if not self._pid:
                return
        for fd, which in readers.items():  # the rest; what the job left behind may still hold the pipe
            os.set_blocking(fd, False)
            with contextlib.suppress(BlockingIOError):
                while data := os.read(fd, self._piece_bytes):
                    yield which, data
        status = os.waitpid(self._pid, 0)[1]
        self._pid = 0
        self._code, self._signal = (os.WEXITSTATUS(status), 0) if os.WIFEXITED(status) else (0, os.WTERMSIG(status))

    def _watch(self, readers: Mapping[int, int]) -> Iterator[tuple[int, bytes]]:
        """Feed it, and yield what it writes, until it has ended or its time is over."""
        poll, awaited = select.poll(), set(self._ends)
        for fd in (*awaited, *readers):
            poll.register(fd, select.POLLIN)
        source = self._input
        if source is not None:
            poll.register(source.writer, select.POLLOUT)
        while True:
            left = None if self._deadline is None else max(0.0, self._deadline - time.monotonic()) * 1000
            ready = [fd for fd, _ in poll.poll(left and min(left, POLL_MS_MAX))]
            for fd in ready:
                if source is not None and fd == source.writer:
                    if not source.fill():
                        poll.unregister(fd)
                        source.close()
                        self._input = source = None
                elif fd in readers and (data := os.read(fd, self._piece_bytes)):
                    yield readers[fd], data
                else:
                    poll.unregister(fd)
                    awaited.discard(fd)
            if not awaited:
                return
            if left == 0:
                self._end()
                self._code, self._signal = TIMED_OUT, signal.SIGTERM
                return

    def outcome(
        self, written: int, out: Data = b"", err: Data = b"", files: Mapping[str, Copy | None] | None = None
    ) -> Outcome:
        """Say how it ended."""
        seconds = time.time() - self.began
        host = ":" if self._at_home else os.uname().nodename
        return Outcome(self._code, self._signal, host, self.began, seconds, written, out, err, files or {})

    def _end(self) -> None:
        """End the job with all it started: ask first."""
        pid, self._pid = self._pid, 0
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGTERM)
            select.select(self._ends[:1], [], [], TERM_S)
            os.killpg(pid, signal.SIGKILL)  # also what it started, and what heeds no SIGTERM
        os.waitpid(pid, 0)


class _Input:
    """The standard input of a job: a pipe that is filled as the job reads."""

    def __init__(self, given: Data | Part) -> None:
        self._left = _read_part(given) if isinstance(given, Part) else parts(given)
        self._chunk = memoryview(b"")
        self.reader, self.writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        os.set_blocking(self.reader, True)
        with contextlib.suppress(OSError):  # a user may not have many large pipes
            fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, PART_BYTES)

    def fill(self) -> bool:
        """Write as much as there is room for; returns whether there is more to come."""
        while True:
            self._chunk = self._chunk or memoryview(next(self._left, b""))
            if not self._chunk:
                return False
            try:
                self._chunk = self._chunk[os.write(self.writer, self._chunk) :]
            except BlockingIOError:
                return True
            except BrokenPipeError:  # the job has closed its input
                return False

    def close(self) -> None:
        """End the input."""
        os.close(self.writer)


def _read_part(part: Part) -> Iterator[bytes]:
    """Yield some bytes of a file.

    Raises:
        FileMissingError: at once, if this host has no such file.
    """
    try:
        found = os.stat(part.path)
        if (found.st_size, found.st_mtime_ns) != (part.file_size, part.changed):
            raise FileNotFoundError
        file = open(part.path, "rb", 0)  # noqa: SIM115  # closed when all is read
    except OSError:
        raise FileMissingError(
            f"the host {os.uname().nodename} has no {part.path} as it was at the start: --pipepart needs a file system "
            "that the hosts share, --pipe does not"
        ) from None

    def read() -> Iterator[bytes]:
        with file:
            file.seek(part.begin)
            left = part.length
            if part.header:
                yield part.header
            while left and (data := file.read(min(left, PART_BYTES))):
                left -= len(data)
                yield data

    return read()


def _wait_until_calm(around: Surroundings) -> None:
    """Wait until this host has the load and the memory that a job may begin with."""
    while unrest(around):
        time.sleep(CALM_S)


def unrest(around: Surroundings) -> str:
    """Return why no job may begin on this host now; "" if one may."""
    if around.load is not None and (load := os.getloadavg()[0]) > around.load:
        return f"until the load of this host is {around.load:g}; it is {load:g}"
    if around.memory_free and (free := _memory_free()) < around.memory_free:
        return f"until this host has {around.memory_free >> 20:,} MiB of free memory; it has {free >> 20:,}"
    return ""


def _memory_free() -> int:
    with open("/proc/meminfo") as file:
        return next(int(line.split()[1]) << 10 for line in file if line.startswith("MemAvailable:"))
