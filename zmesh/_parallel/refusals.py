"""The errors that only zmesh's pools have, and the checks that raise them when a program reads a result or ends."""

import atexit
import contextlib
import errno
import os
import sys
import threading
from collections.abc import Callable
from concurrent import futures
from threading import get_ident
from types import TracebackType
from typing import Any

from zmesh._base.tracebacks import ended_by_error, fail_at_exit, is_refusal
from zmesh.exceptions import (
    MeshError,
    ObjectLostError,
    RuntimeEnvError,
    SerializationError,
    TaskCancelledError,
    TaskError,
)

ERRORS_MAX = 10_000
UNREAD_S = 5.0  # after this time, the first refusal of a file is printed unless the program has seen it
NO_MEMORY = "hosts share no memory. Pass large arrays with zmesh.put, and return results or write them to a file"

_first_refusal: list[str] = []  # the text of the first error with which zmesh has refused a file to a pool's call


class Refusals:
    """The errors of one pool's calls that the standard library's pools would not have had. Thread-safe."""

    def __init__(self) -> None:
        self._errors: dict[int, tuple[BaseException, TracebackType | None]] = {}  # by `id`
        self.compare_postponed: Callable[[bool], None] | None = None  # of forked workers; True for the last time
        self.fails_program = True  # False if the calls are zmesh's own
        self.threads: set[int] = set()  # those that are sending the pool's calls and running its callbacks

    def check_wait(self, timeout: float | None) -> None:
        """Before waiting for a call that has not finished, raise RuntimeError if that would never end."""
        if timeout is None and get_ident() in self.threads:
            raise RuntimeError(
                "a callback cannot wait for a call of its own pool, because the same thread sends the calls: give "
                "that call a callback too, or wait in another thread"
            )

    def verify(self, *, is_last: bool = False) -> None:
        """Before a result is read, raise SerializationError if it may come from an old value of a large variable."""
        if self.compare_postponed is not None:
            self.compare_postponed(is_last)

    def add(self, error: BaseException) -> None:
        """Record an error, before its future gets it."""
        if len(self._errors) < ERRORS_MAX:
            self._errors[id(error)] = error, error.__traceback__

    def add_if_of_mesh(self, error: BaseException) -> None:
        """Like `add`, unless the call or its arguments are at fault."""
        is_of_call = isinstance(error, SerializationError | TaskError | TaskCancelledError | ObjectLostError)
        if isinstance(error, MeshError) and not is_of_call:
            self.add(error)

    def add_if_refused(self, error: BaseException) -> None:
        """Like `add`, for an error that a call has raised: it counts if zmesh has refused it a file or module."""
        if is_refusal(error) or isinstance(error, RuntimeEnvError):
            self.add(error)
        is_disk_full = getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)  # as it would be without zmesh
        if is_refusal(error) and not is_disk_full and self.fails_program:
            _fail_program(error)

    def mark_seen(self, error: BaseException | None) -> None:
        """Raise and catch an error that the program has fetched, so that it counts as seen."""
        if error is not None and id(error) in self._errors:
            with contextlib.suppress(type(error)):
                raise error

    def check(self) -> None:
        """Raise the first error, unless the program has seen one: raising an exception extends its traceback."""
        errors, self._errors = list(self._errors.values()), {}
        if errors and all(error.__traceback__ is traceback for error, traceback in errors):
            raise errors[0][0]
        self.verify(is_last=True)


def _fail_program(error: BaseException) -> None:
    """Make the program exit with status 1. One that was written for the standard library may skip or log the error."""
    if _first_refusal:
        return
    _first_refusal.append(text := "\n".join([str(error), *map(str, getattr(error, "__notes__", ()))]))
    traceback = error.__traceback__

    def print_if_unread() -> None:  # the program may be waiting for what the call would have done
        if error.__traceback__ is traceback:
            print(f"zmesh: a call of a pool has failed, and its result has not been read: {text}", file=sys.stderr)

    timer = threading.Timer(UNREAD_S, print_if_unread)
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # the program is exiting
        timer.start()


@atexit.register
def _fail_if_refused() -> None:
    if _first_refusal and not (ended_by_error() or hasattr(sys, "ps1")):
        print(f"zmesh: a call of a pool could not use a file: {_first_refusal[0]}", file=sys.stderr)
        fail_at_exit()


os.register_at_fork(after_in_child=_first_refusal.clear)


class Future(futures.Future[Any]):
    """The future of a pool's call. zmesh's own code uses the base class's methods."""

    refusals: Refusals

    def result(self, timeout: float | None = None) -> Any:
        """Return the call's result, or raise its error."""
        try:
            self.refusals.verify()
            if not self.done():
                self.refusals.check_wait(timeout)
            return super().result(timeout)
        finally:
            del self  # the traceback of the error has this frame

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the call's error, which then counts as seen."""
        if not self.done():
            self.refusals.check_wait(timeout)
        self.refusals.mark_seen(error := super().exception(timeout))
        return error
