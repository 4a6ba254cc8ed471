"""Names that have both an IPv4 and an IPv6 address, or that get their address late."""

import json
import subprocess
import sys

import pytest

from tests.hosts.cluster import ZMESH
from tests.hosts.namespaces import Hosts, why_not
from tests.hosts.slurm_hosts import set_names
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]
SMALL = ("--num-cpus", "1", "--store-memory", "100M")


@pytest.mark.parametrize(
    ("name", "listens", "joined_from"),
    [
        ("localhost", ["--host", "127.0.0.1"], "127.0.0.1"),
        ("dual", ["--host", "::1"], "[::1]"),
        ("dual", ["--host", "0.0.0.0", "--advertise", "dual"], "127.0.0.1"),
    ],
)
def test_a_dual_stack_host_name_reaches_a_member_that_listens_on_only_ipv4_or_ipv6(name, listens, joined_from):
    with Hosts(1) as hosts:
        set_names(hosts, 0, "::1 localhost dual\n127.0.0.1 localhost dual\n")

        def run(*words):
            done = hosts.run(0, words)
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        run(ZMESH, "up", "--name", "first", *listens, *SMALL)
        assert f"address {joined_from}:" in run(ZMESH, "up", "--host", "auto", "--join", f"{name}:27700", *SMALL)
        members = json.loads(run(ZMESH, "status", "--json", "--node", f"{name}:27700"))["members"]
        assert [member["state"] for member in members] == ["alive", "alive"]
        program = f"import zmesh; zmesh.init('{name}:27700'); print(zmesh.get(zmesh.remote(len).remote('abc')))"
        assert run(sys.executable, "-c", program) == "3\n"


@pytest.mark.parametrize("owner", [0, 1], ids=["this node", "a member"])
def test_a_host_name_need_not_resolve_until_after_the_node_has_started(owner):
    with Hosts(2) as hosts:
        set_names(hosts, 0, "127.0.0.1 localhost\n")
        hosts.run(1, [ZMESH, "up", "--host", hosts.address(1), *SMALL]).check_returncode()
        command = [ZMESH, "up", "--host", hosts.address(0), "--join", "seeds.invalid:27700", *SMALL]
        with hosts.popen(0, command, stderr=subprocess.PIPE, text=True) as up:
            until(lambda: ":27700" in hosts.run(0, ["ss", "-ltn"]).stdout)
            set_names(hosts, 0, f"{hosts.address(owner)} seeds.invalid\n")
            _, errors = up.communicate(timeout=120)
        assert up.returncode == 0, errors
        assert ("starts a new mesh" in errors) == (owner == 0)
        assert len(json.loads(hosts.run(0, [ZMESH, "status", "--json"]).stdout)["members"]) == 1 + owner
