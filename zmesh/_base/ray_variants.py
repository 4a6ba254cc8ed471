"""Lets a method declare that it behaves differently when zmesh stands in for Ray.

The stand-in registers its variants here instead of replacing methods. They are listed in `zmesh/as_ray/_table.py`.
"""

import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

Method = TypeVar("Method", bound=Callable[..., Any])

VARIANTS: dict[str, Callable[..., Any]] = {}  # by qualified name; empty until the stand-in's `ray` is imported


def has_ray_variant(method: Method) -> Method:
    """Decorate a method so that calls go to its variant, once the stand-in has registered that."""

    @functools.wraps(method)
    def dispatch(*args: Any, **kwargs: Any) -> Any:
        return VARIANTS.get(method.__qualname__, method)(*args, **kwargs)

    return cast(Method, dispatch)


def native(method: Method) -> Method:
    """Return zmesh's own implementation of a decorated method, for its variant to call."""
    return cast(Method, vars(method)["__wrapped__"])
