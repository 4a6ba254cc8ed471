"""Measures the activity of an idle mesh.

Counts the voluntary and involuntary context switches and the CPU time of all its processes for 10 s, after some work
and a pause.
"""

import os
import time
from typing import Any

from perf.support import harness
from perf.support.contenders import Contender
from perf.support.harness import Question
from perf.support.processes import context_switches, cpu_seconds
from perf.workloads import functions

QUESTION = Question(
    function="measure",
    rows={"Context switches in {seconds:g} s": ("switches", 1), "CPU time in {seconds:g} s, ms": ("cpu_s", 1e3)},
    parameters={"tasks": 100, "settle_s": 3.0, "seconds": 10.0},
    quick={"settle_s": 1.0, "seconds": 2.0},
)


def measure(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Work a little, rest, then count for a while."""
    with contender:
        contender.gather([contender.submit(functions.increment, number) for number in range(parameters["tasks"])])
        driver = [os.getpid()]
        everyone = driver + contender.processes()
        time.sleep(parameters["settle_s"])
        # Our own switch for the sleep below is among them: one in all.
        before = context_switches(everyone), context_switches(driver), cpu_seconds(everyone)
        time.sleep(parameters["seconds"])
        after = context_switches(everyone), context_switches(driver), cpu_seconds(everyone)
    return {
        "switches": after[0] - before[0],
        "driver_switches": after[1] - before[1],
        "cpu_s": after[2] - before[2],
        "processes": len(everyone) - 1,
    }


if __name__ == "__main__":
    harness.ask(QUESTION, harness.parse(__doc__))
