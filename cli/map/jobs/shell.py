"""Starts commands, bypassing the shell where that makes no difference.

Starting a shell costs more than running a short program. If the shell would only look up the program and exec it, the
program is spawned directly. The shell is asked once for each program's path and environment, and the answer is cached.
"""

import os
import re
import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

# Ask the shell for a program's path and environment only once this many jobs have used the program, because asking
# takes longer than a short job does. A worker's first job is not counted.
QUERY_AFTER_JOBS = 2
PROGRAMS_MAX = 1000  # the maximum number of programs whose lookup is cached
_PLAIN = r"[A-Za-z0-9_.+/-][A-Za-z0-9_.+/,:@%=-]*|'[^'\\]*'"  # matches a word that no shell would expand
_SIMPLE = rf" *(?P<name>[A-Za-z0-9_.+/-]+)(?P<arguments>(?: +(?:{_PLAIN}))*) *"
# Shell builtins that also exist as standalone programs. Given plain arguments, both versions behave the same.
_ALSO_PROGRAMS = ("echo", "false", "true")
_QUERY = r"command -v {0}; LC_ALL=C type {0}; printf '\0'; env -0"


class Program(NamedTuple):
    """A program that the shell would start."""

    path: str
    environment: Mapping[bytes, bytes]  # the environment that the shell would pass to the program


class Shell:
    """Starts commands on one host, directly or through its shell.

    Args:
        path: The path of the shell.
        environment: The environment of the shell. It is given as bytes, so that it need not be encoded for each job.
        launcher: A command prefix for the shell, such as `nice`.
    """

    def __init__(self, path: str, environment: Mapping[bytes, bytes], launcher: Sequence[str] = ()) -> None:
        self._path, self._environment, self._launcher = path, environment, launcher
        # Cached lookups, by program name as typed. None means that the command needs the shell.
        self._programs: dict[str, Program | None] = {}
        self._seen: Counter[str] = Counter()  # the number of uses of each program that has not been looked up yet
        self._has_started = False

    def start(self, command: str, variables: Mapping[bytes, bytes], **spawn_options: Any) -> int:
        """Start a command and return its process ID. `spawn_options` is passed on to `os.posix_spawn`."""
        # The first job always uses the shell, because looking up its program would delay the first output.
        is_first, self._has_started = not self._has_started, True
        if (
            not (self._launcher or is_first)
            and (match := re.fullmatch(_SIMPLE, command))
            and (program := self._program(match["name"], match["arguments"], variables))
        ):
            words = [match["name"], *(word.strip("'") for word in re.findall(_PLAIN, match["arguments"]))]
            try:
                return os.posix_spawn(program.path, words, {**program.environment, **variables}, **spawn_options)
            except OSError:
                pass  # fall back to the shell, which either reports the error or runs a script that lacks `#!`
        words = [*self._launcher, self._path, "-c", command]
        return os.posix_spawnp(words[0], words, {**self._environment, **variables}, **spawn_options)

    def _program(self, name: str, arguments: str, variables: Mapping[bytes, bytes]) -> Program | None:
        """Return the program to spawn directly.

        Return None if the command needs the shell, or if the program has not been looked up yet.
        """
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
        if b"BASH_ENV" in environment:  # bash sources $BASH_ENV at every start, so the shell cannot be bypassed
            return None
        description, *variables = _output_of([self._path, "-c", _QUERY.format(name)], environment).split(b"\0")
        exported = dict(variable.split(b"=", 1) for variable in variables if b"=" in variable)
        path, _, kind = os.fsdecode(description).rstrip("\n").partition("\n")
        if name in _ALSO_PROGRAMS and kind == f"{name} is a shell builtin":
            paths = (os.path.join(directory, name) for directory in os.fsdecode(exported.get(b"PATH", b"")).split(":"))
            path = next((candidate for candidate in paths if os.access(candidate, os.X_OK)), "")
        if "/" not in path or "\n" in kind:  # the name is a keyword, builtin or function, which only the shell can run
            return None
        if not exported:  # the environment could not be read, because this system's `env` does not support -0
            return None
        if b"_" in exported:  # bash would set `$_` to the path of the program that it runs, so do the same
            exported[b"_"] = os.fsencode(path)
        return Program(path, exported)


def _output_of(words: list[str], environment: Mapping[bytes, bytes]) -> bytes:
    reader, writer = os.pipe()
    with open(reader, "rb") as output:
        stdin = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
        stderr = (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)
        actions = [stdin, (os.POSIX_SPAWN_DUP2, writer, 1), stderr]
        pid = os.posix_spawn(words[0], words, environment, file_actions=actions, setsigdef=[signal.SIGPIPE])
        os.close(writer)
        data = output.read()
    os.waitpid(pid, 0)
    return data
