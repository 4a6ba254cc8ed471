"""Any member can answer monitoring queries about the whole mesh."""

import pytest

import zmesh
from tests.mesh.nodes import on, where
from zmesh import lifecycle
from zmesh.watch.watch import Watch

pytestmark = pytest.mark.slow


def test_each_member_lists_the_tasks_and_hosts_of_the_whole_mesh(three: list[lifecycle.RunningNode]) -> None:
    zmesh.get([where.options(**on(node)).remote(0.0) for node in three])
    for node in three:
        watch = Watch(node.name)
        try:
            rows = watch.tasks(function="where", state="finished")["rows"]
            assert {row["node"] for row in rows} == {host.id for host in three}
            assert {row["node_name"] for row in watch.tasks(node=three[1].name)["rows"]} == {three[1].name}
            assert {row["name"] for row in watch.hosts()["rows"]} == {host.name for host in three}
            assert watch.now()["cpus"]["total"] == 3
        finally:
            watch.close()
