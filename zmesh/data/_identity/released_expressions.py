"""Rebuilds an expression as releases 0.2.0 and 0.3.0 represented it, for hashing only."""

import functools
import types
from collections.abc import Sequence
from typing import Any

from zmesh.data._engine.lazy_modules import pc
from zmesh.data._identity.released_code import data_module, lock

_OPERATOR_MODULES = ("expressions", "_engine.arithmetic", "_engine.kernels", "_engine.temporal", "_engine.lists")


def rebuild_expression(release: str, nodes: Sequence[Any], cache: dict[Any, Any]) -> Any:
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
