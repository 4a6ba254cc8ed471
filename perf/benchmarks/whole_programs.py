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

from perf.support.table import OURS, Round, print_table, rotated
from perf.workloads import whole_programs as workloads

ORIGINAL = "Original"
INIT = "import zmesh; zmesh.init('local')\n"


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


def run_round(programs: dict[str, workloads.Program], folder: Path, number: int, *, counts_cpu: bool) -> Round:
    """Run each program once with zmesh and once without."""
    times: Round = {OURS: {}, ORIGINAL: {}}
    for title, program in programs.items():
        (folder / "helpers.py").write_text(program.module)
        texts, outputs = {OURS: program.ours, ORIGINAL: program.original}, {}
        for name in rotated(texts, number):
            times[name][f"{title}, s"], outputs[name] = run(texts[name], folder, counts_cpu=counts_cpu)
        if outputs[OURS] != outputs[ORIGINAL]:
            raise SystemExit(f"{title}: the outputs differ: {outputs}")
    for seconds in times.values():
        seconds["Geometric mean, s"] = statistics.geometric_mean(seconds.values())
    return times


def main() -> None:
    """Measure and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--data", action="store_true", help="run the pipelines of Data instead of the pools")
    parser.add_argument("--init", action="store_true", help="begin with zmesh.init(), so that workers are actors")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--cpu", action="store_true", help="measure CPU time, which a busy machine distorts less")
    given = parser.parse_args()
    programs = workloads.DATA if given.data else workloads.POOLS
    if given.words:
        programs = {title: programs[title] for title in programs if any(word in title for word in given.words)}
    if given.init:
        programs = {f"{title}, with `init`": one._replace(ours=INIT + one.ours) for title, one in programs.items()}
    with tempfile.TemporaryDirectory() as folder:
        if given.data:
            run(workloads.MAKE_INPUTS, Path(folder), counts_cpu=False)
        print_table([run_round(programs, Path(folder), number, counts_cpu=given.cpu) for number in range(given.rounds)])


if __name__ == "__main__":
    main()
