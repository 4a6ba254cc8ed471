"""Records how a dataset was built: its sources, and each public method with its arguments.

A recipe lists the calls in postfix order, so it stays flat however deeply they are nested. It consists of built-in
containers, because workers of earlier releases must be able to unpickle a dataset.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, MappingView, Sequence
from typing import Any, TypeVar, cast

from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.plan import Materialized

# (name, the number of earlier results that it takes, positional arguments, keyword arguments)
Call = tuple[str, int, tuple[Any, ...], dict[str, Any]]
Recipe = tuple[Call, ...]
Function = TypeVar("Function", bound=Callable[..., Any])
Result = TypeVar("Result")

# Calls that are not public functions. Their names are part of the cache keys.
FILES = "files"  # takes the arguments of `with_listing`
TABLES = "tables"  # takes the Arrow tables of a `from_*` function
BLOCKS = "blocks"  # takes the blocks of a materialized dataset
PLAN = "plan"  # takes the plan of a dataset that has no recipe, such as one from another release

_INPUTS = ("self", "ds", "other")  # the parameters that hold datasets
_LISTING = ("paths", "filesystem", "partitioning", "partition_filter", "shuffle")  # FILES holds their effect


def recorded(function: Function) -> Function:
    """Decorate a public function or method that returns a lazy dataset, so that the result has a recipe."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = tuple(map(_snapshot, args)), {name: _snapshot(value) for name, value in kwargs.items()}
        dataset = function(*args, **kwargs)
        inputs: list[Recipe] = []
        named: dict[str, Any] = {}
        positional = ()
        for name, value in signature.bind(*args, **kwargs).arguments.items():
            kind = signature.parameters[name].kind
            if name in _INPUTS:
                inputs += [one._get_recipe() for one in (value if kind is kind.VAR_POSITIONAL else [value])]
            elif kind is kind.VAR_POSITIONAL:
                positional = value
            else:
                named |= value if kind is kind.VAR_KEYWORD else {name: value}
        if listing := vars(dataset).pop("_listing", None):
            inputs.append(((FILES, 0, listing, {}),))
            named = {name: value for name, value in named.items() if name not in _LISTING}
        earlier = (one for recipe in inputs for one in recipe)
        dataset._recipe = (*earlier, (function.__name__, len(inputs), positional, named))
        return dataset

    return cast(Function, call)


def _snapshot(value: Any) -> Any:
    """Copy a collection, so that the plan and the recipe have the same items whatever the caller does with it."""
    if isinstance(value, Mapping) and not callable(value):
        return dict(value)
    is_collection = isinstance(value, list | set | frozenset | Iterator | MappingView)
    return list(value) if is_collection and type(value).__module__ == "builtins" else value


def with_listing(dataset: Result, found: Sequence[File], ordered: Sequence[File], findings: Any = None) -> Result:
    """Note the files of a dataset for the `recorded` reader that returns it.

    Args:
        findings: Where the source keeps what it learns from the files, which earlier releases hashed too: a list of
            column names, or a `SchemaInference`.
    """
    vars(dataset)["_listing"] = found, ordered, findings
    return dataset


def with_source(dataset: Result, name: str, /, *args: Any, **kwargs: Any) -> Result:
    """Give a dataset a recipe of one call."""
    vars(dataset)["_recipe"] = ((name, 0, args, kwargs),)
    return dataset


def of_plan(node: Any) -> Recipe:
    """Return the recipe of a dataset that no recorded call has returned."""
    return ((BLOCKS, 0, node.blocks, {}) if isinstance(node, Materialized) else (PLAN, 0, (node,), {}),)
