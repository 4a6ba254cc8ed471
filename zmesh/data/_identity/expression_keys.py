"""Turns expressions into what cache keys hash: plain values, or the objects of an earlier release.

Stored results are found only as long as these stay the same, which `tests/memo/test_datasets.py` checks.
"""

import functools
import types
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from zmesh.data._engine.lazy_modules import pc
from zmesh.data._identity.released_code import RELEASES, data_module, lock

_OPERATOR_MODULES = ("expressions", "_engine.arithmetic", "_engine.kernels", "_engine.temporal", "_engine.lists")


class Node(Protocol):
    """A subexpression: an operator and its parts, which are other nodes or plain values."""

    _function: Callable[..., Any]
    _parts: Sequence[Any]
    name: str | None


def key_of(walk: Iterable[Node], release: str | None, cache: dict[Any, Any]) -> Any:
    """Return the `__zmesh_key__` of an expression, given each distinct subexpression after its parts."""
    nodes = list(walk)
    if release in RELEASES:
        return _rebuild(release, nodes, cache)
    return nodes[-1] if release else ("expression", _describe(nodes))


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


def _rebuild(release: str, nodes: Sequence[Node], cache: dict[Any, Any]) -> Any:
    """Return the expression of a release. `cache` holds each result, as the hash depends on which ones are shared."""
    node_ids = {*map(id, nodes)}
    with lock:
        for node in nodes:
            if id(node) not in cache:
                parts = [cache[id(part)][1] if id(part) in node_ids else part for part in node._parts]
                function = _released_operator(release, node._function, cache)
                rebuilt = object.__new__(getattr(data_module(release, "expressions"), type(node).__name__, type(node)))
                vars(rebuilt).update(vars(node), _function=function, _parts=parts)
                cache[id(node)] = node, rebuilt
    return cache[id(nodes[-1])][1]


def _released_operator(release: str, value: Any, cache: dict[Any, Any]) -> Any:
    """Replace zmesh's functions in the operator of an expression by those of a release."""
    if isinstance(value, functools.partial):
        if id(value) not in cache:
            is_unwrapped = release == "0.2.0" and _is_own(value.func) and value.func.__name__ == "_on_values"
            parts = value.args if is_unwrapped else (value.func, *value.args)
            function, *args = (_released_operator(release, part, cache) for part in parts)
            cache[id(value)] = value, functools.partial(function, *args, **value.keywords)
        return cache[id(value)][1]
    if not _is_own(value):
        return value
    name = value.__name__
    if release == "0.2.0":
        if name in ("list_item", "list_slice"):
            return pc.list_element if name == "list_item" else pc.list_slice
        name = "_rounded" if name == "round_time" else name
    modules = (data_module(release, module) for module in _OPERATOR_MODULES[: 3 if release == "0.2.0" else None])
    return next((getattr(module, name) for module in modules if module.defines(name)), value)


def _is_own(value: Any) -> bool:
    """Return whether a value is a function of zmesh."""
    return isinstance(value, types.FunctionType) and value.__module__.startswith("zmesh.")
