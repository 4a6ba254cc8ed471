"""The errors that only zmesh's pools have, and the checks that raise them when a program reads a result or ends."""

import contextlib
from collections.abc import Callable
from concurrent import futures
from threading import get_ident
from types import TracebackType
from typing import Any

from zmesh._base.tracebacks import is_refusal
from zmesh.exceptions import (
    MeshError,
    ObjectLostError,
    RuntimeEnvError,
    SerializationError,
    TaskCancelledError,
    TaskError,
)

ERRORS_MAX = 10_000
NO_MEMORY = "hosts share no memory. Pass large arrays with zmesh.put, and return results or write them to a file"


class Refusals:
    """The errors of one pool's calls that the standard library's pools would not have had. Thread-safe."""

    def __init__(self) -> None:
        self._errors: dict[int, tuple[BaseException, TracebackType | None]] = {}  # by `id`
        self.compare_postponed: Callable[[bool], None] | None = None  # of forked workers; True for the last time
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
