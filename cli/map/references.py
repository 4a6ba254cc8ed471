"""Finds the files of this host that a command refers to, so that it can be placed on a host that has them.

This looks only at the text. It errs towards finding too much, which costs speed, and cannot see the files that a
program opens by itself.
"""

import functools
import glob
import itertools
import os
import re
from collections.abc import Iterator
from typing import NamedTuple

# Programs that read the working directory without naming anything in it.
_READ_DIRECTORY = frozenset(
    ("cargo", "du", "fd", "find", "git", "go", "ls", "make", "npm", "pytest", "rg", "tree", "uv")
)
_PART = r"""'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s;|&()<>'"\\`]+"""
_WORD = re.compile(rf"(?:(>>|>\|?)\s*)?((?:{_PART})+)", re.DOTALL)  # (output redirection, word)
_SEPARATORS = re.compile(r"""[\s=,:;|&()<>'"`@\[\]‘’]+""")  # noqa: RUF001  # within a word, as in --config=a.ini
_OF_EVERY_HOST = ("/dev/", "/proc/", "/sys/")


class References(NamedTuple):
    """The paths that a command refers to."""

    relative: list[str]  # the absolute paths of what exists and is named relative to the working directory
    absolute: list[str]  # what exists and is named by an absolute path, or by one that begins with `~`
    redirected: dict[str, bool]  # the absolute path of each relative target of `>`, and whether it is appended to
    written: list[str]  # the existing directory of each other target
    names_directory: bool  # whether it asks for the path of the working directory


class Finder:
    """Finds references from a working directory."""

    def __init__(self, directory: str) -> None:
        self._directory = directory

    @functools.cached_property
    def stems(self) -> dict[str, list[str]]:
        """The directory's entries by the part before their first dot, which names a module or a set of index files."""
        stems: dict[str, list[str]] = {}
        for name in os.listdir(self._directory) if os.access(self._directory, os.R_OK) else ():
            stems.setdefault(name.partition(".")[0] or name, []).append(name)
        return stems

    def in_command(self, command: str) -> References:
        """Return the references of a command, and of the exported functions that it calls."""
        names: list[str] = []
        redirected, written = {}, []
        for redirection, word in _words(command, set()):
            if not redirection:
                names += (word, *_SEPARATORS.split(word))
            elif not word.startswith(("/", "~/")):
                redirected[os.path.normpath(os.path.join(self._directory, word))] = redirection == ">>"
                names.append(os.path.dirname(word))
            elif not word.startswith(_OF_EVERY_HOST) and os.path.isdir(os.path.expanduser(os.path.dirname(word))):
                written.append(os.path.dirname(word))
        relative, absolute = [], []
        for name in dict.fromkeys(names):
            if name.startswith(("/", "~/")):
                absolute += self._existing(name)[:1] if not f"{name}/".startswith(_OF_EVERY_HOST) else []
            elif name in _READ_DIRECTORY and self.stems:
                relative.append(self._directory)
            elif name:
                found = (*self._existing(name), *(() if name.isdigit() else self.stems.get(name, ())))
                relative += (os.path.normpath(os.path.join(self._directory, path)) for path in found)
        is_named = bool(re.search(r"\b(pwd|PWD)\b", command)) or any(self._is_inside(name) for name in names)
        return References(list(dict.fromkeys(relative)), absolute, redirected, written, is_named)

    def in_message(self, text: str) -> str:
        """Return a file of the directory that an error message names, or ""."""
        names = (name for name in _SEPARATORS.split(text) if not name.startswith("/"))
        return next((name for name in names if os.path.isfile(os.path.join(self._directory, name))), "")

    def _is_inside(self, name: str) -> bool:
        return f"{os.path.expanduser(name) if name.startswith('~/') else name}/".startswith(f"{self._directory}/")

    def _existing(self, name: str) -> list[str]:
        """Return what a name or glob pattern matches, or else the directory in which it would be created."""
        home = "~" if name.startswith("~/") else ""
        path = os.path.expanduser(name) if home else name
        if os.path.lexists(os.path.join(self._directory, path)):
            return [name] if os.path.exists(os.path.join(self._directory, path)) else []
        is_pattern = "\0" not in path and re.search(r"[*?[]", path)
        if is_pattern and (matches := glob.glob(path, root_dir=self._directory)):
            return [home + match.removeprefix(os.path.expanduser(home)) for match in sorted(matches)]
        parent = os.path.dirname(path)
        return [os.path.dirname(name)] if parent and os.path.isdir(os.path.join(self._directory, parent)) else []


def _words(command: str, functions: set[str]) -> Iterator[tuple[str, str]]:
    """Yield (output redirection or "", word), with variables expanded and quotes removed."""
    for redirection, quoted in _WORD.findall(command):
        word = "".join(map(_unquoted, re.findall(_PART, quoted, re.DOTALL)))
        yield from zip(itertools.repeat(redirection), _with_braces_expanded(word))
        if word not in functions and (body := os.environ.get(f"BASH_FUNC_{word}%%")):
            functions.add(word)
            yield from _words(body, functions)


def _with_braces_expanded(word: str) -> list[str]:
    """Return the word and, if it has a list such as `a.{x,y}`, a pattern that matches at least the same files."""
    pattern = re.sub(r"\{[^{}\s]*(,|\.\.)[^{}\s]*\}", "*", word)
    return [word] if pattern.strip("*") in (word, "") else [word, pattern]


def _unquoted(part: str) -> str:
    if part.startswith("'"):
        return part[1:-1]
    if part.startswith("\\"):
        return part[1:]
    text = part[1:-1] if part.startswith('"') else part
    # Each host has its own home directory and directory for temporary files.
    text = re.sub(r"\$(HOME\b|\{HOME\})", "~", re.sub(r"\$(TMPDIR\b|\{TMPDIR\}|PARALLEL_TMP\b)", "/dev/null", text))
    return os.path.expandvars(text)
