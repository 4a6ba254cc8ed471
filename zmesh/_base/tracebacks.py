"""Shortens the tracebacks of zmesh's errors so that they end at the line of user code that called zmesh.

The frames below that line would only obscure it. A task's own traceback is the `__cause__` of its error. An
InternalError keeps all its frames, because it indicates a bug in zmesh.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable
from types import FrameType, TracebackType

from zmesh.exceptions import InternalError, MeshError

USER_FACING_ERRORS = (MeshError, KeyboardInterrupt)  # public functions pass these to `shorten`
_exiting = threading.Event()


class AwaitedThread(threading.Thread):
    """A thread of zmesh's whose work the exit waits for, so it must get its errors even then."""


def without_notes(text: str, error: BaseException) -> str:
    """Remove the notes of an error from the end of its remote traceback, since Python prints them below the error."""
    notes = vars(error).get("__notes__")
    return (
        text.removesuffix("".join(f"{note}\n" for note in notes if type(note) is str)) if type(notes) is list else text
    )


def shorten(error: BaseException) -> None:
    """Remove zmesh's frames from an error. The caller re-raises it with a bare `raise`, which adds no frame.

    In a background thread of an exiting program this never returns, because the thread would print a useless error.
    """
    thread = threading.current_thread()
    if _exiting.is_set() and thread is not threading.main_thread() and not isinstance(thread, AwaitedThread):
        threading.Event().wait()
    if isinstance(error, InternalError):
        return
    trace = error.__traceback__
    while trace is not None and _is_ours(trace.tb_frame):  # keep the frames of user code that zmesh called
        trace = trace.tb_next
    BaseException.with_traceback(error, trace)  # a frozen dataclass refuses assignment


def shortened[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a public function so that the tracebacks of its errors end at the calling line."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except USER_FACING_ERRORS as error:
            shorten(error)
            raise

    return call


def mark_exiting() -> None:
    """Record that the program is exiting. From now on, zmesh raises errors only in the main thread."""
    _exiting.set()


def preserve_sigint_exit(interrupted: bool) -> None:
    """Make a program that was ended by Ctrl-C exit with SIGINT, so that an enclosing shell loop stops too.

    CPython remembers an uncaught KeyboardInterrupt in the main module for this purpose, but forgets it whenever a
    string is executed, as dataclasses and named tuples do (run_eval_code_obj in pythonrun.c). So it is raised again
    here.

    Args:
        interrupted: Ctrl-C was pressed while the program was exiting, which CPython does not remember.
    """
    if interrupted or (getattr(sys, "last_type", None) is KeyboardInterrupt and not hasattr(sys, "ps1")):
        with contextlib.suppress(KeyboardInterrupt):
            exec("raise KeyboardInterrupt")


def fail_at_exit() -> None:
    """Make a program that is already exiting end with status 1, once Python has finished and flushed its files."""
    import ctypes

    libc = ctypes.CDLL(None)
    for function, argument in (libc._exit, 1), (libc.fflush, 0):  # the last one runs first
        libc["__cxa_atexit"](function, ctypes.c_void_p(argument), None)


def ended_by_error() -> bool:
    """Return whether an exception or Ctrl-C is ending the program, or the block that is calling zmesh."""
    return sys.exc_info()[0] is not None or (hasattr(sys, "last_type") and not hasattr(sys, "ps1"))


def ended_by_ctrl_c() -> bool:
    """Return whether Ctrl-C is ending the program, or the block that is calling zmesh."""
    kind = sys.exc_info()[0] or (None if hasattr(sys, "ps1") else getattr(sys, "last_type", None))
    return kind is not None and issubclass(kind, KeyboardInterrupt)


def hide_frames_at_prompt() -> None:
    """Hide the frames of zmesh's signal handler when Ctrl-C is pressed at a Python prompt."""
    if hasattr(sys, "ps1") and sys.excepthook is sys.__excepthook__:
        sys.excepthook = _show_at_prompt


def restore_exception_hook() -> None:
    """Undo `hide_frames_at_prompt`, unless other code has replaced the hook since."""
    if sys.excepthook is _show_at_prompt:
        sys.excepthook = sys.__excepthook__


def _show_at_prompt(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if kind is KeyboardInterrupt:
        shorten(error)
        trace = last = error.__traceback__  # the first frame of the user's code
        while last is not None and last.tb_next is not None and not _is_ours(last.tb_next.tb_frame):
            last = last.tb_next
        if last is not None:
            last.tb_next = None
    sys.__excepthook__(kind, error, trace)


def call_site(skipped: int = 0) -> str:
    """Return the file:line of the user code that called zmesh, or "" if there is none.

    Args:
        skipped: How many of the innermost frames are known to be zmesh's own, and need not be inspected.
    """
    frame = _caller(skipped)
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def is_called_at_module_level() -> bool:
    """Return whether zmesh was called outside any function, as it is while a module is imported."""
    frame = _caller()
    return frame is not None and frame.f_code.co_name == "<module>"


def _caller(skipped: int = 0) -> FrameType | None:
    frame: FrameType | None = sys._getframe(1 + skipped).f_back
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module[:6] != "zmesh." and module != "contextlib":
            break
        frame = frame.f_back
    return frame


def _is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__", "")).startswith("zmesh.")


def as_refusal[Error: BaseException](error: Error) -> Error:
    """Mark the error of a task to which zmesh has refused a file, and return it. The mark survives pickling."""
    vars(error)["_zmesh_refusal"] = True
    return error


def is_refusal(error: BaseException) -> bool:
    """Return whether `as_refusal` has marked an error."""
    return "_zmesh_refusal" in vars(error)


def has_refusal(packed_error: bytes) -> bool:
    """Like `is_refusal`, without unpickling the error, which runs user code."""
    return b"_zmesh_refusal" in packed_error
