"""Lets records gain fields without breaking the pickles that earlier releases have stored or send."""

from dataclasses import fields
from typing import Any, TypeVar

T = TypeVar("T")


def extensible(cls: type[T]) -> type[T]:
    """Make a frozen dataclass with slots use its defaults for the trailing fields that a pickle lacks."""

    def set_state(self: Any, state: list[Any]) -> None:
        cls.__init__(self, *state[: len(fields(self))])

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls
