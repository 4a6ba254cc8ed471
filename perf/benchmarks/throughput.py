"""Measures the no-op tasks per second of one driver, and its memory for each queued task.

Each task takes a small number, is submitted singly and its result is fetched; the clock runs from the first submit to
the last result. With --queued N the workers are held up while N tasks are queued, then released: the driver's
resident memory is read with all of them queued, and at its peak while their results come in. Slow peers get fewer
tasks in both.
"""

import argparse
import os
import pathlib
from time import perf_counter
from typing import Any

from perf.support import harness
from perf.support.contenders import WORKERS, Contender
from perf.support.harness import Question
from perf.support.processes import forget_peak, peak_resident_bytes, resident_bytes
from perf.workloads import functions

QUEUED_ROUNDS = 3  # memory hardly varies, and a million tasks take minutes in some

THROUGHPUT = Question(
    function="measure",
    rows={"No-op tasks/s": ("tasks_per_s", 1)},
    parameters={"share": 1.0},
    quick={"share": 0.1},
)


def queued_question(tasks: int) -> Question:
    """Return the question after memory, for so many tasks."""
    return Question(
        function="measure_queued",
        rows={
            "Driver memory for each queued task, bytes": ("queued_task_bytes", 1),
            "The same while results arrive, bytes": ("peak_task_bytes", 1),
        },
        parameters={"queued": tasks},
        quick={"queued": min(tasks, 20_000)},
        exclude={"raw": "it runs no functions, so nothing queues"},
    )


def measure(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Submit all tasks of a round, then gather them."""
    tasks = int(contender.tasks * parameters["share"])
    with contender:
        contender.gather([contender.submit(functions.increment, number) for number in range(tasks // 10)])
        started = perf_counter()
        handles = [contender.submit(functions.increment, number) for number in range(tasks)]
        results = contender.gather(handles)
        ended = perf_counter()
    if contender.answers and results != list(range(1, tasks + 1)):
        raise ValueError("wrong results")
    return {"tasks_per_s": tasks / (ended - started)}


def measure_queued(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Hold up all workers, queue the tasks with all handles held, and look at our own memory."""
    tasks = max(1000, int(parameters["queued"] * contender.queued_share))
    gate = pathlib.Path(contender.scratch) / "gate"
    with contender:
        contender.gather([contender.submit(functions.increment, number) for number in range(100)])
        held_up = [contender.submit(functions.wait_for_file, os.fspath(gate)) for _ in range(WORKERS)]
        before = resident_bytes()
        forget_peak()
        handles = [contender.submit(functions.increment, number) for number in range(tasks)]
        queued = resident_bytes() - before
        gate.touch()
        results = contender.gather(handles)
        peak = peak_resident_bytes() - before
        contender.gather(held_up)
        if results[-1] != tasks or len(results) != tasks:
            raise ValueError("wrong results")
    return {"queued_task_bytes": queued / tasks, "peak_task_bytes": peak / tasks}


def main() -> None:
    """Ask one of the two questions."""
    given: argparse.Namespace = harness.parse(
        __doc__, queued={"type": int, "metavar": "N", "help": "ask for memory instead"}
    )
    if given.queued is None:
        harness.ask(THROUGHPUT, given)
        return
    if given.rounds is None and not given.quick:
        given.rounds = QUEUED_ROUNDS
    harness.ask(queued_question(given.queued), given)


if __name__ == "__main__":
    main()
