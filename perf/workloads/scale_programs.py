"""The programs of perf/benchmarks/scale.py. `python scale_programs.py NAME ARGUMENT...` prints a line of JSON."""

import json
import os
import socket
import statistics
import sys
import time
import urllib.request
from typing import Any

import numpy as np

import zmesh
from zmesh.util import placement_group, remove_placement_group
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ARRAY_BYTES = 200_000


@zmesh.remote
def sleep(seconds: float) -> tuple[str, float]:
    """Return the host and the time at which the task started."""
    started = time.time()
    time.sleep(seconds)
    return socket.gethostname(), started


@zmesh.remote
def noop() -> None:
    """Do nothing."""


@zmesh.remote
def parent(children: int) -> int:
    """Run tasks of one second, and wait for them."""
    return len(zmesh.get([sleep.remote(1.0) for _ in range(children)]))


@zmesh.remote
def random_bytes(size: int) -> Any:
    """Return an array that does not compress."""
    return np.frombuffer(os.urandom(size), dtype=np.uint8)


@zmesh.remote(num_cpus=0)
class Holder:
    """An actor that does nothing."""

    def host(self) -> str:
        """Return where it runs."""
        return socket.gethostname()


@zmesh.remote(num_cpus=0, max_concurrency=100_000)
class Gate:
    """Opens when enough callers wait."""

    def __init__(self, count: int) -> None:
        import asyncio

        self._missing, self._open = count, asyncio.Event()

    async def wait(self) -> bool:
        """Return when the gate is open."""
        self._missing -= 1
        if not self._missing:
            self._open.set()
        return await self._open.wait()


def cpus() -> int:
    """Return the CPUs of the mesh."""
    return int(zmesh.cluster_resources()["CPU"])


def wave(count: int, seconds: float, **options: Any) -> tuple[float, list[tuple[str, float]]]:
    """Run sleeping tasks. Return how long they took, and their results."""
    function, started = sleep.options(**options), time.monotonic()
    results = zmesh.get([function.remote(seconds) for _ in range(count)])
    return time.monotonic() - started, results


def warm_up(**options: Any) -> None:
    """Run tasks until all workers have started."""
    slots = cpus() // options.get("num_cpus", 1)
    for _ in range(10):
        if wave(slots, 1.0, **options)[0] < 1.9:
            return


def reach() -> int:
    """Return how many hosts a short program uses."""
    return len({host for host, _ in wave(3 * cpus(), 2.0)[1]})


