"""SLURM on hosts in network namespaces: a controller on the first, and a compute node on each."""

import contextlib
import os
import pathlib
import sys

from tests.until import until

_CONFIG = """
ClusterName=test
SlurmctldHost=host-0
SlurmUser=root
AuthInfo=socket={folder}/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=host-[0-{last}] CPUs=32 RealMemory=128000 State=UNKNOWN
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""


def set_names(hosts, index, text):
    """Give one host an /etc/hosts of its own: its mounts are private."""
    file = pathlib.Path(hosts.config_home, f"hosts-{index}")
    file.write_text(text)
    hosts.run(index, ["mount", "--bind", str(file), "/etc/hosts"]).check_returncode()


def start(hosts, count):
    """Start the daemons, which end with the hosts. Each node claims 32 CPUs. Return the environment for commands."""
    folder = pathlib.Path(hosts.config_home, "slurm")
    (folder / "state").mkdir(parents=True)
    (folder / "slurm.conf").write_text(_CONFIG.format(folder=folder, last=count - 1))
    (folder / "key").write_bytes(os.urandom(128))
    (folder / "key").chmod(0o600)
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}:/usr/sbin"
    environment = {"SLURM_CONF": str(folder / "slurm.conf"), "PATH": path}
    names = "127.0.0.1 localhost\n" + "".join(f"{hosts.address(index)} host-{index}\n" for index in range(count))
    for index in range(count):
        set_names(hosts, index, names)
    with open(folder / "log", "w") as log:
        how = {"env": environment, "stdout": log, "stderr": log}
        files = [f"--{name}-file={folder}/{name}" for name in ("key", "pid", "seed")]
        hosts.popen(0, ["munged", "-F", "--force", f"--socket={folder}/munge", *files], **how)
        until((folder / "munge").exists)
        hosts.popen(0, ["slurmctld", "-D"], **how)
        for index in range(count):
            hosts.popen(index, ["slurmd", "-D"], **how)
    with contextlib.suppress(AssertionError):
        until(lambda: hosts.run(0, ["sinfo", "-hN", "-o", "%t"], env=environment).stdout.split() == ["idle"] * count)
        return environment
    raise AssertionError((folder / "log").read_text())
