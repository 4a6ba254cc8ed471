"""Applies `.zmeshignore` and `.gitignore` files to a directory tree, by the rules of `man gitignore`.

pathspec cannot replace the matcher. It misreads some bracket expressions, such as `[[:upper:]]`, and would let files
through that git excludes. It is also slow to import, and the default patterns apply even without an ignore file.
"""

import itertools
import os
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from zmesh._base.text import read_settings
from zmesh.exceptions import ConfigError

IGNORE_FILES = (".zmeshignore", ".gitignore")  # in and below a directory that has the first, the second does not count
RAYIGNORE = ".rayignore"
_TOKEN = r"\\.|\*+|\[[!^]?+\]?+(?:\\.|\[:\w*:\]|[^\]\\])*+\]|."
_CLASSES = {
    "alnum": "a-zA-Z0-9",
    "alpha": "a-zA-Z",
    "blank": r" \t",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r" \t\n\r",
    "upper": "A-Z",
    "xdigit": "0-9a-fA-F",
}


class _Rule(NamedTuple):
    """One line of an ignore file. `pattern` matches paths relative to the root of the tree."""

    includes: bool
    directories_only: bool
    pattern: re.Pattern[str]


class Exclusions:
    """The rules of the ignore files in a directory tree. Each file is read when its directory is first queried.

    Args:
        root: The root of the tree. Ignore files above it have no effect.
        defaults: Patterns that apply before those of any file.
        forced: Patterns whose exclusions no file can undo.
        gitignore: Whether `.gitignore` and `.rayignore` files apply.
        ignore_case: Whether patterns match names in any case.

    Attributes:
        links: The real path of each ignore file that has been read through a symbolic link, by the link's path.

    Raises:
        ConfigError: A pattern is invalid.
    """

    def __init__(
        self,
        root: str,
        defaults: Iterable[str] = (),
        forced: Iterable[str] = (),
        *,
        gitignore: bool = True,
        ignore_case: bool = False,
    ) -> None:
        self.links: dict[str, str] = {}
        self._root = root
        self._rayignore = gitignore
        self._files = IGNORE_FILES if gitignore else IGNORE_FILES[:1]
        self._ignore_case = ignore_case
        try:
            self._forced = [_rule(line, "") for line in forced if line]
        except (ValueError, re.error) as error:
            raise ConfigError(f"runtime_env: excludes has an invalid pattern: {error}") from None
        self._defaults = [_rule(line, "") for line in defaults]
        self._known: dict[str, tuple[list[_Rule], tuple[str, ...]]] = {}  # {directory: (rules, files that count)}

    def excludes(self, path: str) -> bool:
        """Return whether a path relative to the root, or a directory above it, is excluded.

        Raises:
            OSError: An ignore file cannot be read.
            ConfigError: An ignore file is damaged, or has an invalid pattern.
        """
        parent = os.path.dirname(path)
        if parent and self.excludes(parent):
            return True
        return self.matches(path, is_directory=os.path.isdir(os.path.join(self._root, path)))

    def matches(self, path: str, *, is_directory: bool) -> bool:
        """Return whether the last rule that matches a path excludes it. The directories above it are not checked."""
        composed = _composed(path)

        def is_excluded_by(rules: list[_Rule]) -> bool:
            for rule in reversed(rules):
                if (is_directory or not rule.directories_only) and rule.pattern.fullmatch(composed):
                    return not rule.includes
            return False

        return is_excluded_by(self._forced) or is_excluded_by(self._rules_in(os.path.dirname(path))[0])

    def patterns_in(self, directory: str) -> list[str]:
        """Return regular expressions, one of which matches each path in a directory that the ignore files exclude."""
        return [rule.pattern.pattern for rule in self._rules_in(directory)[0] if not rule.includes]

    def _rules_in(self, directory: str) -> tuple[list[_Rule], tuple[str, ...]]:
        if directory not in self._known:
            rules, names = self._rules_in(os.path.dirname(directory)) if directory else (self._defaults, self._files)
            for count, name in enumerate(names, 1):
                path = os.path.join(self._root, directory, name)
                if os.path.isfile(path):
                    rules, names = [*rules, *_read(path, directory)], names[:count]
                    if os.path.islink(path):
                        self.links[path] = os.path.realpath(path)
                    break
            path = os.path.join(self._root, directory, RAYIGNORE)  # as in Ray, it adds to the other files
            if self._rayignore and os.path.isfile(path):
                rules = [*rules, *_read(path, directory)]
            if self._ignore_case:
                flags = re.DOTALL | re.IGNORECASE
                rules = [rule._replace(pattern=re.compile(rule.pattern.pattern, flags)) for rule in rules]
            self._known[directory] = rules, names
        return self._known[directory]