def efficiency() -> dict[str, float]:
    """Return how busy the workers are, how long stages take, and what a task costs the driver."""
    warm_up(num_cpus=2)
    warm_up()
    found = {"busy": 6.0 / wave(6 * cpus(), 1.0)[0], "stage_s": wave(cpus() // 2, 1.0, num_cpus=2)[0]}
    warm_up()
    found["task_cpu_s"] = statistics.median(driver_cpu_s(20 * cpus()) for _ in range(3))
    return found | noops()


def driver_cpu_s(count: int) -> float:
    """Run tasks of 50 ms, and return the driver's CPU time for one."""
    used_s = time.process_time()
    wave(count, 0.05)
    return (time.process_time() - used_s) / count


def noops(**options: Any) -> dict[str, float]:
    """Return the rate of no-op tasks, and the driver's CPU time for one."""
    function, count = noop.options(**options), 30_000
    zmesh.get([function.remote() for _ in range(count // 10)])
    used_s, started = time.process_time(), time.monotonic()
    zmesh.get([function.remote() for _ in range(count)])
    return {"noops_per_s": count / (time.monotonic() - started), "noop_cpu_s": (time.process_time() - used_s) / count}


def remote_noops() -> float:
    """Return the rate of no-op tasks with all workers started."""
    warm_up()
    return noops()["noops_per_s"]


def nested() -> float:
    """Return how long nested tasks take that have four seconds of work for each CPU."""
    warm_up()
    started = time.monotonic()
    assert sum(zmesh.get([parent.remote(16) for _ in range(cpus() // 4)])) == 16 * (cpus() // 4)
    return time.monotonic() - started


def fetch(count: int, size: int) -> float:
    """Return how long it takes to get arrays that lie on another host."""
    here = zmesh.get_runtime_context().get_node_id()
    there = NodeAffinitySchedulingStrategy(next(node["NodeID"] for node in zmesh.nodes() if node["NodeID"] != here))
    make = random_bytes.options(scheduling_strategy=there)
    zmesh.get(make.remote(ARRAY_BYTES))
    refs = [make.remote(size) for _ in range(count)]
    zmesh.wait(refs, num_returns=count, fetch_local=False)
    started = time.monotonic()
    arrays = zmesh.get(refs)
    took_s = time.monotonic() - started
    assert sum(map(len, arrays)) == count * size
    return took_s


def compete(from_s: float, until_s: float) -> int:
    """Keep a backlog of tasks of one second. Return how many started between two times of day."""
    pending, count = [sleep.remote(1.0) for _ in range(3 * cpus())], 0
    while time.time() < until_s + 1.5:
        done, pending = zmesh.wait(pending, num_returns=len(pending), timeout=0.25)
        count += sum(from_s <= started < until_s for _, started in zmesh.get(done))
        pending += [sleep.remote(1.0) for _ in done]
    for ref in pending:
        zmesh.cancel(ref)
    return count


def busy(seconds: float) -> float:
    """Return the fraction of the time for which workers run tasks of that length."""
    warm_up()
    count = int(5 / seconds) * cpus()
    return count * seconds / cpus() / wave(count, seconds)[0]


def await_members(count: int) -> float:
    """Say "ready", wait until the mesh has so many living members, and return the time of day."""
    print("ready", flush=True)
    while sum(node["Alive"] for node in zmesh.nodes()) != count:
        time.sleep(0.1)
    return time.time()


def serve_replicas(count: int, route_prefix: str | None) -> float:
    """Start an application, and return how long that took."""
    from zmesh import serve

    started = time.monotonic()
    handle = serve.run(serve.deployment(num_replicas=count)(lambda: 1).bind(), route_prefix=route_prefix)
    assert handle.remote().result() == 1
    return time.monotonic() - started


def tune_trials() -> float:
    """Run two trials of one second for each CPU, and return how long that took."""
    from zmesh import tune

    started, count = time.monotonic(), 2 * cpus()
    config = tune.TuneConfig(num_samples=count, metric="x", mode="min")
    tuner = tune.Tuner(lambda one: time.sleep(1) or one, param_space={"x": tune.uniform(0, 1)}, tune_config=config)
    results = tuner.fit()
    assert (len(results), results.num_errors) == (count, 0)
    return time.monotonic() - started


def jobs() -> float:
    """Run a job for each CPU, and return how long that took."""
    from zmesh.job_submission import JobStatus, JobSubmissionClient

    started, client = time.monotonic(), JobSubmissionClient()
    for job in [client.submit_job(entrypoint="sleep 1", entrypoint_num_cpus=1) for _ in range(cpus())]:
        while not (status := client.get_job_status(job)).is_terminal():
            time.sleep(0.5)
        assert status == JobStatus.SUCCEEDED
    return time.monotonic() - started


def shuffle() -> float:
    """Shuffle a block of 1 MB for each host, and return how long that took."""
    started, hosts = time.monotonic(), len(zmesh.nodes())
    rows = 125_000 * hosts
    dataset = zmesh.data.range(rows, override_num_blocks=hosts).random_shuffle()
    assert sum(int(batch["id"].sum()) for batch in dataset.iter_batches(batch_size=None)) == rows * (rows - 1) // 2
    return time.monotonic() - started


def dashboard() -> float:
    """Ask a dashboard for its overview once a second, ten times, and return how long that took."""
    started = time.monotonic()
    address, _, token = zmesh.dashboard().url.partition("?token=")
    request = urllib.request.Request(f"{address}api/v1/now", headers={"Authorization": f"Bearer {token}"})
    for _ in range(10):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            json.load(response)
        time.sleep(1)
    return time.monotonic() - started


# The envelope. Each function returns its duration in seconds.


def queued(count: int) -> float:
    """Queue tasks while every CPU is taken, then run them."""
    holders = [Holder.options(num_cpus=1).remote() for _ in range(cpus())]
    zmesh.get([holder.host.remote() for holder in holders])
    started = time.monotonic()
    refs = [noop.remote() for _ in range(count)]
    assert not zmesh.wait(refs, timeout=0)[0]
    del holders
    assert zmesh.get(refs) == [None] * count
    return time.monotonic() - started


def running(count: int) -> float:
    """Run tasks that each wait until all of them have started."""
    started, barrier = time.monotonic(), Gate.remote(count)
    function = zmesh.remote(num_cpus=int(cpus() / count / 1.05 * 10_000) / 10_000)(
        lambda: zmesh.get(barrier.wait.remote())
    )
    assert all(zmesh.get([function.remote() for _ in range(count)]))
    return time.monotonic() - started


def actors(count: int) -> float:
    """Create actors on all hosts, and call each."""
    started = time.monotonic()
    holders = [Holder.options(scheduling_strategy="SPREAD").remote() for _ in range(count)]
    assert len(set(zmesh.get([holder.host.remote() for holder in holders]))) == len(zmesh.nodes())
    return time.monotonic() - started


def groups(count: int) -> float:
    """Reserve placement groups of two bundles, all at once, and remove them."""
    started, bundle = time.monotonic(), {"CPU": int(cpus() / count / 2.5 * 10_000) / 10_000}
    reserved = [placement_group([bundle, bundle], "SPREAD") for _ in range(count)]
    zmesh.get([group.ready() for group in reserved])
    for group in reserved:
        remove_placement_group(group)
    return time.monotonic() - started


def broadcast(size: int) -> float:
    """Read one array on every host."""
    array = np.frombuffer(os.urandom(size), np.uint8)
    started, ref, total = time.monotonic(), zmesh.put(array), zmesh.remote(lambda data: int(data.sum()))
    strategies = [NodeAffinitySchedulingStrategy(node["NodeID"]) for node in zmesh.nodes()]
    assert set(zmesh.get([total.options(scheduling_strategy=one).remote(ref) for one in strategies])) == {array.sum()}
    return time.monotonic() - started


if __name__ == "__main__":
    zmesh.init("auto")
    print(json.dumps(globals()[sys.argv[1]](*map(json.loads, sys.argv[2:]))))
