"""Records how a dataset was built: its sources, and each public method with its arguments.

A recipe lists the calls in postfix order, so it stays flat however deeply they are nested. Stored datasets
contain their recipes, so the layout of a call is fixed.
"""

import copy
import functools
import inspect
import io
import itertools
import operator
from collections.abc import Callable, Iterator, Mapping, MappingView, Sequence
from typing import Any, cast

from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.plan import Materialized

# (name, the number of earlier results that it takes, positional arguments, keyword arguments)
Call = tuple[str, int, tuple[Any, ...], dict[str, Any]]
Recipe = tuple[Call, ...]

# Calls that are not public functions. Their names are part of the cache keys.
FILES = "files"  # takes the arguments of `with_listing`
TABLES = "tables"  # takes the Arrow tables of a `from_*` function
BLOCKS = "blocks"  # takes the blocks of a materialized dataset
DELTA, ICEBERG = "delta", "iceberg"  # take what identifies a snapshot of a table
TORCH = "from_torch"  # takes a dataset of PyTorch, and its length at the time of the call if the plan depends on it
PLAN = "plan"  # takes the plan of a dataset that has no recipe, such as one that 0.3.0 has stored

_INPUTS = ("self", "ds", "other")  # the parameters that hold datasets
_FUNCTION_ARGUMENTS = ("fn_args", "fn_kwargs", "fn_constructor_args", "fn_constructor_kwargs")
_LISTING = ("paths", "filesystem", "partitioning", "partition_filter", "shuffle")  # FILES holds their effect


def recorded[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a public function or method that returns a lazy dataset, so that the result has a recipe."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            bound = signature.bind(*args, **kwargs)
        except TypeError:
            bound = None
        if bound is None:
            return function(*args, **kwargs)  # raises the usual error
        for name, value in bound.arguments.items():
            bound.arguments[name] = _snapshot_parameter(signature.parameters[name], value)
        dataset = function(*bound.args, **bound.kwargs)
        inputs: list[Recipe] = []
        named: dict[str, Any] = {}
        positional = ()
        for name, value in bound.arguments.items():
            kind = signature.parameters[name].kind
            if name in _INPUTS:
                inputs += [source._get_recipe() for source in (value if kind is kind.VAR_POSITIONAL else [value])]
            elif kind is kind.VAR_POSITIONAL:
                positional = value
            else:
                named |= value if kind is kind.VAR_KEYWORD else {name: value}
        if listing := vars(dataset).pop("_listing", None):
            inputs.append(((FILES, 0, listing, {}),))
            named = {name: value for name, value in named.items() if name not in _LISTING}
        earlier = itertools.chain.from_iterable(inputs)
        dataset._recipe = (*earlier, (function.__name__, len(inputs), positional, named))
        return dataset

    return cast(Function, call)


def _snapshot_parameter(parameter: inspect.Parameter, value: Any) -> Any:
    if parameter.kind is parameter.VAR_KEYWORD:
        return snapshot_options(value)
    if parameter.kind is parameter.VAR_POSITIONAL:
        return tuple(_snapshot(parameter.name, item) for item in value)
    return _snapshot(parameter.name, value)


def snapshot_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return keyword arguments that stay as they are now; see `_snapshot`."""
    return {name: _snapshot(name, value) for name, value in options.items()}


def _snapshot(name: str, value: Any) -> Any:
    """Copy an argument for both the plan and the recipe, so that they agree whatever the caller does with it later.

    The program's functions, their arguments and its datasources are not copied. The plan refers to them, so a later
    change affects the rows just as it affects the key.
    """
    if name in (*_INPUTS, "datasource") or callable(value) or hasattr(type(value), "__zmesh_key__"):
        return value
    if isinstance(value, Mapping):
        value = dict(value)
    elif isinstance(value, set | frozenset | Iterator | MappingView) and not isinstance(value, io.IOBase):
        value = list(cast(Any, value))
    if name in _LISTING or hasattr(value, "__del__"):  # a copy must not release what the original holds
        return value
    if type(value) in (dict, list, tuple):
        return copy.copy(value) if name in _FUNCTION_ARGUMENTS else _copy_containers(value)
    try:
        copied = copy.copy(value)
    except Exception:  # the function may reject it with a better error
        return value
    if copied is not value and hasattr(copied, "__dict__") and name not in _FUNCTION_ARGUMENTS:
        vars(copied).update(_copy_containers(vars(copied)))
    return copied


def _copy_containers(value: Any) -> Any:
    """Copy nested built-in containers, but not the other objects in them."""
    if type(value) is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    if type(value) is list:
        return [*map(_copy_containers, value)]
    if type(value) is tuple:  # a key depends on which tuples are the same object
        items = tuple(map(_copy_containers, value))
        return value if all(map(operator.is_, items, value, strict=False)) else items
    return value.copy() if type(value) in (set, bytearray) else value


def with_listing[Result](dataset: Result, found: Sequence[File], ordered: Sequence[File]) -> Result:
    """Note the files of a dataset for the `recorded` reader that returns it."""
    vars(dataset)["_listing"] = found, ordered
    return dataset


def with_source[Result](dataset: Result, name: str, /, *args: Any, **kwargs: Any) -> Result:
    """Give a dataset a recipe of one call."""
    vars(dataset)["_recipe"] = ((name, 0, args, kwargs),)
    return dataset


def of_plan(node: Any) -> Recipe:
    """Return the recipe of a dataset that no recorded call has returned."""
    return ((BLOCKS, 0, node.blocks, {}) if isinstance(node, Materialized) else (PLAN, 0, (node,), {}),)
