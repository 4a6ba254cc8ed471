"""The transfer of a trial's files, without a mesh."""

import os

import pytest

from tests.jobs.test_files import contents, edit
from zmesh._runs import checkpoints
from zmesh.exceptions import TuneError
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
            private = host_folder.PrivateDirectory("", "host", str(there), str(driver))
            for step in range(2):  # up to a checkpoint, and then up to the end or a crash
                for directory in serial, there:
                    edit(directory, 10 * seed + 2 * turn + step, 12)
                if step and (seed + turn) % 2:
                    private.take(host_folder.unreturned(str(there), private.returned))
                else:
                    private.take(host_folder.changes_since(str(there), sent))
                assert contents(driver) == contents(serial), seed
            host_folder.discard([str(there)])
            assert host_folder.unreturned(str(there), private.returned) is None


def hosts_of(top):
    for host in "ab":
        (top / host).mkdir()
        yield host_folder.PrivateDirectory("", host, str(top / host), str(top / "trial"), sent={})


def fetch(private):
    private.take(host_folder.unreturned(private.there, private.returned))


def test_different_files_of_two_hosts_with_one_name_are_an_error_and_are_both_kept(tmp_path):
    first, second = hosts_of(tmp_path)
    for host in "ab":
        (tmp_path / host / "log.txt").write_text(host)
    fetch(first)
    with pytest.raises(TuneError, match=r"contents to .?log.txt.* Those of b are now .?log.b.txt"):
        fetch(second)
    fetch(second)
    assert {path.name: path.read_text() for path in (tmp_path / "trial").iterdir()} == {
        "log.txt": "a",
        "log.b.txt": "b",
    }


def test_hosts_may_rewrite_their_own_files_and_equal_ones_at_each_checkpoint(tmp_path):
    hosts = list(hosts_of(tmp_path))
    for text in "1", "22", "333":
        for private in hosts:
            for name in "equal", private.host:
                (tmp_path / private.host / name).write_text(text)
            fetch(private)
        texts = {path.name: path.read_text() for path in (tmp_path / "trial").iterdir()}
        assert texts == dict.fromkeys(("equal", "a", "b"), text)


def test_a_file_that_an_earlier_attempt_has_left_on_the_host_is_returned(tmp_path):
    for name in "driver", "host":
        (tmp_path / name).mkdir()
        (tmp_path / name / name).touch()
    sent = host_folder.receive(host_folder.changes_since(f"{tmp_path}/driver", {}), f"{tmp_path}/host")
    assert [*host_folder.changes_since(f"{tmp_path}/host", sent).written] == ["host"]


def test_files_that_vanish_while_they_are_read_are_an_error_only_if_that_never_ends(tmp_path, monkeypatch):
    def vanishing(directory, names):
        if len(names) > 1:
            (tmp_path / max(names)).unlink()
        return checkpoints.snapshot_files(directory, names)

    monkeypatch.setattr(host_folder, "snapshot_files", vanishing)
    for number in range(2 * host_folder.SCANS_MAX):
        (tmp_path / str(number)).touch()
    with pytest.raises(FileNotFoundError):
        host_folder.changes_since(str(tmp_path), {})
    assert [*host_folder.changes_since(str(tmp_path), {}).written] == ["0"]


def test_hosts_may_create_several_equal_links(tmp_path):
    for private in hosts_of(tmp_path):
        (tmp_path / private.host / "logs").mkdir()
        for name in "latest", "logs/debug":
            (tmp_path / private.host / name).symlink_to("run")
        fetch(private)
    assert contents(tmp_path / "trial") == {"latest": "run", "logs": False, "logs/debug": "run"}
