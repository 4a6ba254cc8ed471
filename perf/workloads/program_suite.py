"""The programs of perf/benchmarks/programs.py. This module runs as `__main__`, so they are pickled by value.

Each program is a generator. It sets itself up, and yields the function to time and the result that this must return.
`api` has the names of Ray.
"""

import collections
import dataclasses
import functools
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import numpy as np

from perf.support import program_systems
from perf.workloads import task_bench

# After one warm-up, a program is repeated for this long. A fixed number of runs would measure a fast system so briefly
# that one disturbance of the host could decide its figure.
REPEATS_S = 1.5

Program = Iterator[tuple[Callable[[], Any], Any]]
PROGRAMS: dict[str, tuple[Callable[[Any], Program], bool]] = {}  # {title: (program, whether Dask can express it)}


def program(title: str, *, dask: bool = True) -> Callable[[Any], Any]:
    """Add a program to the suite."""
    return lambda function: PROGRAMS.setdefault(title, (function, dask))[0]


@dataclasses.dataclass
class Particle:
    """A class of the script."""

    position: float
    speed: float
    tags: list[str] = dataclasses.field(default_factory=list)


class Accumulator:
    """An actor with a running sum."""

    def __init__(self) -> None:
        self.total: Any = 0

    def add(self, value: Any) -> Any:
        """Add a value, and return the sum."""
        self.total = self.total + value
        return self.total

    def reset(self) -> Any:
        """Return the sum, and start again."""
        total, self.total = self.total, 0
        return total

    def increment(self, value: int) -> int:
        """Return the next integer."""
        return value + 1


# This program runs first, so that no store has pages that an earlier program has already faulted in.
@program("`put` of 800 MB", dask=False)
def _large_put(api: Any) -> Program:
    array = np.ones(100_000_000)
    yield lambda: api.get(api.put(array))[-1], 1.0


# Options.


@program("50 tasks, each with a different `memory`")
def _memory(api: Any) -> Program:
    echo = api.remote(lambda n: n)
    yield lambda: api.get([echo.options(memory=1_000_000 * (n + 1)).remote(n) for n in range(50)]), list(range(50))


@program("50 tasks, each with a different `num_cpus`")
def _cpus(api: Any) -> Program:
    echo = api.remote(lambda n: n)
    yield lambda: api.get([echo.options(num_cpus=1 - n / 200).remote(n) for n in range(50)]), list(range(50))


@program("1,000 tasks, each with a different `name`")
def _names(api: Any) -> Program:
    echo = api.remote(lambda n: n)
    yield lambda: api.get([echo.options(name=f"step {n}").remote(n) for n in range(1000)]), list(range(1000))


@program("500 tasks with `.options(num_returns=2)`", dask=False)
def _two_results(api: Any) -> Program:
    split = api.remote(lambda n: divmod(n, 7))
    expected = [part for n in range(500) for part in divmod(n, 7)]
    yield lambda: api.get([ref for n in range(500) for ref in split.options(num_returns=2).remote(n)]), expected


# Values.


@program("1,000 tasks that take and return a dataclass")
def _dataclass(api: Any) -> Program:
    move = api.remote(lambda one: Particle(one.position + one.speed, one.speed))
    yield lambda: api.get([move.remote(Particle(n, 2)) for n in range(1000)]), [Particle(n + 2, 2) for n in range(1000)]


@program("1,000 tasks with keywords and a global dict")
def _settings(api: Any) -> Program:
    settings = {f"weight {n}": n for n in range(50)}
    score = api.remote(lambda field, scale: {"score": settings[field] * scale})
    expected = [{"score": n % 50 * n} for n in range(1000)]
    yield lambda: api.get([score.remote(field=f"weight {n % 50}", scale=n) for n in range(1000)]), expected


@program("200 closures, each called once")
def _closures(api: Any) -> Program:
    yield lambda: api.get([api.remote(lambda n=n: n).remote() for n in range(200)]), list(range(200))


