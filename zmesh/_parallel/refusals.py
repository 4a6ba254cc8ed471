"""Keeps a pool from ending in silence if the mesh could not run its calls, and the program never fetched a result."""

import contextlib
from collections.abc import Callable
from concurrent import futures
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
            return super().result(timeout)
        finally:
            del self  # the traceback of the error has this frame

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the call's error, which then counts as seen."""
        self.refusals.mark_seen(error := super().exception(timeout))
        return error
