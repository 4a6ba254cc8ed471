"""Shortens the tracebacks of errors that leave zmesh: they end at the line of the user's code that called zmesh.

The frames below that line would tell a user nothing and hide the line. The traceback of a task's error is its
`__cause__`. An InternalError keeps all frames, as it is a bug of zmesh.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import ParamSpec, TypeVar

from zmesh.exceptions import InternalError, MeshError

P = ParamSpec("P")
R = TypeVar("R")

SHOWN = (MeshError, KeyboardInterrupt)  # the errors that public functions give to `shorten`
_ending = threading.Event()


def shorten(error: BaseException) -> None:
    """Remove the frames inside zmesh from an error. The caller raises it again with a bare `raise`, which adds none.

    Never returns in a background thread of a program that ends: such a thread would print an error that is of no use.
    """
    if _ending.is_set() and threading.current_thread() is not threading.main_thread():
        threading.Event().wait()
    if isinstance(error, InternalError):
        return
    trace = error.__traceback__
    while trace is not None and _is_ours(trace.tb_frame):  # what is left are frames of the user's code that we called
        trace = trace.tb_next
    BaseException.with_traceback(error, trace)  # a frozen dataclass refuses assignment


def shortened(function: Callable[P, R]) -> Callable[P, R]:
    """Make the tracebacks of a public function end at the line that calls it."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except SHOWN as error:
            shorten(error)
            raise

    return call


def program_ends() -> None:
    """Note that the program ends: from now on errors of zmesh are raised in the main thread only."""
    _ending.set()


def still_interrupted(hurried: bool) -> None:
    """Make a program that Ctrl-C ended exit by SIGINT, so that a loop of the shell ends too.

    CPython remembers an uncaught KeyboardInterrupt of the main module for this, but forgets it when a string is
    executed, as dataclasses and named tuples do (run_eval_code_obj in pythonrun.c). So it is raised here again.

    Args:
        hurried: Ctrl-C came while the program ended, which CPython does not remember.
    """
    if hurried or (getattr(sys, "last_type", None) is KeyboardInterrupt and not hasattr(sys, "ps1")):
        with contextlib.suppress(KeyboardInterrupt):
            exec("raise KeyboardInterrupt")


def ended_by_error() -> bool:
    """Return whether an exception or Ctrl-C ends the program, or the block that calls zmesh now."""
    return sys.exc_info()[0] is not None or (hasattr(sys, "last_type") and not hasattr(sys, "ps1"))


def ended_by_ctrl_c() -> bool:
    """Return whether Ctrl-C ends the program, or the block that calls zmesh now."""
    kind = sys.exc_info()[0] or (None if hasattr(sys, "ps1") else getattr(sys, "last_type", None))
    return kind is not None and issubclass(kind, KeyboardInterrupt)


def keep_prompt_quiet() -> None:
    """Hide the frames of zmesh's signal handler when Ctrl-C is pressed at a Python prompt."""
    if hasattr(sys, "ps1") and sys.excepthook is sys.__excepthook__:
        sys.excepthook = _show_at_prompt


def _show_at_prompt(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if kind is KeyboardInterrupt:
        shorten(error)
        trace = last = error.__traceback__  # the first frame of the user's code
        while last is not None and last.tb_next is not None and not _is_ours(last.tb_next.tb_frame):
            last = last.tb_next
        if last is not None:
            last.tb_next = None
    sys.__excepthook__(kind, error, trace)


def call_site() -> str:
    """Return file:line of the user's code that called zmesh; "" if there is none."""
    frame = _caller()
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def is_called_by_a_module() -> bool:
    """Whether zmesh was called outside of all functions, as by a module that is imported."""
    frame = _caller()
    return frame is not None and frame.f_code.co_name == "<module>"


def _caller() -> FrameType | None:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (_is_ours(frame) or frame.f_globals.get("__name__") == "contextlib"):
        frame = frame.f_back
    return frame


def _is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__", "")).startswith("zmesh.")
