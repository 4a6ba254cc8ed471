"""Builds one message for a worker: tasks or calls, and the functions that the worker does not have yet."""

from typing import Any
from weakref import ref

from zmesh._core.objects.references import References
from zmesh._core.records import Spec, Task
from zmesh._wire.messages.tasks import TaskRecord

BATCH_TASKS_MAX = 256
BATCH_BYTES_MAX = 256 * 1024
SEARCHED_PER_SPEC, SMALL_BYTES_MAX = 8, 16 * 1024

# The function specs (functions with their options) sent to a worker, by index. The references are weak, so that unused
# functions can be dropped.
Known = dict[int, ref[Spec]]


class Batch:
    """A Work or Call message that is being built.

    `specs` and `tasks` become the fields of the message. `size` is their estimated size in bytes.

    Args:
        fetches_functions: Whether the worker prefers the location of a large function to its bytes.
    """

    __slots__ = ("_fetches_functions", "size", "specs", "tasks")

    def __init__(self, *, fetches_functions: bool = False) -> None:
        self._fetches_functions = fetches_functions
        self.specs: list[Any] = []
        self.tasks: list[TaskRecord] = []
        self.size = 0

    def add(self, task: Task, known: Known, references: References) -> None:
        """Add a task to the message.

        Also add the task's function, unless that function is already listed in `known`.
        """
        spec, args = task.spec, task.args
        if spec.index not in known:
            self._add_spec(spec, known)
        if task.inputs is None and type(args) is bytes:
            self.tasks.append((task.seq, task.attempt, spec.index, task.depth, args))
            self.size += len(args) + 16
        else:
            args, deps = references.arguments(task)
            self.tasks.append((task.seq, task.attempt, spec.index, task.depth, args, deps))
            self.size += len(args) + 64
            for _, value, _ in deps:
                if type(value) is bytes:
                    self.size += len(value)

    def _add_spec(self, spec: Spec, known: Known) -> None:
        """Add a function to the message, and tell the worker to drop the functions that are no longer referenced."""
        base = spec.base
        if base is not None and base.index not in known:
            self._add_spec(base, known)
        size = len(spec.blob if base is None else spec.name)
        # Search for unused function specs only occasionally. A search for each of thousands of small functions would
        # take quadratic time.
        is_due = size > SMALL_BYTES_MAX or not spec.index % (len(known) // SEARCHED_PER_SPEC + 1)
        unused = [index for index, spec_ref in known.items() if spec_ref() is None] if is_due else []
        for index in unused:
            del known[index]
            self.specs.append((index,))
        known[spec.index] = ref(spec)
        if base is None:
            stored = spec.stored_blob if self._fetches_functions else None
            blob = spec.blob if stored is None else (stored.oid, *stored.location)
            self.specs.append((spec.index, spec.job, spec.name, spec.num_returns, spec.options, spec.digest, blob))
            size = size if stored is None else 0
        else:
            self.specs.append((spec.index, base.index, spec.name))
        self.size += size
