"""Manages the process of one job: start, standard input, timeout and termination."""

import contextlib
import os
import select
import signal
import time
from collections.abc import Iterator, Mapping
from typing import Any

from zmesh import _system
from zmesh._api.failing_hosts import report_caught
from zmesh._options.variables import GPUS

from .task import INSIDE, PART_BYTES, TIMED_OUT, Data, FileCopy, FileRange, JobEnvironment, Outcome, Task, parts

POLL_MS_MAX = 2**31 - 1
TERM_GRACE_S = 0.2  # the delay between SIGTERM and SIGKILL
# The descriptor number under which a job inherits the pipe that shows when its `>(...)` processes have finished; see
# Process. The number avoids conflicts with shells, which use lower descriptors and descriptor 255.
COMPLETION_FD = 199
LOAD_POLL_S = 1.0  # the interval between checks of the load and free memory


class FileMissingError(Exception):
    """This host does not have the file that a --pipepart block refers to."""


class Process:
    """A command that runs in its own process group. Leaving the `with` block terminates the command.

    The shell does not wait for processes started by `>(...)`. A command that contains `>(` therefore gets an extra
    pipe, which all of its processes inherit. The command is finished once every process has closed that pipe.

    Args:
        task: The job to run.
        job_env: The job's environment.
        out: The file descriptor for the job's standard output.
        err: The file descriptor for the job's standard error.
        stdin: The file descriptor for its standard input, instead of what the task gives.
    """

    def __init__(self, task: Task, job_env: JobEnvironment, out: int, err: int, stdin: int | None = None) -> None:
        self._stdin = stdin
        _wait_for_capacity(job_env)
        self._on_origin, self._piece_bytes = job_env.on_origin, job_env.piece_bytes
        self.began = time.time()
        self._deadline = None if task.timeout is None else time.monotonic() + task.timeout
        self._code = self._signal = 0
        self._has_finished = False
        self._exit_fds: list[int] = []  # the job has finished when all of these are readable
        self._input = None if task.given is None else _Input(task.given)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self._close)
            with contextlib.ExitStack() as child_ends:
                self._pid: int = self._spawn(task, job_env, out, err, child_ends)
            on_failure.callback(_kill, self._pid)
            self._process_fd = _system.watch_process(self._pid)
            self._exit_fds.append(self._process_fd)
            on_failure.pop_all()

    def _spawn(self, task: Task, job_env: JobEnvironment, out: int, err: int, child_ends: contextlib.ExitStack) -> int:
        """Start the command and return its process ID.

        The pipe ends that the command inherits are registered with `child_ends`, so that this process closes them.
        """
        stdin: tuple[Any, ...]
        if self._stdin is not None:
            stdin = (os.POSIX_SPAWN_DUP2, self._stdin, 0)
        elif self._input is None:
            stdin = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
        else:
            stdin = (os.POSIX_SPAWN_DUP2, self._input.reader, 0)
            child_ends.callback(os.close, self._input.reader)
        variables = {
            b"PARALLEL_SEQ": b"%d" % task.number,
            b"PARALLEL_JOBSLOT": b"%d" % task.slot,
            # PARALLEL_TMP is a unique path for the job to use. The file is not created.
            b"PARALLEL_TMP": os.fsencode(f"{job_env.scratch}/zmesh-job-{os.urandom(8).hex()}"),
        }
        if job_env.has_gpus:  # the worker has set these for its task
            variables |= {name: os.environb[name] for name in map(os.fsencode, GPUS) if name in os.environb}
        reopen = job_env.inherited.reopen_actions(task.command) if job_env.on_origin else []
        completion = []
        if ">(" in task.command:
            reader, writer = os.pipe()
            self._exit_fds.append(reader)
            child_ends.callback(os.close, writer)
            completion.append((os.POSIX_SPAWN_DUP2, writer, COMPLETION_FD))
        return job_env.shell_here.start(
            task.command,
            variables | ({INSIDE: b"1"} if job_env.holds_cpu else {}),
            file_actions=[stdin, (os.POSIX_SPAWN_DUP2, out, 1), (os.POSIX_SPAWN_DUP2, err, 2), *completion, *reopen],
            setpgroup=0,
            setsigdef=[signal.SIGPIPE, signal.SIGINT, signal.SIGXFSZ],
        )

    def __enter__(self) -> "Process":
        return self

    def __exit__(self, *error: object) -> None:
        if self._pid:
            self._terminate()
        self._close()

    def _close(self) -> None:
        if self._input is not None:
            self._input.close()
        for fd in self._exit_fds:
            os.close(fd)

    def send_signal(self, number: int) -> None:
        """Send a signal to the command's process group, unless the command has finished. Thread-safe."""
        if pid := self._pid:
            with contextlib.suppress(ProcessLookupError):
                _system.signal_group(pid, number)

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds`, and return whether the command has finished."""
        self._has_finished = _count_readable(self._exit_fds, seconds) == len(self._exit_fds)
        return self._has_finished

    def follow(self, readers: Mapping[int, int] = {}) -> Iterator[tuple[int, bytes]]:
        """Yield the command's output as (label, data) until the command finishes.

        `readers` maps the file descriptor of each output pipe to its label. If the timeout expires, the command and all
        of its descendants are terminated.
        """
        if not self._has_finished:
            yield from self._watch(readers)
            if not self._pid:
                return
        for fd, label in readers.items():  # drain without blocking: a background process may keep the pipe open
            os.set_blocking(fd, False)
            with contextlib.suppress(BlockingIOError):
                while data := os.read(fd, self._piece_bytes):
                    yield label, data
        _, status = os.waitpid(self._pid, 0)
        self._pid = 0
        self._code, self._signal = (os.WEXITSTATUS(status), 0) if os.WIFEXITED(status) else (0, os.WTERMSIG(status))

    def _watch(self, readers: Mapping[int, int]) -> Iterator[tuple[int, bytes]]:
        """Write the command's input and yield its output, until the command finishes or times out."""
        poll, awaited = select.poll(), set(self._exit_fds)
        for fd in (*awaited, *readers):
            poll.register(fd, select.POLLIN)
        source = self._input
        if source is not None:
            poll.register(source.writer, select.POLLOUT)
        while True:
            remaining_ms = None if self._deadline is None else max(0.0, self._deadline - time.monotonic()) * 1000
            ready = [fd for fd, _ in poll.poll(remaining_ms and min(remaining_ms, POLL_MS_MAX))]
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
            if remaining_ms == 0:
                self._terminate()
                self._code, self._signal = TIMED_OUT, signal.SIGTERM
                return

    def outcome(
        self, written: int, out: Data = b"", err: Data = b"", files: Mapping[str, FileCopy | None] | None = None
    ) -> Outcome:
        """Return the outcome of the finished command."""
        seconds = time.time() - self.began
        if self._code or self._signal:
            report_caught(f"signal {self._signal}" if self._signal else f"exit code {self._code}")
        host = ":" if self._on_origin else os.uname().nodename
        return Outcome(self._code, self._signal, host, self.began, seconds, written, out, err, files or {})

    def _terminate(self) -> None:
        """Terminate the process group: first with SIGTERM, then with SIGKILL."""
        pid, self._pid = self._pid, 0
        with contextlib.suppress(ProcessLookupError):
            _system.signal_group(pid, signal.SIGTERM)
            _count_readable([self._process_fd], TERM_GRACE_S)
        _kill(pid)  # kills the job's descendants too, and any process that ignores SIGTERM


def _kill(pid: int) -> None:
    """Kill a child's process group, and reap the child."""
    with contextlib.suppress(ProcessLookupError):
        _system.signal_group(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def _count_readable(fds: list[int], seconds: float) -> int:
    """Wait until a descriptor is readable or the timeout expires. Return the number of readable descriptors."""
    poll = select.poll()  # use poll, because `select.select` rejects descriptors above 1023
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return len(poll.poll(seconds * 1000))


class _Input:
    """The standard input of a job: a pipe that is filled as the job reads."""

    def __init__(self, stdin: Data | FileRange) -> None:
        self._chunks = _read_part(stdin) if isinstance(stdin, FileRange) else parts(stdin)
        self._chunk = memoryview(b"")
        self.reader, self.writer = _system.nonblocking_pipe()
        os.set_blocking(self.reader, True)
        _system.enlarge_pipe(self.writer, PART_BYTES)

    def fill(self) -> bool:
        """Write as much as the pipe accepts, and return whether data remains."""
        while True:
            self._chunk = self._chunk or memoryview(next(self._chunks, b""))
            if not self._chunk:
                return False
            try:
                self._chunk = self._chunk[os.write(self.writer, self._chunk) :]
            except BlockingIOError:
                return True
            except BrokenPipeError:  # the job has closed its input
                return False

    def close(self) -> None:
        """Close the pipe, so that the job reads end-of-file."""
        os.close(self.writer)


def _read_part(part: FileRange) -> Iterator[bytes]:
    """Return an iterator over a byte range of a file.

    Raises:
        FileMissingError: This host does not have the same file. Raised before iteration starts.
    """
    try:
        stat = os.stat(part.path)
        if (stat.st_size, stat.st_mtime_ns) != (part.file_size, part.changed):
            raise FileNotFoundError
        file = open(part.path, "rb", 0)  # noqa: SIM115  # the iterator closes it
    except OSError:
        raise FileMissingError(
            f"{part.path} is missing on host {os.uname().nodename}, or has changed since the run started: --pipepart "
            "requires a shared file system; use --pipe otherwise"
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


def _wait_for_capacity(job_env: JobEnvironment) -> None:
    """Wait until this host satisfies --load and --memfree."""
    while overload_reason(job_env):
        time.sleep(LOAD_POLL_S)


def overload_reason(job_env: JobEnvironment) -> str | None:
    """Return a message that explains why --load or --memfree is delaying jobs here, or None if jobs may start."""
    if job_env.load is not None and (load := os.getloadavg()[0]) > job_env.load:
        return f"until the load of this host drops to {job_env.load:g}; it is {load:g}"
    if job_env.memory_free and (free := _system.host_memory()[0]) < job_env.memory_free:
        return f"until this host has {job_env.memory_free >> 20:,} MiB of free memory; it has {free >> 20:,}"
    return None
