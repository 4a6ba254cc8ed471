"""Command templates: expands `{}`, `{.}`, `{2/}` and the other placeholders, quoting as GNU parallel does."""

import functools
import os.path
import re
from collections.abc import Callable, Sequence

from zmesh.exceptions import ConfigError

SLOT = "\udc00"  # stands for the slot number; cannot occur in decoded input
_BREAK = "\udc01"  # likewise; with -q, only a space before it separates words
_BLANK = "\udc02"  # likewise; a space within the name of an argument
_SAFE = re.compile(r"[A-Za-z0-9_.+/-]+")
_ENDING = re.compile(r"\.[^/.]*\Z")


def quote(text: str) -> str:
    """Quote a string as one shell word."""
    if _SAFE.fullmatch(text):
        return text
    quoted = "'" + text.replace("'", "'\"'\"'") + "'"
    return quoted[2 if text.startswith("'") else 0 : -2 if text.endswith("'") else None]


def _length(text: str) -> int:
    """Return the length of a string in bytes."""
    return len(text) if text.isascii() else len(text.encode(errors="replace"))


def _directory(path: str) -> str:
    found = os.path.dirname(path.rstrip("/")).rstrip("/")
    return found or ("/" if path.startswith("/") else ".")


def _name(path: str) -> str:
    return path[path.rfind("/") + 1 :]


_OPERATIONS: dict[str, Callable[[str], str]] = {
    "": str,
    ".": lambda text: _ENDING.sub("", text),
    "/": _name,
    "//": _directory,
    "/.": lambda text: _ENDING.sub("", _name(text)),
}


Placeholder = tuple[
    str, Callable[[str], str]
]  # which argument: a position, "" for all, # (a position, "" for all arguments, "#" or "%"; the transformation)


class Template:
    """A command with placeholders for arguments.

    Args:
        words: The command as typed. If empty, each argument is itself a command.
        marker: The placeholder for all arguments: `{}`, unless changed by -I.
        names: The names of the arguments, for `{name}`.
        quoting: What to protect from the shell: "arguments", whole "words" (-q), or "nothing". If the program is itself
            an argument, as in `{} --all`, arguments are not quoted.
        repeat: With several arguments, repeat the word around `{}` for each of them, as -X and -N do.
        append: Append the arguments if the command has no placeholder.
        escape: Applied to each value after transformations such as `{/}`, unless `quoting` quotes it.
    """

    def __init__(
        self,
        words: Sequence[str],
        *,
        marker: str = "{}",
        names: Sequence[str] = (),
        quoting: str = "arguments",
        repeat: bool = False,
        append: bool = True,
        escape: Callable[[str], str] = str,
    ) -> None:
        if any(re.search(r"\{=.*=\}", word) for word in words):
            raise ConfigError(
                "{= ... =} is a Perl expression, which zmesh does not support: transform the argument in the command"
            )
        self._positions = {name: at for at, name in enumerate(names, 1)}
        one = "|".join([r"-?\d+", *map(re.escape, names)])
        whole_one = one if marker == "{}" else "|".join(["#", *map(re.escape, names)])  # -I turns {1} off
        places = re.compile(rf"({re.escape(marker)}|\{{(?:[#%]|(?:{one})?(?:/\.|//|/|\.)|{whole_one})\}})")
        self._marker = marker
        whole = quoting == "words"
        self._break = _BREAK if whole else ""
        words = words or [marker]
        if append and not any(map(places.search, words)):
            words = [*words, marker]
        text = f" {self._break}".join(places.sub(lambda place: place[0].replace(" ", _BLANK), word) for word in words)
        program = re.split(r"[ \t\n=]", text, maxsplit=1)[0]
        self._quote = quote if quoting == "arguments" and not places.search(program) else escape
        # What is repeated ends at spaces, also within a word.
        self._pieces = [self._cut(places.split(piece.replace(_BLANK, " "))) for piece in text.split(" ")]
        self._repeated = [repeat and any(which == "" for which, _ in places) for _, places in self._pieces]

    def _cut(self, parts: list[str]) -> tuple[list[str], list[Placeholder]]:
        """Separate the literal strings from the placeholders between them."""
        return parts[::2], [self._parse_placeholder(place) for place in parts[1::2]]

    def _parse_placeholder(self, place: str) -> Placeholder:
        if place == self._marker:
            return "", str
        which, operation = re.fullmatch(r"\{(.*?)(/\.|//|/|\.|)\}", place).groups()  # type: ignore[union-attr]
        return str(self._positions.get(which, which)), _OPERATIONS[operation]

    @property
    def needs_slot(self) -> bool:
        """Whether the command contains the slot number."""
        return any(which == "%" for _, places in self._pieces for which, _ in places)

    @property
    def has_positions(self) -> bool:
        """Whether the command refers to an argument by position."""
        return any(which not in ("", "#", "%") for _, places in self._pieces for which, _ in places)

    def fill(self, arguments: Sequence[str], number: int = 1) -> str:
        """Return the command for the given arguments. SLOT stands in for the slot number, which is not known yet."""
        filled = []
        for (texts, places), repeated in zip(self._pieces, self._repeated, strict=True):
            rounds = [[one] for one in arguments] if repeated and arguments else [arguments]
            before = ""
            for ours in rounds:
                values = [self._value(place, arguments, ours, number) for place in places]
                filled.append(before + "".join(map("".join, zip(texts, [*values, ""], strict=True))))
                before = self._break
        text = " ".join(filled)
        return " ".join(map(quote, re.split(f" {_BREAK}+", text))) if self._break else text

    def length_of(self, argument: str) -> int:
        """Return the number of bytes that one more argument adds to the command."""
        if self._growth is not None:
            times, fixed = self._growth
            return times * _length(self._quote(argument)) + fixed
        return self._grown(argument)

    @functools.cached_property
    def _growth(self) -> tuple[int, int] | None:
        """How often an added argument is inserted unchanged, and how many characters are added around it."""
        if self._break or any(change is not str for _, places in self._pieces for _, change in places):
            return None
        times = self._grown("xx") - self._grown("x")
        return times, self._grown("x") - times

    def _grown(self, argument: str) -> int:
        return _length(self.fill([argument, argument])) - _length(self.fill([argument]))

    @property
    def length_without(self) -> int:
        """The length of the command without its arguments."""
        return _length(self.fill(["x"])) - self.length_of("x")

    def _value(self, place: Placeholder, arguments: Sequence[str], ours: Sequence[str], number: int) -> str:
        which, change = place
        if which == "":
            return f" {self._break}".join([self._quote(change(one)) for one in ours])
        if which == "#":
            return str(number)
        if which == "%":
            return SLOT
        at = int(which)
        at = at - 1 if at > 0 else len(arguments) + at
        return self._quote(change(arguments[at])) if 0 <= at < len(arguments) else ""
