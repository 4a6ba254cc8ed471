"""Measures getting, reading and changing an array of 100 MB, and the memory of its readers.

Arrays are mapped copy-on-write: pages stay shared until they are written. The reference is a plain copy, which a
program would need if arrays were read-only. Times are medians. Memory is the sum of the readers' PSS, which divides a
shared page among the processes that map it.

    python -m perf.benchmarks.copy_on_write [--megabytes 100] [--rounds 11] [--readers 8]
"""

import argparse
import statistics
from collections.abc import Callable
from time import perf_counter
from typing import Any

import numpy

import zmesh


@zmesh.remote(num_cpus=0)
class Reader:
    """Holds an array."""

    def read(self, array: Any) -> int:
        """Read all of it, and keep it."""
        self.array = array
        array.sum()
        return pss()

    def change(self, share: float) -> int:
        """Change some of it."""
        self.array[: int(share * len(self.array))] += 1
        return pss()


def pss() -> int:
    """Return the proportional set size of this process."""
    with open("/proc/self/smaps_rollup") as file:
        return next(int(line.split()[1]) * 1024 for line in file if line.startswith("Pss:"))


def measure_times(megabytes: int, rounds: int) -> None:
    """Print what one reader waits for."""
    times: dict[str, list[float]] = {}

    def timed(what: str, function: Callable[..., Any], *args: Any) -> Any:
        begun = perf_counter()
        result = function(*args)
        times.setdefault(what, []).append(perf_counter() - begun)
        return result

    make = zmesh.remote(numpy.ones)
    for _ in range(rounds):
        ref = make.remote(megabytes * 125_000)
        zmesh.wait([ref])
        array = timed("get", zmesh.get, ref)
        other = timed("get again, while the first is there", zmesh.get, ref)
        timed("read all", array.sum)
        timed("read all again", array.sum)
        plain = timed("copy", array.copy)
        timed("change all", numpy.add, array, 1, array)
        timed("change all again", numpy.add, array, 1, array)
        timed("change all of the copy", numpy.add, plain, 1, plain)
        assert (array[0], other[0], plain[0]) == (3, 1, 2)
        del array, other, plain, ref
    for what, found in times.items():
        print(f"| {what} | {1e3 * statistics.median(found):,.1f} ms |")


def measure_memory(megabytes: int, readers: int) -> None:
    """Print what several readers take."""
    actors = [Reader.remote() for _ in range(readers)]

    def taken() -> int:
        zmesh.get([actor.change.remote(0) for actor in actors])  # all are done: shares do not change any more
        return sum(zmesh.get([actor.change.remote(0) for actor in actors]))

    zmesh.get([actor.read.remote(numpy.zeros(1)) for actor in actors])
    before = taken()
    ref = zmesh.put(numpy.ones(megabytes * 125_000))
    zmesh.get([actor.read.remote(ref) for actor in actors])
    for share in (0.0, 0.1, 1.0):
        zmesh.get([actor.change.remote(share) for actor in actors])
        print(f"| {readers} readers, each of which changed {share:.0%} | {(taken() - before) / 1e6:,.0f} MB |")


def main() -> None:
    """Measure both."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--readers", type=int, default=8)
    given = parser.parse_args()
    with zmesh.init("local", num_cpus=2):
        measure_times(given.megabytes, given.rounds)
        measure_memory(given.megabytes, given.readers)


if __name__ == "__main__":
    main()
