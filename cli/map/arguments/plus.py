"""The placeholders of --plus, such as `{..}`, `{+/}` and `{%.gz}`. They mean what they do in GNU parallel."""

import re
from collections.abc import Callable

from zmesh.exceptions import ConfigError

Transform = Callable[[str], str]

# What may follow the optional position or name inside the braces.
OPERATION = r"\+/|\+\.{1,3}|/?\.{2,3}|:-[^}]+|:\d+(?::\d+)?|[#%^,][^}]+|//?[^}/][^}]*?/[^}]*"
_UNSUPPORTED = r"\{(0%|choose_k|uniq|slot|host|sshlogin|agrp|hgrp)\}"


def check(command: str) -> None:
    """Raise ConfigError if a command has a placeholder of --plus that zmesh lacks."""
    if match := re.search(rf"(?<!\$){_UNSUPPORTED}", command):
        raise ConfigError(f"--plus does not support {match[0]}")


def parse(operation: str) -> Transform:
    """Return the function for a text that matches OPERATION."""
    if operation == "+/":
        return lambda text: text.rpartition("/")[0]
    if operation == "+.":  # even if the last dot is in the name of a directory
        return lambda text: text.rpartition(".")[2] if "." in text else ""
    if match := re.fullmatch(r"([+/]?)(\.+)", operation):
        return _extensions(match[1], len(match[2]))
    if operation.startswith(":-"):
        return lambda text: text or operation[2:]
    if operation.startswith(":"):
        start, _, length = operation[1:].partition(":")
        return lambda text: text[int(start) :][: int(length) if length else None]
    try:
        return _substitution(operation)
    except re.error as error:
        raise ConfigError(f"{{{operation}}} is not a valid regular expression: {error}") from None


def _extensions(kind: str, count: int) -> Transform:
    """Return the function that keeps the last extensions (`+`), or removes them from the path or basename (`/`)."""
    pattern = re.compile(rf"(\.[^/.]*){{{count}}}$")
    if kind == "+":
        return lambda text: match[0][1:] if (match := pattern.search(text)) else ""
    return lambda text: pattern.sub("", text.rpartition("/")[2] if kind else text)


def _substitution(operation: str) -> Transform:
    sign, rest = operation[0], operation[1:]
    is_double = len(rest) > 1 and rest[0] == sign
    rest = rest[is_double:]
    replacement: Callable[[re.Match[str]], str] = lambda match: ""  # noqa: E731
    if sign == "/":
        rest, _, text = rest.partition("/")
        replacement = lambda match: text  # noqa: E731
        if not is_double and len(rest) > 1 and rest[0] in "#%":
            sign, rest = rest[0], rest[1:]
    elif sign in "^,":
        replacement = lambda match: match[0].upper() if sign == "^" else match[0].lower()  # noqa: E731
    is_global = is_double and sign in "/^,"
    if sign == "%":
        rest = f"{rest}$"
    elif sign != "/" and not is_global:
        rest = f"^{rest}"
    pattern = re.compile(rest)
    return lambda argument: pattern.sub(replacement, argument, count=0 if is_global else 1)
