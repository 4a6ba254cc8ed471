"""A SLURM cluster on this machine, with one controller and one compute node."""

import contextlib
import os
import pathlib
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest

from tests.ports import free_ports
from tests.until import until

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")
_PATH = f"{os.environ.get('PATH', '')}:/usr/sbin"
IS_AVAILABLE = os.getuid() == 0 and all(shutil.which(program, path=_PATH) for program in PROGRAMS)
_CONFIG = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
SlurmdPort={other}
SlurmUser=root
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=2
NodeName={host} NodeAddr=127.0.0.1 CPUs=1 State=UNKNOWN
PartitionName=all Nodes={host} Default=YES MaxTime=INFINITE State=UP OverSubscribe=FORCE:4
"""


@contextlib.contextmanager
def cluster(folder: pathlib.Path) -> Iterator[str]:
    """Start the cluster and yield the path of its configuration, for SLURM_CONF."""
    host, port = socket.gethostname().split(".")[0], free_ports()
    for name in ("state", "spool"):
        (folder / name).mkdir()
    config = folder / "slurm.conf"
    config.write_text(_CONFIG.format(folder=folder, host=host, port=port, other=port + 1))
    environment = os.environ | {"SLURM_CONF": str(config), "PATH": _PATH}
    munge = folder / "munge"
    if not pathlib.Path("/run/munge/munge.socket.2").exists():
        munge.mkdir()
        pathlib.Path("/run/munge").mkdir(mode=0o755, exist_ok=True)
    running = []
    with open(folder / "log", "w") as log:
        if munge.exists():
            files = [f"--{name}-file={munge}/{name}" for name in ("pid", "log", "seed")]
            running.append(subprocess.Popen(["munged", "-F", "--force", *files], env=environment, stderr=log))
            until(pathlib.Path("/run/munge/munge.socket.2").exists)
        daemons = [[program, "-D"] for program in ("slurmctld", "slurmd")]
        running += [subprocess.Popen(words, env=environment, stdout=log, stderr=log) for words in daemons]

    def is_idle() -> bool:
        done = subprocess.run(["sinfo", "-h", "-o", "%t"], env=environment, capture_output=True, text=True, check=False)
        return done.stdout.strip() == "idle"

    try:
        try:
            until(is_idle)
        except AssertionError:
            pytest.skip("SLURM does not run on this machine")  # some containers lack kernel features that it needs
        yield str(config)
    finally:
        for process in reversed(running):
            process.terminate()
            process.wait(60)
