"""Lets monitoring show the user's code that a library's actor runs in a thread, such as a trial, as a task."""

from collections.abc import Callable
from time import monotonic
from types import TracebackType

from zmesh._core.tasks.execution import Running, WorkSpec
from zmesh._runtime.values import task_errors
from zmesh._runtime.worker.interface import WorkerInterface
from zmesh._wire.messages import CANCELLED, FAILED, INLINE


class ThreadTasks:
    """A context manager, each of whose blocks is one task with the actor's name. The worker is the task's owner.

    Only one block may run at a time, and all methods of the actor must be `own_work`. The block's thread is then the
    recorder's only writer. It takes no lock of the reactor, because libraries stop it with an asynchronous exception.

    Attributes:
        running: The current block.
        is_success: Returns whether an exception is a normal end of the block.
    """

    def __init__(self, worker: WorkerInterface, creation: Running) -> None:
        self._worker = worker
        self._creation = creation
        self._spec = WorkSpec((0, creation.spec.job, creation.spec.name, 1, {"method": ""}, b"", b""))
        self.running: Running | None = None
        self.is_success: Callable[[BaseException], bool] = lambda error: False
        worker.output.current_call = lambda: self.running or creation

    def __enter__(self) -> None:
        core = self._worker.core
        record = next(core.references.seqs), self._creation.attempt, 0, self._creation.depth, b""
        self.running = Running(core.me, {0: self._spec}, record, monotonic())
        self._worker.output.mark_current_call()

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        worker, running = self._worker, self.running
        assert running is not None
        try:
            if error is None or self.is_success(error):
                status, value = INLINE, None
            elif isinstance(error, KeyboardInterrupt):
                status, value = CANCELLED, None
            else:
                worker.pause_after(error, self._spec)
                status, value = FAILED, task_errors.pack_error(error, self._spec.name, worker.pid)
            worker.output.finish_lines()
            worker.recorder.record(running, status, value, monotonic())
        finally:
            self.running = None
