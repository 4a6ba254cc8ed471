"""A sink that does not support distributed writes stays on the program's host, even if that has no CPUs."""

import os

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from zmesh import data
from zmesh.exceptions import TaskUnschedulableError

pytest.importorskip("polars")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def here(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("m")) as nodes:
        node = nodes.start(num_cpus=0, resources={"database": 1})
        nodes.start()
        nodes.await_members(node, 2)
        zmesh.init(node.name)
        yield node


class Sink(data.Datasink):
    supports_distributed_writes = False

    def write(self, blocks, ctx):
        return zmesh.get_runtime_context().get_node_id(), os.getpid()

    def on_write_complete(self, write_result):
        self.outcome = write_result

    def on_write_failed(self, error):
        self.outcome = error


@pytest.mark.parametrize(
    ("options", "is_in_driver"),
    [
        ({}, True),
        ({"concurrency": 1}, True),
        ({"ray_remote_args": {"num_cpus": 0, "resources": {"database": 1}}}, False),
    ],
)
def test_the_driver_writes_unless_the_options_describe_tasks(here, options, is_in_driver):
    sink = Sink()
    data.range(10, override_num_blocks=2).write_datasink(sink, **options)
    assert sink.outcome.num_rows == 10
    assert {(node, pid == os.getpid()) for node, pid in sink.outcome.write_returns} == {(here.id, is_in_driver)}


@pytest.mark.parametrize("options", [{"num_cpus": 1}, {"max_retries": 0}])
def test_tasks_that_need_a_cpu_raise_an_error(here, options):
    sink = Sink()
    with pytest.raises(TaskUnschedulableError, match="CPU") as raised:
        data.range(10).write_datasink(sink, ray_remote_args=options)
    assert sink.outcome is raised.value
