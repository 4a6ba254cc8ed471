"""Lets a process see the calls of functions of the standard library, without changing what they do.

An audit hook would need no wrappers, but it also runs for each call of `id`, and makes `copy.deepcopy` three times
slower.
"""

import functools
import os
import sys
import types
from collections.abc import Callable
from typing import Any

Observer = Callable[..., None]


def notify(observer: Observer, /, *args: Any, **kwargs: Any) -> None:
    """Call an observer. Ignore the errors that bad arguments or the system cause, but not a signal handler's."""
    try:
        observer(*args, **kwargs)
    except TimeoutError:
        raise
    except (AttributeError, LookupError, OSError, RuntimeError, TypeError, ValueError):
        pass


class _ObservedBuiltin:
    """Like a built-in function, it does not become a method in a class, and is pickled by name."""

    __name__: str

    def __init__(
        self, original: Callable[..., Any], module: str, observer: Observer | None, on_missing: Observer | None
    ) -> None:
        functools.update_wrapper(self, original)
        self.__module__ = module
        self._original, self._observer, self._on_missing = original, observer, on_missing

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._observer is not None:
            notify(self._observer, sys._getframe().f_back, *args, **kwargs)
        try:
            return self._original(*args, **kwargs)
        except FileNotFoundError:
            if self._on_missing is not None:
                notify(self._on_missing, sys._getframe().f_back, *args, **kwargs)
            raise

    def __reduce__(self) -> str:
        return self.__name__

    def __repr__(self) -> str:
        return repr(self._original)


def observe(owner: Any, name: str, observer: Observer | None, *, on_missing: Observer | None = None) -> None:
    """Replace a function of a module or class for good.

    Args:
        observer: Called first, with the caller's frame, which is None under `atexit`, and the arguments. It need not
            check them; see `notify`.
        on_missing: Called in the same way after a built-in function has raised FileNotFoundError.
    """
    original = getattr(owner, name)

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        if observer is not None:
            notify(observer, sys._getframe().f_back, *args, **kwargs)
        return original(*args, **kwargs)

    is_builtin = not isinstance(original, types.FunctionType)
    wrapper = _ObservedBuiltin(original, owner.__name__, observer, on_missing) if is_builtin else function
    for supported in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in supported:
            supported.add(wrapper)
    setattr(owner, name, wrapper)
