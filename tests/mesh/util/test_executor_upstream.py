"""CPython's own tests of executors, run on `zmesh.Executor`."""

import contextlib
import multiprocessing
import unittest
from collections.abc import Iterator
from multiprocessing.managers import SyncManager
from typing import Any

import pytest

import zmesh
from tests.mesh.util import cpython
from tests.until import until
from zmesh.util import multiprocessing as substitute

pytestmark = pytest.mark.slow  # they sleep for seconds

util, init, shutdown, wait, as_completed, process_pool, deadlock = (
    cpython.load(f"test_concurrent_futures.{name}")
    for name in (
        "util",
        "test_init",
        "test_shutdown",
        "test_wait",
        "test_as_completed",
        "test_process_pool",
        "test_deadlock",
    )
)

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
    **dict.fromkeys(("test_terminate_workers", "test_kill_workers", "test_python_finalization_error"), "internals"),
    **dict.fromkeys(("test_force_shutdown_workers", "test_force_shutdown_workers_stops_pool"), "internals"),
    **dict.fromkeys(("test_force_shutdown_workers_invalid_op", "test_broken_process_pool_traceback"), "internals"),
    **dict.fromkeys(
        (
            "test_shutdown_no_wait_max_tasks_gh119592",
            "test_gc_during_max_tasks_worker_exit_gh152967",
            "test_force_shutdown_during_max_tasks_worker_exit",
            "test_failed_worker_replacement_breaks_pool",
        ),
        "they need the thread with which ProcessPoolExecutor replaces workers",
    ),
    **{f"test_shutdown_gh_132969_case_{case}": "they create a ProcessPoolExecutor themselves" for case in (1, 2)},
    "test_gh105829_should_not_deadlock_if_wakeup_pipe_full": "there is no such pipe",
    **{f"test_map_buffersize_{kind}_validation": "the error has another text" for kind in ("type", "value")},
}


class Context:
    """Replaces a multiprocessing context with the locks and queues of a manager."""

    Manager = staticmethod(multiprocessing.Manager)

    Process = None  # a test replaces it

    def __init__(self, manager: SyncManager) -> None:
        self.Semaphore, self.Queue = manager.Semaphore, manager.Queue

    def get_start_method(self, allow_none: bool = False) -> str:
        return "spawn"


class Executor(zmesh.Executor):
    @property
    def _processes(self) -> list[Any]:
        self._await_dispatch()
        return list(self._engines.all[0].dispatcher.workers)

    def _await_dispatch(self) -> None:
        (engine,) = self._engines.all

        def is_dispatched() -> bool:
            with engine.lock:
                is_assigned = not (engine.dispatcher.queue and engine.dispatcher.has_room)
                return is_assigned and all(worker.is_started for worker in engine.dispatcher.workers)

        until(is_dispatched)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if cancel_futures:  # CPython's pool has always started some calls by now; our thread may not have run yet
            self._await_dispatch()
        super().shutdown(wait, cancel_futures=cancel_futures)


class Mesh:
    # Attributes that CPython's ExecutorMixin reads.
    executor_type = Executor
    ctx = ""
    common_manager: SyncManager  # each test also has its own `manager`

    def get_context(self) -> Context:
        return Context(self.common_manager)

    def create_event(self) -> Any:
        return substitute.Event()  # it works on all hosts

    def _assert_logged(self, _: str) -> Any:
        return contextlib.nullcontext()  # an initializer's error is raised by the calls, not logged


def run_program(_: str, text: str) -> tuple[int, bytes, bytes]:
    """Run one of CPython's test programs with our executor."""
    text = text.replace("from concurrent.futures import", "from zmesh import")
    text = f"import sys; sys.path.insert(0, '{cpython.FOLDER}')\n{text}"
    return assert_python_ok("-c", text, __isolated=False)


assert_python_ok, shutdown.assert_python_ok = shutdown.assert_python_ok, run_program


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2), SyncManager() as Mesh.common_manager:
        yield


for mixin in (
    init.InitializerMixin,
    init.FailingInitializerMixin,
    shutdown.ProcessPoolShutdownTest,
    wait.WaitTests,
    as_completed.AsCompletedTests,
    process_pool.ProcessPoolExecutorTest,
    deadlock.ExecutorDeadlockTest,
):
    name = f"Test{mixin.__name__.removeprefix('Test')}"
    globals()[name] = type(name, (Mesh, mixin, util.ExecutorMixin, unittest.TestCase), dict.fromkeys(EXCLUDED))
