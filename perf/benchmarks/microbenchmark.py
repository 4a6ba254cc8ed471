"""Ray's own microbenchmark, `ray/_private/ray_perf.py` of the installed wheel, on Ray and under `zmesh as-ray`.

Only its timer is replaced, by one that takes fewer seconds. The part for Ray Client is left out.
"""

import argparse
import importlib.util
import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from perf.support.table import OURS, print_table, rotated
from tests.upstream import ray_microbenchmark

WARM_UP_S, MEASURE_S = 0.5, 1.5


def calls_per_second(function: Callable[[], object], seconds: float) -> float:
    """Call a function at least once, and for at least that long."""
    started, calls = time.perf_counter(), 0
    while not calls or time.perf_counter() - started < seconds:
        function()
        calls += 1
    return calls / (time.perf_counter() - started)


def take_turn(ray_directory: str) -> None:
    """Run the benchmark on whatever `import ray` gives, and print the rates as a line of JSON."""
    rates = {}

    def timeit(name: str, function: Callable[[], object], multiplier: float = 1, **_: object) -> list[object]:
        calls_per_second(function, WARM_UP_S)
        rates[f"{name}, 1/s"] = multiplier * calls_per_second(function, MEASURE_S)
        return []

    ray_microbenchmark.run(ray_directory, timeit)
    print(f"\nrates {json.dumps(rates)}")


def main() -> None:
    """Measure both, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--turn", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.turn:
        take_turn(options.turn)
        return
    ray = importlib.util.find_spec("ray")
    if ray is None or ray.origin is None:
        parser.error("Ray is not installed")
    turn = [sys.executable, "-m", "perf.benchmarks.microbenchmark", "--turn", str(Path(ray.origin).parent)]
    commands = {OURS: [str(Path(sys.executable).with_name("zmesh")), "as-ray", *turn], "Ray": turn}

    def rates(name: str) -> dict[str, float]:
        return json.loads(subprocess.check_output(commands[name], text=True).split("\nrates ")[1].splitlines()[0])

    print_table([{name: rates(name) for name in rotated(commands, number)} for number in range(options.rounds)])


if __name__ == "__main__":
    main()
