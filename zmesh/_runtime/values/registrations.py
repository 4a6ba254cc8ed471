"""Repeats a script class's registrations with `abc`, JAX and pydantic in the process that unpickles the class.

These libraries have no public API for reading registrations, so this module reads their private tables. A missing
registration would fail silently: `isinstance` would be False, or `jax.tree.map` would skip an object's arrays.
"""

import abc
import collections.abc
import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any

# A (function, arguments) pair. Calling `function(cls, *arguments)` registers a class.
Registration = tuple[Callable[..., object], tuple[Any, ...]]

_TREES = "jax._src.tree_util"


def registrations_of(cls: type[Any]) -> list[Registration]:
    """Return the calls that register a class in another process, as a virtual subclass and as a JAX pytree."""
    bases = _virtual_bases(abc.get_cache_token()).get(weakref.ref(cls), ())
    registrations: list[Registration] = [(register_virtual, (base,)) for base in bases]
    entry = getattr(sys.modules.get(_TREES), "_registry", {}).get(cls)
    if entry is not None:
        registrations.append((register_pytree, _pytree_arguments(cls, entry.to_iter, entry.from_iter)))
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


def _pytree_arguments(cls: type[Any], flatten: Any, unflatten: Any) -> tuple[str, tuple[Any, ...]]:
    if getattr(flatten, "__qualname__", "").startswith("register_dataclass."):
        import inspect

        variables = inspect.getclosurevars(flatten).nonlocals
        if {"data_fields", "meta_fields"} <= variables.keys():
            return "register_dataclass", (variables["data_fields"], variables["meta_fields"])
    if hasattr(cls, "tree_flatten_with_keys"):
        return "register_pytree_with_keys_class", ()
    return "register_pytree_node", (flatten, unflatten)


def register_pytree(cls: type[Any], function: str, arguments: tuple[Any, ...]) -> None:
    """Register a class as a pytree with the named `jax.tree_util` function, unless it is already registered."""
    from jax import tree_util

    if cls not in sys.modules[_TREES]._registry:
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
