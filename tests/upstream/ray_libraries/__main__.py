"""Runs a job with each library that imports Ray, and compares its result with that of the library's serial path.

    python -m tests.upstream.ray_libraries [NAME...]             on zmesh, small
    python -m tests.upstream.ray_libraries --compare [NAME...]   on Ray and on zmesh, large: prints time and memory
    python -m tests.upstream.ray_libraries --two-hosts NAME...   on two hosts that `ray start` has joined

Install `requirements-all.txt`, `.[data]`, and for --compare `ray[default,tune,data]==2.55.1`. It needs
root: each job runs in a network namespace that has only a loopback interface, since several libraries send telemetry,
and in a PID namespace, which keeps its daemons among its descendants and ends them with it.

The jobs in SEPARATE run only if they are named. Each file in `separate/` describes an environment for some of them.
"""

import argparse
import contextlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.hosts.namespaces import Hosts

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
SEPARATE = ("data_juicer", "unidist", "vllm", "xenna")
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


def run_job(name, *, on_zmesh=True, parallel=True, large=False, hosts=1):
    programs = Path(sys.executable).parent
    stand_in = [programs / "zmesh", "as-ray"] if on_zmesh else []
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, open(f"{folder}/log", "w+", errors="replace") as log:
        settings = {"JOB_PARALLEL": str(int(parallel)), "JOB_LARGE": str(int(large)), "RAY_USAGE_STATS_ENABLED": "0"}
        settings["JOB_HOSTS"] = str(hosts)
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


def run_on_two_hosts(name):
    """Submit a job to two network namespaces that share a directory, and check that both have run a part of it."""
    programs, start = Path(sys.executable).parent, time.monotonic()
    env = {"PATH": f"{programs}:{os.environ['PATH']}", "JOB_HOSTS": "2", "GLOO_SOCKET_IFNAME": "eth0"}
    with Hosts(2) as hosts:

        def ray(host, *words):
            done = hosts.run(host, ["zmesh", "as-ray", "ray", *words], TIMEOUT_S, env=env, cwd=hosts.config_home)
            if done.returncode:
                raise JobError(f"`ray {words[0]}` has failed:\n{(done.stdout + done.stderr)[-5000:]}")
            return done.stdout

        ray(
            0,
            "start",
            "--num-cpus=2",
            "--labels=trusted-network=true",
            "--head",
            f"--node-ip-address={hosts.address(0)}",
        )
        ray(1, "start", "--num-cpus=2", "--labels=trusted-network=true", f"--address={hosts.address(0)}:6379")
        ray(0, "job", "submit", "--", "python", str(HERE / f"{name}_job.py"))
        tasks = json.loads(ray(0, "list", "tasks", "--format=json", "--limit=100000", "--filter=state=FINISHED"))
        own = [
            task for task in tasks if not re.search("Job(Manager|Runner)|job manager|detached|node_info", task["name"])
        ]
        if len({task["node_id"] for task in own}) != 2:
            raise JobError("only one host has run its tasks")
        return Run(json.loads(Path(hosts.config_home, "result.json").read_text()), time.monotonic() - start)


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
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--two-hosts", action="store_true", help="run small jobs on two hosts")
    modes.add_argument("--compare", action="store_true", help="compare large jobs on Ray and on zmesh")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"any of: {' '.join(known)}")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"no such job: {' '.join(unknown)}")
    if arguments.compare:
        print("| Library | Ray: CPU s | wall s | peak MiB | zmesh: CPU s | wall s | peak MiB |", flush=True)
    failed = []
    for name in arguments.names or [name for name in known if name not in SEPARATE]:
        try:
            found = run_on_two_hosts(name) if arguments.two_hosts else run_job(name, large=arguments.compare)
            if arguments.compare:
                expected = run_job(name, on_zmesh=False, large=True)
            else:
                expected = run_job(name, parallel=False, hosts=2 if arguments.two_hosts else 1)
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
