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
_READING = frozenset(("r", "rb", "rt"))
_OPEN, _OS_OPEN, _OPEN_CODE = sys.modules["_io"].open, os.open, io.open_code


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

    def __init__(self, observer: Observer, on_missing: Observer | None, on_read: Observer | None, seen: Seen) -> None:
        super().__init__(builtins.open, "builtins", observer, on_missing)
        self._opening, self._on_read, self._seen = observer, on_read, seen

    def __call__(self, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        seen, on_read = self._seen, None
        try:  # this repeats `notify` and `Seen.add`, whose calls would add a tenth to the cost of opening a file
            name = file if type(file) is str else os.fspath(file)
            if seen.epochs.get(key := (name, mode)) != (epoch := seen.epoch()):
                if len(seen.epochs) >= SEEN_MAX:
                    seen.epochs.clear()
                seen.epochs[key] = epoch
                if mode not in _READING or (on_read := self._on_read) is None:
                    self._opening(sys._getframe().f_back, name, mode)
        except TimeoutError:
            raise
        except _IGNORED:
            pass
        try:
            stream = self._original(file, mode, *args, **kwargs) if args or kwargs else self._original(file, mode)
        except FileNotFoundError:
            if on_read is not None:
                notify(self._opening, sys._getframe().f_back, name, mode)
            if self._on_missing is not None:
                notify(self._on_missing, sys._getframe().f_back, file, mode)
            raise
        if on_read is not None:
            try:
                on_read(sys._getframe(1), name, epoch)
            except TimeoutError:
                raise
            except _IGNORED:
                pass
        return stream


def observe_open(
    observer: Observer, on_missing: Observer | None = None, on_read: Observer | None = None, seen: Seen | None = None
) -> None:
    """Like `observe`, for `open` and `io.open`. The observers are given only the frame, the path and the mode.

    Args:
        on_read: Called instead of `observer` once a file has been opened only for reading, with the frame, the path
            and the epoch. It need not ask the system whether the file exists.
        seen: The (file, mode) pairs for which `observer` has been called. By default, it sees every call.
    """
    if isinstance(builtins.open, types.BuiltinFunctionType):
        builtins.open.__module__ = "_io"  # pickle must still find the original, which some objects hold
    vars(builtins)["open"] = vars(io)["open"] = _ObservedOpen(observer, on_missing, on_read, seen or Seen(object))


@contextlib.contextmanager
def observing_open(observer: Observer) -> Iterator[None]:
    """Observe `open`, `os.open` and `io.open_code` during a block, also where modules have stored them.

    The observer is given the frame, the path and a mode. A module that takes a wrapper meanwhile keeps calling it.
    """

    def with_mode(frame: types.FrameType, file: Any, mode: str = "r", *_: Any, **__: Any) -> None:
        observer(frame, file, mode)

    def with_flags(frame: types.FrameType, path: Any, flags: int = 0, *_: Any, dir_fd: Any = None, **__: Any) -> None:
        if dir_fd is None:
            observer(frame, path, "w" if flags & os.O_ACCMODE else "r")

    _OPEN.__module__ = _OPEN_CODE.__module__ = "_io"  # see `observe_open`
    wrappers = {id(one): _ObservedBuiltin(one, "builtins", with_mode, None) for one in (_OPEN, builtins.open)}
    wrappers[id(_OPEN_CODE)] = _ObservedBuiltin(_OPEN_CODE, "io", with_flags, None)
    wrappers[id(_OS_OPEN)] = os_open = _ObservedBuiltin(_OS_OPEN, "os", with_flags, None)
    places = [(at, name, value) for at in _namespaces() for name, value in at.copy().items() if id(value) in wrappers]
    os.supports_dir_fd.add(os_open)
    for namespace, name, original in places:
        namespace[name] = wrappers[id(original)]
    try:
        yield
    finally:
        for namespace, name, original in places:
            if namespace.get(name) is wrappers[id(original)]:
                namespace[name] = original
        os.supports_dir_fd.discard(os_open)


def _namespaces() -> Iterator[dict[Any, Any]]:
    """Yield the places that may hold a function that opens files, except for those in which pickle looks for it."""
    for name, module in sys.modules.copy().items():
        if type(module) is types.ModuleType and name not in ("_io", os.name, __name__):  # `vars` loads a lazy module
            yield vars(module)
    with contextlib.suppress(KeyError, AttributeError):  # for `loadtxt` and `genfromtxt`
        yield sys.modules["numpy.lib._datasource"]._file_openers._file_openers
