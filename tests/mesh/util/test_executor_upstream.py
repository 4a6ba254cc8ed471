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
sys.path.append(FOLDER)  # workers inherit it
upstream: Any = pytest.importorskip("test_concurrent_futures", reason="Debian has it in libpython3.11-testsuite")

EXCLUDED = {  # {excluded test: reason}
    "test_killed_child": "another worker takes the place of a dead one",
    "test_max_tasks_per_child_defaults_to_spawn_context": "there is no such context",
    # The call raises the error, and the worker survives.
    "test_error_at_task_unpickle": "an argument that cannot be unpickled breaks no pool",
    "test_error_during_result_unpickle_in_result_handler": "nor does a result",
    "test_exit_during_result_unpickle_in_result_handler": "nor does a result",
    "test_exit_during_result_pickle_on_worker": "to end the process while a result is pickled breaks the call",
    # These inspect the queues and threads of ProcessPoolExecutor. test_executor.py covers the same behaviour.
    **dict.fromkeys(("test_del_shutdown", "test_shutdown_no_wait", "test_shutdown_deadlock_pickle"), "internals"),
    **dict.fromkeys(("test_processes_terminate", "test_context_manager_shutdown"), "internals"),
}


class Context:
    """Replaces a multiprocessing context with the locks and queues of a manager."""

    Manager = staticmethod(multiprocessing.Manager)

    def __init__(self, manager: SyncManager) -> None:
        self.Semaphore, self.Queue = manager.Semaphore, manager.Queue

    def get_start_method(self, allow_none: bool) -> str:
        return "spawn"


class Executor(zmesh.Executor):
    @property
    def _processes(self) -> list[Any]:
        until(lambda: len(self._active) == self._busy and all(line.started for line in self._active))
        return self._active + self._idle

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if cancel_futures:  # CPython's pool has always started some calls by now; our thread may not have run yet
            until(lambda: self._active or not self._busy)
        super().shutdown(wait, cancel_futures=cancel_futures)


class Mesh:
    # Attributes that CPython's ExecutorMixin reads.
    executor_type = Executor
    ctx = ""
    manager: SyncManager

    def get_context(self) -> Context:
        return Context(self.manager)

    def _assert_logged(self, _: str) -> Any:
        return contextlib.nullcontext()  # an initializer's error is raised by the calls, not logged


def run_program(_: str, text: str) -> tuple[int, bytes, bytes]:
    """Run one of CPython's test programs with our executor, and strip the prefix of worker output."""
    text = text.replace("from concurrent.futures import", "from zmesh import").replace("test.test_", "test_")
    text = f"import sys; sys.path.append('{FOLDER}')\n{text}"
    code, out, err = assert_python_ok("-c", text, __isolated=False)
    return code, re.sub(rb"^\(.*?\) ", b"", out), err


assert_python_ok, upstream.assert_python_ok = upstream.assert_python_ok, run_program


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2), SyncManager() as Mesh.manager:
        yield


for mixin in (
    upstream.InitializerMixin,
    upstream.FailingInitializerMixin,
    upstream.ProcessPoolShutdownTest,
    upstream.WaitTests,
    upstream.AsCompletedTests,
    upstream.ProcessPoolExecutorTest,
    upstream.ExecutorDeadlockTest,
):
    name = f"Test{mixin.__name__.removeprefix('Test')}"
    globals()[name] = type(name, (Mesh, mixin, upstream.ExecutorMixin, unittest.TestCase), dict.fromkeys(EXCLUDED))
