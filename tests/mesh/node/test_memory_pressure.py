"""Under memory pressure one worker is killed, and the other workers and the node survive."""

import os
import threading
import time
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes
from tests.until import until
from zmesh import _system, lifecycle
from zmesh.exceptions import OutOfMemoryError
from zmesh.util import placement_group
from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from zmesh.util.state import list_failures

MB = 1_000_000
LIMIT = 500 * MB


@zmesh.remote
def use(megabytes: int, seconds: float) -> int:
    values = numpy.ones(megabytes * MB // 8)
    time.sleep(seconds)
    return int(values.sum())


@zmesh.remote(num_cpus=0)
def pid() -> int:
    return os.getpid()


@pytest.fixture
def small(nodes: Nodes) -> lifecycle.RunningNode:
    node = nodes.start(memory_limit=LIMIT, num_cpus=2)
    zmesh.init(node.name)
    return node


@pytest.mark.slow
def test_an_out_of_memory_task_is_retried_once_and_fails_with_a_usage_table(small: Any) -> None:
    with pytest.raises(OutOfMemoryError) as caught:
        zmesh.get(use.options(name="the glutton").remote(600, 30.0))
    text = str(caught.value)
    assert "the glutton  <- this one" in text
    assert "the limit is 92%" in text
    assert f"{caught.value.pid:>10} " in text
    assert caught.value.attempts == 2
    assert caught.value.signal_name == "SIGKILL"
    assert {row["error_type"] for row in list_failures()} == {"OutOfMemoryError"}
    assert zmesh.get(pid.remote())


@pytest.mark.slow
def test_two_tasks_that_do_not_fit_together_run_sequentially(small: Any) -> None:
    both = [use.options(oom_retries=-1).remote(300, 3.0) for _ in range(2)]
    assert zmesh.get(both, timeout=60) == [300 * MB // 8] * 2


@pytest.mark.slow
def test_a_task_that_exceeds_its_memory_request_is_killed_first(small: Any) -> None:
    honest = use.options(memory=400 * MB, oom_retries=0).remote(250, 5.0)
    glutton = use.options(memory=100 * MB, oom_retries=0).remote(300, 30.0)
    with pytest.raises(OutOfMemoryError):
        zmesh.get(glutton)
    assert zmesh.get(honest) == 250 * MB // 8
    assert zmesh.status()["memory_used"] > 0


@zmesh.remote(num_cpus=0)
class Bystander:
    def pid(self):
        return os.getpid()


@zmesh.remote
def fill_cache_later(megabytes, other):
    nbytes = megabytes * MB - sum(map(_system.anonymous_bytes, (os.getpid(), other)))
    threading.Timer(0.5, lambda: setattr(os, "cache", numpy.ones(nbytes // 8))).start()
    return os.getpid()


@pytest.mark.slow
@pytest.mark.parametrize("megabytes", [425, 600])
def test_an_idle_worker_that_holds_memory_is_killed_before_an_actor(small, megabytes):
    actor = Bystander.remote()
    before = zmesh.get(actor.pid.remote())
    holder = zmesh.get(fill_cache_later.remote(megabytes, before))
    until(lambda: holder not in [worker["pid"] for worker in zmesh.status()["workers"]], 25)  # it would idle for 30 s
    assert zmesh.get(actor.pid.remote()) == before


@pytest.mark.slow
def test_nested_tasks_blocked_by_low_memory_are_reported(caplog, nodes, tmp_path):
    zmesh.init(nodes.start(memory_limit=LIMIT).name)

    @zmesh.remote
    def parent():
        values = numpy.ones((425 * MB - _system.anonymous_bytes(os.getpid())) // 8)
        until((tmp_path / "measured").exists)
        return zmesh.get(use.remote(1, 0.0)) + len(values)

    ref = parent.remote()
    until(lambda: zmesh.status()["memory_used"] >= 0.8)
    (tmp_path / "measured").touch()
    until(lambda: zmesh.get(zmesh.wait([ref], timeout=1)[0]) or "memory is low" in caplog.text)
    assert "memory is low" in zmesh.explain(ref)
    zmesh.cancel(ref)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["here", "another node", "a group on another node"])
def test_a_task_that_low_memory_keeps_from_joining_a_running_one_is_reported(caplog, nodes, place):
    node = nodes.start(memory_limit=LIMIT, num_cpus=2)
    zmesh.init(node.name if place == "here" else nodes.start(num_cpus=0).name)
    strategy = PlacementGroupSchedulingStrategy(placement_group([{"CPU": 2}])) if "group" in place else "DEFAULT"

    @zmesh.remote(scheduling_strategy=strategy)
    def wait_forever():
        values = numpy.ones((425 * MB - _system.anonymous_bytes(os.getpid())) // 8)
        threading.Event().wait()
        return values

    refs = [wait_forever.remote()]
    until(lambda: lifecycle.status(node.name)["memory_used"] >= 0.8)
    refs.append(wait_forever.remote())
    until(lambda: "queued tasks get no worker" in caplog.text)
    for ref in refs:
        zmesh.cancel(ref, force=True)
