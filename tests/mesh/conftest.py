"""Fixtures for tests with named nodes. Tests outside this folder import `nodes` from nodes.py."""

import pathlib
from collections.abc import Iterator

import pytest

import zmesh
from tests.mesh.nodes import Nodes, nodes, nodes_in  # noqa: F401  # `nodes` is a fixture
from tests.mesh.programs import Programs
from zmesh import lifecycle


@pytest.fixture(scope="module")
def mesh_of_three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with nodes_in(tmp_path_factory.mktemp("three")) as mesh:
        for index in range(3):
            mesh.start(labels={"zone": str(index)})
        for node in mesh.all:
            mesh.await_members(node, 3)
        yield mesh


@pytest.fixture
def three(mesh_of_three: Nodes) -> Iterator[list[lifecycle.RunningNode]]:
    """Three shared nodes that tests must not modify, with this process connected to the first."""
    zmesh.init(mesh_of_three.all[0].name)
    yield mesh_of_three.all
    zmesh.shutdown()


@pytest.fixture
def programs(tmp_path: pathlib.Path) -> Iterator[Programs]:
    runner = Programs(tmp_path)
    yield runner
    runner.close()


@pytest.fixture
def node(nodes: Nodes) -> lifecycle.RunningNode:  # noqa: F811
    return nodes.start(num_cpus=2)
