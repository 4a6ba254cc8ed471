"""Reads and writes job logs in the format of GNU parallel, and determines which jobs a resumed run skips.

The log can be written to a pipe, such as `>(grep error)`.
"""

import contextlib
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import IO, NamedTuple

from zmesh.exceptions import ConfigError

from ..jobs.files import errors_with_path

READ_BYTES = 1 << 16
HEADER = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n"


class Entry(NamedTuple):
    """One line of the log, describing a finished job."""

    number: int
    host: str
    began: float  # when the job started, as a Unix timestamp
    seconds: float
    sent: int  # the number of bytes that the job received on standard input
    received: int  # the number of bytes that the job wrote to standard output
    code: int
    signal: int
    command: str

    @property
    def failed(self) -> bool:
        """Whether the job failed."""
        return self.code != 0 or self.signal != 0

    @property
    def is_lost(self) -> bool:
        """Whether the job has no result of its own, because its host died or could not run it."""
        return self.host == "?" and self.code != 0

    def line(self) -> str:
        """Format the entry as a line of the log."""
        fields = (self.number, self.host, f"{self.began:.3f}", f"{self.seconds:10.3f}", self.sent, self.received)
        return "\t".join(map(str, (*fields, self.code, self.signal, self.command.replace("\n", "\0")))) + "\n"


class JobLog:
    """Writes a job log.

    Args:
        path: The path of the file. A leading + implies `append`.
        append: Append to an existing log instead of overwriting it.
    """

    def __init__(self, path: str, *, append: bool) -> None:
        path, append = path.removeprefix("+"), append or path.startswith("+")
        try:
            if append and os.path.isfile(path):
                _drop_torn_line(path)
            # The file stays open until the process exits.
            self._file = open(path, "a" if append else "w", errors="surrogateescape")  # noqa: SIM115
        except OSError as error:
            raise ConfigError(f"--joblog {path}: {error.strerror}") from None
        if not self._file.seekable() or self._file.tell() == 0:  # a pipe, such as `>(...)`, always needs the header
            with closing_on_error(self._file):
                self._file.write(HEADER)
                self._file.flush()

    def add(self, entry: Entry) -> None:
        """Write a log entry and flush it, so that it survives a crash of this process."""
        with closing_on_error(self._file):
            self._file.write(entry.line())
            self._file.flush()


def _drop_torn_line(path: str) -> None:
    """Remove an incomplete last line, so that the next entry starts on a new line. A crash can leave such a line."""
    with open(path, "rb+") as file:
        end = file.seek(0, os.SEEK_END)
        while end:
            begin = max(0, end - READ_BYTES)
            file.seek(begin)
            if last := file.read(end - begin).rfind(b"\n") + 1:
                end = begin + last
                break
            end = begin
        file.truncate(end)


@contextlib.contextmanager
def closing_on_error(file: IO[str]) -> Iterator[None]:
    """If an OSError occurs, close the file and add the file's path to the error.

    If the file stayed open, Python would report the error again at exit.
    """
    try:
        with errors_with_path(file.name):
            yield
    except OSError:
        with contextlib.suppress(OSError):
            file.close()
        raise


class MemoryJobLog:
    """A job log that is kept in memory."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []

    def add(self, entry: Entry) -> None:
        """Append a job's record to the log."""
        self.entries.append(entry)


def read(path: str) -> Iterator[Entry]:
    """Yield the entries of a log, or nothing if the file does not exist."""
    path = path.removeprefix("+")
    if not os.path.exists(path):
        return
    with open(path, errors="surrogateescape", newline="\n") as file:
        for count, line in enumerate(file, 1):
            if count == 1 and line == HEADER:
                continue
            if not line.endswith("\n"):  # the writer died in the middle of this line
                return
            fields = line.rstrip("\n").split("\t", 8)
            try:
                number, host, began, seconds, sent, received, code, signal, command = fields
                yield Entry(
                    int(number),
                    host,
                    float(began),
                    float(seconds),
                    int(sent),
                    int(received),
                    int(code),
                    int(signal),
                    command.replace("\0", "\n"),
                )
            except ValueError:
                raise ConfigError(f"{path} is not a valid job log: cannot parse line {count}") from None


class LoggedJob(NamedTuple):
    """What a resumed run needs to know about a job of an earlier run."""

    sent: int  # the size of its input block
    is_done: bool


class CompletedJobs:
    """The jobs that a resumed run skips.

    Jobs are identified by their commands, so input lines may be added or removed between runs. Blocks of --pipe are
    identified by their numbers.

    Args:
        entries: The entries of a log. The last entry with a given number and command is that job's result. The number
            alone is not enough, because a run with different input may have given the same number to another job.
        rerun_failed: Run failed jobs again.
    """

    def __init__(self, entries: Iterator[Entry], *, rerun_failed: bool) -> None:
        self._jobs = {
            (entry.number, hash(entry.command)): LoggedJob(
                entry.sent, not (entry.is_lost or (rerun_failed and entry.failed))
            )
            for entry in entries
        }
        self._unmatched = Counter(command for (_, command), job in self._jobs.items() if job.is_done)

    def __contains__(self, command: str) -> bool:
        """Return whether `take` would find the command."""
        return self._unmatched[hash(command)] > 0

    def numbers(self) -> set[int]:
        """Return the numbers of all logged jobs."""
        return {number for number, _ in self._jobs}

    def find(self, number: int, commands: Iterable[str]) -> LoggedJob | None:
        """Return the job with this number and any of these commands, preferring one that is done."""
        jobs = filter(None, (self._jobs.get((number, hash(command))) for command in commands))
        return max(jobs, key=lambda job: job.is_done, default=None)

    def take(self, command: str) -> bool:
        """Return whether a job with this command is done. Each logged job matches only once."""
        key = hash(command)
        if self._unmatched[key] <= 0:
            return False
        self._unmatched[key] -= 1
        return True


def failed(entries: Iterator[Entry]) -> list[Entry]:
    """Return the last log entry of each failed job. `CompletedJobs` explains how jobs are identified."""
    last = {(entry.number, entry.command): entry for entry in entries}
    return [entry for entry in last.values() if entry.failed]
