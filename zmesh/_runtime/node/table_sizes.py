"""Counts the entries in every collection of a state machine. A collection that only grows is a memory leak.

The collections are found by walking the state machine's attributes, so new collections need not be registered.
"""

from collections import deque
from typing import Any

DEPTH_MAX = 6


def table_sizes(root: Any, packages: tuple[str, ...] = ("zmesh._core.",)) -> dict[str, int]:
    """Return the length of every dict, list and deque reachable from `root`, by dotted attribute path.

    Args:
        packages: module name prefixes. An object is searched only if the module of its class matches a prefix.
    """
    sizes: dict[str, int] = {}
    seen = {id(root): True}
    todo = deque([(root, "", 0)])
    while todo:  # breadth first, so that each collection is reported under its shortest path
        owner, path, depth = todo.popleft()
        for name, value in _attributes(owner):
            child_path = f"{path}.{name}" if path else name
            is_table = isinstance(value, dict | list | deque)
            if id(value) in seen or not (is_table or type(value).__module__.startswith(packages)):
                continue
            seen[id(value)] = True
            if is_table:
                sizes[child_path] = len(value)
            elif depth < DEPTH_MAX:
                todo.append((value, child_path, depth + 1))
    return sizes


def _attributes(owner: Any) -> list[tuple[str, Any]]:
    slots = [name for kind in type(owner).__mro__ for name in getattr(kind, "__slots__", ())]
    slot_values = [(name, getattr(owner, name)) for name in slots if name != "__weakref__" and hasattr(owner, name)]
    return slot_values + list(getattr(owner, "__dict__", {}).items())
