"""Copies the filters of the `warnings` module to a pool's workers, without importing the modules of the categories."""

import contextlib
import sys
import warnings
from collections.abc import Iterator
from typing import Any

Filter = tuple[str, Any, tuple[str, str], Any, int]  # action, message, category's module and name, module, line


class _ByName(type):
    """The metaclass of a stand-in for a category whose module is not imported yet."""

    def __subclasscheck__(cls, other: type) -> bool:
        return _name_of(cls) in map(_name_of, other.__mro__)


def _name_of(category: type) -> tuple[str, str]:
    return category.__module__, category.__name__


def current() -> list[Filter]:
    """Return the filters of this process."""
    return [
        (action, message, _name_of(category), module, line)
        for action, message, categories, module, line in warnings.filters
        for category in (categories if isinstance(categories, tuple) else [categories])
    ]


def install(filters: list[Filter]) -> None:
    """Replace the filters of this process."""
    warnings.resetwarnings()
    own: Any = warnings.filters
    for action, message, (home, name), module, line in filters:
        category = getattr(sys.modules.get(home), name, None) or _ByName(name, (Warning,), {"__module__": home})
        own.append((action, message, category, module, line))


@contextlib.contextmanager
def repeating_imports() -> Iterator[None]:
    """Ignore the warnings of imports that the driver has already made, and put the filters that they add last."""
    own: Any = warnings.filters
    before, silence = list(own), ("ignore", None, Exception, None, 0)
    own.insert(0, silence)  # `catch_warnings` would make Python forget which warnings it has shown
    try:
        yield
    finally:
        own[:] = [entry for entry in dict.fromkeys([*before, *own]) if entry is not silence]