def _arrays(count: int, nbytes: int, api: Any) -> Program:
    arrays = [np.full(nbytes // 8, float(n)) for n in range(count)]
    add_one = api.remote(lambda array: array + 1)
    yield lambda: [out[-1] for out in api.get([add_one.remote(one) for one in arrays])], list(range(1, count + 1))


program("1,000 arrays of 1 kB, as argument and result")(functools.partial(_arrays, 1000, 1000))
program("1,000 arrays of 80 kB, as argument and result")(functools.partial(_arrays, 1000, 80_000))
program("50 arrays of 4 MB, as argument and result")(functools.partial(_arrays, 50, 4_000_000))


@program("50 MB of torch weights, read by 8 tasks")
def _weights(api: Any) -> Program:
    import torch

    weights = {f"layer {n}": torch.full((1250, 1000), float(n)) for n in range(10)}
    read = api.remote(lambda state: sum(float(torch.sum(tensor[0])) for tensor in state.values()))

    def run() -> list[float]:
        ref = api.put(weights)
        return api.get([read.remote(ref) for _ in range(8)])

    yield run, [45_000.0] * 8


@program(f"{program_systems.OPT_IN} the same with `ZMESH_SHARE_TENSORS=1`", dask=False)
def _shared_weights(api: Any) -> Program:
    with mock.patch.dict(os.environ, ZMESH_SHARE_TENSORS="1"):
        yield from _weights(api)


@program("A DataFrame of 16 MB, read by 100 tasks")
def _frame(api: Any) -> Program:
    import pandas as pd

    ref = api.put(pd.DataFrame({"key": np.arange(1_000_000), "value": 1.0}))
    total = api.remote(lambda frame, part: frame["value"].iloc[10_000 * part : 10_000 * (part + 1)].sum())
    yield lambda: sum(api.get([total.remote(ref, part) for part in range(100)])), 1_000_000


@program("200 tasks that raise an exception")
def _errors(api: Any) -> Program:
    parse = api.remote(lambda text: int(text))

    def fails(ref: Any) -> bool:
        try:
            api.get(ref)
        except ValueError:
            return True
        return False

    yield lambda: sum(map(fails, [parse.remote(f"#{n}") for n in range(200)])), 200


# Control flow.


@program("Fibonacci of 6, by tasks that `get` their children", dask=False)
def _fibonacci(api: Any) -> Program:
    @api.remote
    def fibonacci(n: int) -> int:
        return n if n < 2 else sum(api.get([fibonacci.remote(n - 1), fibonacci.remote(n - 2)]))

    yield lambda: api.get(fibonacci.remote(6)), 8


@program("4 tasks that each run 100 tasks", dask=False)
def _nested(api: Any) -> Program:
    echo = api.remote(lambda n: n)
    parent = api.remote(lambda: sum(api.get([echo.remote(n) for n in range(100)])))
    yield lambda: api.get([parent.remote() for _ in range(4)]), [4950] * 4


@program("A chain of 500 tasks")
def _chain(api: Any) -> Program:
    increment = api.remote(lambda n: n + 1)
    yield lambda: api.get(functools.reduce(lambda ref, _: increment.remote(ref), range(500), 0)), 500


@program("500 tasks, 8 at a time, with `wait`")
def _window(api: Any) -> Program:
    echo = api.remote(lambda n: n)

    def run() -> int:
        pending: list[Any] = []
        total = 0
        for n in range(500):
            if len(pending) >= 8:
                ready, pending = api.wait(pending)
                total += sum(api.get(ready))
            pending.append(echo.remote(n))
        return total + sum(api.get(pending))

    yield run, sum(range(500))


@program("A chain of 200 tasks while the driver computes", dask=False)
def _busy_driver(api: Any) -> Program:
    increment = api.remote(lambda value: value + 1)

    def run() -> int:
        ref = 0
        for _ in range(200):
            ref = increment.remote(ref)
        while not api.wait([ref], timeout=0)[0]:
            sum(n * n for n in range(300_000))
        return api.get(ref)

    yield run, 200


@program("20 tasks that each read a column of 100 arrays of 4 MB", dask=False)
def _shards(api: Any) -> Program:
    shards = [api.put(np.ones((2000, 250))) for _ in range(100)]
    scan = api.remote(lambda refs: sum(shard[:, 0].sum() for shard in api.get(refs)))
    yield lambda: api.get([scan.remote(shards) for _ in range(20)]), [200_000] * 20


@program("A generator of 1,000 items", dask=False)
def _stream(api: Any) -> Program:
    @api.remote
    def count() -> Iterator[int]:
        yield from (n for n in range(1000))  # Ray calls `send`, which a range lacks

    yield lambda: [api.get(ref) for ref in count.remote()], list(range(1000))


@program("Word count with 20 mappers and 10 reducers", dask=False)
def _word_count(api: Any) -> Program:
    texts = [" ".join(str(n * part % 500) for n in range(2000)) for part in range(20)]

    @api.remote
    def count(text: str) -> list[dict[str, int]]:
        counts = collections.Counter(text.split())
        return [{word: n for word, n in counts.items() if word[-1] == digit} for digit in "0123456789"]

    merge = api.remote(lambda *parts: sum(map(collections.Counter, parts), collections.Counter()))

    def run() -> dict[str, int]:
        columns = zip(*[count.options(num_returns=10).remote(text) for text in texts], strict=True)
        return sum(api.get([merge.remote(*column) for column in columns]), collections.Counter())

    yield run, collections.Counter(" ".join(texts).split())


@program("50 steps of gradient descent on 4 shards")
def _descent(api: Any) -> Program:
    shards = list(np.random.default_rng(0).normal(size=(4, 2000, 20)))

    def gradient(shard: Any, weights: Any) -> Any:
        return shard.T @ (shard @ weights - 1) / len(shard)

    def descend(gradients: Callable[[Any], list[Any]]) -> list[float]:
        weights = np.zeros(20)
        for _ in range(50):
            weights = weights - 0.01 * sum(gradients(weights))
        return list(weights.round(8))

    task, refs = api.remote(gradient), [api.put(shard) for shard in shards]
    expected = descend(lambda weights: [gradient(shard, weights) for shard in shards])
    yield lambda: descend(lambda weights: api.get([task.remote(ref, weights) for ref in refs])), expected


def _graph(pattern: str, width: int, steps: int, task_s: float, api: Any) -> Program:
    task = api.remote(task_bench.kernel)
    expected = task_bench.expected(pattern, width, steps)
    yield lambda: api.get(task_bench.submit(task.remote, pattern, width, steps, task_s)), expected


program("500 steps of two 1 ms tasks that need both before")(functools.partial(_graph, "all-to-all", 2, 500, 0.001))
for name in task_bench.PATTERNS:
    program(f"Task Bench {name}, 50 steps of 8 tasks of 0.1 ms")(functools.partial(_graph, name, 8, 50, 0.0001))


# Actors.


@program("A value through three actors, 300 times", dask=False)
def _pipeline(api: Any) -> Program:
    first, second, third = (api.remote(Accumulator).remote() for _ in range(3))

    def through(n: int) -> int:
        return api.get(third.increment.remote(second.increment.remote(first.increment.remote(n))))

    yield lambda: [through(n) for n in range(300)], list(range(3, 303))


@program("The same as a compiled graph", dask=False)
def _compiled(api: Any) -> Program:
    first, second, third = (api.remote(Accumulator).remote() for _ in range(3))
    with sys.modules[f"{api.__name__}.dag"].InputNode() as number:
        graph = third.increment.bind(second.increment.bind(first.increment.bind(number))).experimental_compile()
    yield lambda: [api.get(graph.execute(n)) for n in range(300)], list(range(3, 303))
    graph.teardown()


@program("A parameter server: 2 tasks send 100 updates of 400 kB", dask=False)
def _parameter_server(api: Any) -> Program:
    server = api.remote(Accumulator).remote()

    @api.remote
    def train(server: Any) -> None:
        for _ in range(100):
            api.get(server.add.remote(np.ones(50_000)))

    def run() -> float:
        api.get([train.remote(server) for _ in range(2)])
        return api.get(server.reset.remote())[-1]

    yield run, 200


@program("300 tasks that report to an actor", dask=False)
def _progress(api: Any) -> Program:
    counter = api.remote(Accumulator).remote()
    report = api.remote(lambda counter: api.get(counter.add.remote(1)))

    def run() -> int:
        api.get([report.remote(counter) for _ in range(300)])
        return api.get(counter.reset.remote())

    yield run, 300


def measure(title: str, run: Callable[[], Any], expected: Any) -> list[float]:
    """Return the seconds of the warm-up and of each later run."""
    times: list[float] = []
    while sum(times[1:]) < REPEATS_S:
        began = time.perf_counter()
        result = run()
        times.append(time.perf_counter() - began)
        if result != expected:
            sys.exit(f"wrong result: {title}")
    return times


def figures_of(title: str, setup: Callable[[Any], Program], api: Any) -> dict[str, float]:
    """Run one program, and return {measure: value}."""
    figures = {}
    for run, expected in setup(api):
        first, *later = measure(title, run, expected)
        figures[f"{title}, ms"] = 1000 * statistics.median(later)
        if setup is _large_put:
            figures[f"The first {title}, ms"] = 1000 * first
    return figures


def main(system: str, hosts: str, *only: str) -> None:
    """Print {measure: value} for the programs whose titles contain one of the given texts."""
    figures = {}
    with program_systems.start(system, int(hosts)) as api:
        for title, (setup, suits_dask) in PROGRAMS.items():
            if any(text in title for text in only) and (suits_dask or system != "dask"):
                try:
                    figures |= figures_of(title, setup, api)
                except TimeoutError as error:
                    if (system, setup) != ("ray", _compiled):  # Ray's compiled graphs hang now and then
                        raise
                    print(f"{title}: no figure for Ray in this round: {error}", file=sys.stderr)
        for pattern in task_bench.PATTERNS if hosts == "1" else ():
            title = f"{task_bench.METG} of {pattern}, µs"
            if any(text in title for text in only):
                figures[title] = 1e6 * task_bench.metg(api, pattern, program_systems.WORKERS)
    print(json.dumps(figures))


if __name__ == "__main__":
    main(*sys.argv[1:])
