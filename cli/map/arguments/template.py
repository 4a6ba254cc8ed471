"""Command templates: expands `{}`, `{.}`, `{2/}` and the other placeholders, quoting as GNU parallel does."""

import functools
import os.path
import re
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from zmesh.exceptions import ConfigError

# Characters that serve as markers inside a command template. They are surrogates that decoded input cannot contain,
# because "surrogateescape" produces only U+DC80 to U+DCFF.
SLOT = "\udc00"  # stands for the job slot number, {%}, until the job is submitted
_BREAK = "\udc01"  # with -q, marks the preceding space as a word separator; all other spaces are quoted
_BLANK = "\udc02"  # stands for a space within a placeholder, such as {first name}
_SAFE = re.compile(r"[A-Za-z0-9_.+/-]+")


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
    parent = os.path.dirname(path.rstrip("/")).rstrip("/")
    return parent or ("/" if path.startswith("/") else ".")


def _basename(path: str) -> str:
    return path[path.rfind("/") + 1 :]


def _without_extension(path: str) -> str:
    stem, dot, extension = path.rpartition(".")
    return stem if dot and "/" not in extension else path


_OPERATIONS: dict[str, Callable[[str], str]] = {
    "": str,
    ".": _without_extension,
    "/": _basename,
    "//": _directory,
    "/.": lambda text: _without_extension(_basename(text)),
}


_ALL_ARGUMENTS, _JOB_NUMBER, _SLOT_NUMBER, _JOB_COUNT, _PADDED_JOB_NUMBER = "", "#", "%", "##", "0#"


class Placeholder(NamedTuple):
    """A parsed placeholder, such as `{2/}`."""

    selector: str  # the position of an argument, _ALL_ARGUMENTS, _JOB_NUMBER or _SLOT_NUMBER
    transform: Callable[[str], str]


