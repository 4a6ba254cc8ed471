"""Rebuilds a dataset or an expression as releases 0.2.0 and 0.3.0 represented it, for hashing only.

Their cache keys are hashes of the plan, including the bytecode of its closures. To find their results, the recipe of a
dataset is replayed with their own code. Nothing is listed or executed. Only 0.2.0 reads Parquet footers, to select the
columns of a join.
"""

import copy
import functools
import logging
import threading
import types
from typing import Any

from zmesh.data import aggregate, expressions
from zmesh.data._engine.batch_formats import with_structs
from zmesh.data._engine.lazy_modules import pc
from zmesh.data._identity.recipes import BLOCKS, DELTA, FILES, ICEBERG, PLAN, TABLES, TORCH, Call, Recipe
from zmesh.data._identity.released_code import load

RELEASES = ("0.2.0", "0.3.0")
_EXPRESSION_PARAMETERS = ("fn", "expr", "exprs")
_INFERENCE_STATE = {"_dialects", "_is_scanned", "_layouts", "_plan", "_scans", "_types"}
_OPERATOR_MODULES = ("expressions", "_engine.arithmetic", "_engine.kernels", "_engine.temporal", "_engine.lists")

_log = logging.getLogger("zmesh.data")
_lock = threading.RLock()  # so that each class of a release is defined once


def _module(release: str, name: str) -> Any:
    return load(release, f"zmesh.data.{name}")


def rebuild_dataset(release: str, recipe: Recipe, name: str | None, cache: dict[Any, Any]) -> Any:
    """Return a dataset of a release, or None if that release could not have built it.

    Args:
        cache: Holds the result of each call, because the hash depends on which objects two plans share.
    """
    stack: list[Any] = []
    try:
        with _lock:
            for call in recipe:
                inputs = [stack.pop() for _ in range(call[1])][::-1]
                key = BLOCKS if call[0] == BLOCKS else "call", id(call[2] if call[0] == BLOCKS else call)
                if key not in cache:
                    cache[key] = call, _replay(release, call, inputs, cache)
                stack.append(cache[key][1])
    except Exception:  # it lacks a method, or rejects an argument
        _log.debug("release %s cannot build this dataset", release, exc_info=True)
        return None
    return type(stack[-1])(stack[-1]._node, name)


def wrap_plan(release: str, node: Any, name: str | None) -> Any:
    """Return a dataset of a release that holds today's plan, for one whose recipe cannot be replayed."""
    with _lock:
        return _module(release, "dataset").Dataset(node, name)


def _replay(release: str, call: Call, inputs: list[Any], cache: dict[Any, Any]) -> Any:
    name, _, args, kwargs = call
    sources = _module(release, "sources")
    if name == FILES:
        files = {id(one): sources.File(one.path, one.size, one.filesystem, one.extra, one.skips) for one in args[0]}
        return [*files.values()], None if args[1] is args[0] else [files[id(one)] for one in args[1]], args[2]
    if name == TABLES:
        tables = [with_structs(table) for table in args] if release == "0.2.0" else [*args]
        return sources._from_tables(tables, **kwargs)
    if name == BLOCKS:
        return sources.MaterializedDataset(sources.Materialized(args))
    if name in (PLAN, DELTA, ICEBERG) or (name == TORCH and args[1] is not None and args[1] != len(args[0])):
        raise KeyError(name)
    if name == TORCH:
        return sources.from_torch(args[0])
    if not inputs:
        return getattr(sources, name)(*args, **kwargs)
    if isinstance(inputs[0], tuple):
        reader = getattr(sources if sources.defines(name) else _module(release, "_connectors"), name)
        found, ordered, findings = inputs[0]
        dataset = reader(found, shuffle=ordered, **kwargs)
        *_, source = _module(release, "_engine.plan").walk(dataset._node)
        if isinstance(findings, list):
            source.names[:] = findings
        elif findings is not None:
            _copy_inference(release, findings, source.inference)
        return dataset
    convert = functools.partial(_argument, release, cache)
    named = {key: convert(value) if key in _EXPRESSION_PARAMETERS else value for key, value in kwargs.items()}
    return getattr(inputs[0], name)(*inputs[1:], *map(convert, args), **named)


def _copy_inference(release: str, current: Any, released: Any) -> None:
    """Copy what a CSV or JSON source has learned by being printed or run. Only this depends on today's classes."""
    for name in _INFERENCE_STATE & vars(released).keys():
        if value := getattr(current, name, None):
            setattr(released, name, value)
    for name, value in getattr(getattr(current, "_options", None), "__dict__", {}).items():
        if isinstance(getattr(type(released._options), name, None), functools.cached_property):
            vars(released._options)[name] = value
    if release == "0.2.0" and hasattr(released._plan, "is_narrowed"):
        released._plan = copy.copy(released._plan)
        del vars(released._plan)["is_narrowed"]


def _argument(release: str, cache: dict[Any, Any], value: Any) -> Any:
    """Replace the expressions in an argument by those of a release."""
    if isinstance(value, expressions.Expr):
        return rebuild_expression(release, value, cache)
    if isinstance(value, aggregate.Aggregate) and value.expression is not None:
        value = copy.copy(value)
        value.expression = _argument(release, cache, value.expression)
    return {key: _argument(release, cache, item) for key, item in value.items()} if type(value) is dict else value


def rebuild_expression(release: str, root: expressions.Expr, cache: dict[Any, Any]) -> Any:
    """Return an expression of a release. See `rebuild_dataset` for `cache`."""
    with _lock:
        for node in expressions._walk(root):
            if id(node) not in cache:
                parts = [cache[id(part)][1] if isinstance(part, expressions.Expr) else part for part in node._parts]
                cls = getattr(_module(release, "expressions"), type(node).__name__, type(node))
                rebuilt = object.__new__(cls)
                vars(rebuilt).update(vars(node), _function=_operator(release, node._function, cache), _parts=parts)
                cache[id(node)] = node, rebuilt
    return cache[id(root)][1]


def _operator(release: str, value: Any, cache: dict[Any, Any]) -> Any:
    """Replace zmesh's functions in the operator of an expression by those of a release."""
    if isinstance(value, functools.partial):
        if id(value) not in cache:
            is_unwrapped = release == "0.2.0" and value.func is expressions._on_values
            parts = value.args if is_unwrapped else (value.func, *value.args)
            function, *args = (_operator(release, part, cache) for part in parts)
            cache[id(value)] = value, functools.partial(function, *args, **value.keywords)
        return cache[id(value)][1]
    if not isinstance(value, types.FunctionType) or not value.__module__.startswith("zmesh."):
        return value
    name = value.__name__
    if release == "0.2.0":
        if name in ("list_item", "list_slice"):
            return pc.list_element if name == "list_item" else pc.list_slice
        name = "_rounded" if name == "round_time" else name
    modules = (_module(release, one) for one in _OPERATOR_MODULES[: 3 if release == "0.2.0" else None])
    return next((getattr(module, name) for module in modules if module.defines(name)), value)
