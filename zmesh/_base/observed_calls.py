"""Lets a process see the calls of functions of the standard library, without changing what they do.

An audit hook would need no wrappers, but it also runs for each call of `id`, and makes `copy.deepcopy` three times
slower.
"""

import builtins
import contextlib
import functools
import io
import os
import sys
import types
from collections.abc import Callable, Iterator
from typing import Any

Observer = Callable[..., None]

SEEN_MAX = 100_000
_IGNORED = AttributeError, LookupError, OSError, RuntimeError, TypeError, ValueError
_OPEN_ALIASES = (("io", "open"), ("tarfile", "bltn_open"), ("bz2", "_builtin_open"))


def notify(observer: Observer, /, *args: Any, **kwargs: Any) -> None:
    """Call an observer. Ignore the errors that bad arguments or the system cause, but not a signal handler's."""
    try:
        observer(*args, **kwargs)
    except TimeoutError:
        raise
    except _IGNORED:
        pass


class Seen:
    """The accesses that an observer has handled. They count until `epoch()` changes or `epochs` is cleared."""

    def __init__(self, epoch: Callable[[], Any] = str) -> None:
        self.epoch: Callable[[], str] = epoch
        self.epochs: dict[Any, str] = {}

    def add(self, key: Any) -> bool:
        """Record an access, and return whether it is new."""
        if self.epochs.get(key) == (epoch := self.epoch()):
            return False
        if len(self.epochs) >= SEEN_MAX:
            self.epochs.clear()
        self.epochs[key] = epoch
        return True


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

    def __reduce__(self) -> str | tuple[Any, ...]:
        import pkgutil

        name = f"{self.__module__}:{self.__name__}"
        return self.__name__ if pkgutil.resolve_name(name) is self else (pkgutil.resolve_name, (name,))

    def __repr__(self) -> str:
        return repr(self._original)


def observe(owner: Any, name: str, observer: Observer | None, *, on_missing: Observer | None = None) -> None:
    """Replace a function of a module or class for good.

    Args:
        observer: Called first, with the caller's frame, which is None under `atexit`, and the arguments. It need not
            check them; see `notify`.
        on_missing: Called in the same way after the function has raised FileNotFoundError.
    """
    original = getattr(owner, name)

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        if observer is not None:
            notify(observer, sys._getframe().f_back, *args, **kwargs)
        try:
            return original(*args, **kwargs)
        except FileNotFoundError:
            if on_missing is not None:
                notify(on_missing, sys._getframe().f_back, *args, **kwargs)
            raise

    is_builtin = not isinstance(original, types.FunctionType)
    wrapper = _ObservedBuiltin(original, owner.__name__, observer, on_missing) if is_builtin else function
    for supported in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in supported:
            supported.add(wrapper)
    setattr(owner, name, wrapper)


class _ObservedOpen(_ObservedBuiltin):
    """`open` is called so often that a repeated call must not reach the observer."""

    def __init__(self, observer: Observer, on_missing: Observer | None, seen: Seen) -> None:
        super().__init__(builtins.open, "builtins", observer, on_missing)
        self._opening, self._seen = observer, seen

    def __call__(self, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        seen = self._seen
        try:  # this repeats `notify` and `Seen.add`, whose calls would add a tenth to the cost of opening a file
            key = file if type(file) is str else os.fspath(file), mode
            if seen.epochs.get(key) != (epoch := seen.epoch()):
                if len(seen.epochs) >= SEEN_MAX:
                    seen.epochs.clear()
                seen.epochs[key] = epoch
                self._opening(sys._getframe().f_back, key[0], mode)
        except TimeoutError:
            raise
        except _IGNORED:
            pass
        try:
            return self._original(file, mode, *args, **kwargs)
        except FileNotFoundError:
            if self._on_missing is not None:
                notify(self._on_missing, sys._getframe().f_back, file, mode)
            raise


def observe_open(observer: Observer, on_missing: Observer | None = None, seen: Seen | None = None) -> None:
    """Like `observe`, for `open` and `io.open`. The observers are given only the frame, the path and the mode.

    Args:
        seen: The (file, mode) pairs for which `observer` has been called. By default, it sees every call.
    """
    if isinstance(builtins.open, types.BuiltinFunctionType):
        builtins.open.__module__ = "_io"  # pickle must still find the original, which some objects hold
    vars(builtins)["open"] = vars(io)["open"] = _ObservedOpen(observer, on_missing, seen or Seen(object))


@contextlib.contextmanager
def observing_open(observer: Observer) -> Iterator[None]:
    """Observe `open` during a block. A module that takes the wrapper meanwhile keeps calling the observer."""
    places = [(vars(builtins), "open")]
    places += [(vars(sys.modules[module]), name) for module, name in _OPEN_ALIASES if module in sys.modules]
    originals = [namespace.get(name) for namespace, name in places]
    observe_open(observer)
    wrapper = builtins.open
    for namespace, name in places:
        namespace[name] = wrapper
    try:
        yield
    finally:
        for (namespace, name), original in zip(places, originals, strict=True):
            if namespace[name] is wrapper:
                namespace[name] = original
