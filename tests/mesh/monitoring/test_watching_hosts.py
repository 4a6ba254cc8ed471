"""Any member of a mesh answers for all."""

import pytest

import zmesh
from tests.mesh.cluster.test_hosts import mesh_of_three, on, three, where  # noqa: F401  # fixtures
from zmesh import lifecycle
from zmesh.watch.watch import Watch

pytestmark = pytest.mark.slow


def test_each_member_knows_what_ran_on_all_and_what_waits(three: list[lifecycle.RunningNode]) -> None:  # noqa: F811
    zmesh.get([where.options(**on(node)).remote(0.0) for node in three])
    for node in three:
        watch = Watch(node.name)
        try:
            rows = watch.tasks(function="where", state="finished")["rows"]
            assert {row["node"] for row in rows} == {one.id for one in three}
            assert {row["node_name"] for row in watch.tasks(node=three[1].name)["rows"]} == {three[1].name}
            assert {row["name"] for row in watch.hosts()["rows"]} == {one.name for one in three}
            assert watch.now()["cpus"]["total"] == 3
        finally:
            watch.close()
