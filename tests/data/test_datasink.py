"""`write_datasink` streams each block to a sink once, and tells the sink how the write ended."""

import os

import pytest

import zmesh
from tests.until import until
from zmesh import data

pytest.importorskip("polars")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init(num_cpus=2, resources={"database": 1}):
        yield


class Sink(data.Datasink):
    def __init__(self, folder, fails=False):
        self.folder, self.fails, self.events = folder, fails, []

    def on_write_start(self, schema=None):
        self.events.append(schema and schema.names)

    def write(self, blocks, ctx):
        assert self.events == [["id"]]
        if self.fails:
            raise OSError("disk full")
        (self.folder / str(ctx.task_idx)).touch(exist_ok=False)
        ids = [number for block in blocks for number in block["id"].to_pylist()]
        return ids, zmesh.get_runtime_context().get_assigned_resources()

    def on_write_complete(self, write_result):
        self.events.append(write_result)

    def on_write_failed(self, error):
        self.events.append(error)


def test_each_row_is_written_once_by_tasks_with_the_given_resources(tmp_path):
    sink = Sink(tmp_path)
    options = {"concurrency": 1, "ray_remote_args": {"resources": {"database": 1}}}
    data.range(100, override_num_blocks=5).write_datasink(sink, **options)
    _, result = sink.events
    assert result.num_rows == 100
    assert [number for ids, _ in result.write_returns for number in ids] == list(range(100))
    assert all("database" in resources for _, resources in result.write_returns)


def test_blocks_are_written_before_the_last_is_computed(tmp_path):
    def wait_for_a_write(batch):
        if 39 in batch["id"]:
            until(lambda: os.listdir(tmp_path))
        return batch

    sink = Sink(tmp_path)
    data.range(40, override_num_blocks=40).map_batches(wait_for_a_write).write_datasink(sink)
    assert sink.events[1].num_rows == 40


def test_small_blocks_are_merged_up_to_min_rows_per_write(tmp_path):
    sink = type("Merging", (Sink,), {"min_rows_per_write": 30, "supports_distributed_writes": False})(tmp_path)
    data.range(100, override_num_blocks=10).write_datasink(sink)
    assert [len(ids) for ids, _ in sink.events[1].write_returns] == [30, 30, 40]


def test_an_empty_dataset_still_calls_the_start_and_complete_hooks(tmp_path):
    sink = Sink(tmp_path)
    data.range(3).filter(lambda row: False).write_datasink(sink)
    assert sink.events == [None, data.datasink.WriteResult(0, 0, [])]


def test_a_failure_is_passed_to_the_sink_and_raised(tmp_path):
    sink = Sink(tmp_path, fails=True)
    with pytest.raises(OSError, match="disk full") as raised:
        data.range(3).write_datasink(sink)
    assert sink.events == [["id"], raised.value]