class Template:
    """A command with placeholders for arguments.

    Args:
        words: The command as typed. If the command is empty, each argument is itself run as a command.
        marker: The placeholder for all arguments: `{}`, unless changed by -I.
        names: The argument names that can be used in placeholders of the form `{name}`.
        quoting: What to protect from the shell: "arguments", whole "words" (-q), or "nothing". If the program is itself
            an argument, as in `{} --all`, arguments are not quoted.
        repeat: Repeat the word that contains `{}` once per argument, as -X and -N do.
        append: Append the arguments if the command has no placeholder.
        plus: Also expand the placeholders of --plus.
        escape: A function that is applied to each value after transformations such as `{/}`. It is not used when the
            arguments are quoted individually.
    """

    def __init__(
        self,
        words: Sequence[str],
        *,
        marker: str = "{}",
        names: Sequence[str] = (),
        quoting: Literal["arguments", "words", "nothing"] = "arguments",
        repeat: bool = False,
        append: bool = True,
        escape: Callable[[str], str] = str,
        plus: bool = False,
    ) -> None:
        _refuse_perl(words)
        self._positions = _positions_of(names)
        self._plus: re.Pattern[str] | None = None
        pattern = self._compile_placeholders(words, marker, plus)
        self.job_count = 1  # the value of `{##}`
        self.is_appended = append and not any(map(pattern.search, words or [marker]))
        self.unexpanded = (
            re.findall(r"(?<![$%^@])\{(\w[\w -]*?)[./]*\}", pattern.sub("", " ".join(words))) if names else []
        )
        self.numbers = [int(text) for text in re.findall(r"(?<!\$)\{(\d+)[./]*\}", " ".join(words)) if marker == "{}"]
        self._marker = marker
        self._break = _BREAK if quoting == "words" else ""
        words = words or [marker]
        if self.is_appended:
            words = [*words, marker]
        text = f" {self._break}".join(pattern.sub(lambda match: match[0].replace(" ", _BLANK), word) for word in words)
        program = re.split(r"[ \t\n=]", text, maxsplit=1)[0]
        self._quote = quote if quoting == "arguments" and not pattern.search(program) else escape
        # Split the command at every space, even inside quotes. With `repeat`, each piece that contains `{}` is repeated
        # once per argument.
        self._pieces = [self._parse_piece(pattern.split(piece.replace(_BLANK, " "))) for piece in text.split(" ")]
        self._placeholders = [placeholder for _, placeholders in self._pieces for placeholder in placeholders]
        self._repeated = [
            repeat and any(placeholder.selector == _ALL_ARGUMENTS for placeholder in placeholders)
            for _, placeholders in self._pieces
        ]

    def _compile_placeholders(self, words: Sequence[str], marker: str, plus: bool) -> re.Pattern[str]:
        """Set the patterns of each kind of placeholder, and return the one that finds any."""
        selectors = "|".join([r"-?\d+", *map(re.escape, self._positions)])
        # If -I has replaced the `{}` marker, a plain {1} is no longer a placeholder. {1.} and the other transformations
        # still are.
        untransformed = selectors if marker == "{}" else "|".join(["#", *map(re.escape, self._positions)])
        inside = rf"[#%]|(?:{selectors})?(?:/\.|//|/|\.)|{untransformed}"
        self._basic = re.compile(rf"\{{(?:{inside})\}}")
        if plus:
            from . import plus as extended

            extended.check(" ".join(words))
            self._plus = re.compile(rf"\{{({selectors})?({extended.OPERATION})\}}")
            inside += rf"|##|0#|(?:{selectors})?(?:{extended.OPERATION})"
        return re.compile(rf"({re.escape(marker)}|\{{(?:{inside})\}})")

    def _parse_piece(self, parts: list[str]) -> tuple[list[str], list[Placeholder]]:
        """Separate the literal strings from the placeholders between them."""
        return parts[::2], [self._parse_placeholder(text) for text in parts[1::2]]

    def _parse_placeholder(self, text: str) -> Placeholder:
        if text == self._marker:
            return Placeholder(_ALL_ARGUMENTS, str)
        if self._plus is not None and not self._basic.fullmatch(text):
            from . import plus

            if text[1:-1] in (_JOB_COUNT, _PADDED_JOB_NUMBER):
                return Placeholder(text[1:-1], str)
            selector, operation = self._plus.fullmatch(text).groups("")  # type: ignore[union-attr]
            return Placeholder(str(self._positions.get(selector, selector)), plus.parse(operation))
        selector, operation = re.fullmatch(r"\{(.*?)(/\.|//|/|\.|)\}", text).groups()  # type: ignore[union-attr]
        return Placeholder(str(self._positions.get(selector, selector)), _OPERATIONS[operation])

    @property
    def needs_slot(self) -> bool:
        """Whether the command contains `{%}`, the placeholder for the job slot number."""
        return any(placeholder.selector == _SLOT_NUMBER for placeholder in self._placeholders)

    @property
    def needs_job_count(self) -> bool:
        """Whether `job_count` must be set before `fill` is called."""
        return any(selector in (_JOB_COUNT, _PADDED_JOB_NUMBER) for selector, _ in self._placeholders)

    @property
    def has_positions(self) -> bool:
        """Whether the command refers to an argument by position."""
        return any(selector[-1:].isdigit() for selector, _ in self._placeholders)

    def fill(self, arguments: Sequence[str], number: int = 1) -> str:
        """Return the command for the given arguments.

        The job slot number is not known yet, so `{%}` expands to the SLOT marker.
        """
        filled = []
        for (literals, placeholders), repeated in zip(self._pieces, self._repeated, strict=True):
            repetitions = [[argument] for argument in arguments] if repeated and arguments else [arguments]
            before = ""
            for current in repetitions:
                values = [self._value(placeholder, arguments, current, number) for placeholder in placeholders]
                filled.append(before + "".join(map("".join, zip(literals, [*values, ""], strict=True))))
                before = self._break
        text = " ".join(filled)
        return " ".join(map(quote, re.split(f" {_BREAK}+", text))) if self._break else text

    def length_of(self, argument: str) -> int:
        """Return the number of bytes that one more argument adds to the command."""
        if self._growth is not None:
            times, fixed = self._growth
            return times * _length(self._quote(argument)) + fixed
        return self._measure_growth(argument)

    @functools.cached_property
    def _growth(self) -> tuple[int, int] | None:
        """What each argument adds to the command, as (number of copies of the argument, number of other bytes).

        None if -q or a transformation such as `{.}` makes the growth depend on the argument's content.
        """
        if self._break or any(placeholder.transform is not str for placeholder in self._placeholders):
            return None
        times = self._measure_growth("xx") - self._measure_growth("x")
        return times, self._measure_growth("x") - times

    def _measure_growth(self, argument: str) -> int:
        return _length(self.fill([argument, argument])) - _length(self.fill([argument]))

    @property
    def length_without(self) -> int:
        """The length of the command without its arguments."""
        return _length(self.fill(["x"])) - self.length_of("x")

    def _value(self, placeholder: Placeholder, arguments: Sequence[str], current: Sequence[str], number: int) -> str:
        selector, transform = placeholder
        if selector == _ALL_ARGUMENTS:
            return f" {self._break}".join([self._quote(transform(argument)) for argument in current])
        if selector == _JOB_NUMBER:
            return str(number)
        if selector == _JOB_COUNT:
            return str(self.job_count)
        if selector == _PADDED_JOB_NUMBER:
            return str(number).zfill(len(str(self.job_count)))
        if selector == _SLOT_NUMBER:
            return SLOT
        index = int(selector)
        index = index - 1 if index > 0 else len(arguments) + index
        return self._quote(transform(arguments[index])) if 0 <= index < len(arguments) else ""


def _refuse_perl(words: Sequence[str]) -> None:
    if any("{=" in word and re.search(r"\{=.*=\}", word) for word in words):
        raise ConfigError(
            "{= ... =} is a Perl expression, which zmesh does not support: transform the argument in the command"
        )


def _positions_of(names: Sequence[str]) -> dict[str, int]:
    """Return the number of each column, by its name with and without surrounding spaces."""
    stripped = {name.strip(): index for index, name in enumerate(names, 1) if name.strip()}
    return stripped | {name: index for index, name in enumerate(names, 1)}
