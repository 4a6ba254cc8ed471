"""Measures the time to the first result, and the memory of idle workers.

The import is that of a fresh interpreter, less one that imports nothing. The first result is from starting to the
result of a first no-op task; what an import left for later counts here. Memory is the proportional set size (PSS:
a page shared by n processes counts 1/n) of all processes but the driver, some time after each worker ran a task.
"""

import os
import subprocess
import sys
import time
from time import perf_counter
from typing import Any

from perf.support import harness
from perf.support.contenders import WORKERS, Contender
from perf.support.harness import Question
from perf.support.processes import memory_of, total_pss
from perf.workloads import functions

MIB = 1 << 20

QUESTION = Question(
    function="measure",
    rows={
        "Import, start and first result, ms": ("both_s", 1e3),
        "Memory with two idle workers, MiB": ("pss_bytes", 1 / MIB),
        "Shutdown, ms": ("stop_s", 1e3),
    },
    parameters={"settle_s": 1.0},
    quick={"settle_s": 0.3},
)


def measure(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Import in an interpreter of its own, start, run, look, stop."""
    import_s = _time_interpreter(f"import {contender.module}") - _time_interpreter("pass")
    contender.load()
    started = perf_counter()
    contender.start()
    try:
        contender.run(functions.nothing)
        first_result_s = perf_counter() - started
        _wake_workers(contender)
        time.sleep(parameters["settle_s"])
        processes = contender.processes()
        pss = total_pss(processes)
        driver_pss = memory_of(os.getpid())["Pss"]
    finally:
        stopping = perf_counter()
        contender.stop()
        stop_s = perf_counter() - stopping
    return {
        "import_s": import_s,
        "first_result_s": first_result_s,
        "both_s": import_s + first_result_s,
        "pss_bytes": pss,
        "driver_pss_bytes": driver_pss,
        "processes": len(processes),
        "stop_s": stop_s,
    }


def _time_interpreter(code: str) -> float:
    started = perf_counter()
    subprocess.run([sys.executable, "-c", code], check=True)
    return perf_counter() - started


def _wake_workers(contender: Contender) -> None:
    """See that every worker has run a task, so that none is still starting."""
    if not contender.answers:
        return
    seen: set[int] = set()
    for _ in range(20):
        seen |= set(contender.gather([contender.submit(functions.identify, 0.05) for _ in range(2 * WORKERS)]))
        if len(seen) >= WORKERS:
            return
    raise LookupError(f"{len(seen)} of {WORKERS} workers showed themselves")


if __name__ == "__main__":
    harness.ask(QUESTION, harness.parse(__doc__))