def literal_pattern(path: str) -> str:
    """Return the pattern that matches only this relative path."""
    return "/" + re.sub(r"[*?[\\]", r"\\\g<0>", path)


def _read(path: str, directory: str) -> Iterator[_Rule]:
    for number, line in enumerate(read_settings(path).split("\n"), 1):
        exact = re.sub(r"(\\.)| +\Z", r"\1", line)  # trailing spaces count only if they are escaped
        # Git takes indentation and trailing tabs for a part of the name. They are rarely meant so, and a file that
        # was meant to be excluded must not be uploaded: both readings apply.
        trimmed = re.sub(r"(\\.)|\A\s+|\s+\Z", r"\1", line)
        if not trimmed or trimmed.startswith("#"):
            continue
        for text in dict.fromkeys([exact, trimmed]):
            try:
                yield _rule(text, directory)
            except ValueError as error:
                raise ConfigError(f"runtime_env: {path} has an invalid pattern in line {number}: {error}") from None


def _rule(line: str, directory: str) -> _Rule:
    includes = line.startswith("!")
    glob = _composed(line[includes:].removesuffix("/"))
    pattern = re.escape(_composed(directory) + "/") if directory else ""
    pattern += "" if "/" in glob else "(?:.*/)?"
    tokens = ["/", *re.findall(_TOKEN, glob.removeprefix("/"), re.DOTALL), "/"]
    parts = [*map(_translate, tokens)]
    for index, token in enumerate(tokens):
        if token.startswith("**") and tokens[index - 1] == tokens[index + 1] == "/":
            parts[index : index + 2] = (".+" if index == len(tokens) - 2 else "(?:.*/)?"), ""
    # A star that another follows in the same name takes the first match. Backtracking would take exponential time.
    stars = [index for index, part in enumerate(parts) if part == "[^/]*"]
    for star, following in itertools.pairwise(stars):
        if "/" not in "".join(token for token in tokens[star:following] if not token.startswith("[")):
            parts[star], parts[following - 1] = "(?>[^/]*?", parts[following - 1] + ")"
    return _Rule(includes, line.endswith("/"), re.compile(pattern + "".join(parts[1:-1]), re.DOTALL))


def _translate(token: str) -> str:
    """Return the regular expression for one token of a glob."""
    if token == "[":
        raise ValueError(r"unclosed [; write \[ for a literal bracket")
    if token.startswith("["):
        return _character_class(token[1:-1])
    return "[^/]*" if token.startswith("*") else "[^/]" if token == "?" else re.escape(token[-1])


def _character_class(text: str) -> str:
    is_negated = text.startswith(("!", "^"))
    members = ""
    for name, first, last in re.findall(r"\[:(\w*):\]|(\\.|.)(?:-(\\.|.))?", text[is_negated:], re.DOTALL):
        if not first and name not in _CLASSES:
            raise ValueError(f"unknown character class [:{name}:]")
        members += re.escape(first[-1]) if first else _CLASSES[name]
        members += f"-{re.escape(last[-1])}" if last and last[-1] > first[-1] else ""
    return f"(?!/)[{'^' * is_negated}{members}]"


def _composed(text: str) -> str:
    """Normalize a string to NFC: macOS decomposes accented letters in file names, and editors do not."""
    if text.isascii():
        return text
    import unicodedata

    return unicodedata.normalize("NFC", text)
