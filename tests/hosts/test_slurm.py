"""The SLURM recipes of the documentation, on a real SLURM with two compute nodes."""

import json
import pathlib

import pytest

from tests.hosts import recipes, slurm, slurm_hosts
from tests.hosts.cluster import ZMESH
from tests.hosts.namespaces import Hosts, why_not
from tests.until import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_not()) or not slurm.IS_AVAILABLE, reason="needs SLURM and root"),
]

PROGRAM = """
import json, os, time, zmesh
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

zmesh.init()
while len(zmesh.nodes()) < 2:
    time.sleep(0.1)
look = zmesh.remote(lambda: (os.uname().nodename, os.popen("scontrol -o show step $SLURM_JOB_ID.0").read()))
on = [NodeAffinitySchedulingStrategy(node["NodeID"]) for node in zmesh.nodes()]
steps = zmesh.get([look.options(scheduling_strategy=host).remote() for host in on])
print(json.dumps([sorted(steps), zmesh.cluster_resources()["CPU"]]))
"""

RAY_PROGRAM = """
import os, ray

ray.init(address=os.environ["ip_head"])
look = ray.remote(lambda: os.uname().nodename + ":" + os.environ.get("WORD", ""))
on = [{"node:" + node["NodeManagerAddress"]: 0.01} for node in ray.nodes()]
print("driver", os.uname().nodename, "tasks", *sorted(ray.get([look.options(resources=host).remote() for host in on])))
"""
RAY_PREAMBLE = """#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=4
set -eo pipefail
nodes=($(scontrol show hostnames "$SLURM_JOB_NODELIST"))
"""
RAY_START = """
head_ip=$(srun --nodes=1 --ntasks=1 -w "${nodes[0]}" hostname --ip-address)
export ip_head=$head_ip:6379
srun --nodes=1 --ntasks=1 -w "${nodes[0]}" \\
    ray start --head --node-ip-address="$head_ip" --port=6379 --num-cpus "$SLURM_CPUS_PER_TASK" --block &
head=$!
srun --nodes=1 --ntasks=1 -w "${nodes[1]}" ray start --address "$ip_head" --num-cpus "$SLURM_CPUS_PER_TASK" --block &
worker=$!
until ray status | grep '/8.0 CPU'; do sleep 1; done
srun --overlap --nodes=1 --ntasks=1 -w "${nodes[1]}" ray job submit --address "http://$head_ip:8265" \\
    --runtime-env-json '{"env_vars": {"WORD": "plum"}}' -- python ray_program.py
ray stop
wait $head
wait $worker
"""
RAY_SYMMETRIC_RUN = """
export ip_head=${nodes[0]}:6379 WORD=plum
srun ray symmetric-run --address "$ip_head" --min-nodes "$SLURM_JOB_NUM_NODES" --num-cpus="$SLURM_CPUS_PER_TASK" \\
    -- python -u ray_program.py
"""


@pytest.fixture(scope="module")
def site():
    with Hosts(2) as hosts:
        environment, folder = slurm_hosts.start(hosts, 2), pathlib.Path(hosts.config_home, "work")
        folder.mkdir()

        def run(*argv):
            done = hosts.run(0, argv, env=environment, cwd=folder, timeout=120)
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        yield hosts, folder, run


def test_the_batch_script_runs_its_program_once_on_a_mesh_of_all_hosts(site):
    _, folder, run = site
    (folder / "job.sh").write_text(recipes.block("operations/clusters.md", "bash", "#SBATCH"))
    (folder / "program.py").write_text(PROGRAM)
    run("sbatch", "--nodes=2", "--output=job.out", "job.sh")
    until(lambda: not run("squeue", "-h"), 120)
    output = (folder / "job.out").read_text()
    results = [json.loads(line) for line in output.splitlines() if line.startswith("[[")]
    assert len(results) == 1, output
    ((steps, cpus),) = results
    assert ([host for host, _ in steps], cpus) == (["host-0", "host-1"], 64)
    assert " CPUs=64 " in steps[0][1], "SLURM has allocated what the nodes offer"


@pytest.mark.parametrize("script", [RAY_START, RAY_SYMMETRIC_RUN], ids=["start", "symmetric-run"])
def test_a_ray_sbatch_script_runs_tasks_on_all_hosts_and_exits(site, script):
    _, folder, run = site
    (folder / "ray.sh").write_text(f"{RAY_PREAMBLE}{script}echo finished\n")
    (folder / "ray_program.py").write_text(RAY_PROGRAM)
    run(ZMESH, "as-ray", "sbatch", "--output=ray.out", "ray.sh")
    try:
        until(lambda: not run("squeue", "-h"), 120)
    finally:
        print(output := (folder / "ray.out").read_text())
    assert output.count("driver host-0 tasks host-0:plum host-1:plum\n") == 1
    assert output.endswith("finished\n")


def test_a_slurm_pool_allocates_the_declared_cpus_and_cancels_its_job_on_removal(site):
    hosts, folder, run = site
    (folder / "pool.toml").write_text(recipes.block("operations/autoscaling.md", "toml", "sbatch") + "min = 1\n")
    run(ZMESH, "up", "--host", hosts.address(0), "--num-cpus", "0", "--store-memory", "100M")
    run(ZMESH, "pool", "apply", "pool.toml")
    until(lambda: [host["state"] for host in json.loads(run(ZMESH, "pool", "list", "--json"))[0]["members"]] == ["up"])
    assert run("squeue", "-h", "-o", "%C %m").split() == ["32", "120G"]
    until(lambda: json.loads(run(ZMESH, "status", "--json"))["members"][1]["total"].get("CPU") == 32)
    run(ZMESH, "pool", "remove", "slurm")
    until(lambda: not run("squeue", "-h"))
