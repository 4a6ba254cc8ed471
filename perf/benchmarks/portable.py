"""Compares an earlier checkout, this tree on Linux, its portable side and ProcessPoolExecutor, in interleaved rounds.

    python -m perf.benchmarks.portable --baseline DIR [--seconds 200]

Each turn is a fresh interpreter with two workers. The portable side runs in the emulation of tests/portable, whose
kqueue is written in Python and which adds to the start of each interpreter: its figures are not those of a Mac.
"""

import argparse
import compileall
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.portable import emulation

ROOT = Path(__file__).resolve().parents[2]
POOL = "ProcessPoolExecutor"
MEASURES = ("tasks per second", "round trip, µs", "start-up, ms")
TURN = """
import json, statistics, sys
from time import perf_counter

def nothing():
    pass

began = perf_counter()
if sys.argv[1] == "pool":
    from concurrent.futures import ProcessPoolExecutor
    pool = ProcessPoolExecutor(2)
    submit, get, close = lambda: pool.submit(nothing), lambda all: [one.result() for one in all], pool.shutdown
else:
    import zmesh
    assert zmesh.__file__.startswith(sys.argv[1]), zmesh.__file__
    zmesh.init(num_cpus=2)
    submit, get, close = zmesh.remote(nothing).remote, zmesh.get, zmesh.shutdown

def seconds(count):
    start = perf_counter()
    get([submit() for _ in range(count)])
    return perf_counter() - start

seconds(1)
start_up = perf_counter() - began
seconds(1000)
round_trip = statistics.median(seconds(1) for _ in range(1000))
count = 4000 if sys.argv[1] == "pool" else 20_000
print(json.dumps([count / seconds(count), round_trip * 1e6, start_up * 1e3]))
close()
"""


def turn(python: Path, tree: Path | None, folder: Path) -> list[float]:
    """Return the MEASURES of the zmesh in `tree`, or of ProcessPoolExecutor for None."""
    packages = folder / "empty" if tree is None else tree
    variables = os.environ | {"PYTHONPATH": str(packages), "XDG_RUNTIME_DIR": str(folder)}
    command = [python, "-c", TURN, "pool" if tree is None else tree]
    return json.loads(subprocess.check_output(command, cwd=folder, env=variables, timeout=120))


def linked(checkout: Path, folder: Path) -> Path:
    """Return a directory from which both packages of a checkout are imported, so that all are found in the same way."""
    folder.mkdir()
    for name, source in (("zmesh", "zmesh"), ("zmesh_cli", "cli")):
        compileall.compile_dir(checkout / source, quiet=2)
        (folder / name).symlink_to(checkout.resolve() / source)
    return folder


def ratios(rounds: list[list[float]], reference: list[list[float]], index: int) -> str:
    """Return the median and the quartiles of the ratios of one measure within each round."""
    paired = [one[index] / other[index] for one, other in zip(rounds, reference, strict=True)]
    low, middle, high = statistics.quantiles(paired, method="inclusive") if len(paired) > 1 else 3 * paired
    return f"{middle:.2f}x, {low:.2f} to {high:.2f}"


def main() -> None:
    """Print medians, with the ratios to the baseline, and then those of the portable side to ProcessPoolExecutor."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--baseline", type=Path, required=True, help="a checkout of an earlier commit")
    parser.add_argument("--seconds", type=float, default=200, help="start no round that is expected to end later")
    options = parser.parse_args()
    deadline = time.monotonic() + options.seconds
    with tempfile.TemporaryDirectory(prefix="zp-") as name:
        folder, python = Path(name), Path(sys.executable)
        ours = linked(ROOT, folder / "ours")
        contenders = {
            "baseline": (python, linked(options.baseline, folder / "base")),
            "Linux": (python, ours),
            "portable": (emulation.create(folder / "venv") / "python", ours),
            POOL: (python, None),
        }
        names = list(contenders)
        results: dict[str, list[list[float]]] = {name: [] for name in names}
        count, longest = 0, 0.0
        while not count or time.monotonic() + longest < deadline:
            began = time.monotonic()
            for name in names[count % len(names) :] + names[: count % len(names)]:
                results[name].append(turn(*contenders[name], folder))
            count, longest = count + 1, max(longest, time.monotonic() - began)
    print(f"| median of {count} rounds | {' | '.join(MEASURES)} |\n|---|---|---|---|")
    for name, rounds in results.items():
        cells = []
        for index in range(len(MEASURES)):
            cells.append(f"{statistics.median(one[index] for one in rounds):,.0f}")
            cells[-1] += "" if name == "baseline" else f" ({ratios(rounds, results['baseline'], index)})"
        print(f"| {name} | {' | '.join(cells)} |")
    cells = [ratios(results["portable"], results[POOL], index) for index in range(len(MEASURES))]
    print(f"| portable / {POOL} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
