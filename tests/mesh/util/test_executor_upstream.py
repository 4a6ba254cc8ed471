"""CPython's own tests of executors, run on `zmesh.Executor`. Debian has them in libpython3.11-testsuite."""

import contextlib
import multiprocessing
import re
import sys
import unittest
from collections.abc import Iterator
from multiprocessing.managers import SyncManager
from typing import Any

import pytest

import zmesh
from tests.until import until

pytestmark = pytest.mark.slow  # they sleep for seconds

FOLDER = f"/usr/lib/python3.{sys.version_info[1]}/test"
sys.path.append(FOLDER)  # workers have it, too
theirs: Any = pytest.importorskip("test_concurrent_futures", reason="Debian has it in libpython3.11-testsuite")

DIFFERS = {  # {a test that does not hold: why}
    "test_killed_child": "another worker takes the place of a dead one",
    "test_max_tasks_per_child_defaults_to_spawn_context": "there is no such context",
    # The call raises the error, and the worker goes on.
    "test_error_at_task_unpickle": "an argument that cannot be unpickled breaks no pool",
    "test_error_during_result_unpickle_in_result_handler": "nor does a result",
    "test_exit_during_result_unpickle_in_result_handler": "nor does a result",
    "test_exit_during_result_pickle_on_worker": "to end the process while a result is pickled breaks the call",
    # They look at queues and threads inside ProcessPoolExecutor. test_executor.py has what they are about.
    **dict.fromkeys(("test_del_shutdown", "test_shutdown_no_wait", "test_shutdown_deadlock_pickle"), "internals"),
    **dict.fromkeys(("test_processes_terminate", "test_context_manager_shutdown"), "internals"),
}


class Context:
    """What a program has in place of a context of multiprocessing: locks and queues of a manager."""

    Manager = staticmethod(multiprocessing.Manager)

    def __init__(self, manager: SyncManager) -> None:
        self.Semaphore, self.Queue = manager.Semaphore, manager.Queue

    def get_start_method(self, allow_none: bool) -> str:
        return "spawn"


class Executor(zmesh.Executor):
    def __init__(self, max_workers: int | None = None, mp_context: object = None, **options: Any) -> None:
        super().__init__(max_workers, **options)

    @property
    def _processes(self) -> list[Any]:
        until(lambda: len(self._active) == self._busy and all(line.started for line in self._active))
        return self._active + self._idle

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if cancel_futures:  # their pool has always begun with some calls; here a thread may not have run yet
            until(lambda: self._active or not self._busy)
        super().shutdown(wait, cancel_futures=cancel_futures)


class Mesh:
    # What their ExecutorMixin reads.
    executor_type = Executor
    ctx = ""
    manager: SyncManager

    def get_context(self) -> Context:
        return Context(self.manager)

    def _assert_logged(self, _: str) -> Any:
        return contextlib.nullcontext()  # the error of an initializer is in that of the calls, not in a log


def run_program(_: str, text: str) -> tuple[int, bytes, bytes]:
    """Run a program of theirs with our executor. What workers print has the ID of the process in front."""
    text = text.replace("from concurrent.futures import", "from zmesh import").replace("test.test_", "test_")
    text = f"import sys; sys.path.append('{FOLDER}')\n{text}"
    code, out, err = assert_python_ok("-c", text, __isolated=False)
    return code, re.sub(rb"^\(.*?\) ", b"", out), err


assert_python_ok, theirs.assert_python_ok = theirs.assert_python_ok, run_program


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2), SyncManager() as Mesh.manager:
        yield


for mixin in (
    theirs.InitializerMixin,
    theirs.FailingInitializerMixin,
    theirs.ProcessPoolShutdownTest,
    theirs.WaitTests,
    theirs.AsCompletedTests,
    theirs.ProcessPoolExecutorTest,
    theirs.ExecutorDeadlockTest,
):
    name = f"Test{mixin.__name__.removeprefix('Test')}"
    globals()[name] = type(name, (Mesh, mixin, theirs.ExecutorMixin, unittest.TestCase), dict.fromkeys(DIFFERS))
