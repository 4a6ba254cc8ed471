"""Measures the overhead and latency of monitoring, and prints the medians over the rounds.

The cost of a record is the minimum CPU time of one thread over many tries, so other programs barely affect it.
"""

import argparse
import http.cookiejar
import json
import os
import statistics
import time
import urllib.request
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import zmesh
from zmesh._runtime.monitoring.recorder import Recorders
from zmesh._runtime.session import session
from zmesh.watch.watch import Watch

LOOP = 3000
BATCH = 20_000  # tasks
LOOK_S = 10


@zmesh.remote
def noop() -> None:
    """Do nothing."""


@zmesh.remote(max_retries=0)
def fail(number: int) -> None:
    """Raise an error."""
    raise ValueError(number)


@zmesh.remote
def pause() -> None:
    """Run long enough to be a row of its own in a trace."""
    time.sleep(0.001)


def record_ns(*names: str) -> float:
    """Return what it costs to write down a run, of functions that take turns."""
    recorders = Recorders()
    recorders.begin(0)
    record = recorders.writer(0).record
    specs = [SimpleNamespace(name=name, options={}) for name in names]
    runs = [SimpleNamespace(spec=spec, victim=bytes(16), seq=1, attempt=0, started=0.0) for spec in specs]

    def loop(write: Callable[..., Any]) -> float:
        began = time.thread_time_ns()
        for number in range(LOOP):
            run = runs[number % len(runs)]
            run.started = now = time.monotonic()
            write(run, 1, None, now)
        return (time.thread_time_ns() - began) / LOOP

    return min(loop(record) for _ in range(100)) - min(loop(lambda *run: None) for _ in range(100))


@zmesh.remote
def switch(on: bool) -> tuple[int, float]:
    """Have this worker write down what it runs, or not; returns its pid and the CPU time that it has taken."""
    core: Any = session.current().core
    written = getattr(core._record, "before", core._record)

    def nothing(*run: Any) -> None:
        pass

    nothing.before = written  # type: ignore[attr-defined]
    core.record_with(written if on else nothing)
    time.sleep(0.1)  # so that the other worker gets the other call
    return os.getpid(), time.process_time()


def batch(on: bool) -> tuple[float, float]:
    """Return tasks a second, and the CPU time of workers for one task in microseconds."""
    before = dict(zmesh.get([switch.remote(on) for _ in range(2)]))
    took = seconds(lambda: zmesh.get([noop.remote() for _ in range(BATCH)]))
    after = dict(zmesh.get([switch.remote(on) for _ in range(2)]))
    return BATCH / took, 1e6 * sum(after[pid] - before.get(pid, after[pid]) for pid in after) / BATCH


def looked_at() -> tuple[float, float]:
    """Return the memory (PSS) of a dashboard in MiB, and its share of a core while a browser asks each second."""
    dashboard = zmesh.dashboard(0)
    pid = dashboard._process.pid
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
    browser.open(dashboard.url).read()

    def cpu() -> int:
        with open(f"/proc/{pid}/stat") as file:
            user, system = file.read().rpartition(")")[2].split()[11:13]
        return int(user) + int(system)  # hundredths of a second

    before, cursor = cpu(), ""
    for _ in range(LOOK_S):
        with browser.open(f"{dashboard.url.partition('?')[0]}api/v1/now?cursor={cursor}") as answer:
            cursor = json.load(answer)["cursor"]
        time.sleep(1)
    share = (cpu() - before) / LOOK_S / 100
    with open(f"/proc/{pid}/smaps_rollup") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("Pss:")) / 1024, share


def seconds(call: Callable[[], Any]) -> float:
    """Return how long a call takes."""
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def node_mib(pid: int) -> float:
    """Return the private memory of the node."""
    with open(f"/proc/{pid}/smaps_rollup") as file:
        return sum(int(line.split()[1]) for line in file if line.startswith("Private_")) / 1024


def listed_after(watch: Watch, number: int) -> float:
    """Return how long after its end a failed task is listed."""
    ref = fail.remote(number)
    zmesh.wait([ref])
    return seconds(lambda: [None for _ in iter(lambda: watch.task(ref.task_id()).get("state"), "FAILED")])


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    rounds = range(parser.parse_args().rounds)
    zmesh.init("local", num_cpus=2)
    watch, pid = Watch(), zmesh.status()["pid"]
    memory, share = looked_at()
    zmesh.get([noop.remote() for _ in range(2000)])
    watch.now()
    before = node_mib(pid)
    for _ in range(20):
        zmesh.get([noop.remote() for _ in range(10_000)])
    watch.now()
    after = node_mib(pid)
    zmesh.get([pause.remote() for _ in range(8000)])
    pairs = [(batch(False), batch(True)) for _ in rounds]  # what follows needs the records
    rates = statistics.median(on[0] / off[0] for off, on in pairs)
    cpu = statistics.median(on[1] / off[1] for off, on in pairs)
    rows = [
        ("tasks a second with records, of those without, %", 100 * rates),
        ("CPU time of workers with records, of that without, %", 100 * cpu),
        ("dashboard of an idle mesh, which a browser asks, MiB (PSS)", memory),
        ("its share of a core, %", 100 * share),
        ("a record, ns", record_ns("f")),
        ("a record where two short functions take turns, ns", record_ns("f", "g")),
        ("a failed task is listed after, ms", 1e3 * statistics.median(listed_after(watch, one) for one in rounds)),
        ("the first screen, ms", 1e3 * statistics.median(seconds(watch.now) for _ in rounds)),
        ("a trace of 8,000 runs, ms", 1e3 * statistics.median(seconds(watch.timeline) for _ in rounds)),
        ("private memory of the node after 2,000 tasks, MiB", before),
        ("after 200,000 more, MiB", after),
    ]
    for name, value in rows:
        print(f"| {name} | {value:,.1f} |")


if __name__ == "__main__":
    main()
