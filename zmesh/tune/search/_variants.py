"""Generates configs from a search space by expanding grids and sampling domains. It uses no I/O or clock."""

import contextlib
import itertools
import random
from collections.abc import Iterator, Mapping
from numbers import Number
from typing import Any

from zmesh._runs.metrics import PLAIN, plain
from zmesh.exceptions import ConfigError
from zmesh.tune.search.sample import Categorical, Domain, Function

PASSES_MAX = 20  # passes to resolve dependent `sample_from` functions; Ray Tune has the same limit


def is_grid(value: Any) -> bool:
    """Return whether a value was returned by `grid_search`."""
    return isinstance(value, dict) and list(value) == ["grid_search"]


def parts(tree: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield (path, part) for each domain and grid in nested dicts, lists and tuples.

    Raises:
        ConfigError: The space contains a function such as `uniform` instead of its result.
    """
    if isinstance(tree, Domain) or is_grid(tree):
        yield path, tree
    elif isinstance(tree, dict):
        for key, value in tree.items():
            yield from parts(value, (*path, key))
    elif isinstance(tree, list | tuple):
        for index, value in enumerate(tree):
            yield from parts(value, (*path, index))
    elif getattr(tree, "__module__", "") == Domain.__module__:
        name = "/".join(map(str, path))
        raise ConfigError(
            f"{name} is the function {tree.__name__} itself; call it with arguments. See zmesh.tune.{tree.__name__}"
        )


def classes(tree: Any) -> Iterator[type]:
    """Yield the classes among the values that a space can produce."""
    if isinstance(tree, type):
        yield tree
    elif isinstance(tree, Categorical):
        yield from classes(tree.categories)
    elif isinstance(tree, dict | list | tuple):
        for value in tree.values() if isinstance(tree, dict) else tree:
            yield from classes(value)


def outline(tree: Any) -> Any:
    """Reduce part of a space to plain values that compare equal across programs. Other objects become None."""
    if isinstance(tree, Domain):
        return type(tree).__name__, outline(vars(tree))
    if isinstance(tree, dict):
        return {key if type(key) in PLAIN else None: outline(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return [outline(value) for value in tree]
    value = plain(tree) if isinstance(tree, Number) else tree
    return value if type(value) in PLAIN and value == value else None  # NaN is not equal to itself


def grid_points(space: Any) -> Iterator[Any]:
    """Yield a copy of the space for each grid point, with the grid values filled in.

    As in Ray, the grid whose name is first in alphabetical order varies fastest.
    """
    grids = [(path, part["grid_search"]) for path, part in parts(space) if is_grid(part)]
    grids.sort(key=lambda grid: [str(key) for key in grid[0]])
    if not grids:
        yield space
        return
    for values in itertools.product(*(values for _, values in reversed(grids))):
        point = space
        for (path, _), value in zip(reversed(grids), values, strict=True):
            point = replaced(point, path, value)
        yield from grid_points(point)  # a grid value may contain further grids


def draw(space: Any, rng: random.Random) -> Any:
    """Sample a config by replacing each domain in the space with a value.

    Raises:
        ConfigError: `sample_from` functions depend on each other in a cycle.
    """
    functions: list[tuple[tuple[Any, ...], Function]] = []
    config = _fill(space, (), rng, functions)
    for _ in range(PASSES_MAX):
        waiting = functions
        functions = []
        for path, domain in waiting:
            try:
                value = domain.function(_ConfigView(config))
            except _UnresolvedError:
                functions.append((path, domain))
            else:
                config = replaced(config, path, _fill(value, path, rng, functions))
        if not functions:
            return config
    names = ", ".join("/".join(map(str, path)) for path, _ in functions)
    raise ConfigError(f"these sample_from() functions have a circular dependency: {names}")


def sample_outside_grids(space: Any, rng: random.Random) -> Any:
    """Sample the domains that are outside all grids and do not depend on a grid value."""
    domains = [(path, part) for path, part in parts(space) if not is_grid(part)]
    for path, domain in sorted(domains, key=lambda entry: isinstance(entry[1], Function)):
        with contextlib.suppress(_UnresolvedError):
            value = domain.function(_ConfigView(space)) if isinstance(domain, Function) else domain
            space = replaced(space, path, _fill(value, path, rng, []))
    return space


def _fill(tree: Any, path: tuple[Any, ...], rng: random.Random, functions: list[Any]) -> Any:
    """Copy containers and sample domains. Functions are left in place and appended to `functions` with their paths."""
    if isinstance(tree, Function):
        functions.append((path, tree))
        return tree
    if isinstance(tree, Domain):
        return _fill(tree.draw(rng), path, rng, functions)
    if is_grid(tree):
        name = "/".join(map(str, path))
        raise ConfigError(
            f"{name}: grid_search cannot be nested in a sampled value. Make the outer parameter a grid_search too"
        )
    if type(tree) is dict:
        return {key: _fill(value, (*path, key), rng, functions) for key, value in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)([_fill(value, (*path, index), rng, functions) for index, value in enumerate(tree)])
    if isinstance(tree, dict | list | tuple):  # such as an OrderedDict
        for inner, part in list(parts(tree)):
            tree = replaced(tree, inner, _fill(part, (*path, *inner), rng, functions))
    return tree


def replaced(tree: Any, path: tuple[Any, ...], value: Any) -> Any:
    """Return a copy of the tree with a new value at `path`. Subtrees off the path are shared."""
    if not path:
        return value
    key, *rest = path
    if isinstance(tree, tuple):
        values = (*tree[:key], replaced(tree[key], tuple(rest), value), *tree[key + 1 :])
        return getattr(tree, "_make", tuple)(values)  # preserves the type of a named tuple
    copy = tree.copy()
    copy[key] = replaced(tree[key], tuple(rest), value)
    return copy


def unflatten(leaves: Mapping[str, Any], delimiter: str = "/") -> dict[str, Any]:
    """Return the nested dicts whose leaves have these paths, such as "a/b"."""
    tree: dict[str, Any] = {}
    for path, leaf in leaves.items():
        *parents, last = path.split(delimiter)
        branch = tree
        for key in parents:
            branch = branch.setdefault(key, {})
        branch[last] = leaf
    return tree


def merged(space: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    """Return the space with some entries overridden. Nested dicts are merged recursively."""
    result = dict(space)
    for key, value in values.items():
        existing = result.get(key)
        nested = isinstance(value, dict) and isinstance(existing, dict) and not is_grid(existing)
        result[key] = merged(existing, value) if nested and isinstance(existing, dict) else value
    return result


class _UnresolvedError(Exception):
    """A function asked for a parameter that has no value yet."""


class _ConfigView(dict[Any, Any]):
    """The config as passed to `sample_from` functions. It also supports Ray's older `spec.config.x` syntax."""

    def __getitem__(self, key: Any) -> Any:
        value = super().__getitem__(key)
        if isinstance(value, Domain) or is_grid(value):
            raise _UnresolvedError
        return _ConfigView(value) if type(value) is dict else value

    def get(self, key: Any, default: Any = None) -> Any:
        try:
            return self[key]
        except KeyError:
            return default

    def __getattr__(self, name: str) -> Any:
        if name in self:
            return self[name]
        if name == "config":
            return self
        raise AttributeError(f"the config has no parameter {name!r}")
