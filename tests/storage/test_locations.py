"""What a path or URL names."""

import os
import pathlib
import zipfile
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

import zmesh
from zmesh._base.files.locations import path_within, resolve_arrow
from zmesh._base.files.operations import modification_time
from zmesh._base.urls import without_credentials
from zmesh.util.checkpoint import Store


@pytest.mark.parametrize(
    ("given", "existing", "read", "written"),
    [
        ("a%20b", [], "a b", "a b"),
        ("a%20b", ["a b"], "a b", "a b"),
        ("a%20b", ["a%20b"], "a%20b", "a%20b"),
        ("a%20b", ["a b", "a%20b"], ValueError, ValueError),
        ("run%31", [], "run%31", "run%31"),
        ("run%31", ["run1"], "run1", ValueError),
        ("run%31", ["run1", "run%31"], "run%31", "run%31"),
        ("50%", [], "50%", "50%"),
        ("50%ff", [], "50%ff", "50%ff"),
        ("a b%20c", ["a b c"], "a b%20c", "a b%20c"),
        ("run?x=1", ["run"], "run?x=1", "run?x=1"),
    ],
)
def test_percent_signs_in_the_url_of_a_dataset(tmp_path, given, existing, read, written):
    pytest.importorskip("pyarrow")
    for name in existing:
        (tmp_path / name).mkdir()
    for for_reading, expected in ((True, read), (False, written)):
        if expected is ValueError:
            with pytest.raises(ValueError, match="may mean"):
                resolve_arrow(f"file://{tmp_path}/{given}", for_reading=for_reading)
        else:
            assert resolve_arrow(f"file://{tmp_path}/{given}", for_reading=for_reading)[1] == f"{tmp_path}/{expected}"


def test_the_url_of_a_store_is_never_decoded(tmp_path):
    Store(f"file://{tmp_path}/a%20b").save("model", 1)
    assert os.listdir(tmp_path) == ["a%20b"]


def test_a_mounted_disk_behind_fsspec_takes_names_literally(tmp_path):
    pytest.importorskip("fsspec")
    other, store = (Store(f"local://{tmp_path}/{name}", keep=1) for name in ("run1", "run[1]"))
    other.save("model", "other")
    assert [store.save("model", "first"), store.save("model", "second"), store.steps("model")] == [0, 1, [1]]
    store.delete("model")
    assert (store.load("model"), other.load("model")) == (None, "other")


def test_a_url_that_went_through_pathlib_is_not_a_local_directory():
    with pytest.raises(ValueError, match=r"s3:/\*\*\*@bucket is not a valid URL"):
        Store(pathlib.Path("s3://key:secret@bucket"))


def test_a_filesystem_that_would_cut_off_a_name_is_refused():
    ftp = SimpleNamespace(_strip_protocol=lambda url: urlsplit(url).path)
    assert path_within(ftp, "ftp://host/run[1]") == "/run[1]"
    with pytest.raises(ValueError, match="does not support '#'"):
        path_within(ftp, "ftp://host/run#2")


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_urls_can_be_chained(root, scheme):
    with zipfile.ZipFile(root / "all.zip", "w") as archive:
        archive.writestr("rows/a.csv", "n\n1\n")
    assert zmesh.data.read_csv(f"zip://rows/a.csv::{scheme}{root}/all.zip").take_all() == [{"n": 1}]


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("s3://KEY:a/b@bucket/ann@host?secret_key=c&region=eu", "s3://bucket/ann@host?region=eu"),
        ("s3://bucket/run?access_key=a&session_token=b", "s3://bucket/run"),
        ("sftp://ann:secret@host:22/a@b", "sftp://ann@host:22/a@b"),
        ("abfs://container@account/run", "abfs://container@account/run"),
        ("/data/a:b@c?key=1", "/data/a:b@c?key=1"),
    ],
)
def test_a_url_without_credentials_names_the_same_location(url, expected):
    assert without_credentials(url) == expected


def test_a_url_with_leading_whitespace_is_not_a_local_path():
    with pytest.raises(ValueError, match=r"' s3://\*\*\*@bucket' is not a valid URL"):
        Store(" s3://key:secret@bucket")


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ({"mtime": 1.5}, 1.5),
        ({"updated": "1970-01-01T00:01:00Z"}, 60),
        ({"last_modified": "Thu, 01 Jan 1970 00:01:00 GMT"}, None),
        ({"mtime": "yesterday"}, None),
        ({"mtime": (1970, 1, 1)}, None),
        ({"LastModified": "yesterday", "mtime": 2}, 2),
        ({}, None),
    ],
)
def test_a_modification_time_in_an_unknown_format_counts_as_missing(entry, expected):
    assert modification_time(entry) == expected
