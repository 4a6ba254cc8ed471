"""Arrays take the AES-GCM connection where both nodes and the firewall allow it, and otherwise CURVE."""

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

# Each array is freed before the next is made, so that its copy's memory is reused.
BOTH_WAYS = """
import zlib
zmesh.init(ADDRESS)
make = zmesh.remote(lambda seed: np.random.default_rng(seed).integers(0, 2**63, 3_000_000))
read = zmesh.remote(lambda array: zlib.crc32(array))
for seed in range(8):
    array = make.options(resources={f"h{seed % 2}": 1}).remote(seed)
    checksums = zmesh.get([read.options(resources={f"h{host}": 1}).remote(array) for host in (0, 1)])
    assert checksums[0] == checksums[1]
    del array
print(seed + 1)
"""
FIREWALL = (
    "add table ip f; add chain ip f c { type filter hook input priority 0; }; "
    "add rule ip f c iif != lo tcp flags syn / syn,ack tcp dport != 27700-27702 drop"
)


@pytest.mark.parametrize("obstacle", ["none", "firewall"])
def test_arrays_arrive_intact_and_once(obstacle):
    with Cluster(3) as cluster:
        hosts = cluster.hosts
        for host in (0, 1) if obstacle == "firewall" else ():
            hosts.run(host, ["nft", FIREWALL]).check_returncode()
        cluster.up(0, None, "--resources", '{"h0": 1}')
        options = ["--host", hosts.address(1), "--join", hosts.address(0), "--resources", '{"h1": 1}']
        hosts.run(1, [ZMESH, "up", "--num-cpus", "1", *options], cwd="/").check_returncode()
        cluster.await_members(0, 2)
        for host, address in (0, "auto"), (2, f"{hosts.address(0)}:27700"):
            assert cluster.ask(host, f"ADDRESS = {address!r}{BOTH_WAYS}") == 8
        assert sum(sent for sent, _ in hosts.traffic()) < 1.05 * 16 * 24e6
        others = "( sport < :27700 or sport > :27702 ) and ( dport < :27700 or dport > :27702 )"
        connections = hosts.run(0, ["ss", "-Htn", "state", "established", others]).stdout
        assert bool(connections) == (obstacle == "none"), connections
