"""Runs, stores and datasets through the real clients of S3, against a server on loopback."""

import os
import shutil
import tracemalloc
import uuid

import pytest

import zmesh
from tests import s3
from tests.until import until
from zmesh import train, tune
from zmesh._base.files.locations import resolve_arrow, resolve_fsspec
from zmesh._runs import storage
from zmesh.util.checkpoint import Store

pytestmark = pytest.mark.slow
CLIENTS = ("url", "s3fs", "arrow", "s3fs-in-arrow")


@pytest.fixture(scope="module")
def server():
    with s3.serving() as running:
        yield running


def locate(server, client, path):
    """Return (URL, filesystem) for a path in the bucket."""
    import s3fs
    from pyarrow import fs

    if client == "url":
        return server.url(path), None
    endpoint, url = f"http://127.0.0.1:{server.port}", f"s3://{s3.BUCKET}/{path}"
    if client == "arrow":
        keys = {"access_key": s3.KEY, "secret_key": s3.SECRET}
        return url, fs.S3FileSystem(endpoint_override=endpoint, region="us-east-1", **keys)
    files = s3fs.S3FileSystem(endpoint_url=endpoint, key=s3.KEY, secret=s3.SECRET)
    return url, files if client == "s3fs" else fs.PyFileSystem(fs.FSSpecHandler(files))


def objects(server, path):
    url, files = locate(server, "s3fs", path)
    files.invalidate_cache()
    keys = [key for key in files.find(url) if not key.endswith("/")]
    return {key.removeprefix(f"{s3.BUCKET}/{path}/"): files.cat_file(key) for key in keys}


def epochs(config):
    for epoch in range(config["first"], config["first"] + 2):
        train.report({"epoch": epoch}, checkpoint=train.Checkpoint.from_dict({"epoch": epoch}))


@pytest.mark.parametrize("client", CLIENTS)
def test_runs_retain_their_own_checkpoints_and_can_reuse_a_name(server, root, client):
    top, results = uuid.uuid4().hex, {}
    url, files = locate(server, client, top)
    for first, name in enumerate(("é 1#2", "é [1]#2", "é [1]#2")):
        retention = train.CheckpointConfig(num_to_keep=1)
        run = train.RunConfig(name, url, checkpoint_config=retention, storage_filesystem=files, verbose=0)
        results[name] = train.DataParallelTrainer(epochs, train_loop_config={"first": first}, run_config=run).fit()
    stored = [train.Result.from_path(result.path, files) for result in results.values()]
    assert [[one.to_dict()["epoch"] for one, _ in result.best_checkpoints] for result in stored] == [[1], [3]]
    names = [key.partition("/")[2] for key in objects(server, top)]
    assert names == ["checkpoints/checkpoint_000002/values.pickle", "study.db"] * 3


@pytest.mark.parametrize("client", CLIENTS)
def test_datasets_are_stored_under_their_literal_names(server, root, client):
    top, names = uuid.uuid4().hex, ("run", "run1", "run[1]", "run#2", "run?", "run*", "100% café")
    for name in (*names, *names[2:]):
        url, files = locate(server, client, f"{top}/{name}")
        zmesh.data.from_items([{"name": name}]).write_csv(url, mode="overwrite", filesystem=files)
        assert zmesh.data.read_csv(url, filesystem=files).take_all() == [{"name": name}]
    stored = [(key.partition("/")[0], text.decode().split('"')[-2]) for key, text in objects(server, top).items()]
    assert sorted(stored) == sorted(zip(names, names, strict=True))


def test_a_store_leaves_the_neighbour_that_its_name_matches(server):
    other, store = Store(server.url("run1")), Store(server.url("run[1]"), keep=1)
    other.save("model", "other")
    assert [store.save("model", "first"), store.save("model", "second"), store.steps("model")] == [0, 1, [1]]
    store.delete("model")
    assert (store.load("model"), other.load("model")) == (None, "other")


def test_a_dataset_under_a_decoded_name_is_found(server, root):
    server.put("old%20sales/rows.csv", b"n\n1\n")
    assert zmesh.data.read_csv(server.url("old%20sales")).take_all() == [{"n": 1}]


def test_workers_see_files_that_were_appended_through_s3fs(server):
    url, files = locate(server, "s3fs", uuid.uuid4().hex)
    with zmesh.init("local", num_cpus=2):
        for count in (4, 8, 12):
            zmesh.data.range(4, override_num_blocks=2).write_parquet(url, filesystem=files)
            assert len(zmesh.data.read_parquet(url, filesystem=files).take_all()) == count


@pytest.mark.parametrize("client", CLIENTS)
def test_a_checkpoint_at_a_mistyped_url_is_an_error(server, client):
    with pytest.raises(FileNotFoundError, match="mistyped") as caught:
        _ = tune.Checkpoint(*locate(server, client, "mistyped")).path
    assert s3.SECRET not in s3.all_said(caught.value)


