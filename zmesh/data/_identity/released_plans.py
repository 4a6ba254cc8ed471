"""Rebuilds a dataset as releases 0.2.0 and 0.3.0 represented it, for hashing only.

Their cache keys are hashes of the plan, including the bytecode of its closures. To find their results, the recipe of a
dataset is replayed with their own code. Nothing is listed or executed. Only 0.2.0 reads Parquet footers, to select the
columns of a join.
"""

import copy
import functools
import logging
from collections.abc import Callable
from typing import Any

from zmesh.data import aggregate, expressions
from zmesh.data._engine.batch_formats import with_structs
from zmesh.data._identity import descriptions
from zmesh.data._identity.recipes import BLOCKS, DELTA, FILES, ICEBERG, PLAN, TABLES, TORCH, Call, Recipe
from zmesh.data._identity.released_code import RELEASES, data_module, lock

_EXPRESSION_PARAMETERS = ("fn", "expr", "exprs")
_INFERENCE_STATE = {"_dialects", "_is_scanned", "_layouts", "_plan", "_scans", "_types"}

_log = logging.getLogger("zmesh.data")


def key_of(
    release: str | None, recipe: Recipe, name: str | None, plan: Callable[[], Any], cache: dict[Any, Any]
) -> Any:
    """Return what one of these releases hashed in place of a dataset, or None if the current key applies."""
    if release not in RELEASES:
        return None
    cache["modified_s"] = max(cache.get("modified_s", 0), descriptions.last_modified(recipe))
    rebuilt = rebuild_dataset(release, recipe, name, cache)
    if rebuilt is None and release == "0.3.0":  # this finds its results as long as the engine builds the same plan
        return wrap_plan(release, plan(), name)
    return rebuilt


def rebuild_dataset(release: str, recipe: Recipe, name: str | None, cache: dict[Any, Any]) -> Any:
    """Return a dataset of a release, or None if that release could not have built it.

    Args:
        cache: Holds the result of each call, because the hash depends on which objects two plans share.
    """
    stack: list[Any] = []
    try:
        with lock:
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
    with lock:
        return data_module(release, "dataset").Dataset(node, name)


def _replay(release: str, call: Call, inputs: list[Any], cache: dict[Any, Any]) -> Any:
    name, _, args, kwargs = call
    sources = data_module(release, "sources")
    if name == FILES:
        files = {
            id(file): sources.File(file.path, file.size, file.filesystem, file.extra, file.skips) for file in args[0]
        }
        return [*files.values()], None if args[1] is args[0] else [files[id(file)] for file in args[1]], args[2]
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
        reader = getattr(sources if sources.defines(name) else data_module(release, "_connectors"), name)
        found, ordered, findings = inputs[0]
        dataset = reader(found, shuffle=ordered, **kwargs)
        *_, source = data_module(release, "_engine.plan").walk(dataset._node)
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
        return value.__zmesh_key__(release, cache)
    if isinstance(value, aggregate.Aggregate) and value.expression is not None:
        value = copy.copy(value)
        value.expression = _argument(release, cache, value.expression)
    return {key: _argument(release, cache, item) for key, item in value.items()} if type(value) is dict else value
