"""Compares `zmesh map` with GNU parallel and xargs.

The commands take turns. The benchmark starts its own node.
"""

import argparse
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from perf.support.table import Round, print_table, rotated

ZMESH = shlex.quote(str(Path(sys.executable).with_name("zmesh")))
JOBS = 2000
LINES = 100_000
PYTHONS = 100  # GNU parallel starts a Python for each line: few are enough
STARTS = 11  # per round, for the time to the first output
FIRST = "First output"


def measures(text: str, size: int) -> dict[str, dict[str, tuple[str, float]]]:
    """Return {what is measured: {who does it: (command line, how many jobs, lines or units of 100 MB)}}."""
    others = {"GNU parallel": ("ls | parallel wc -l", 1)}
    each = f"seq {JOBS} | sed 's/.*/x/' |"
    return {
        "A job of `true`": {
            "zmesh": (f"{each} {ZMESH} map true", JOBS),
            "GNU parallel": (f"{each} parallel -j2 true", JOBS),
            "xargs": (f"{each} xargs -P2 -n1 true", JOBS),
        },
        "100 MB through `--pipe wc -l`": {
            "zmesh": (f"{ZMESH} map --pipe wc -l < {text}", size / 1e8),
            "GNU parallel": (f"parallel -j2 --pipe wc -l < {text}", size / 1e8),
        },
        "A line of Python": {
            "zmesh": (f"seq {LINES} | {ZMESH} map --py 'int(x) * 2'", LINES),
            "GNU parallel": (f"seq {PYTHONS} | parallel -j2 \"{sys.executable} -c 'print({{}} * 2)'\"", PYTHONS),
        },
        f"{FIRST} with a running node": {"zmesh": (f"ls | {ZMESH} map wc -l", 1), **others},
        f"{FIRST} without a node": {"zmesh": (f"ls | ZMESH_NODE=local {ZMESH} map wc -l", 1), **others},
    }


def seconds(command: str) -> float:
    """Return how long a command line takes."""
    begun = time.perf_counter()
    subprocess.run(["/bin/sh", "-c", command], stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - begun


def seconds_to_output(command: str) -> float:
    """Return how long it takes until a command line has written a byte, in the directory of this script."""
    begun = time.perf_counter()
    how = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "cwd": Path(__file__).parent}
    with subprocess.Popen(["/bin/sh", "-c", command], **how) as process:
        if not process.stdout.read(1):
            raise SystemExit(f"{command} has written nothing")
        took = time.perf_counter() - begun
        process.stdout.read()
    return took


def median_seconds_to_output(command: str) -> float:
    """Return the median of several starts, because a single one is short enough to vary by a quarter."""
    return statistics.median(seconds_to_output(command) for _ in range(STARTS))


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--megabytes", type=int, default=2000, help="of text for --pipe")
    parser.add_argument("--only", default="", help="part of the name of a measure")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="zs") as directory:
        os.environ["XDG_RUNTIME_DIR"] = directory
        text = f"{directory}/text"
        with open(text, "wb") as file:
            file.writelines((b"x" * 99 + b"\n") * 10_000 for _ in range(given.megabytes))
        subprocess.run(f"{ZMESH} up --num-cpus 2", shell=True, stdout=subprocess.DEVNULL, check=True)
        try:
            rounds: list[Round] = [{} for _ in range(given.rounds)]
            for name, peers in measures(text, given.megabytes * 1_000_000).items():
                timed = median_seconds_to_output if name.startswith(FIRST) else seconds
                for number, figures in enumerate(rounds if given.only in name else []):
                    for peer in rotated(peers, number):
                        line, many = peers[peer]
                        figures.setdefault(peer, {})[f"{name}, ms"] = 1e3 * timed(line) / many
            print_table(rounds)
        finally:
            subprocess.run(f"{ZMESH} down", shell=True, stdout=subprocess.DEVNULL, check=True)


if __name__ == "__main__":
    main()
