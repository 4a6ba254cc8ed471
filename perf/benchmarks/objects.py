"""Measures many objects at once: as arguments or results of one task, in one `get`, and in a loop of `wait`.

The objects are numbers, so only the bookkeeping is measured. The counts are Ray's published limits: 10,000 arguments,
3,000 results and 10,000 refs in one `get`. A second part times one `wait` for many ready objects, and `put` of a number
and of an array, each of which is freed before the next.
"""

import importlib
from time import perf_counter
from typing import Any

from perf.support import harness
from perf.support.contenders import Contender
from perf.support.harness import Question
from perf.workloads import functions

_NO_STORE = "its objects live in the driver"

QUESTION = Question(
    function="measure",
    rows={
        "{arguments:,} refs as arguments of one task, ms": ("arguments_s", 1e3),
        "{results:,} results of one task, ms": ("results_s", 1e3),
        "`get` of {objects:,} refs, ms": ("get_s", 1e3),
        "Loop of `wait` over {objects:,} tasks, ms": ("waits_s", 1e3),
    },
    parameters={"arguments": 10_000, "results": 3_000, "objects": 10_000},
    quick={"arguments": 500, "results": 200, "objects": 500},
    exclude={
        "raw": "it runs no functions",
        "ppe": _NO_STORE,
        "loky": _NO_STORE,
        "dask": "a task of its has one result, and it has no wait in a loop",
    },
)

WAITS = Question(
    function="measure_waits",
    rows={
        **{f"One `wait` for {count:,} refs, ms": (f"wait_{count}_s", 1e3) for count in (1_000, 100_000)},
        "`put` of a number, µs": ("put_small_s", 1e6),
        "`put` of 10 MB, ms": ("put_large_s", 1e3),
    },
    parameters={"counts": [1_000, 100_000], "puts": 2000, "large_bytes": 10_000_000, "large_puts": 50},
    quick={"counts": [1_000], "puts": 200, "large_puts": 5},
    exclude=QUESTION.exclude | {"dask": "its wait is another"},
)


def measure_waits(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Wait for all of so many objects in one call; put one object after the other."""
    import numpy as np

    figures = {}
    with contender:
        api = importlib.import_module(contender.module)
        for count in parameters["counts"]:
            objects = [contender.share(number) for number in range(count)]
            started = perf_counter()
            done, rest = api.wait(objects, num_returns=count)
            figures[f"wait_{count}_s"] = perf_counter() - started
            if (len(done), len(rest)) != (count, 0):
                raise ValueError("wrong results")
            del objects, done, rest
        array = np.zeros(parameters["large_bytes"] // 8)
        for name, value, puts in (("small", 7, parameters["puts"]), ("large", array, parameters["large_puts"])):
            times = []
            for _ in range(puts):
                started = perf_counter()
                contender.share(value)
                times.append(perf_counter() - started)
            figures[f"put_{name}_s"] = harness.quantile(times, 0.5)
    return figures


def measure(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Time each once, after the workers are warm."""
    with contender:
        contender.gather([contender.submit(functions.increment, number) for number in range(1000)])
        arguments = [contender.share(number) for number in range(parameters["arguments"])]
        started = perf_counter()
        counted = contender.run(functions.count, *arguments)
        arguments_s = perf_counter() - started
        del arguments
        started = perf_counter()
        results = contender.gather(contender.submit_many(functions.numbers, parameters["results"]))
        results_s = perf_counter() - started
        objects = [contender.share(number) for number in range(parameters["objects"])]
        started = perf_counter()
        gotten = contender.gather(objects)
        get_s = perf_counter() - started
        del objects
        tasks = [contender.submit(functions.increment, number) for number in range(parameters["objects"])]
        started = perf_counter()
        contender.wait_for_each(tasks)
        waits_s = perf_counter() - started
    if (counted, len(results), len(gotten)) != tuple(parameters[name] for name in ("arguments", "results", "objects")):
        raise ValueError("wrong results")
    return {"arguments_s": arguments_s, "results_s": results_s, "get_s": get_s, "waits_s": waits_s}


if __name__ == "__main__":
    given = harness.parse(__doc__)
    harness.ask(QUESTION, given)
    harness.ask(WAITS, given)
