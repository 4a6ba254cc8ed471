"""Embeds the sentences of one CSV file with all-MiniLM-L6-v2 on two CPUs: `python -m perf.benchmarks.embedding`.

The reference is two plain processes that take half of the file each. The time runs from the start of Python to the last
vector. The cost of a worker is the highest of any in two executions, after its imports and before it loads the model.
The CPU time of all processes lacks those that nobody waits for, which may include Ray's workers.
The model must be in the cache of Hugging Face; `.ci/run models` downloads it.
"""

import argparse
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from perf.support import processes
from perf.support.table import OURS, Round, print_table, rotated

PROGRAM = Path(__file__).parents[1] / "workloads" / "embedding_program.py"
PLAIN = "two processes"
WORDS = "the a river town market opens closes early late people buy sell bread tickets near after storm music"


def measure(arguments: list[str], path: Path) -> tuple[dict[str, float], float]:
    """Run a process for each argument. Return the measures, and a checksum of the vectors."""
    variables = os.environ | {"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
    began_at, before = time.time(), os.times()
    commands = [[sys.executable, "-P", str(PROGRAM), argument, str(path)] for argument in arguments]
    running = [subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) for command in commands]
    results = [json.loads(process.communicate()[0].partition("RESULT")[2].partition("\n")[0]) for process in running]
    processes.end_descendants(10)
    measures = {
        "time, s": max(result["done_at"] for result in results) - began_at,
        "CPU time of all processes, s": sum(os.times()[2:4]) - sum(before[2:4]),
        "CPU time to start a worker, s": max(result["start_s"] for result in results),
        "private memory of a worker, MiB": max(result["start_mib"] for result in results),
    }
    return measures, sum(result["total"] for result in results)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sentences", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peers", choices=("ray", "none"), default="ray")
    args = parser.parse_args()
    processes.adopt_orphans()
    systems = {OURS: ["zmesh"], PLAIN: ["0", "1"]} | ({"Ray Data": ["ray"]} if args.peers == "ray" else {})
    rounds: list[Round] = [{name: {} for name in systems} for _ in range(args.rounds)]
    rng, totals = random.Random(0), dict[str, float]()
    with tempfile.TemporaryDirectory() as folder:
        lines = [" ".join(rng.choices(WORDS.split(), k=rng.randint(8, 30))) for _ in range(args.sentences)]
        (path := Path(folder, "sentences.csv")).write_text("\n".join(["text", *lines, ""]))
        for number, results in enumerate(rounds):
            for name in rotated(systems, number):
                results[name], totals[name] = measure(systems[name], path)
            if not all(math.isclose(total, totals[PLAIN], rel_tol=1e-5) for total in totals.values()):
                raise SystemExit(f"the vectors differ: {totals}")
    print_table(rounds, [PLAIN])


if __name__ == "__main__":
    main()
