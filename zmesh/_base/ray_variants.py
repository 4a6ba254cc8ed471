"""Lets a class declare what differs when zmesh stands in for Ray: the behaviour of a method, or extra attributes.

The stand-in registers its implementations here, and never changes a class. They are listed in `zmesh/as_ray/_table.py`.
"""

import functools
from collections.abc import Callable
from typing import Any, cast

VARIANTS: dict[str, Any] = {}  # by qualified name; empty until the stand-in's `ray` is imported


def has_ray_variant[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a method so that calls go to its variant, once the stand-in has registered that."""

    @functools.wraps(method)
    def dispatch(*args: Any, **kwargs: Any) -> Any:
        return VARIANTS.get(method.__qualname__, method)(*args, **kwargs)

    return cast(Method, dispatch)


def native[Method: Callable[..., Any]](method: Method) -> Method:
    """Return zmesh's own implementation of a decorated method, for its variant to call."""
    return cast(Method, vars(method)["__wrapped__"])


class _RayAttribute:
    """An attribute that exists only once the stand-in has registered its value.

    A `__getattr__` method could not provide attributes of the class itself.
    """

    def __init__(self, cls: type[Any], name: str) -> None:
        self._name, self._key = name, f"{cls.__qualname__}.{name}"

    def __get__(self, instance: object, owner: type[Any]) -> Any:
        if self._key not in VARIANTS:
            subject = f"type object {owner.__name__!r}" if instance is None else f"{owner.__name__!r} object"
            raise AttributeError(f"{subject} has no attribute {self._name!r}")
        value = VARIANTS[self._key]
        return value.__get__(instance, owner) if hasattr(type(value), "__get__") else value


def has_ray_attributes[Class: type[Any]](*names: str) -> Callable[[Class], Class]:
    """Decorate a class that has these further attributes under the stand-in.

    Without the stand-in, reading one raises AttributeError, and `dir` of an instance omits it.
    """

    def declare(cls: Class) -> Class:
        all_names: Any = cls.__dir__

        def existing_names(instance: Any) -> list[str]:
            return [name for name in all_names(instance) if name not in names or hasattr(type(instance), name)]

        for name in names:
            setattr(cls, name, _RayAttribute(cls, name))
        cls.__dir__ = existing_names  # type: ignore[assignment]  # mypy sees the bound method of the metaclass
        return cls

    return declare
