"""The log of jobs that GNU parallel writes and reads, and what it says of a run that is to go on."""

import contextlib
import os
from collections import Counter
from collections.abc import Iterator
from typing import IO, NamedTuple

from zmesh.exceptions import ConfigError

READ_BYTES = 1 << 16
HEADER = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n"


class Entry(NamedTuple):
    """One line: a job that ended."""

    number: int
    host: str
    began: float  # seconds since 1970
    seconds: float
    sent: int  # bytes given to it
    received: int  # bytes that it wrote
    code: int
    signal: int
    command: str

    @property
    def failed(self) -> bool:
        """Whether it is to run again."""
        return self.code != 0 or self.signal != 0

    def line(self) -> str:
        """Return it as it stands in the file."""
        fields = (self.number, self.host, f"{self.began:.3f}", f"{self.seconds:10.3f}", self.sent, self.received)
        return "\t".join(map(str, (*fields, self.code, self.signal, self.command.replace("\n", "\0")))) + "\n"


class JobLog:
    """A log that is written to.

    Args:
        path: of the file; with a + before it, as with `more`.
        more: add to a log that is there; else it begins anew.
    """

    def __init__(self, path: str, *, more: bool) -> None:
        path, more = path.removeprefix("+"), more or path.startswith("+")
        try:
            if more and os.path.isfile(path):
                _drop_torn_line(path)
            self._file = open(path, "a" if more else "w", errors="surrogateescape")  # noqa: SIM115  # as long as we run
        except OSError as error:
            raise ConfigError(f"--joblog {path}: {error.strerror}") from None
        if not self._file.seekable() or self._file.tell() == 0:  # a pipe, as of `>(...)`, has nothing yet
            with writing(self._file):
                self._file.write(HEADER)
                self._file.flush()

    def add(self, entry: Entry) -> None:
        """Write a line, at once: it is there whatever happens next."""
        with writing(self._file):
            self._file.write(entry.line())
            self._file.flush()


def _drop_torn_line(path: str) -> None:
    """Cut off the end of a log whose writer died as it wrote it: the next line would go on from there."""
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
def naming(path: str) -> Iterator[None]:
    """Have an error of writing say where, as one of opening does: `No space left on device` alone helps little."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise


@contextlib.contextmanager
def writing(file: IO[str]) -> Iterator[None]:
    """Name the file in an error, and close it then: Python 3.13 would report its unwritten buffer again at exit."""
    try:
        with naming(file.name):
            yield
    except OSError:
        with contextlib.suppress(OSError):
            file.close()
        raise


class Ends:
    """How jobs ended, kept in memory."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []

    def add(self, entry: Entry) -> None:
        """Keep one."""
        self.entries.append(entry)


def read(path: str) -> Iterator[Entry]:
    """Yield the jobs of a log; none if there is no such file."""
    path = path.removeprefix("+")
    if not os.path.exists(path):
        return
    with open(path, errors="surrogateescape", newline="\n") as file:
        for count, line in enumerate(file, 1):
            if count == 1 and line == HEADER:
                continue
            if not line.endswith("\n"):  # it was being written as its writer died
                return
            fields = line.rstrip("\n").split("\t", 8)
            try:
                number, host, began, seconds, sent, received, code, number_of_signal, command = fields
                yield Entry(
                    *(int(number), host, float(began), float(seconds), int(sent), int(received)),
                    *(int(code), int(number_of_signal), command.replace("\0", "\n")),
                )
            except ValueError:
                raise ConfigError(f"{path}, line {count}: this is no log of jobs") from None


class Done:
    """The jobs that need not run again. They are known by their commands, so that lines of input may come or go.

    Blocks of --pipe are known by their numbers.

    Args:
        entries: of a log; the last with a number and a command says how that job ended. The number alone does not: a
            run with other input has given it to another job.
        failed_again: run those again that failed.
    """

    def __init__(self, entries: Iterator[Entry], *, failed_again: bool) -> None:
        last = {(entry.number, hash(entry.command)): entry.failed for entry in entries}
        self._jobs = {job for job, failed in last.items() if not (failed_again and failed)}
        self._left = Counter(command for _, command in self._jobs)

    def has(self, number: int, command: str) -> bool:
        """Return whether the job with this number was done, and had this command."""
        return (number, hash(command)) in self._jobs

    def take(self, command: str) -> bool:
        """Return whether a job with this command was done; each counts once."""
        key = hash(command)
        if self._left[key] <= 0:
            return False
        self._left[key] -= 1
        return True


def failed(entries: Iterator[Entry]) -> list[Entry]:
    """Return the last entry of each job that failed; see Done for what tells jobs apart."""
    last = {(entry.number, entry.command): entry for entry in entries}
    return [entry for entry in last.values() if entry.failed]
