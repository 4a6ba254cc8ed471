"""Calls that leak twice the node's memory in total."""

import os
import sys
import time

import pytest

import zmesh
from tests.mesh.nodes import nodes  # noqa: F401
from zmesh._core.scheduling.leaks import Leaks
from zmesh._parallel.actors.proxy import WorkerProxy


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["tasks", "Executor", "joblib"])
def test_a_leaking_worker_is_replaced_between_calls(interface, nodes):  # noqa: F811
    def leak(_):
        vars(sys).setdefault("leaked", []).append(b"x" * (12 << 20))
        time.sleep(0.3)
        return os.getpid()

    zmesh.init(nodes.start(memory_limit=500 << 20).address)
    if interface == "tasks":
        pids = zmesh.get(list(map(zmesh.remote(max_retries=0)(leak).remote, range(80))))
    elif interface == "joblib":
        joblib = pytest.importorskip("joblib")
        pytest.importorskip("zmesh.util.joblib").register()
        with joblib.parallel_config(backend="zmesh", n_jobs=2, initializer=os.getpid):
            pids = joblib.Parallel()(map(joblib.delayed(leak), range(80)))
    else:
        with zmesh.Executor(1) as pool:
            pids = list(pool.map(leak, range(80)))
    assert 2 + (interface == "joblib") <= len(set(pids)) <= 6 * (1 + (interface == "joblib"))


@pytest.mark.parametrize(("calls_max", "workers"), [(None, 1), (100, 3)])
def test_an_initializer_runs_again_only_in_a_pool_that_expects_new_workers(calls_max, workers, nodes, monkeypatch):  # noqa: F811
    monkeypatch.setattr(WorkerProxy, "is_leaking", True)
    zmesh.init(nodes.start().address)
    with zmesh.Executor(1, initializer=os.getpid, max_tasks_per_child=calls_max) as pool:
        assert len({pool.submit(os.getpid).result() for _ in range(3)}) == workers


@pytest.mark.parametrize(
    ("calls", "is_leak"),
    [
        ([[30 * call, 30 * call + 500] for call in range(8)], True),
        ([[10, 900], *[[900]] * 7], False),  # a model that is loaded once
        ([[10, 100 * call] for call in range(1, 9)], False),  # larger and larger inputs
        ([range(0, 900, 100)], False),  # one long call
    ],
)
def test_only_growth_from_call_to_call_is_a_leak(calls, is_leak):
    leaks = Leaks()
    found = [leaks.sample({b"w": (call, size << 20)}) for call, sizes in enumerate(calls) for size in sizes]
    assert any(found) == is_leak
