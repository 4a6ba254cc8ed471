"""Compares searches with Ray Tune, and with the same work done without a tuner.

The libraries take turns. Ray can be in a separate environment:

    python -m venv /tmp/ray && /tmp/ray/bin/pip install 'ray[tune]' optuna
    python -m perf.benchmarks.tune --ray /tmp/ray/bin/python
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile

from perf.support.table import Round, print_table, rotated

PROGRAM = "perf.workloads.tune_program"
QUESTIONS = {  # {name: (what is measured, its figure, trials or reports)}
    "random": ("1,000 random trials of a formula, s", "seconds", 1_000),
    "many": ("20,000 of them, s", "seconds", 20_000),
    "fresh": ("one of them, by Ray with a process for each of 10, ms", "trial_ms", 1_000),
    "late": ("the 2,000th trial by Optuna's TPE, in times the 200th", "growth", 2_000),
    "optuna": ("200 trials by Optuna's TPE, s", "seconds", 200),
    "asha": ("ASHA: 100 trials of up to 50 reports, s", "seconds", 100),
    "report": ("A report without a scheduler's decision, µs", "median_us", 2_000),
    "decided": ("A report that waits for a decision, µs", "median_us", 1_000),
    "population": ("PBT: 8 trials of 20 steps, a checkpoint of 10 MB at each, s", "seconds", 8),
    "values": ("the same with the states as values, by Ray as files, s", "seconds", 8),
    "population5": ("PBT: 8 trials of 20 steps, a checkpoint of 10 MB at every fifth, s", "seconds", 8),
    "values5": ("at every fifth step, with the states as values, by Ray as files, s", "seconds", 8),
    "driver": ("what the driver of that with files reads and writes, MB", "driver_megabytes", 8),
    "restore": ("the driver is killed amid 100 trials of 0.2 s: from restore to the next trial, s", "seconds", 100),
    "again": ("trials that had ended, and run again then", "again", 100),
}
SAME_AS = {"many": "random", "driver": "population5", "again": "restore"}  # {question: the search that answers it}
ALONE = {"optuna": ["optuna"], "population": ["loop", "copy"], "values": ["loop", "copy"]}  # without a search
TITLES = {"ray": "Ray Tune", "optuna": "Optuna alone", "loop": "no search", "copy": "no search, one copy"}
ONLY_HERE = ("many", "late", "driver", "restore", "again")  # Ray would take an hour, or the goal is no ratio


def measure(python: str, library: str, question: str, share: float) -> dict[str, float]:
    """Run one search in a fresh interpreter, and return its figures."""
    what = SAME_AS.get(question, question)
    command = [python, "-m", PROGRAM, library, what, str(max(8, round(share * QUESTIONS[question][2])))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{library} failed: {done.stderr[-2000:]}")
    figures: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return figures


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--ray", help="the Python of an environment with Ray; without it, it is left out")
    parser.add_argument("--only", default=",".join(QUESTIONS), help="of %(default)s")
    parser.add_argument("--share", type=float, default=1.0, help="this part of the trials only, to try the script")
    given = parser.parse_args()
    rounds: list[Round] = [{} for _ in range(given.rounds)]
    with tempfile.TemporaryDirectory(prefix="zp") as directory:
        os.environ["XDG_RUNTIME_DIR"] = directory
        for question in given.only.split(","):
            title, figure, _ = QUESTIONS[question]
            pythons = dict.fromkeys(["zmesh", *ALONE.get(question, ())], sys.executable)
            if given.ray and question not in ONLY_HERE:
                pythons["ray"] = given.ray
            for number, figures in enumerate(rounds):
                for one in rotated(pythons, number):
                    found = measure(pythons[one], one, question, given.share)
                    figures.setdefault(TITLES.get(one, one), {})[title] = found[figure]
    print_table(rounds, references=[TITLES["loop"], TITLES["copy"]])


if __name__ == "__main__":
    main()
