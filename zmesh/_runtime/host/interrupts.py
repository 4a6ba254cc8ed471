"""Keeps signal handlers, and the exceptions that they raise, out of zmesh's critical sections.

Python runs a handler between any two bytecodes of the main thread. While a session is open, every Python handler is
therefore wrapped, including those that the program installs later:

- If the thread holds a `GuardedLock`, the handler runs when the thread releases it.
- If the handler raises where its exception would be lost or misread, as in a finalizer, the exception is raised at the
  next release of a `GuardedLock`, or when the signal has been sent again, whichever comes first.

As in Python itself, several signals of one number may result in one call.
"""

import _signal  # type: ignore[import-not-found]  # typeshed lacks it
import _thread
import opcode
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from itertools import dropwhile
from time import sleep
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from zmesh._base.user_modules import is_python_or_zmesh

# How long to wait before sending a signal again. Without a delay, free-threaded Python would receive the signal again
# before its handler has returned.
RESEND_DELAY_S = 0.001

# These packages catch the errors of pickling and of system calls, and would take a handler's TimeoutError for one.
_CATCHING_PACKAGES = (
    "zmesh._system",
    *(f"zmesh._runtime.{name}" for name in ("values", "store", "program", "output", "reactor.spinning")),
)

# The bytecode instruction that looks up `__enter__` just before it is called.
_LOAD_ENTER = bytes((opcode.opmap["LOAD_SPECIAL"], 0))


class _Deferred(NamedTuple):
    """The call of a handler, or the raising of its exception, that `thread` still has to make."""

    thread: int
    call: Callable[[], object]


DEFERRED: dict[int, _Deferred] = {}  # by signal number, or a negative number for other calls
_locks: "set[weakref.ref[GuardedLock]]" = set()
_depths: dict[int, int] = {}  # how many `GuardedRLock` blocks each thread is in, if any
_originals: dict[str, Callable[..., Any]] = {}  # the functions of `_signal` that are wrapped, by name
_set_handler, _get_handler = _signal.signal, _signal.getsignal
_CONDITION_CODE = (threading.Condition.__enter__.__code__, threading.Condition.__exit__.__code__)
os.register_at_fork(after_in_child=DEFERRED.clear)


class GuardedLock:
    """A non-reentrant lock that defers signal handlers while it is held. Use it in a `with` statement.

    Code that runs for every task inlines `__enter__` and `__exit__`, which saves two Python calls.

    Attributes:
        raw: the underlying lock.
        holder: the ident of the thread that holds the lock, or 0.
    """

    __slots__ = ("__weakref__", "holder", "raw")

    def __init__(self) -> None:
        self.raw = threading.Lock()
        self.holder = 0
        _locks.add(weakref.ref(self, _locks.discard))

    def __enter__(self) -> None:
        self.raw.acquire()
        self.holder = threading.get_ident()

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.holder = 0
        self.raw.release()
        if DEFERRED:
            run_deferred()


class GuardedRLock:
    """Like `GuardedLock`, but reentrant."""

    __slots__ = ("_raw",)

    def __init__(self) -> None:
        self._raw = threading.RLock()

    def __enter__(self) -> None:
        me = threading.get_ident()
        _depths[me] = _depths.get(me, 0) + 1
        self._raw.acquire()

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._raw.release()
        me = threading.get_ident()
        if _depths[me] > 1:
            _depths[me] -= 1
            return
        del _depths[me]
        if DEFERRED:
            run_deferred()


def is_guarded() -> bool:
    """Return whether this thread holds or is acquiring a `GuardedLock` or a `GuardedRLock`."""
    me = threading.get_ident()
    if me in _depths:
        return True
    if any((lock := reference()) is not None and lock.holder == me for reference in tuple(_locks)):
        return True
    return any(frame.f_code is GuardedLock.__enter__.__code__ for frame in _stack())


def defer(number: int, call: Callable[[], object]) -> None:
    """Make a call on behalf of a signal as soon as this thread holds no `GuardedLock`."""
    DEFERRED.setdefault(number, _Deferred(threading.get_ident(), call))


def has_deferred() -> bool:
    """Return whether a signal was deferred for this thread."""
    me = threading.get_ident()
    return any(deferred.thread == me for deferred in tuple(DEFERRED.values()))


def run_deferred() -> None:
    """Run the handlers that were deferred for this thread, unless it still holds a `GuardedLock`."""
    if has_deferred() and not is_guarded():
        me = threading.get_ident()
        _run_each([number for number, deferred in tuple(DEFERRED.items()) if deferred.thread == me])


def _run_each(numbers: list[int]) -> None:
    try:
        if numbers and (deferred := DEFERRED.pop(numbers[0], None)):
            _run(numbers[0], deferred.call)
    finally:
        if numbers:
            _run_each(numbers[1:])


def _run(number: int, call: Callable[[], object]) -> None:
    """Call a handler, and postpone its exception if this is no place to raise it."""
    try:
        call()
    except BaseException as error:
        if not (_is_finalizing() or _is_entering() or _is_locking() or (isinstance(error, Exception) and _catches())):
            raise
        deferred = DEFERRED[number] = _Deferred(threading.get_ident(), partial(_raise, error))
        if number > 0:
            _thread.start_new_thread(_send_again, (number, deferred))


def _raise(error: BaseException) -> NoReturn:
    raise error


