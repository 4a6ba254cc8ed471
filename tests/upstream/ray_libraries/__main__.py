"""Runs a job with each library that imports Ray, and compares its result with that of the library's serial path.

    python -m tests.upstream.ray_libraries [NAME...]             on zmesh, small
    python -m tests.upstream.ray_libraries --compare [NAME...]   on Ray and on zmesh, large: prints time and memory

Install `requirements-all.txt`, `.[data]`, and for --compare `ray[default,tune,data]==2.55.1`. It needs
root: each job runs in a network namespace that has only a loopback interface, since several libraries send telemetry,
and in a PID namespace, which keeps its daemons among its descendants and ends them with it.
"""

import argparse
import contextlib
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

HERE = Path(__file__).parent
ISOLATED = [
    "unshare",
    "--net",
    "--pid",
    "--kill-child",
    "--mount-proc",
    "sh",
    "-c",
    'ip link set lo up && "$@"; exit $?',
    "sh",
]
TIMEOUT_S = 600
SAMPLE_S = 0.1  # a process may use this much CPU time after its last sample
SAMPLES_PER_MEMORY_SAMPLE = 5
TOLERANCE = 1e-6


class JobError(Exception):
    pass


@dataclass
class Run:
    result: object = None
    wall_s: float = 0.0
    cpu_s: float = 0.0
    peak_bytes: int = 0

    def __str__(self):
        return f"{self.cpu_s:.0f} | {self.wall_s:.0f} | {self.peak_bytes / 2**20:,.0f}"


def watch(process):
    """Wait for a process, and sample the CPU time and the summed proportional set size of its descendants."""
    run, cpu_s, samples, start = Run(), {}, 0, time.monotonic()
    while process.poll() is None and time.monotonic() - start < TIMEOUT_S:
        used = 0
        for child in psutil.Process(process.pid).children(recursive=True):
            with contextlib.suppress(psutil.Error):
                cpu_s[child] = sum(child.cpu_times()[:2])
                used += 0 if samples % SAMPLES_PER_MEMORY_SAMPLE else child.memory_full_info().pss
        run.peak_bytes, samples = max(run.peak_bytes, used), samples + 1
        time.sleep(SAMPLE_S)
    run.wall_s, run.cpu_s = time.monotonic() - start, sum(cpu_s.values())
    return run


def run_job(name, *, on_zmesh=True, parallel=True, large=False):
    programs = Path(sys.executable).parent
    stand_in = [programs / "zmesh", "as-ray"] if on_zmesh else []
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, open(f"{folder}/log", "w+", errors="replace") as log:
        settings = {"JOB_PARALLEL": str(int(parallel)), "JOB_LARGE": str(int(large)), "RAY_USAGE_STATS_ENABLED": "0"}
        places = dict.fromkeys(("HOME", "RAY_TMPDIR", "XDG_RUNTIME_DIR", "ZMESH_RESULTS_DIR"), folder)
        env = os.environ | settings | places | {"PATH": f"{programs}:{os.environ['PATH']}"}
        command = [*ISOLATED, *stand_in, sys.executable, HERE / f"{name}_job.py"]
        with subprocess.Popen(
            command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        ) as process:
            try:
                run = watch(process)
            finally:
                process.kill()
        if process.returncode:
            log.seek(0)
            path = "Ray" if not on_zmesh else "zmesh" if parallel else "the serial path"
            raise JobError(f"exit code {process.returncode} on {path}:\n{log.read()[-5000:]}")
        run.result = json.loads(Path(folder, "result.json").read_text())
    return run


def check_equal(found, expected, path="result"):
    if isinstance(found, dict) and isinstance(expected, dict) and found.keys() == expected.keys():
        for key in found:
            check_equal(found[key], expected[key], f"{path}[{key!r}]")
    elif isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        for index, pair in enumerate(zip(found, expected, strict=True)):
            check_equal(*pair, f"{path}[{index}]")
    elif found != expected and not (
        isinstance(found, float) and isinstance(expected, float) and math.isclose(found, expected, rel_tol=TOLERANCE)
    ):
        raise JobError(f"{path} is {found!r:.500} on zmesh instead of {expected!r:.500}")


def main():
    known = sorted(path.name.removesuffix("_job.py") for path in HERE.glob("*_job.py"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--compare", action="store_true", help="compare large jobs on Ray and on zmesh")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: {' '.join(known)}")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"no such job: {' '.join(unknown)}")
    if arguments.compare:
        print("| Library | Ray: CPU s | wall s | peak MiB | zmesh: CPU s | wall s | peak MiB |", flush=True)
    failed = []
    for name in arguments.names or known:
        try:
            found = run_job(name, large=arguments.compare)
            expected = run_job(name, on_zmesh=False, large=True) if arguments.compare else run_job(name, parallel=False)
            check_equal(found.result, expected.result)
        except JobError as error:
            failed.append(name)
            print(f"{name} FAILED: {error}", flush=True)
        else:
            passed = f"{name} passed in {found.wall_s + expected.wall_s:.0f} s"
            print(f"| {name} | {expected} | {found} |" if arguments.compare else passed, flush=True)
    sys.exit(f"failed: {' '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
