"""Keeps an argument identical to the object inside its callable, as in `pool.map(graph.visit, graph.nodes)`.

The standard pools pickle both together. An Executor sends the callable only once, so such an argument is sent as its
index among the callable's *members*, the instances of the program's classes that it contains.
"""

import itertools
import operator
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

DEPTH_MAX = 5  # how deep in tuples, lists and dicts members are found, counted from `(args, kwargs)`
_CONTAINERS = frozenset((tuple, list, dict))
_PASSIVE = _CONTAINERS | {set, frozenset, range, str, type({}.keys()), type({}.values()), itertools.repeat}


class _Member(NamedTuple):
    """Stands for a member in the arguments of a call."""

    position: int


def _replaced(value: Any, classes: Any, replace: Any, memo: dict[int, Any], depth: int = DEPTH_MAX) -> Any:
    """Apply `replace` to the instances of `classes` in a value. Only the containers that change are copied."""
    if type(value) not in _CONTAINERS:
        return replace(value) if type(value) in classes else value
    if id(value) not in memo and depth >= 0:
        memo[id(value)], items = value, value.values() if type(value) is dict else value
        kinds = {*map(type, items)}
        if not (kinds.isdisjoint(classes) and kinds.isdisjoint(_CONTAINERS)):
            new = [_replaced(item, classes, replace, memo, depth - 1) for item in items]
            if any(map(operator.is_not, new, items, strict=False)):
                memo[id(value)] = dict(zip(value, new, strict=True)) if type(value) is dict else type(value)(new)
    return memo.get(id(value), value)


def call_with_members(function: Any, members: list[Any], /, *args: Any, **kwargs: Any) -> Any:
    """In a worker, call a function with the members for which its arguments stand."""
    args, kwargs = _replaced((args, kwargs), {_Member}, lambda member: members[member.position], {})
    return function(*args, **kwargs)


def may_change_members(iterable: Iterable[Any]) -> bool:
    """Return whether iterating over a value may run the program's code, as a generator does."""
    return type(iterable) not in _PASSIVE


class Members:
    """The members of one callable, which the caller keeps alive.

    Args:
        split: The method of the pool's `Capturer`.
    """

    def __init__(self, instances: list[Any], split: Callable[[Any, str], tuple[Any, Any, list[Any]]]) -> None:
        self._split = split
        self._indices = {id(instance): index for index, instance in enumerate(instances)}
        self._classes = {*map(type, instances)}

    def with_indices(self, value: Any) -> Any:
        """Return a value with indices in place of members, or the value itself if it has none.

        It is also returned if some members cannot be replaced, as in a set, since they must equal the others.
        """
        indexed = _replaced(value, self._classes, self._index_of, {})
        return value if indexed is value or self._may_occur_in(indexed) else indexed

    def _may_occur_in(self, value: Any) -> bool:
        try:
            _, _, instances = self._split(value, "an argument")
        except Exception:  # sending it will report this
            return True
        return any(id(instance) in self._indices for instance in instances)

    def _index_of(self, value: Any) -> Any:
        return _Member(self._indices[id(value)]) if id(value) in self._indices else value
