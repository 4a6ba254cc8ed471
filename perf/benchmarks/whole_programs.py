"""Programs before and after one line was changed to use zmesh: `python -m perf.benchmarks.whole_programs [WORD...]`.

Each is timed with its start and exit, on one machine without a running node, in turns with its original. Both must
print the same. The words select the programs whose titles contain one of them.
"""

import argparse
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from perf.support.table import OURS, format_number, markdown, rotated
from perf.workloads import whole_programs as workloads

ORIGINAL = "Original"


def run(text: str, folder: Path, *, counts_cpu: bool) -> tuple[float, str]:
    """Run a program, and return its seconds and its output."""
    (folder / "main.py").write_text(text)
    clock = _children_cpu_s if counts_cpu else time.monotonic
    began_s = clock()
    done = subprocess.run([sys.executable, "main.py"], cwd=folder, stdout=subprocess.PIPE, text=True, check=True)
    return clock() - began_s, done.stdout


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def compare(program: workloads.Program, folder: Path, rounds: int, *, counts_cpu: bool) -> tuple[float, float]:
    """Return the median seconds of a program with zmesh, and of its original."""
    (folder / "helpers.py").write_text(program.module)
    texts = {OURS: program.ours, ORIGINAL: program.original}
    times: dict[str, list[float]] = {name: [] for name in texts}
    outputs = set()
    for number in range(rounds):
        for name in rotated(texts, number):
            seconds, output = run(texts[name], folder, counts_cpu=counts_cpu)
            times[name].append(seconds)
            outputs.add(output)
    if len(outputs) != 1:
        raise SystemExit(f"the outputs differ: {outputs}")
    return statistics.median(times[OURS]), statistics.median(times[ORIGINAL])


def main() -> None:
    """Measure and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--data", action="store_true", help="run the pipelines of Data instead of the pools")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--cpu", action="store_true", help="measure CPU time, which a busy machine distorts less")
    given = parser.parse_args()
    rows, ratios = [["Seconds", OURS, ORIGINAL, f"{OURS} / original"]], []
    with tempfile.TemporaryDirectory() as folder:
        if given.data:
            run(workloads.MAKE_INPUTS, Path(folder), counts_cpu=False)
        for title, program in (workloads.DATA if given.data else workloads.POOLS).items():
            if not given.words or any(word in title for word in given.words):
                ours, theirs = compare(program, Path(folder), given.rounds, counts_cpu=given.cpu)
                ratios.append(ours / theirs)
                rows.append([title, format_number(ours), format_number(theirs), f"{format_number(ours / theirs)}x"])
    rows.append(["Geometric mean", "", "", f"{format_number(statistics.geometric_mean(ratios))}x"])
    print(markdown(rows))


if __name__ == "__main__":
    main()
