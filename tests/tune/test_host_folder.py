"""The transfer of a trial's files, without a mesh."""

import os

import pytest

from tests.jobs.test_files import contents, edit
from zmesh._runs import checkpoints
from zmesh.tune._execution import host_folder


@pytest.fixture(autouse=True)
def in_process(monkeypatch):
    monkeypatch.setattr(checkpoints.api, "put", lambda piece: {key: bytes(data) for key, data in piece.items()})
    monkeypatch.setattr(checkpoints.Checkpoint, "_pieces", lambda self: self._files)


def test_the_driver_ends_up_with_what_a_moving_and_crashing_trial_wrote(tmp_path):
    for seed in range(int(os.environ.get("ZMESH_SEEDS", "30"))):
        serial, driver = tmp_path / f"serial{seed}", tmp_path / f"driver{seed}"
        serial.mkdir(), driver.mkdir()
        for turn in range(3):
            (there := tmp_path / f"host{seed}-{turn}").mkdir()
            sent = host_folder.receive(host_folder.changes_since(str(driver), {}), str(there))
            for directory in serial, there:
                edit(directory, 10 * seed + turn, 12)
            has_crashed = (seed + turn) % 2
            changes = (
                host_folder._all_changes(str(there)) if has_crashed else host_folder.changes_since(str(there), sent)
            )
            if changes is not None:
                host_folder.apply(changes, str(driver))
            assert contents(driver) == contents(serial), seed
            host_folder.discard([str(there)])
            assert host_folder._all_changes(str(there)) is None


@pytest.mark.expects_warnings("tune.contested_files")
def test_different_files_of_two_hosts_with_one_name_are_both_kept(tmp_path, caplog):
    for host in "ab":
        (tmp_path / host).mkdir()
        (tmp_path / host / "log.txt").write_text(host)
        (tmp_path / host / "config").write_text("equal")
        host_folder.apply(host_folder.changes_since(str(tmp_path / host), {}), f"{tmp_path}/trial", sent={}, host=host)
    texts = {path.name: path.read_text() for path in (tmp_path / "trial").iterdir()}
    assert (texts, "log.b.txt" in caplog.text) == ({"log.txt": "a", "log.b.txt": "b", "config": "equal"}, True)
