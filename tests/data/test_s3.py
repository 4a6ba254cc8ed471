"""Datasets in an S3 server on loopback."""

from urllib.parse import quote

import pytest

import zmesh
from tests import s3

pytest.importorskip("pyarrow")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server():
    with s3.serving() as running, zmesh.testing.mesh(num_cpus=2):
        yield running


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_overwrite_works_with_a_url_that_has_a_query_string(server, kind):
    url = server.url()
    getattr(zmesh.data.range(100, override_num_blocks=2), f"write_{kind}")(url)
    assert getattr(zmesh.data, f"read_{kind}")(url).count() == 100
    getattr(zmesh.data.range(10, override_num_blocks=2), f"write_{kind}")(url, mode="overwrite")
    assert getattr(zmesh.data, f"read_{kind}")(url).take_all() == [{"id": number} for number in range(10)]


def test_partition_columns_round_trip(server):
    url, rows = server.url(), [{"n": 1, "../km/h": "a/b"}, {"n": 2, "../km/h": "c?d=e"}]
    zmesh.data.from_items(rows).write_parquet(url, partition_cols=["../km/h"])
    assert zmesh.data.read_parquet(url).sort("n").take_all() == rows


def test_a_missing_bucket_is_an_error_even_if_missing_paths_are_ignored(server):
    assert zmesh.data.read_csv(server.url(), ignore_missing_paths=True).count() == 0
    with pytest.raises(FileNotFoundError, match="the bucket 'typo' does not exist"):
        zmesh.data.read_csv(server.url().replace(s3.BUCKET, "typo"), ignore_missing_paths=True)


def test_credentials_appear_in_no_output_or_error(server, caplog, capsys):
    url, rows = server.url("shown"), zmesh.data.range(2)
    rows.write_parquet(url)
    server.put("shown/notes.md", b"not parquet")
    read = zmesh.data.read_parquet(url, include_paths=True).materialize()
    zmesh.data.read_parquet(url).explain()
    assert s3.SECRET not in f"{read} {read.stats()} {read.take_all()} {caplog.text} {capsys.readouterr()}"
    for fail in (
        lambda: rows.write_parquet(url, mode="error"),
        lambda: rows.map(lambda row: 1 / 0).write_parquet(url),
        lambda: rows.write_parquet(f"{url}&nonsense=1"),
        lambda: zmesh.data.read_parquet(server.url("missing")).count(),
        lambda: zmesh.data.read_images(url).count(),
        lambda: zmesh.data.read_parquet(f"{url}&nonsense=1").count(),
    ):
        with pytest.raises((OSError, ValueError, ZeroDivisionError)) as caught:
            fail()
        assert s3.SECRET not in s3.all_said(caught.value)


@pytest.mark.usefixtures("server")
def test_a_lost_connection_ends_the_run_even_if_errors_are_skipped():
    with s3.serving() as doomed:
        rows, readers = zmesh.data.range(8, override_num_blocks=2), []
        for kind in ("csv", "json", "parquet"):
            getattr(rows, f"write_{kind}")(doomed.url(kind))
            readers.append(getattr(zmesh.data, f"read_{kind}")(doomed.url(kind), on_error="skip"))
        readers.append(zmesh.data.read_text(doomed.url("json"), file_extensions=["json"], on_error="skip"))
        assert [len(reader.take_all()) for reader in readers] == [8] * 4
        doomed.kill()
        for reader in readers:
            with pytest.raises(OSError, match=r"(?i)connect") as caught:
                reader.take_all()
            assert s3.SECRET not in s3.all_said(caught.value)


def test_a_list_of_urls_needs_one_client(server):
    from zmesh.data._engine.formats.paths import list_files

    names = "a", "b c", "d#e"
    for name in names:
        server.put(f"listed/{quote(name)}/file", b"1")
    files = list_files([server.url(f"listed/{name}/") for name in names], ())
    assert [file.path for file in files] == [f"{s3.BUCKET}/listed/{name}/file" for name in names]
    assert len({id(file.filesystem) for file in files}) == 1


def test_an_append_copies_nothing_and_a_failed_overwrite_keeps_its_rows(server, monkeypatch):

    url = server.url().replace("s3:", "s3a:")
    monkeypatch.setattr("zmesh._base.files.operations.move_file", None)
    zmesh.data.range(4, override_num_blocks=2).write_json(url)
    with pytest.raises(UnicodeDecodeError):
        zmesh.data.from_items([{"id": b"a"}, {"id": b"\xff"}]).write_json(url, mode="overwrite")
    assert zmesh.data.read_json(url).sum("id") == 6


def test_an_object_is_read_as_bytes_and_is_not_written_into(server):
    server.put("single/6.csv", b"id\n6\n")
    url = server.url("single/6.csv")
    with pytest.raises(FileExistsError, match="is a file"):
        zmesh.data.range(2).write_csv(url)
    assert zmesh.data.read_binary_files([url] * 2).take_all() == [{"bytes": b"id\n6\n"}] * 2
