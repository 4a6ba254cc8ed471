"""Repeats in the receiver what the script has registered for one of its classes with JAX.

Without its registration a class is a leaf of a pytree, and `jax.tree.map` would skip its arrays without an error. JAX
has no public way to read a registration, so this reads its private table.
"""

import sys
from typing import Any

_TREES = "jax._src.tree_util"


def registration_of(cls: type[Any]) -> tuple[str, tuple[Any, ...]] | None:
    """Return (function of `jax.tree_util`, its arguments after the class) if the class is a pytree node."""
    entry = getattr(sys.modules.get(_TREES), "_registry", {}).get(cls)
    if entry is None:
        return None
    flatten, unflatten = entry.to_iter, entry.from_iter
    if getattr(flatten, "__qualname__", "").startswith("register_dataclass."):
        cells = dict(zip(flatten.__code__.co_freevars, flatten.__closure__, strict=True))
        if {"data_fields", "meta_fields"} <= cells.keys():
            return "register_dataclass", (cells["data_fields"].cell_contents, cells["meta_fields"].cell_contents)
    if hasattr(cls, "tree_flatten_with_keys"):
        return "register_pytree_with_keys_class", ()
    return "register_pytree_node", (flatten, unflatten)


def register(cls: type[Any], function: str, arguments: tuple[Any, ...]) -> None:
    """Register a class that has arrived, unless it is registered already."""
    from jax import tree_util

    if cls not in sys.modules[_TREES]._registry:
        getattr(tree_util, function)(cls, *arguments)
