"""Brings the pickles of this package's classes into their current shape. For checkpoints, see ../_upgrade.py."""

from typing import Any


def with_added_fields[T](cls: type[T]) -> type[T]:
    """Make a frozen dataclass with slots use its defaults for the trailing fields that a stored pickle lacks."""

    def set_state(self: Any, state: list[Any]) -> None:
        cls.__init__(self, *state)

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls


def upgrade_filter(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a pickled `Filter`."""
    return {"_divisors": None} | attributes