def _send_again(number: int, deferred: _Deferred | None = None) -> None:
    """Send a real signal, which unlike a simulated one also wakes the main thread if it has gone to sleep."""
    main = threading.main_thread().ident or 0
    sleep(RESEND_DELAY_S)
    if deferred is None or DEFERRED.get(number) is deferred:
        signal.pthread_kill(main, number)


def defer_if_entering(number: int) -> bool:
    """If a signal arrived while zmesh was entering a `with` block, send the signal again and return True."""
    if not _is_entering():
        return False
    _thread.start_new_thread(_send_again, (number,))
    return True


def wraps_handlers() -> bool:
    """Return whether signal handlers are wrapped, without which `is_from_handler` recognizes none."""
    return bool(_originals)


def is_from_handler(error: BaseException) -> bool:
    """Return whether a signal handler raised this exception."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code is not _run.__code__:
        trace = trace.tb_next
    return trace is not None


# Where the main thread was interrupted. Outer frames count too, because a signal can interrupt another one's handler.


def _stack() -> Iterator[FrameType]:
    """Yield the frames, innermost first. The frame that a handler is given is outdated if the handler was deferred."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_finalizing() -> bool:
    """Return whether a finalizer of zmesh is running. Python ignores the exceptions of finalizers."""
    return any(
        _module_of(frame) == "weakref" or (frame.f_code.co_name == "__del__" and _module_of(frame).startswith("zmesh."))
        for frame in _stack()
    )


def _is_entering() -> bool:
    """Return whether zmesh is entering a `with` block.

    A handler can run after `with lock:` has acquired the lock, but before the body of the statement has begun.
    If the handler raises, the lock stays acquired.
    """
    callee = ""
    for frame in _stack():
        is_ours = _module_of(frame).startswith("zmesh.") and callee != "__enter__"
        if is_ours and frame.f_code.co_code[frame.f_lasti - 2 : frame.f_lasti] == _LOAD_ENTER:
            return True
        callee = frame.f_code.co_name
    return False


def _is_locking() -> bool:
    """Return whether zmesh is entering or leaving the lock of a future or an event. An exception would keep it held."""
    frames = dropwhile(lambda frame: frame.f_code not in _CONDITION_CODE, _stack())
    callers = (module for module in map(_module_of, frames) if module.partition(".")[0] not in sys.stdlib_module_names)
    return next(callers, "").startswith("zmesh.")


def _catches() -> bool:
    """Return whether one of _CATCHING_PACKAGES is running, rather than user code that it has called."""
    for frame in _stack():
        module = _module_of(frame)
        package = module.partition(".")[0]
        if module.startswith(_CATCHING_PACKAGES):
            return True
        is_generated = frame.f_code.co_filename == "<string>"  # such as the constructor of a named tuple
        if not (is_generated or is_python_or_zmesh(package) or package in ("cloudpickle", "msgpack")):
            break
    return False


# Wrapping the program's handlers.


class _Wrapper:
    """A signal handler that defers another one.

    Attributes:
        reported: what `signal.getsignal` returns while this handler is installed.
    """

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = self.reported = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        call = partial(self.handler, number, frame)
        if is_guarded():
            defer(number, call)
        else:
            deferred = DEFERRED.pop(number, None)
            _run(number, deferred.call if deferred else call)


def _reported(handler: Any) -> Any:
    return handler.reported if isinstance(handler, _Wrapper) else handler


def _signal_wrapping(number: int, handler: Any) -> Any:
    run_deferred()  # a signal that is sent again must not reach the new handler
    is_plain = callable(handler) and not isinstance(handler, _Wrapper)
    return _reported(_set_handler(number, _Wrapper(handler) if is_plain else handler))


def _getsignal_unwrapping(number: int) -> Any:
    return _reported(_get_handler(number))


_REPLACEMENTS = {"signal": _signal_wrapping, "getsignal": _getsignal_unwrapping}


def wrap_future_handlers() -> None:
    """Wrap each handler that is installed from now on, until `restore_handlers` is called.

    The functions of `signal` call those of `_signal`, so replacing the latter also covers `from signal import signal`.
    """
    for name, replacement in _REPLACEMENTS.items():
        _originals.setdefault(name, getattr(_signal, name))
        setattr(_signal, name, replacement)


def wrap_handlers() -> None:
    """Like `wrap_future_handlers`. In the main thread, also wrap the handlers that are installed already."""
    wrap_future_handlers()
    for number, handler in _installed():
        if not isinstance(handler, _Wrapper):
            wrapper = _Wrapper(handler)
            if handler is signal.default_int_handler:
                # `asyncio.run` replaces the default handler by one that cannot interrupt a blocking `get`.
                wrapper.reported = wrapper
            _set_handler(number, wrapper)


def restore_handlers() -> None:
    """Undo `wrap_handlers`. Only the main thread can unwrap the installed handlers, but they keep working anyway."""
    while _originals:
        name, original = _originals.popitem()
        if getattr(_signal, name) is _REPLACEMENTS[name]:
            setattr(_signal, name, original)
    for number, handler in _installed():
        if isinstance(handler, _Wrapper):
            _set_handler(number, handler.handler)
    run_deferred()


def _installed() -> list[tuple[int, Any]]:
    """Return the Python handlers, with their signal numbers, if this thread may replace them."""
    numbers = range(1, signal.NSIG) if threading.current_thread() is threading.main_thread() else ()
    return [(number, handler) for number in numbers if callable(handler := _get_handler(number))]
