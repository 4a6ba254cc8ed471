"""Whole programs on shared directories: `python -m perf.benchmarks.shared_programs`. Needs root, sshfs and bindfs.

The machines are those of shared_files.py, on unlimited links. Each program runs in a new folder, and is timed with its
start and exit. In the ideal, the hosts have the very directory. With sshfs, the program names its files in a mount
without caches. Every result is compared with the ideal's.
bindfs passes each operation on to the host's own disk, in C and without a network, so it shows what FUSE alone costs.
"""

import argparse
import contextlib
import math
import mmap
import statistics
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from typing import NamedTuple

from perf.benchmarks.shared_files import Setting
from perf.support.table import OURS, format_number, markdown, rotated
from tests.hosts.share.machines import HOME

IDEAL, SSHFS, BINDFS = "Ideal", "sshfs", "bindfs"
PLACES = {IDEAL: "/mnt/same", SSHFS: "/mnt/sshfs", BINDFS: "/mnt/bindfs"}
HEAD = """
import glob, json, os, shutil, sys, zlib, zmesh
from pathlib import Path
from zmesh.util.multiprocessing import Pool
top = os.environ["TOP"]
def put(path, data):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(data if isinstance(data, bytes) else data.encode())
"""


class Program(NamedTuple):
    """Python that makes the input, the program itself, and a shell script that describes its output."""

    make: str
    main: str
    check: str = ":"
    command: str = "python main.py"


PROGRAMS = {
    "Start with 200 modules": Program(
        """
        for n in range(200):
            put(f"lib/part{n // 20}/module{n}.py", "import os, re\\n" + f"def f(): return {n}\\n" * 30)
            put(f"lib/part{n // 20}/__init__.py", "")
        imports = "".join(f"import lib.part{n // 20}.module{n}\\n" for n in range(200))
        put("lib/__init__.py", imports + "def total(): return part9.module199.f()")
        """,
        """
        import lib
        print(zmesh.get([zmesh.remote(lib.total).remote() for _ in range(16)]))
        """,
    ),
    "`exists`, `glob` and `stat` for 400 items": Program(
        """
        for n in range(2000):
            put(f"items/{n // 5}/{n}.txt", "x" * n)
        put("done/7.json", "{}")
        """,
        """
        def size(n):
            if os.path.exists(f"{top}/done/{n}.json"):
                return 0
            return sum(os.stat(path).st_size for path in glob.glob(f"{top}/items/{n}/*.txt"))
        with Pool() as pool:
            print(sum(pool.map(size, range(400))))
        """,
    ),
    "2,000 files of 20 kB, twice": Program(
        """
        import random
        for n in range(2000):
            put(f"images/{n}.jpg", os.urandom(19_000) + random.Random(n).randbytes(1000))
        """,
        """
        def checksum(path):
            with open(path, "rb") as file:
                return zlib.crc32(file.read()[19_000:])
        with Pool() as pool:
            print([sum(pool.map(checksum, glob.glob(f"{top}/images/*.jpg"))) for _ in range(2)])
        """,
    ),
    "A pool writes 2,000 small files": Program(
        'put("out/keep", "")',
        """
        def save(n):
            with open(f"{top}/out/{n}.json", "w") as file:
                json.dump({"n": n}, file)
        with Pool() as pool:
            pool.map(save, range(2000))
        """,
        "cat out/* | cksum",
    ),
    "A pool appends 2,000 lines": Program(
        "",
        """
        def log(n):
            with open(f"{top}/progress.log", "a") as file:
                print(n, file=file)
        with Pool() as pool:
            pool.map(log, range(2000))
        """,
        "sort progress.log | cksum",
    ),
    "2,000 tasks read one file": Program(
        """put("config.json", json.dumps({"step": 3, "notes": "x" * 2000}))""",
        """
        @zmesh.remote
        def step(n):
            with open(f"{top}/config.json") as file:
                return n * json.load(file)["step"]
        print(sum(zmesh.get([step.remote(n) for n in range(2000)])))
        """,
    ),
    "1,000 tasks write a file each": Program(
        'put("out/keep", "")',
        """
        @zmesh.remote
        def save(n):
            Path(f"{top}/out/{n}.txt").write_text(str(n))
        zmesh.get([save.remote(n) for n in range(1000)])
        """,
        "cat out/* | cksum",
    ),
    "`zmesh map gzip`, 500 files": Program(
        """
        for n in range(500):
            put(f"texts/{n}.txt", f"line {n}\\n" * 400)
        """,
        "",
        "zcat texts/*.gz | cksum",
        "ls $TOP/texts/*.txt | zmesh map 'gzip -c {} >{}.gz'",
    ),
}
LARGE_BYTES = 10**9
MAKE_LARGE = f"with open('large', 'wb') as file: [file.write(os.urandom(10**7)) for _ in range({LARGE_BYTES // 10**7})]"
NOTHING = "print(zmesh.get(zmesh.remote(lambda: 0).remote()))"
LARGE = {
    "Reading": Program(
        MAKE_LARGE,
        """
        def read():
            with open("large", "rb") as file:
                return sum(map(len, iter(lambda: file.read(1 << 20), b"")))
        print(zmesh.get(zmesh.remote(read).remote()))
        """,
    ),
    "Writing": Program(
        "",
        f"""
        def write():
            with open("large", "wb") as file:
                data = os.urandom(10**6)
                return sum(file.write(data) for _ in range({LARGE_BYTES} // 10**6))
        print(zmesh.get(zmesh.remote(write).remote()))
        """,
        "wc -c large",
    ),
    "A local copy, without zmesh": Program(MAKE_LARGE, NOTHING, command="cp large copy; python main.py"),
    "Neither": Program("", NOTHING),
}


