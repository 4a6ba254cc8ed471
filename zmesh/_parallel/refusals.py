"""Keeps a pool from ending in silence if the mesh could not run its calls, and the program never fetched a result."""

from types import TracebackType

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


class Refusals:
    """The errors of one pool's calls that the standard library's pools would not have had. Thread-safe."""

    def __init__(self) -> None:
        self._errors: list[tuple[BaseException, TracebackType | None]] = []

    def add(self, error: BaseException) -> None:
        """Record an error, before its future gets it."""
        if len(self._errors) < ERRORS_MAX:
            self._errors.append((error, error.__traceback__))

    def add_if_of_mesh(self, error: BaseException) -> None:
        """Like `add`, unless the call or its arguments are at fault."""
        is_of_call = isinstance(error, SerializationError | TaskError | TaskCancelledError | ObjectLostError)
        if isinstance(error, MeshError) and not is_of_call:
            self.add(error)

    def add_if_refused(self, error: BaseException) -> None:
        """Like `add`, for an error that a call has raised: it counts if zmesh has refused it a file or module."""
        if is_refusal(error) or isinstance(error, RuntimeEnvError):
            self.add(error)

    def check(self) -> None:
        """Raise the first error, unless the program has seen one: raising an exception extends its traceback."""
        errors, self._errors = self._errors, []
        if errors and all(error.__traceback__ is traceback for error, traceback in errors):
            raise errors[0][0]
