"""Marks the tasks and actors that zmesh runs for itself. Monitoring shows only the user's work."""

from typing import TypeVar

T = TypeVar("T")

OWN = "own"  # the key in the options of such a task or call
_ATTRIBUTE = "__zmesh_own_work__"


def own_work(target: T) -> T:
    """Decorate a function, a method, a class with all its methods, or an exception that zmesh handles itself."""
    setattr(target, _ATTRIBUTE, True)
    return target


def is_own_work(target: object) -> bool:
    """Return whether something has that decorator. A mock or a proxy may have every attribute."""
    return getattr(target, _ATTRIBUTE, False) is True