@pytest.mark.parametrize("client", ["url", "arrow"])
def test_large_files_are_streamed(server, tmp_path, monkeypatch, client):
    monkeypatch.setattr(storage, "BLOCK_BYTES", 5 << 20)
    content = os.urandom(80 << 20)
    (tmp_path / "weights").write_bytes(content)
    remote = storage.Storage(*locate(server, client, uuid.uuid4().hex))
    remote.write("small", b"1")
    tracemalloc.start()
    try:
        remote.upload(str(tmp_path / "weights"), "weights")
        remote.fetch("", str(tmp_path / "copy"))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < len(content) / 2
    assert (tmp_path / "copy" / "weights").read_bytes() == content


def trial(config):
    tune.report({"score": 1}, tune.Checkpoint.from_dict({}))


@pytest.mark.parametrize("client", CLIENTS)
def test_credentials_are_not_stored(server, root, client):
    top = uuid.uuid4().hex
    url, files = locate(server, client, top)
    path = tune.Tuner(trial, run_config=tune.RunConfig("night", url, storage_filesystem=files)).fit().experiment_path
    tune.Tuner.restore("night", trial, num_samples=2).fit()
    secret = [file for file in root.rglob("*") if file.is_file() and s3.SECRET.encode() in file.read_bytes()]
    assert [(file.name, file.stat().st_mode & 0o777) for file in secret] == [(".filesystem", 0o600)]
    shutil.rmtree(root / "local-copies")
    assert len(tune.Tuner.restore(path, trial, storage_filesystem=files).fit()) == 2
    assert s3.SECRET.encode() not in b"".join(objects(server, top).values())


def test_renewed_credentials_name_the_same_location(server, root):
    path = tune.Tuner(trial, run_config=tune.RunConfig("night", server.url())).fit().experiment_path
    origin = root / "local-copies" / "night" / ".url"
    origin.write_text(path)  # as earlier releases wrote it
    renewed = path.replace(f"{s3.KEY}:{s3.SECRET}", "renewed:renewed")
    renewed += "" if isinstance(server, s3.SeaweedFS) else "&session_token=new"  # a real server checks tokens
    assert len(tune.Tuner.restore(renewed, trial, num_samples=2).fit()) == 2
    assert origin.read_text() == path.replace(f"{s3.KEY}:{s3.SECRET}@", "")


def test_a_search_that_is_restored_by_its_name_uses_the_credentials_of_its_url(server, root):
    path = tune.Tuner(trial, run_config=tune.RunConfig("night", server.url(uuid.uuid4().hex))).fit().experiment_path
    assert s3.SECRET in path
    assert tune.Tuner.restore("night", trial, num_samples=2).fit().experiment_path == path


@pytest.mark.parametrize("secret", ["a/b+c", "a@b", "a/b@c@d", "a#b?c", "a%2Fb"])
def test_both_clients_accept_a_secret_with_reserved_characters(server, secret):
    url = server.url("ann@host").replace(s3.SECRET, secret)
    (files, path), (arrow, arrow_path) = resolve_fsspec(url), resolve_arrow(url)
    assert path == arrow_path == f"{s3.BUCKET}/ann@host"
    assert files.secret == arrow.__reduce__()[1][0]["secret_key"] == secret.replace("%2F", "/")


def test_denied_access_names_the_location(server, monkeypatch):
    def deny(*args, **kwargs):
        raise PermissionError("Forbidden")

    remote = storage.Storage(server.url("private"))
    monkeypatch.setattr(remote._files, "cat_file", deny)
    with pytest.raises(PermissionError, match=r"s3://\*\*\*@results/private.*Forbidden"):
        remote.read("file")


def test_a_download_through_arrow_makes_one_request_per_block(server, tmp_path, monkeypatch):
    from fsspec.implementations.arrow import ArrowFile

    reads, content = [], os.urandom(2 << 20)
    server.put("blocks/file", content)
    monkeypatch.setattr(storage, "BLOCK_BYTES", 1 << 20)
    monkeypatch.setattr(ArrowFile, "read", lambda self, size: reads.append(size) or self.stream.read(size))
    storage.Storage(*locate(server, "arrow", "blocks")).fetch("", str(tmp_path))
    assert (tmp_path / "file").read_bytes() == content
    assert len(reads) == 3  # the last one finds the end


def test_a_checkpoint_is_uploaded_without_a_further_report(server, monkeypatch):
    monkeypatch.setattr("zmesh.tune._storage.study_db.CHECKPOINT_INTERVAL_S", 1.0)
    url = server.url()

    def long_epoch(config):
        trial(config)
        until(lambda: any("checkpoint_" in name for name, _, _ in storage.Storage(url).files("")))

    with zmesh.init("local", num_cpus=1):
        assert not tune.Tuner(long_epoch, run_config=tune.RunConfig(storage_path=url)).fit().errors
