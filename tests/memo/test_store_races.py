"""A checkpoint store while another process saves, or while its storage fails."""

import pytest

from zmesh._memo.folder import Folder
from zmesh._runs.storage import Storage
from zmesh.util.checkpoint import Store


def test_states_that_are_replaced_after_the_listing_give_way_to_the_new_ones(tmp_path, monkeypatch):
    store, read = Store(tmp_path, keep=1), Folder.read
    store.save("run", "first")

    def read_late(folder, name):
        monkeypatch.setattr(Folder, "read", read)
        Store(tmp_path, keep=1).save("run", "second")
        return read(folder, name)

    monkeypatch.setattr(Folder, "read", read_late)
    assert store.load("run", "default") == "second"


def test_a_listing_that_fails_is_not_taken_for_an_empty_one(monkeypatch):
    memory = pytest.importorskip("fsspec.implementations.memory")

    def fail(*args, **options):
        raise ConnectionResetError

    monkeypatch.setattr(memory.MemoryFileSystem, "ls", fail)
    with pytest.raises(ConnectionResetError):
        Store("memory://unreachable").load("run", "default")


def test_a_key_cannot_be_fetched_to_outside_of_the_folder(tmp_path):
    pytest.importorskip("fsspec")
    storage = Storage(f"memory://{tmp_path.name}")
    storage.write("checkpoint/../outside", b"1")
    with pytest.raises(OSError, match="outside of"):
        storage.fetch("checkpoint", str(tmp_path / "inside"))
    assert not (tmp_path / "outside").exists()
