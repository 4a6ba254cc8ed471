"""Measures the cost of passing a large array to tasks.

The first part puts 64 MB and has 8 tasks read one item of each page, after a warm-up. It also compares the put alone
with a memcpy into resident pages. The second part measures the private memory that a worker gains while its task holds
an array of 1 GB, which is zero if it maps the store. Peers without a store get the array by value, with each task.
"""

import os
import statistics
import time
from time import perf_counter
from typing import Any

from perf.support import harness
from perf.support.contenders import WORKERS, Contender
from perf.support.harness import Question
from perf.workloads import functions

MB = 1_000_000
MIB = 1 << 20
ITEM_BYTES = 8
PRIVATE_ROUNDS = 3  # bytes, not times; and a gigabyte by value takes its time
PAUSE_S = 0.1  # between repetitions, for references to be counted down and memory to be recycled

READERS = Question(
    function="measure_readers",
    rows={
        "Share {megabytes:,} MB with {readers} tasks, ms": ("total_s", 1e3),
        "`put` of {megabytes:,} MB, relative to memcpy, %": ("put_to_memcpy", 100),
    },
    parameters={"megabytes": 64, "readers": 8, "repeats": 5},
    quick={"megabytes": 16, "repeats": 2},
    exclude={"raw": "it runs no functions"},
)

PRIVATE = Question(
    function="measure_private",
    rows={"Private memory of a task that reads {megabytes:,} MB, MiB": ("private_dirty_bytes", 1 / MIB)},
    parameters={"megabytes": 1000},
    quick={"megabytes": 64},
    exclude={"raw": "it runs no functions"},
)


def measure_readers(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Share and read the array several times; another content each time, so that no cache can help."""
    import numpy as np

    array = np.arange(parameters["megabytes"] * MB // ITEM_BYTES, dtype=np.float64)
    target = np.zeros_like(array)
    target.fill(1.0)  # memory that was only asked for has no pages yet
    put_s: list[float] = []
    total_s: list[float] = []
    memcpy_s: list[float] = []
    with contender:
        for _ in range(1 + parameters["repeats"]):
            # Both copies find the array as just written, and their target as untouched since the last time.
            array += 1.0
            memcpy_s.append(_time_memcpy(target, array))
            array += 1.0
            expected = [functions.touch(array)] * parameters["readers"]
            started = perf_counter()
            token = contender.share(array)
            shared = perf_counter()
            handles = [contender.submit(functions.touch, token) for _ in range(parameters["readers"])]
            results = contender.gather(handles)
            ended = perf_counter()
            if results != expected:
                raise ValueError("wrong results")
            put_s.append(shared - started)
            total_s.append(ended - started)
            del token, handles
            time.sleep(PAUSE_S)
    figures = {"total_s": statistics.median(total_s[1:]), "first_s": total_s[0]}
    if contender.stores:
        figures["memcpy_s"] = statistics.median(memcpy_s[1:])
        figures["put_s"] = statistics.median(put_s[1:])
        figures["put_to_memcpy"] = figures["memcpy_s"] / figures["put_s"]
    return figures


def _time_memcpy(target: Any, array: Any) -> float:
    import numpy as np

    started = perf_counter()
    np.copyto(target, array)
    return perf_counter() - started


def measure_private(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Compare a worker's memory before and inside the task."""
    import numpy as np

    array = np.ones(parameters["megabytes"] * MB // ITEM_BYTES)
    with contender:
        before = _look_at_workers(contender)
        started = perf_counter()
        token = contender.share(array)
        pid, anonymous, private_dirty, total = contender.run(functions.get_memory_with, token)
        ended = perf_counter()
        if total != functions.touch(array):
            raise ValueError("wrong result")
        if pid not in before or pid == os.getpid():
            raise LookupError(f"the task ran in a worker that was not there before ({pid})")
        del token
    return {
        "anonymous_bytes": anonymous - before[pid][0],
        "private_dirty_bytes": private_dirty - before[pid][1],
        "total_s": ended - started,
    }


def _look_at_workers(contender: Contender) -> dict[int, tuple[int, int]]:
    """Return {pid: (anonymous bytes, private dirty bytes)} of all workers, once they have numpy."""
    before: dict[int, tuple[int, int]] = {}
    for _ in range(20):
        handles = [contender.submit(functions.get_memory, 0.1) for _ in range(2 * WORKERS)]
        before |= {pid: (anonymous, private_dirty) for pid, anonymous, private_dirty in contender.gather(handles)}
        if len(before) >= WORKERS:
            return before
    raise LookupError(f"{len(before)} of {WORKERS} workers showed themselves")


def main() -> None:
    """Ask both."""
    given = harness.parse(__doc__)
    harness.ask(READERS, given)
    if given.rounds is None and not given.quick:
        given.rounds = PRIVATE_ROUNDS
    harness.ask(PRIVATE, given)


if __name__ == "__main__":
    main()
