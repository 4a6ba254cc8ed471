"""Starts commands, bypassing the shell where that makes no difference.

Starting a shell costs two to three times as much as a short program. If the shell would only look up the program and
exec it, the program is spawned directly. The shell is queried once per program, and the environment that it would pass
on is cached.
"""

import os
import re
import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

QUERY_AFTER_JOBS = 2  # jobs with one program, not counting the run's first; a query costs as much as two jobs
PROGRAMS_MAX = 1000  # size of the cache
_PLAIN = r"[A-Za-z0-9_.+/-][A-Za-z0-9_.+/,:@%=-]*|'[^'\\]*'"  # a word that every shell leaves as it is
_SIMPLE = rf" *([A-Za-z0-9_.+/-]+)((?: +(?:{_PLAIN}))*) *"
# Builtin commands that are programs too, and do the same with plain arguments.
_ALSO_PROGRAMS = ("echo", "false", "true")
_QUERY = r"command -v {0}; LC_ALL=C type {0}; printf '\0'; env -0"


class Program(NamedTuple):
    """A program that the shell would start."""

    path: str
    environment: Mapping[bytes, bytes]  # that the shell gives it


class Shell:
    """Starts commands on one host, directly or through its shell.

    Args:
        path: The path of the shell.
        environment: The environment of the shell, as bytes to avoid encoding it for each job.
        launcher: A command prefix for the shell, such as `nice`.
    """

    def __init__(self, path: str, environment: Mapping[bytes, bytes], launcher: Sequence[str] = ()) -> None:
        self._path, self._environment, self._launcher = path, environment, launcher
        self._programs: dict[str, Program | None] = {}  # {name as it was typed: None if the shell is needed}
        self._seen: Counter[str] = Counter()  # jobs with a program that was not asked about yet
        self._begun = False

    def start(self, command: str, variables: Mapping[bytes, bytes], **how: Any) -> int:
        """Start a command with the options of `os.posix_spawn`, and return its process ID."""
        is_first, self._begun = not self._begun, True  # do not delay the first output with a query
        if (
            not (self._launcher or is_first)
            and (found := re.fullmatch(_SIMPLE, command))
            and (program := self._program(found[1], found[2], variables))
        ):
            words = [found[1], *(word.strip("'") for word in re.findall(_PLAIN, found[2]))]
            try:
                return os.posix_spawn(program.path, words, {**program.environment, **variables}, **how)
            except OSError:
                pass  # the shell reports the error, or handles what the kernel cannot
        words = [*self._launcher, self._path, "-c", command]
        return os.posix_spawnp(words[0], words, {**self._environment, **variables}, **how)

    def _program(self, name: str, arguments: str, variables: Mapping[bytes, bytes]) -> Program | None:
        """Return the program that the shell would exec, or None if it would do more or has not been queried yet."""
        if name in _ALSO_PROGRAMS and arguments.lstrip().startswith(("-", "'-")):
            return None
        if name not in self._programs:
            self._seen[name] += 1
            if self._seen[name] < QUERY_AFTER_JOBS or len(self._programs) >= PROGRAMS_MAX:
                if len(self._seen) > PROGRAMS_MAX:
                    self._seen.clear()
                return None
            self._programs[name] = self._query_shell(name, {**self._environment, **variables})
        return self._programs[name]

    def _query_shell(self, name: str, environment: Mapping[bytes, bytes]) -> Program | None:
        if b"BASH_ENV" in environment:  # each shell runs that file first
            return None
        about, *variables = _output_of([self._path, "-c", _QUERY.format(name)], environment).split(b"\0")
        given = dict(one.split(b"=", 1) for one in variables if b"=" in one)
        path, _, kind = os.fsdecode(about).rstrip("\n").partition("\n")
        if name in _ALSO_PROGRAMS and kind == f"{name} is a shell builtin":
            there = (os.path.join(directory, name) for directory in os.fsdecode(given.get(b"PATH", b"")).split(":"))
            path = next((one for one in there if os.access(one, os.X_OK)), "")
        if "/" not in path or "\n" in kind:  # a word of the shell itself, or a function
            return None
        if not given:  # `env` does not have -0
            return None
        if b"_" in given:  # bash names the program there
            given[b"_"] = os.fsencode(path)
        return Program(path, given)


def _output_of(words: list[str], environment: Mapping[bytes, bytes]) -> bytes:
    reader, writer = os.pipe()
    with open(reader, "rb") as output:
        nothing = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
        errors = (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)
        actions = [nothing, (os.POSIX_SPAWN_DUP2, writer, 1), errors]
        pid = os.posix_spawn(words[0], words, environment, file_actions=actions, setsigdef=[signal.SIGPIPE])
        os.close(writer)
        said = output.read()
    os.waitpid(pid, 0)
    return said
