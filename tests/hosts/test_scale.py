"""Real nodes with partial views: the counts of perf/benchmarks/scale.py; placement groups; key rotation."""

import pytest

from perf.benchmarks.scale import ROWS, Mesh, measure
from tests.hosts.cluster import ZMESH
from tests.hosts.namespaces import why_not
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


def test_a_mesh_of_sixteen_hosts_is_stable_and_is_shared_fairly():
    measured = dict(measure(16))
    assert measured.keys() == ROWS.keys()
    assert (measured["failed"], measured["false_deaths"], measured["reach"]) == (0, 0, 100)
    assert 25 <= measured["share"] <= 75


TOO_LARGE = """
group = zmesh.util.placement_group([{"CPU": 1}] * 41)
try:
    zmesh.get(group.ready(), timeout=40)
except zmesh.exceptions.PlacementGroupUnschedulableError as error:
    print(json.dumps(str(error)))
"""


def test_twenty_hosts_reject_an_oversized_placement_group_and_survive_key_rotations():
    with Mesh(20, cpus=2) as mesh:
        assert not mesh.join_all()
        assert "the mesh has 20 nodes" in mesh.ask(0, TOO_LARGE)
        assert mesh.run(1, "reach") == mesh.count  # which opens connections

        def keys_in_use(host):
            return {member["key"] for member in mesh.status(host)["members"]}

        rotate, finish = [ZMESH, "key", "rotate"], [ZMESH, "key", "rotate", "--finish"]
        for commands in ([rotate, finish], [rotate]):  # the hosts share one key file
            old = keys_in_use(0)
            for command in commands:
                assert mesh.hosts.run(0, command, timeout=60).returncode == 0
            for host in range(mesh.count):
                until(lambda host=host, old=old: not keys_in_use(host) & old)
        assert mesh.run(1, "reach") == mesh.count
        assert mesh.deaths() == 0
