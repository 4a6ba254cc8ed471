"""Shared directories beside sshfs and the ideal: `python -m perf.benchmarks.shared_files`. Needs root, sshd and sshfs.

A laptop and two hosts with four workers each share no disk. Each link carries 10 MB/s, and a delay line adds
the round trip time. With sshfs, the same programs run on the same nodes, in a mount without caches.
"""

import argparse
import contextlib
import os
import re
import sys
import time
from pathlib import Path

from perf.support import delay_line
from perf.support.table import OURS, Round, print_table
from tests.hosts.share.machines import FULL, Machines
from tests.until import until

RATE = 10e6
PARTS = ("large", "traffic", "memory")
UNCACHED = "dir_cache=no,entry_timeout=0,attr_timeout=0,negative_timeout=0"
PROGRAM = """
import zlib
from zmesh.util.multiprocessing import Pool

def checksum(path):
    with open(path, "rb") as file:
        return sum(map(zlib.crc32, iter(lambda: file.read(1 << 20), b"")))

def process(path):
    write(f"{folder}/out/{os.path.basename(path)}", str(checksum(path)))

kind, folder = sys.argv[1:]
paths = sorted(glob.glob(f"{folder}/in/*"), key=hash)  # another order, and so other hosts, in each run
with Pool() as pool:
    pool.map(time.sleep, [0.1] * 16, 1)
    began = time.monotonic()
    if kind == "process":
        pool.map(process, paths)
        print(time.monotonic() - began)
        assert all(read(f"{folder}/out/{os.path.basename(path)}") == str(checksum(path)) for path in paths)
    elif kind == "broadcast":
        assert len({*everywhere(lambda host: checksum(paths[0]))}) == 1
    else:
        for part in paths[: len(paths) // 4], paths[len(paths) // 4 :]:
            pool.map(checksum, part)
            print(flush=True), time.sleep(1)
"""


class Setting:
    """The machines, with one round trip time."""

    def __init__(self, stack: contextlib.ExitStack, round_trip_ms: int, rate: float | None) -> None:
        self.lab = lab = stack.enter_context(Machines(FULL, FULL, rate=rate and rate * 1514 / 1448, start=False))
        self.project, self.count = lab.project(PROGRAM), 0
        self.node = f"{lab.address(1)}:27700"
        for host in 1, 2:
            lab.up(host, cpus=4)
        lab.as_root(0, "mkdir /mnt/zmesh /mnt/sshfs; chown me /mnt/*")
        if round_trip_ms:
            stack.enter_context(delay_line.before(lab, 0, round_trip_ms / 2000))

    def mount_sshfs(self) -> None:
        """Mount /mnt/sshfs of the laptop on the hosts."""
        lab, key = self.lab, f"{self.lab.config_home}/key"
        lab.as_root(0, f"ssh-keygen -q -t ed25519 -N '' -f {key}; install -m 644 {key}.pub /tmp; mkdir -p /run/sshd")
        settings = [
            "AuthorizedKeysFile /tmp/key.pub",
            "StrictModes no",
            "PidFile /tmp/pid",
            "Subsystem sftp internal-sftp",
        ]
        lab.popen(
            0, ["/usr/sbin/sshd", "-D", "-f", "/dev/null", "-h", key, *(f"-o{line}" for line in settings)], cwd="/"
        )
        until(lab.path(0, "/tmp/pid").exists)
        options = f"{UNCACHED},allow_other,IdentityFile={key},StrictHostKeyChecking=no"
        for host in 1, 2:
            lab.as_root(
                host, f"mkdir /mnt/sshfs; sshfs -o {options} me@{lab.address(0)}:/mnt/sshfs /mnt/sshfs >/dev/null 2>&1"
            )

    def folder(self, system: str, files: int, nbytes: int) -> str:
        """Return a new folder with random files."""
        self.count += 1
        folder = f"/mnt/{system}/{self.count}"
        script = f"mkdir -p {folder}/{{in,out}}; cd {folder}/in"
        script += f"; head -c {files * nbytes} /dev/urandom | split -a 5 -b {nbytes}"
        self.lab.check(0, script)
        os.sync()  # or the first system would compete with writing back the set-up
        return folder

    def run(self, arguments: str) -> tuple[str, int, float]:
        """Run Python on the laptop. Return its output, the bytes that the laptop has sent, and the seconds."""
        before, began = self.lab.traffic()[0][0], time.monotonic()
        variables = {"ZMESH_NODE": self.node, "ZMESH_SHARE": "/mnt/zmesh", "ZMESH_PER_HOST": "/mnt/sshfs"}
        process = self.lab.start(0, f"python {arguments}", self.project, **variables)
        output, errors = process.communicate()
        if process.returncode or errors:
            sys.exit(errors)
        return output, self.lab.traffic()[0][0] - before, time.monotonic() - began


def measure(results: Round, round_trip_ms: int, parts: list[str]) -> None:
    """Add the figures for one round trip time."""
    label = f"at {round_trip_ms or 'under 1'} ms"
    with contextlib.ExitStack() as stack:
        setting = Setting(stack, round_trip_ms, RATE)
        setting.mount_sshfs()
        for system in (OURS, "sshfs") if "large" in parts else ():
            row, folder = f"200 files of 1 MB {label}, s", setting.folder(system, 200, 10**6)
            results[system][row] = float(setting.run(f"main.py process {folder}")[0])
            results["Ideal"][row] = 200 * 10**6 / RATE
        for system in (OURS, "sshfs") if "traffic" in parts and not round_trip_ms else ():
            run = f"main.py broadcast {setting.folder(system, 1, 50 * 10**6)}"
            results[system]["Laptop sends for 50 MB that all hosts read, MB"] = setting.run(run)[1] / 1e6
            run = f"main.py process {setting.folder(system, 50, 10**6)}"
            _, sent = (setting.run(run)[1] for _ in range(2))
            results[system]["Laptop sends in a second run over 50 MB, MB"] = sent / 1e6


def measure_memory(results: Round) -> None:
    """Add the peak memory of the largest agent, on unlimited links, after a quarter of the files and after all."""
    for files, nbytes, labels in (500, 10**7, ("1.25 GB", "5 GB")), (200_000, 100, ("50,000 files", "200,000 files")):
        with contextlib.ExitStack() as stack:
            setting = Setting(stack, 0, None)
            lab, folder = setting.lab, setting.folder(OURS, files, nbytes)
            process = lab.start(0, f"python main.py memory {folder}", setting.project, ZMESH_SHARE=f".:{folder}")
            for label, _ in zip(labels, process.stdout, strict=True):
                texts = (Path(f"/proc/{pid}/status").read_text() for machine in range(3) for pid in lab.agents(machine))
                peak_kib = max(int(re.findall(r"VmHWM:\s*(\d+)", text)[0]) for text in texts)
                results[OURS][f"Memory of an agent after {label}, MiB"] = peak_kib / 1024


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=PARTS, help=f"by default all: {', '.join(PARTS)}")
    parser.add_argument("--round-trips", type=int, nargs="*", default=[0, 20], metavar="MS")
    given = parser.parse_args()
    results: Round = {OURS: {}, "sshfs": {}, "Ideal": {}}
    for round_trip_ms in given.round_trips:
        measure(results, round_trip_ms, given.parts)
    if "memory" in given.parts:
        measure_memory(results)
    print_table([results], ["Ideal"])


if __name__ == "__main__":
    main()
