"""Checkpoint stores and memo in an S3 server on loopback."""

import subprocess
import sys
import uuid

import pytest

import zmesh
from tests import s3
from zmesh._runs.storage import Storage
from zmesh.exceptions import ConfigError
from zmesh.util.checkpoint import Store

pytestmark = pytest.mark.slow
SAVE = """
import sys
from zmesh.util.checkpoint import Store
for url in sys.argv[1:]:
    for state in ("second", "third"):
        Store(url, keep=2).save("run", state)
"""


@pytest.fixture(scope="module")
def server():
    with s3.serving() as running:
        yield running


def test_a_store_loads_what_another_process_saved_last(server):
    urls = [server.url(), f"s3://{s3.BUCKET}/plain"]
    stores = [Store(url, keep=2) for url in urls]
    for store in stores:
        assert store.load("run") is None
        store.save("run", "first")
        assert store.load("run") == "first"
    subprocess.run([sys.executable, "-c", SAVE, *urls], check=True)
    for store in stores:
        assert (store.load("run"), store.save("run", "fourth"), store.steps("run")) == ("third", 3, [2, 3])


def test_a_filesystem_of_the_user_gives_no_cached_listing(server):
    import s3fs

    filesystem = s3fs.S3FileSystem(endpoint_url=f"http://127.0.0.1:{server.port}")
    storage = Storage(f"{s3.BUCKET}/own", filesystem)
    storage.write("old", b"1")
    filesystem.ls(f"{s3.BUCKET}/own")
    server.put("own/new", b"2")
    assert storage.has("new")
    assert [name for name, _, _ in storage.files("")] == ["new", "old"]


def test_memo_keeps_results(server):
    with zmesh.testing.mesh(num_cpus=1):
        draw = zmesh.remote(memo=server.url())(lambda number: uuid.uuid4().hex)
        first, other, again = (zmesh.get(draw.remote(number)) for number in (1, 2, 1))
    assert first == again != other


@pytest.mark.expects_warnings("checkpoint.damaged")
def test_no_secret_is_shown(server, caplog):
    store = Store(server.url("damaged"))
    store.save("run", "whole")
    server.put("damaged/run/000000000001", b"1")
    assert store.load("run") == "whole"
    assert "is damaged" in caplog.text
    with pytest.raises(ConfigError, match="unknown option 'nonsense'") as caught:
        Store(f"{server.url()}&nonsense=1")
    assert s3.SECRET not in f"{store!r} {caplog.text} {s3.all_said(caught.value)}"


def test_a_lost_connection_is_an_error_and_not_the_default():
    with s3.serving() as doomed:
        store = Store(doomed.url())
        store.save("run", "first")
        doomed.kill()
        for fail in (lambda: store.load("run", "default"), lambda: store.save("run", "second")):
            with pytest.raises(OSError, match=r"(?i)connect") as caught:
                fail()
            assert s3.SECRET not in s3.all_said(caught.value)
