"""Measures the latency of a no-op task, from `f.remote()` to its result.

The reference is a raw echo of 64 bytes between a ROUTER and a DEALER in another process, over ipc. It sleeps in every
wait, whereas zmesh polls briefly first and may therefore be faster. `--busy N` adds N busy loops, each in its own
session, or with `--together` in that of the program. Linux divides the CPUs between sessions first.
"""

import dataclasses
from time import perf_counter
from typing import Any

from perf.support import harness
from perf.support.contenders import Contender
from perf.support.harness import Question
from perf.support.processes import busy_loops
from perf.workloads import functions

QUESTION = Question(
    function="measure",
    rows={"Task round trip, µs": ("p50_s", 1e6), "Task round trip, 99th percentile, µs": ("p99_s", 1e6)},
    parameters={"busy": 0, "together": False, "tasks": 3000, "seconds_max": 3.0, "warm_up_s": 0.5},
    quick={"tasks": 300, "seconds_max": 1.0, "warm_up_s": 0.1},
)


def measure(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Run task after task and take the time of each."""
    times: list[float] = []
    # The loops start before the contender, which may change how its children are scheduled.
    with busy_loops(parameters["busy"], own_sessions=not parameters["together"]), contender:
        warm_until = perf_counter() + parameters["warm_up_s"]
        contender.run(functions.nothing)
        while perf_counter() < warm_until:
            contender.run(functions.nothing)
        end = perf_counter() + parameters["seconds_max"]
        while len(times) < parameters["tasks"] and perf_counter() < end:
            started = perf_counter()
            contender.run(functions.nothing)
            times.append(perf_counter() - started)
    return {"p50_s": harness.quantile(times, 0.5), "p99_s": harness.quantile(times, 0.99)}


def main() -> None:
    """Ask on a machine as it is, or beside busy loops."""
    given = harness.parse(
        __doc__,
        busy={"type": int, "metavar": "N", "default": 0, "help": "loops that run beside it"},
        together={"action": "store_true", "help": "they run in the session of the program"},
    )
    parameters = QUESTION.parameters | {"busy": given.busy, "together": given.together}
    harness.ask(dataclasses.replace(QUESTION, parameters=parameters), given)


if __name__ == "__main__":
    main()
