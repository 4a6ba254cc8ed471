"""Keeps an argument identical to the object inside its callable, as in `pool.map(graph.visit, graph.nodes)`.

The standard pools pickle both together. An Executor sends the callable only once, so such an argument is sent as its
index among the callable's *members*, the instances of the program's classes that it contains.
"""

from collections.abc import Callable
from typing import Any

DEPTH_MAX = 4  # how deep in tuples, lists and dicts an argument's members are found
_MARK = "zmesh member"  # `slice(_MARK, index)` stands for a member
_CONTAINERS = frozenset((tuple, list, dict))


def with_indices(value: Any, indices: dict[int, int], depth: int = DEPTH_MAX) -> Any:
    """Return a value with indices in place of members, given by their IDs, or the value itself if it has none."""
    if id(value) in indices:
        return slice(_MARK, indices[id(value)])
    if type(value) not in _CONTAINERS or depth < 0:
        return value
    items = value.values() if type(value) is dict else value
    if indices.keys().isdisjoint(map(id, items)) and _CONTAINERS.isdisjoint(map(type, items)):
        return value
    replaced = [with_indices(item, indices, depth - 1) for item in items]
    if all(new is old for new, old in zip(replaced, items, strict=True)):
        return value
    return dict(zip(value, replaced, strict=True)) if type(value) is dict else type(value)(replaced)


def _make_caller() -> Callable[..., Any]:
    def call_with_members(function: Any, members: list[Any], /, *args: Any, **kwargs: Any) -> Any:
        def restored(value: Any, depth: int) -> Any:
            if type(value) is slice and type(value.start) is str and value.start == _MARK:
                return members[value.stop]
            if type(value) not in _CONTAINERS or depth < 0:
                return value
            items = value.values() if type(value) is dict else value
            replaced = [restored(item, depth - 1) for item in items]
            if all(new is old for new, old in zip(replaced, items, strict=True)):
                return value
            return dict(zip(value, replaced, strict=True)) if type(value) is dict else type(value)(replaced)

        return function(*restored(args, DEPTH_MAX), **restored(kwargs, DEPTH_MAX))

    call_with_members.__qualname__ = "call_with_members"  # unlike other local functions, it is worth caching
    return call_with_members


call_by_value = _make_caller()  # for the workers of earlier releases
