"""Training between two hosts: behind the documented firewall, over IPv6, and with an advertised address."""

import re
from pathlib import Path

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.slurm_hosts import set_names

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

GUIDE = Path(__file__).parents[2] / "docs/operations/clusters.md"
PROGRAM = """
import psutil
from zmesh import train
from zmesh.train.jax import JaxTrainer
from zmesh.train.lightgbm import LightGBMTrainer
from zmesh.train.torch import TorchTrainer
from zmesh.train.xgboost import XGBoostTrainer

def listening():
    sockets = psutil.Process().net_connections()
    return sorted({sock.laddr.ip.removeprefix("::ffff:") for sock in sockets if sock.status == "LISTEN"})

def with_torch():
    import torch
    total = torch.ones(1)
    torch.distributed.all_reduce(total)
    return int(total), listening()

def public_keys():
    import os, torch
    return torch.distributed.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])).list_keys()

def with_jax():
    from jax.experimental.multihost_utils import process_allgather
    return int(process_allgather(1).sum()), listening()

def with_xgboost():
    from xgboost import collective
    return int(collective.allreduce(np.ones(1), collective.Op.SUM)[0])

def fit(trainer, function, ranks=2):
    try:
        result = trainer(function, scaling_config=train.ScalingConfig(num_workers=ranks)).fit().return_value
    except (zmesh.exceptions.TrainingFailedError, zmesh.exceptions.ConfigError) as error:
        result = str(error)
    print(json.dumps(result))
"""


OTHER_GROUPS = """
from zmesh import rl
from zmesh.util import collective

@zmesh.remote(num_cpus=2)
class Rank:
    def add(self, rank):
        collective.init_collective_group(2, rank, backend="gloo")
        collective.allreduce(np.ones(1))

def add():
    ranks = [Rank.remote() for _ in range(2)]
    calls = [actor.add.remote(rank) for rank, actor in enumerate(ranks)]
    try:
        zmesh.get(zmesh.wait(calls)[0])
    finally:
        [*map(zmesh.kill, ranks)]

def learn():
    config = rl.PPOConfig().environment("CartPole-v1").set(num_env_runners=0, num_learners=2, num_cpus_per_learner=2)
    config.build_algo().train()

def error_of(function):
    try:
        function()
    except Exception as error:
        return str(error)

zmesh.init()
print(json.dumps([error_of(add), error_of(learn)]))
"""


def fit(cluster, arguments):
    return cluster.ask(0, f"{PROGRAM}\nfit({arguments})", seconds=240)


def run(cluster, host, *command):
    done = cluster.hosts.run(host, command)
    assert done.returncode == 0, done.stdout + done.stderr


def up(cluster, host, *options):
    run(cluster, host, ZMESH, "up", "--num-cpus", "1", "--store-memory", "100M", "--trusted-network", *options)


def test_training_reports_a_blocked_port_and_works_with_the_documented_ports_open():
    with Cluster(2, store="100M") as cluster:
        addresses = [cluster.hosts.address(host) for host in (0, 1)]
        guide = GUIDE.read_text().replace("192.168.1.0", addresses[0].rpartition(".")[0] + ".0")
        node_rule, training_rule = re.findall(r"(?m)^# nft (.*)", guide)

        def nft(*commands):
            for host in (0, 1):
                run(cluster, host, "nft", "; ".join(commands))

        nft(
            "add table inet filter",
            "add chain inet filter input { type filter hook input priority 0; policy drop; }",
            "add rule inet filter input iif lo accept",
            "add rule inet filter input tcp flags != syn accept",  # packets of established connections
            node_rule,
        )
        up(cluster, 0, "--host", addresses[0])
        up(cluster, 1, "--host", addresses[1], "--join", addresses[0])
        cluster.await_members(0, 2)
        assert fit(cluster, "train.DataParallelTrainer, lambda: 7") == 7
        error = fit(cluster, "TorchTrainer, with_torch")
        assert re.search(rf"cannot connect to port \d+ of ({'|'.join(addresses)}) \(timed out\)", error)

        nft(training_rule)
        for arguments in ("TorchTrainer, with_torch", "JaxTrainer, with_jax"):
            assert fit(cluster, arguments) in [[2, [address]] for address in addresses]
        assert fit(cluster, "XGBoostTrainer, with_xgboost") == 2
        assert set(fit(cluster, "TorchTrainer, public_keys")) <= {"init/"}


def test_frameworks_listen_beyond_loopback_only_on_nodes_that_trust_their_network():
    with Cluster(2, cpus=2, store="100M") as cluster:
        cluster.up(0)
        assert fit(cluster, "TorchTrainer, with_torch") == [2, ["127.0.0.1"]]
        for trainer in ("LightGBMTrainer", "XGBoostTrainer"):
            assert "--trusted-network" in fit(cluster, f"{trainer}, listening")
        cluster.up(1, 0, "--trusted-network")
        cluster.await_members(0, 2)
        assert fit(cluster, "train.DataParallelTrainer, listening, 4") == []
        for trainer in ("TorchTrainer", "JaxTrainer", "XGBoostTrainer"):
            assert "--trusted-network" in fit(cluster, f"{trainer}, listening, 4")
        collective, learners = cluster.ask(0, OTHER_GROUPS, seconds=240)
        assert "a collective group on several hosts would open ports" in collective
        assert "learners on several hosts would open ports" in learners


def test_training_works_over_ipv6():
    addresses = ["fd00::1", "fd00::2"]
    with Cluster(2) as cluster:
        for host, address in enumerate(addresses):
            run(cluster, host, "ip", "-4", "addr", "flush", "dev", "eth0")
            run(cluster, host, "ip", "addr", "add", f"{address}/64", "dev", "eth0", "nodad")
            up(cluster, host, "--host", address, "--join", "[fd00::1]:27700")
        cluster.await_members(0, 2)
        for arguments in ("TorchTrainer, with_torch", "JaxTrainer, with_jax"):
            assert fit(cluster, arguments) in [[2, [address]] for address in addresses]


def test_training_works_when_each_host_resolves_its_advertised_name_to_loopback():
    with Cluster(2) as cluster:
        addresses = [cluster.hosts.address(host) for host in (0, 1)]
        for host in (0, 1):
            set_names(cluster.hosts, host, f"127.0.1.1 host-{host}\n{addresses[1 - host]} host-{1 - host}\n")
            up(cluster, host, "--host", "0.0.0.0", "--advertise", f"host-{host}", "--join", addresses[0])
        cluster.await_members(0, 2)
        assert fit(cluster, "TorchTrainer, with_torch") in [[2, [address]] for address in addresses]


def test_training_works_on_a_node_that_advertises_a_nat_address():
    with Cluster(1) as cluster:
        up(cluster, 0, "--host", "0.0.0.0", "--advertise", "192.0.2.9")
        assert fit(cluster, "TorchTrainer, with_torch, 1") == [1, ["127.0.0.1"]]
