"""What a call of a user function has produced, if it was made in another worker or ahead of its turn."""

import os
import pickle
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh.data._engine.task_context import TaskContext


class Outcome(NamedTuple):
    """What one call has produced, up to its error if it raised one. `details` depend on the step."""

    values: list[Any]
    details: Any = None
    error: Any = None
    remainder: Iterator[Any] | None = None  # of a generator whose values would not fit into memory
    is_abandoned: bool = False  # the task must make the call again, for example because no remainder can be sent

    @property
    def nbytes(self) -> int:
        """The approximate size of the values."""
        return sum(map(_size_of_value, self.values))

    def replay(self) -> Iterator[Any]:
        """Yield the values, and then raise the error."""
        yield from self.values
        yield from self.remainder or ()
        if self.error is not None:
            raise internal.unpack_error(self.error) if type(self.error) is bytes else self.error

    def portable(self, step_name: str) -> "Outcome":
        """Return this outcome for another process."""
        if self.remainder:
            return ABANDONED
        if isinstance(self.error, BaseException):
            return self._replace(error=internal.pack_error(self.error, step_name, os.getpid()))
        return self


ABANDONED = Outcome([], is_abandoned=True)


def collect(values: list[Any], outputs: Iterator[Any], result: Any, task: TaskContext) -> Iterator[Any] | None:
    """Add a call's outputs to `values`. If its result is a generator of more than a block, return the remainder."""
    nbytes = 0
    for value in outputs:
        values.append(value)
        if isinstance(result, Iterator) and (nbytes := nbytes + _size_of_value(value)) > task.max_bytes:
            return outputs
    return None


def _size_of_value(value: Any) -> int:
    if isinstance(value, dict | list | tuple):
        return 8 + sum(map(_size_of_value, value.values() if isinstance(value, dict) else value[:1000]))
    nbytes = getattr(value, "nbytes", None)
    if type(nbytes) is int:
        return nbytes
    if type(value).__module__ != "builtins":  # such as an image
        with suppress(Exception):
            return len(pickle.dumps(value))
    return sys.getsizeof(value)
