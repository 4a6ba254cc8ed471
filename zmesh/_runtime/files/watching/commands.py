"""Finds the files that a command line names. What a command does on its own is invisible."""

import contextlib
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

WORDS_MAX = 100  # how much of a command line is searched for paths


class Command(NamedTuple):
    """The arguments of `os.system` or `subprocess.Popen`."""

    args: Sequence[str]
    cwd: str
    env: Any

    @property
    def line(self) -> str:
        """All arguments as one string."""
        return " ".join(self.args)

    def paths(self) -> list[str]:
        """Return the words that look like paths or patterns."""
        words = re.findall(r"""[^\s'"<>|&;()=]+""", os.path.expandvars(self.line))[:WORDS_MAX]
        return [self._path(word) for word in words if os.sep in word or os.extsep in word]

    def redirections(self, text: str) -> list[tuple[str, str]]:
        """Return the (mode of `open`, path) of each output that a line or script redirects, appends first."""
        matches = re.findall(r"""(>>?)\s*['"]?([^\s'"<>|&;()]+)""", os.path.expandvars(text))[:WORDS_MAX]
        return sorted(("a" if operator == ">>" else "w", self._path(word)) for operator, word in matches)

    def removed(self) -> Iterator[str]:
        """Yield the operands of the `rm` commands with which the line begins. A later one may not run, or not here."""
        words = self.args[2:3] if self.args[1:2] == ["-c"] else self.args
        if len(words) == 1 and words[0].lstrip().startswith("rm "):
            line = re.sub(r"(\b\d|&)?>+ *[^\s;]+", "", os.path.expandvars(words[0].strip())).replace("\n", ";")
            lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
            lexer.whitespace_split = True
            with contextlib.suppress(ValueError):  # shlex does not know all of the shell's syntax
                words = list(lexer)
        for previous, word in zip((";", *words), words, strict=False):
            if previous in (";", "&&"):
                if word != "rm":
                    return
            elif word not in (";", "&&") and word.startswith(tuple("<|&(")):
                return
            elif not word.startswith("-") and os.path.basename(word.rstrip(os.sep)) not in ("", ".", "..", ";", "&&"):
                yield self._path(word)

    def _path(self, word: str) -> str:
        return os.path.join(self.cwd, os.path.expanduser(word))
