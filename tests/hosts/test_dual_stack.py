"""Names that have both an IPv4 and an IPv6 address."""

import json
import sys

import pytest

from tests.hosts.cluster import ZMESH
from tests.hosts.namespaces import Hosts, why_not
from tests.hosts.slurm_hosts import set_names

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
def test_join_node_and_init_reach_a_member_that_listens_on_one_family(name, listens, joined_from):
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
