"""Which files of a folder a reader takes."""

import gzip

import pytest

import zmesh
from zmesh import data

parquet = pytest.importorskip("pyarrow.parquet", reason="in the extra `data`")


@pytest.fixture(autouse=True)
def mesh():
    with zmesh.testing.mesh():
        yield


def test_a_compressed_table_is_read_whatever_its_name_and_empty_markers_are_not(tmp_path):
    for name in ("books", "authors", "license_plates"):
        (tmp_path / f"{name}.csv.gz").write_bytes(gzip.compress(b"id,count\n1,2\n"))
    for name in ("_DONE", "job.done"):
        (tmp_path / name).touch()
    assert data.read_csv(tmp_path).count() == 3


def test_a_parquet_file_with_a_compression_in_its_name_is_not_skipped(tmp_path):
    import pyarrow

    for name in ("a.parquet", "b.parquet.gzip"):
        parquet.write_table(pyarrow.table({"id": [1]}), tmp_path / name)
    with pytest.raises(ValueError, match=r"b\.parquet\.gzip"):
        data.read_parquet(tmp_path).count()