class Run(NamedTuple):
    """The outcome of a program. One that has exceeded the time limit has no output."""

    seconds: float
    cpu_s: float
    output: str | None


def cpu_seconds() -> float:
    """Return the CPU time of the whole machine, which includes the kernel's own threads. Source: proc_stat(5)."""
    user, nice, system, _, _, interrupts, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft) / 100


def run(setting: Setting, system: str, program: Program, limit_s: float) -> Run:
    """Run a program in a new folder."""
    lab, setting.count = setting.lab, setting.count + 1
    folder = f"{PLACES.get(system, HOME)}/run{setting.count}"
    is_mounted = system in (SSHFS, BINDFS)
    home = f"{HOME}/run{setting.count}" if is_mounted else folder
    variables = {"TOP": folder if is_mounted else ".", "ZMESH_PER_HOST": "/mnt/sshfs:/mnt/bindfs"}
    variables |= {"PYTHONPATH": folder} if is_mounted else {}
    sources = {"MAKE": HEAD + textwrap.dedent(program.make), "MAIN": HEAD + textwrap.dedent(program.main)}
    script = f'mkdir -p {folder} {home}; echo "$MAIN" >{home}/main.py; cd {folder}; python -c "$MAKE"; sync -f .'
    lab.check(0, script, **sources, **variables)
    used_s, began_s = cpu_seconds(), time.monotonic()
    script = 'timeout -s KILL $LIMIT bash -ec "$COMMAND"'
    process = lab.start(0, script, home, LIMIT=limit_s, COMMAND=program.command, **variables)
    output, errors = process.communicate()
    seconds = time.monotonic() - began_s
    if process.returncode and seconds < limit_s:
        sys.exit(f"{system}: {errors}")
    if errors and system == OURS:
        sys.exit(errors)
    time.sleep(0.3 if seconds < limit_s else 2)  # for the processes to end
    cpu_s = cpu_seconds() - used_s
    with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
        output += lab.check(0, program.check, folder)
    lab.check(0, f"rm -rf {folder} {home} 2>/dev/null || :")
    return Run(min(seconds, limit_s), cpu_s, output if seconds < limit_s else None)


