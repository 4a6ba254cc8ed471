"""Repeats a script class's registrations with `abc`, JAX and pydantic in the process that unpickles the class.

These libraries have no public API for reading registrations, so this module reads their private tables. A missing
registration would fail silently: `isinstance` would be False, or `jax.tree.map` would skip an object's arrays.
"""

import abc
import collections.abc
import functools
import gc
import itertools
import sys
import weakref
from collections.abc import Callable
from typing import Any

from zmesh.exceptions import SerializationError

# A (function, arguments) pair. Calling `function(cls, *arguments)` registers a class.
Registration = tuple[Callable[..., object], tuple[Any, ...]]

_TREES = "jax._src.tree_util"


def registrations_of(cls: type[Any]) -> list[Registration]:
    """Return the calls that register a class in another process, as a virtual subclass and as a JAX pytree."""
    bases = _virtual_bases(abc.get_cache_token()).get(weakref.ref(cls), ())
    registrations: list[Registration] = [(register_virtual, (base,)) for base in bases]
    if (entry := _pytree_entry(cls)) is not None:
        registrations.append((register_pytree, _pytree_arguments(cls, entry)))
    return registrations


# Abstract base classes. Only importable ABCs need this: an ABC pickled by value includes its virtual subclasses.


def virtual_subclasses(base: type[Any]) -> "set[weakref.ref[type[Any]]]":
    """Return the classes that were passed to `base.register`."""
    return abc._get_dump(base)[0]  # type: ignore[attr-defined, no-any-return]


@functools.lru_cache(1)
def _virtual_bases(_token: object) -> "dict[weakref.ref[type[Any]], list[type[Any]]]":
    """Map each class to the importable ABCs that it is registered with.

    `_token` is `abc.get_cache_token()`. Every registration changes it, which invalidates the cached result.
    """
    import numbers

    bases = [
        value for module in (collections.abc, numbers) for value in vars(module).values() if type(value) is abc.ABCMeta
    ]
    derived: list[Any] = [abc.ABC]
    for base in derived:
        derived += type.__subclasses__(base)
    bases_by_class: dict[weakref.ref[type[Any]], list[type[Any]]] = {}
    for base in (*bases, *derived):
        if base.__module__ != "__main__" and "<locals>" not in base.__qualname__:
            for subclass in virtual_subclasses(base):
                bases_by_class.setdefault(subclass, []).append(base)
    return bases_by_class


def register_virtual(cls: type[Any], base: abc.ABCMeta) -> None:
    """Make a class a virtual subclass."""
    base.register(cls)


# JAX.


def _pytree_entry(cls: type[Any]) -> list[Any] | None:
    """Return the fields of a registered dataclass, or the flatten and unflatten functions of another registered class.

    The registry is compiled, and shows its contents only to the garbage collector: each class twice, and then those.

    Raises:
        SerializationError: The class is registered, but this version of JAX does not show that.
    """
    is_tree_node = getattr(sys.modules.get("jax.tree_util"), "is_tree_node", None)  # older versions lack it
    if is_tree_node is not None and not is_tree_node(cls):
        return None
    parts = gc.get_referents(getattr(sys.modules.get(_TREES), "default_registry", None))
    starts = [index for index in range(len(parts) - 1) if parts[index] is parts[index + 1]]
    for start, end in itertools.pairwise([*starts, len(parts)]):
        if parts[start] is cls:
            return parts[start + 2 : end]
    if is_tree_node is None or issubclass(cls, tuple):  # a named tuple needs no registration
        return None
    raise SerializationError(
        f"the pytree {cls.__qualname__} cannot be sent with this version of JAX: define it in a module",
        cls.__qualname__,
    )


def _pytree_arguments(cls: type[Any], entry: list[Any]) -> tuple[str, tuple[Any, ...]]:
    if all(isinstance(part, str) for part in entry):
        probe = object.__new__(cls)
        for name in entry:
            object.__setattr__(probe, name, name)
        data, meta = sys.modules[_TREES].default_registry.flatten_one_level(probe)
        dropped = [name for name in getattr(cls, "__dataclass_fields__", ()) if name not in entry]
        return "register_dataclass", (list(data), list(meta), dropped)
    if hasattr(cls, "tree_flatten_with_keys"):
        return "register_pytree_with_keys_class", ()
    flatten, unflatten = entry[:2]
    return "register_pytree_node", (flatten, unflatten)


def register_pytree(cls: type[Any], function: str, arguments: tuple[Any, ...]) -> None:
    """Register a class as a pytree with the named `jax.tree_util` function, unless it is already registered."""
    from jax import tree_util

    if _pytree_entry(cls) is None:
        getattr(tree_util, function)(cls, *arguments)


# pydantic.


def complete_model(cls: Any) -> None:
    """Resolve a pydantic model's forward references before pickling.

    Workers may not have the classes that the references name.
    """
    if vars(cls).get("__pydantic_complete__") is False and hasattr(cls, "model_rebuild"):
        cls.model_rebuild(raise_errors=False, _parent_namespace_depth=0)


def origin_of_model(cls: type[Any]) -> tuple[type[Any], tuple[Any, ...]] | None:
    """Return the origin and type arguments of a parametrized pydantic model, or None for any other class.

    For example, the result for `Model[int]`, a subclass that pydantic caches, is `(Model, (int,))`.
    """
    generic = vars(cls).get("__pydantic_generic_metadata__")
    return (generic["origin"], generic["args"]) if generic and generic["origin"] else None


def refresh_models(cls: type[Any]) -> None:
    """Rebuild the cached subclasses of a generic pydantic model, whose validators are stale after the model changes."""
    if "__pydantic_generic_metadata__" in vars(cls):
        models: list[Any] = [subclass for subclass in cls.__subclasses__() if origin_of_model(subclass) is not None]
        for model in models:
            model.__pydantic_decorators__ = type(model.__pydantic_decorators__).build(model)
            model.model_rebuild(force=True, raise_errors=False, _parent_namespace_depth=0)
