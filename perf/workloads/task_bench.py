"""Dependency patterns, and the minimum effective task granularity (METG) at which they reach 50 % efficiency.

Source: Slaughter et al., "Task Bench: A Parameterized Benchmark for Evaluating Parallel Runtime Performance", SC20.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any

METG = "METG(50%)"
WIDTH, STEPS = 8, 20
TASK_S_MIN, TASK_S_MAX = 1e-5, 0.1
MODULUS = 1_000_003

# {name: (column, step, width) -> the columns of the previous step that it needs; none if the task does not exist}
PATTERNS: dict[str, Callable[[int, int, int], Iterable[int]]] = {
    "stencil": lambda column, step, width: range(max(0, column - 1), min(width, column + 2)),
    "FFT": lambda column, step, width: (column, column ^ 1 << step % (width.bit_length() - 1)),
    "tree": lambda column, step, width: (column // 2,) if column < 1 << step else (),
    "all-to-all": lambda column, step, width: range(width),
}


def kernel(seconds: float, column: int, *inputs: int) -> int:
    """Use the CPU for a time, and return a checksum of the inputs and their order."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass
    return (column + 1 + sum(weight * value for weight, value in enumerate(inputs, 2))) % MODULUS


def submit(call: Callable[..., Any], pattern: str, width: int, steps: int, task_s: float) -> list[Any]:
    """Make all calls of a graph, and return their results."""
    results: list[Any] = []
    row: list[Any] = [0] * width
    for step in range(steps):
        inputs = [[row[other] for other in PATTERNS[pattern](column, step, width)] for column in range(width)]
        row = [call(task_s, column, *values) for column, values in enumerate(inputs) if values]
        results += row
    return results


def expected(pattern: str, width: int, steps: int) -> list[int]:
    """Return the results of a graph, computed in this process."""
    return submit(kernel, pattern, width, steps, 0.0)


def metg(api: Any, pattern: str, workers: int) -> float:
    """Return wall time * workers / tasks at 50 % efficiency, interpolated between task durations that double."""
    task, results = api.remote(kernel), expected(pattern, WIDTH, STEPS)

    def granularity(task_s: float) -> float:
        began = time.perf_counter()
        if api.get(submit(task.remote, pattern, WIDTH, STEPS, task_s)) != results:
            raise AssertionError(f"wrong result: {pattern}")
        return (time.perf_counter() - began) * workers / len(results)

    granularity(0.0)
    last_s, last_efficiency = granularity(0.0), 0.0
    task_s = max(TASK_S_MIN, last_s / 4)
    while task_s < TASK_S_MAX:
        seconds = granularity(task_s)
        efficiency = task_s / seconds
        if efficiency >= 0.5:
            return last_s + (seconds - last_s) * (0.5 - last_efficiency) / (efficiency - last_efficiency)
        last_s, last_efficiency, task_s = seconds, efficiency, 2 * task_s
    raise AssertionError(f"{pattern} does not reach 50 % efficiency")
