"""Validation of integer arguments, with one wording for all errors."""

import operator
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeGuard

from zmesh.exceptions import ConfigError

INT32_MAX = 2**31 - 1  # the limit of integers that travel in messages


def is_integer(
    value: object, minimum: int | None = None, maximum: int | None = None, *, allow_bool: bool = False
) -> TypeGuard[int]:
    """Return whether the value is an int within inclusive bounds."""
    if not isinstance(value, int) or (isinstance(value, bool) and not allow_bool):
        return False
    return (minimum is None or value >= minimum) and (maximum is None or value <= maximum)


def check_integer(
    name: str,
    value: object,
    minimum: int | None = 1,
    maximum: int | None = None,
    *,
    special: Mapping[int | str | None, str] | None = None,
    allow_bool: bool = False,
    error: type[Exception] = ConfigError,
) -> None:
    """Raise an error such as "n must be a non-negative integer, or -1 for no limit; got 1.5".

    Args:
        name: The name of the argument.
        value: Its value.
        minimum: The smallest valid integer, or None.
        maximum: The largest valid integer, or None. The message mentions it only if the value exceeds it.
        special: Other valid values, each with its meaning or "".
        allow_bool: Accept True and False as 1 and 0.
        error: The class of the error.
    """
    special = special or {}
    if is_integer(value, minimum, maximum, allow_bool=allow_bool):
        return
    if any(type(value) is type(other) and value == other for other in special):
        return
    common = {None: "an integer", 0: "a non-negative integer", 1: "a positive integer"}
    expected = common.get(minimum, f"an integer of at least {minimum}")
    if is_integer(value, minimum):
        expected = f"at most {maximum}"
    others = "".join(f", or {other!r}{f' for {meaning}' if meaning else ''}" for other, meaning in special.items())
    advice = ". Convert it with int()" if is_integer(_as_int(value), minimum, maximum) else ""
    raise error(f"{name} must be {expected}{others}; got {value!r}{advice}")


def as_integer(name: str, value: object, minimum: int | None = 1, maximum: int | None = None, **options: Any) -> int:
    """Return an integer of any type, such as NumPy's, as an int. The arguments are those of `check_integer`.

    Use the result in place of the argument: messages can carry only ints, and NumPy's integers overflow.
    """
    number: int = _as_int(value)
    check_integer(name, number, minimum, maximum, **options)
    return number


def _as_int(value: Any) -> Any:
    """Return the value as an int if it is an integer of another type, and otherwise unchanged."""
    with suppress(TypeError):
        return value if isinstance(value, int) else operator.index(value)
    return value
