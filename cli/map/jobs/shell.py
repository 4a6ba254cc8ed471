"""Which process a command becomes: a shell that runs it, or at once the program that the shell would start.

A shell costs two to three times as much as a short program. It is left out where it would do nothing else than to find
the program and become it: that is asked once for each program, and the environment which the shell gives it is kept.
"""

import os
import re
import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

ASK_FROM = 2  # jobs with the same program, beside the very first; to ask costs as much as two of them
PROGRAMS_MAX = 1000  # that are known
_PLAIN = r"[A-Za-z0-9_.+/-][A-Za-z0-9_.+/,:@%=-]*|'[^'\\]*'"  # a word that every shell leaves as it is
_SIMPLE = rf" *([A-Za-z0-9_.+/-]+)((?: +(?:{_PLAIN}))*) *"
# Builtin commands that are programs too, and do the same with plain arguments.
_ALSO_PROGRAMS = ("echo", "false", "true")
_QUESTION = r"command -v {0}; LC_ALL=C type {0}; printf '\0'; env -0"


class Program(NamedTuple):
    """A program that the shell would start."""

    path: str
    environment: Mapping[bytes, bytes]  # that the shell gives it


class Shell:
    """The shell of a host.

    Args:
        path: of the shell.
        environment: of the program that starts it: bytes, as texts would be encoded again for each job.
        launcher: the words of programs that start the shell, such as `nice`.
    """

    def __init__(self, path: str, environment: Mapping[bytes, bytes], launcher: Sequence[str] = ()) -> None:
        self._path, self._environment, self._launcher = path, environment, launcher
        self._asked: dict[str, Program | None] = {}  # {name as it was typed: None if the shell is needed}
        self._seen: Counter[str] = Counter()  # jobs with a program that was not asked about yet
        self._begun = False

    def start(self, command: str, variables: Mapping[bytes, bytes], **how: Any) -> int:
        """Start a command, as os.posix_spawn does; returns the process ID."""
        is_first, self._begun = not self._begun, True  # the first output waits for nothing that serves later ones
        if (
            not (self._launcher or is_first)
            and (found := re.fullmatch(_SIMPLE, command))
            and (program := self._program(found[1], found[2], variables))
        ):
            words = [found[1], *(word.strip("'") for word in re.findall(_PLAIN, found[2]))]
            try:
                return os.posix_spawn(program.path, words, {**program.environment, **variables}, **how)
            except OSError:
                pass  # the shell says what is wrong, or can do what the kernel cannot
        words = [*self._launcher, self._path, "-c", command]
        return os.posix_spawnp(words[0], words, {**self._environment, **variables}, **how)

    def _program(self, name: str, arguments: str, variables: Mapping[bytes, bytes]) -> Program | None:
        """Return the program that the shell would become; None if it would do more, or that is not known yet."""
        if name in _ALSO_PROGRAMS and arguments.lstrip().startswith(("-", "'-")):
            return None
        if name not in self._asked:
            self._seen[name] += 1
            if self._seen[name] < ASK_FROM or len(self._asked) >= PROGRAMS_MAX:
                if len(self._seen) > PROGRAMS_MAX:
                    self._seen.clear()
                return None
            self._asked[name] = self._ask(name, {**self._environment, **variables})
        return self._asked[name]

    def _ask(self, name: str, environment: Mapping[bytes, bytes]) -> Program | None:
        if b"BASH_ENV" in environment:  # each shell runs that file first
            return None
        about, *variables = _output_of([self._path, "-c", _QUESTION.format(name)], environment).split(b"\0")
        given = dict(one.split(b"=", 1) for one in variables if b"=" in one)
        path, _, kind = os.fsdecode(about).rstrip("\n").partition("\n")
        if name in _ALSO_PROGRAMS and kind == f"{name} is a shell builtin":
            there = (os.path.join(directory, name) for directory in os.fsdecode(given.get(b"PATH", b"")).split(":"))
            path = next((one for one in there if os.access(one, os.X_OK)), "")
        if "/" not in path or "\n" in kind:  # a word of the shell itself, or a function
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
