"""Turns expressions into the plain values that cache keys hash.

Stored results are found only as long as these stay the same, which `tests/memo/test_datasets.py` checks.
"""

import functools
import types
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from zmesh.data._engine.base.lazy_modules import pc


class Node(Protocol):
    """A subexpression: an operator and its parts, which are other nodes or plain values."""

    _function: Callable[..., Any]
    _parts: Sequence[Any]
    name: str | None


def key_of(walk: Iterable[Node]) -> Any:
    """Return the `__zmesh_key__` of an expression, given each distinct subexpression after its parts."""
    return "expression", _describe(list(walk))


def _describe(nodes: Sequence[Node]) -> list[Any]:
    """Return a description of each subexpression, which refers to its parts by position."""
    positions = {id(node): position for position, node in enumerate(nodes)}
    return [
        [
            _describe_operator(node._function),
            [[positions[id(part)]] if id(part) in positions else ["value", part] for part in node._parts],
            node.name,
        ]
        for node in nodes
    ]


def _describe_operator(value: Any) -> Any:
    """Replace the functions of zmesh and Arrow by their names, without their modules or code."""
    if isinstance(value, functools.partial):
        return [*map(_describe_operator, (value.func, *value.args)), {**value.keywords}]
    is_built_in = isinstance(value, types.FunctionType) and value.__module__.partition(".")[0] in ("zmesh", "pyarrow")
    return ["operator", value.__name__] if (is_built_in and not value.__closure__) or _is_kernel(value) else value


def _is_kernel(value: Any) -> bool:
    return isinstance(value, types.FunctionType) and getattr(pc, value.__name__, None) is value
