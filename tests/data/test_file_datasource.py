"""Sources for custom file formats."""

import gzip

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import fs  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data._json_datasource import ArrowJSONDatasource, DefaultFileMetadataProvider  # noqa: E402
from zmesh.data.datasource import FileBasedDatasource  # noqa: E402


class Numbers(FileBasedDatasource):
    def _read_stream(self, f, path):
        for word in f.read().split():
            yield pa.table({"n": [int(word)]}, self._schema)


def rows(paths, **options):
    return data.read_datasource(Numbers(paths, **options)).take_all()


def numbers(paths, **options):
    return [row["n"] for row in rows(paths, **options)]


def test_the_listing_options_select_and_order_the_files(save, tmp_path):
    paths = [save(str(number), f"{number}.num") for number in range(9)]
    save("text", "notes.txt")
    assert numbers(tmp_path, file_extensions=["num"]) == numbers(tmp_path, file_extensions="num") == list(range(9))
    assert numbers(paths, partition_filter=lambda listed: listed[3:5]) == [3, 4]
    assert numbers(tmp_path / "absent", ignore_missing_paths=True) == []
    assert numbers("7.num", filesystem=fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())) == [7]
    shuffled = numbers(paths, shuffle=data.RandomSeedConfig(1))
    assert shuffled != sorted(shuffled) == list(range(9))
    with pytest.raises(ValueError, match=r"notes\.txt"):
        numbers(tmp_path)


def test_files_are_decompressed_and_get_partition_columns(save, tmp_path):
    (tmp_path / "year=2026").mkdir()
    path = save(gzip.compress(b"1"), "year=2026/a.gz")
    assert rows(path) == [{"n": 1}]
    assert rows(path, partitioning="hive", include_paths=True) == [{"n": 1, "year": "2026", "path": str(path)}]
    assert numbers(save(gzip.compress(b"2"), "b"), open_stream_args={"compression": "gzip"}) == [2]


def test_a_read_task_can_be_called_directly(save):
    schema = pa.schema({"n": pa.int8()})
    (task,) = Numbers(save("1 2"), schema=schema).get_read_tasks(4, per_task_row_limit=1)
    assert list(task()) == [pa.table({"n": [1]}, schema)]


def test_the_json_datasource_reads_lines_and_rejects_a_custom_meta_provider(save):
    paths = [save('{"a": 1}\n', "a.jsonl"), save("", "b.jsonl")]
    source = ArrowJSONDatasource(paths, meta_provider=DefaultFileMetadataProvider())
    assert data.read_datasource(source).take_all() == [{"a": 1}]
    with pytest.raises(TypeError, match="meta_provider"):
        ArrowJSONDatasource(paths, meta_provider=object())
