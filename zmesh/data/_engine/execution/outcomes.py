"""What a call of a user function has produced, if it was made in another worker or ahead of its turn."""

import os
import pickle
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.tables import blocks

SAMPLE_ITEMS = 1000  # a longer list's size is estimated from this many items
PICKLED_NUMBER_BYTES, NUMBER_BYTES, OUTCOME_BYTES = 9, 40, 500  # the last two in memory


class OutOfTurnError(Exception):
    """Calls out of turn have changed variables for good. The task must run again in another worker, without help."""


class Outcome(NamedTuple):
    """What one call has produced, up to its error if it raised one. `details` depend on the step."""

    values: list[Any]
    details: Any = None
    error: Any = None
    remainder: Iterator[Any] | None = None  # of a generator whose values would not fit into memory
    is_abandoned: bool = False  # the task must make the call again, for example because no remainder can be sent

    @property
    def nbytes(self) -> int:
        """The approximate size of the values in a message."""
        return sum(map(_size_of_value, self.values))

    @property
    def memory_bytes(self) -> int:
        """The approximate memory that it holds."""
        return OUTCOME_BYTES + _size_of_value(self.values, NUMBER_BYTES)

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


def compacted(run: GroupRun) -> GroupRun:
    """Return the inputs of calls for another process, without the table that they are a slice of."""
    return GroupRun(blocks.compact(run.table), run.places)


def make_calls(step: Any, runs: Iterable[GroupRun], task: TaskContext) -> Iterator[Outcome]:
    """Yield the outcome of each call. If an input cannot be converted, the task gets that error in its turn."""
    for run in runs:
        remaining = run.count
        with suppress(Exception):
            for outcome in step.outcomes(run, task):
                remaining -= 1
                yield outcome
        yield from [ABANDONED] * remaining


def collect(values: list[Any], outputs: Iterator[Any], result: Any, task: TaskContext) -> Iterator[Any] | None:
    """Add a call's outputs to `values`. If its result is a generator of more than a block, return the remainder."""
    nbytes = 0
    for value in outputs:
        values.append(value)
        if isinstance(result, Iterator) and (nbytes := nbytes + _size_of_value(value)) > task.max_bytes:
            return outputs
    return None


def _size_of_value(value: Any, number_bytes: int = PICKLED_NUMBER_BYTES) -> int:
    if type(value) in (int, float):
        return number_bytes
    if isinstance(value, dict):
        return 8 + sum(_size_of_value(cell, number_bytes) for cell in value.values())
    if isinstance(value, list | tuple):
        sample = value[:SAMPLE_ITEMS]
        return 8 + sum(_size_of_value(item, number_bytes) for item in sample) * len(value) // max(1, len(sample))
    nbytes = getattr(value, "nbytes", None)
    if type(nbytes) is int:
        return nbytes
    if type(value).__module__ != "builtins":  # such as an image
        with suppress(Exception):
            return len(pickle.dumps(value))
    return sys.getsizeof(value)