def compare(setting: Setting, given: argparse.Namespace, round_trip_ms: int) -> list[list[str]]:
    """Return the rows for one round trip time."""
    label = f"{round_trip_ms or 'under 1'} ms"
    rows, ratios = [], {system: [] for system in given.systems}
    for name, program in PROGRAMS.items():
        if given.programs and not any(word in name for word in given.programs):
            continue
        runs: dict[str, list[Run]] = {system: [] for system in given.systems}
        for number in range(given.rounds):
            for system in rotated(given.systems, number):
                if number == 0 or system in (OURS, IDEAL) or not round_trip_ms:
                    runs[system].append(run(setting, system, program, given.limit if system == SSHFS else 300))
                    print(name, label, system, runs[system][-1][:2], file=sys.stderr)
        seconds = {system: statistics.median(one.seconds for one in found) for system, found in runs.items()}
        cells = []
        for system, found in runs.items():
            ratios[system].append(seconds[system] / seconds[IDEAL])
            is_wrong = any(one.output not in (None, runs[IDEAL][0].output) for one in found)
            cells.append("wrong" if is_wrong else "over " * (found[0].output is None) + format_number(seconds[system]))
        rows.append([f"{name}, {label}", *cells, f"{ratios[OURS][-1]:.2f}x"])
    means = {system: math.exp(statistics.fmean(map(math.log, found))) for system, found in ratios.items() if found}
    cells = [f"{mean:.2f}x" for mean in means.values()]
    return [*rows, [f"Geometric mean, {label}", *cells, ""]] if rows else []


def resident_free_memory() -> mmap.mmap:
    """Free 5 GiB in pieces that are too small for a virtual machine to return to its host, until the result is closed.

    Memory that it has returned costs seconds per GB at its next use, which would hide the cost of the work.
    """
    memory = mmap.mmap(-1, 5 << 30, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE)
    for offset in range(0, len(memory), 1 << 20):
        memory.madvise(mmap.MADV_DONTNEED, offset, (1 << 20) - mmap.PAGESIZE)
    return memory


def large_files(setting: Setting, rounds: int) -> list[list[str]]:
    """Return the rows for a file of 1 GB: the medians, less those of a program that does nothing."""
    runs: dict[str, list[Run]] = {name: [] for name in LARGE}
    for _ in range(rounds):
        with resident_free_memory():
            for name, program in LARGE.items():
                runs[name].append(run(setting, OURS, program, 300))
                print(name, runs[name][-1][:2], file=sys.stderr)
    seconds = {name: statistics.median(one.seconds for one in found) for name, found in runs.items()}
    cpu_s = {name: statistics.median(one.cpu_s for one in found) for name, found in runs.items()}
    start_s, start_cpu_s = seconds.pop("Neither"), cpu_s.pop("Neither")
    return [
        [name, format_number(LARGE_BYTES / 1e6 / (seconds[name] - start_s)), format_number(cpu_s[name] - start_cpu_s)]
        for name in seconds
    ]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="*", help="parts of their names, or `large`; by default all")
    parser.add_argument("--round-trips", type=int, nargs="*", default=[0, 20], metavar="MS")
    parser.add_argument("--peers", nargs="*", default=[SSHFS, BINDFS], choices=[SSHFS, BINDFS])
    parser.add_argument("--rounds", type=int, default=2, help="on a slow link, the peers run once")
    parser.add_argument("--limit", type=float, default=12, help="the seconds after which sshfs is stopped")
    given = parser.parse_args()
    given.systems = [OURS, IDEAL, *given.peers]
    rows, costs = [["", *given.systems, f"{OURS} / {IDEAL}"]], [["A file of 1 GB", "MB/s", "CPU s/GB"]]
    for round_trip_ms in given.round_trips:
        with contextlib.ExitStack() as stack:
            setting = Setting(stack, round_trip_ms, None)
            same = f"{setting.lab.config_home}/same"
            for machine in range(3):
                setting.lab.as_root(
                    machine, f"mkdir -p {same} /mnt/same; chown me {same}; mount --bind {same} /mnt/same"
                )
            if BINDFS in given.systems:
                setting.lab.as_root(0, f"mkdir /mnt/bindfs; mount --bind {same} /mnt/bindfs")
                for host in 1, 2:
                    options = "attr_timeout=0,entry_timeout=0"
                    setting.lab.as_root(
                        host, f"mkdir /mnt/bindfs; bindfs -o {options} {same} /mnt/bindfs >/dev/null 2>&1"
                    )
            if SSHFS in given.systems:
                setting.mount_sshfs()
            run(setting, OURS, LARGE["Neither"], 300)
            rows += compare(setting, given, round_trip_ms)
            if not round_trip_ms and "large" in (given.programs or ["large"]):
                costs += large_files(setting, given.rounds)
    print(markdown(rows), markdown(costs), sep="\n\n")


if __name__ == "__main__":
    main()
