"""The files of a job manager: logs, job directories, and the saved records from which it resumes."""

import json
import os
import pathlib
import random
import shutil
import tempfile
import time
from unittest import mock

import pytest

from zmesh._jobs import log_directory, record_files, streams
from zmesh._jobs.job_table import JobTable
from zmesh._jobs.log_directory import create_log_directory, restore_log_directory
from zmesh._jobs.manager import JobManager
from zmesh._jobs.record import SENT, Directory, Order, Record, Upload
from zmesh._jobs.record_files import RecordFiles
from zmesh._options import job_directories
from zmesh._replication.record import CANCELLED, EXITED, LOST
from zmesh._replication.table import RETENTION_S, Member, SyncReply
from zmesh.exceptions import ActorDiedError, ConfigError
from zmesh.util.checkpoint import Store


def test_the_log_directory_of_a_killed_manager_is_removed(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (first, first_lock), (second, second_lock) = create_log_directory(), create_log_directory()
    os.utime(first, (0, 0))
    os.utime(second, (0, 0))
    os.close(first_lock)  # as if its process had exited
    third, third_lock = create_log_directory()
    assert sorted(map(str, tmp_path.iterdir())) == sorted([second, third])
    os.close(second_lock)
    os.close(third_lock)


def test_a_restarted_manager_resumes_jobs_from_the_saved_records(tmp_path: pathlib.Path) -> None:
    first, alone = JobTable("a"), {"a": Member({"CPU": 1.0}, {"CPU": 1.0})}
    files = RecordFiles(str(tmp_path / "node"))
    first.merge([Record(Order("job", "", "true", restarts=1, package=b"zip"))])
    while not (started := first.step(alone, [], 1.0).start):
        files.save(first.records)
    second = JobTable("a")
    second.merge(RecordFiles(str(tmp_path / "node")).load())
    assert second.records["job"].order == started[0].order
    second.step(alone, [], 2.0)
    assert second.records["job"].attempt == 1
    files.save({})
    assert RecordFiles(str(tmp_path / "node")).names() == []


def store_order(tmp_path, fields):
    """Replace the stored order of a job, and return the files of its host."""
    RecordFiles(str(tmp_path / "node")).save({"job": Record(Order("job", "", "true"))})
    Store(tmp_path / ".jobs/node/records/orders", keep=1).save("job", fields)
    return RecordFiles(str(tmp_path / "node"))


def test_the_settings_that_format_2_keeps_in_variables_and_metadata_become_fields(tmp_path):
    variables = {
        "USER": "me",
        "_ZMESH_JOB_SCRIPTS": json.dumps({"run.sh": 7}),
        "ZMESH_JOB_RUNTIME_ENV": json.dumps({"runtime_env": {"pip": ["six"]}, "for_tasks": True, "ray": True}),
        "ZMESH_JOB_COPY": json.dumps(["/project", ["/data"], None]),
    }
    metadata = {"team": "a", "zmesh.separate_stderr": "1", "zmesh.returns_files": "/project"}
    fields = {"job_id": "job", "name": "", "command": "true", "environment": variables, "metadata": metadata}
    (record,) = store_order(tmp_path, fields).load()
    assert record.order == Order(
        "job",
        "",
        "true",
        environment={"USER": "me"},
        metadata={"team": "a"},
        runtime_env={"pip": ["six"]},
        is_env_for_tasks=True,
        has_ray_semantics=True,
        upload=Upload("/project", [], [Directory("/project", SENT)], is_packaged=True),
        is_followed=True,
        has_separate_stderr=True,
    )
    RecordFiles(str(tmp_path / "other")).save({"job": record})
    assert list(RecordFiles(str(tmp_path / "other")).load()) == [record]


def test_an_order_in_a_newer_format_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="written by a newer release"):
        list(store_order(tmp_path, {"format": record_files.FORMAT + 1}).load())


def test_an_outdated_saved_record_does_not_fail_a_job_that_has_moved():
    members = dict.fromkeys("ab", Member({"CPU": 1.0}, {"CPU": 1.0}))
    saved = Record(Order("job", "", "true"), node="gone", started_s=1.0)
    for me, other in "ab", "ba":
        table = JobTable(me)
        table.restore([saved], 0.0)
        sent = table.step(members, [], 100.0).send[other]
        table.on_reply(other, sent, SyncReply([saved.changed(attempt=1, moved=1, node=other)]))
        table.step(members, [], 101.0)
        assert (table.records["job"].over, table.records["job"].node) == ("", other)


@pytest.mark.parametrize("is_writable", [True, False])
@pytest.mark.expects_warnings("jobs.temporary_records")
def test_records_move_from_the_runtime_directory_to_the_state_directory(tmp_path, monkeypatch, is_writable):
    record, state, runtime = Record(Order("job", "", "true")), tmp_path / "state", tmp_path / ".jobs/node"
    RecordFiles(str(tmp_path / "node")).save({"job": record})
    monkeypatch.setattr(record_files, "_job_folders", lambda run_dir: [str(state), str(runtime)])
    if not is_writable:
        state.touch()
    assert list(RecordFiles("").load()) == [record]
    if is_writable:
        shutil.rmtree(runtime)
        assert state.stat().st_mode & 0o777 == 0o700
    assert list(RecordFiles("").load()) == [record]


def test_a_log_directory_that_was_replaced_by_a_link_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    folder, lock = create_log_directory()
    os.rmdir(folder)
    os.symlink(tmp_path, folder)
    other, lock = restore_log_directory(folder, lock)
    os.close(lock)
    assert other != folder


@pytest.mark.parametrize("seed", range(10))
def test_the_latest_output_stays_readable_through_log_rotation_and_deletion(tmp_path, monkeypatch, seed):
    rng, log, written = random.Random(seed), str(tmp_path / "logs/job.0"), []

    def chunks(pipes, pidfd):
        for _ in range(200):
            if rng.random() < 0.03:
                shutil.rmtree(tmp_path / "logs", ignore_errors=True)
            stream, data = rng.randrange(2), rng.randbytes(rng.randint(1, 30))
            written.extend((stream, byte) for byte in data)
            yield stream, data
            start, kept = streams.offsets(log)[0], []
            while parts := streams.read(log, start + len(kept), 50):
                kept += [(number, byte) for number, part in parts for byte in part]
            assert kept == written[start:]
            assert len(data) <= len(kept) < 260
            assert not start or streams.read(log, start - 1, 50) is None
            assert streams.tail(log, 40) == (bytes(byte for _, byte in kept[-40:]), len(written))

    monkeypatch.setattr(streams, "SEGMENT_BYTES", 100)
    monkeypatch.setattr(streams, "LOG_BYTES_MAX" if seed % 2 else "LOG_FREE_FRACTION_MAX", 0)
    monkeypatch.setattr(streams, "_chunks", chunks)
    streams.copy_to_log([], log, -1, rotates=True)
    assert written


ALONE = {"a": Member({"CPU": 1.0}, {"CPU": 1.0})}
STARTED = Record(Order("job", "", "true"), node="b", started_s=1.0)


@pytest.mark.parametrize(
    ("has_peers", "days", "expected"),
    [(True, 1, [[""], [LOST]]), (True, 8, [[CANCELLED], [CANCELLED]]), (False, 8, [[LOST], [LOST]])],
)
def test_a_host_that_restarts_alone_waits_for_its_former_peers_before_failing_a_job(
    tmp_path, has_peers, days, expected
):
    files, now = RecordFiles(str(tmp_path / "node")), time.time() + days * 86400
    files.save({"job": STARTED})
    files.save_peers_seen(0.0, has_peers=True)
    files.save_peers_seen(0.0, has_peers=has_peers)
    table = JobTable("a")
    table.restore(files.load(), now, files.peers_seen_s())
    for seconds, outcomes in zip((10, 310), expected, strict=True):
        table.step(ALONE, [], now + seconds)
        assert [record.over for record in table.records.values()] == outcomes
        assert ("unconfirmed" in table.listed()[0].why) == (outcomes == [""])


@pytest.mark.parametrize(
    ("error", "may_have_run", "restarts", "expected"),
    [
        (ActorDiedError, True, 1, (1, "", "its supervisor process was killed; restarting")),
        (ActorDiedError, True, 0, (0, LOST, "its supervisor process was killed")),
        (ActorDiedError, False, 1, (0, EXITED, "failed to start: the cause")),
        (OSError, False, 1, (0, EXITED, "failed to start: the cause")),
    ],
)
def test_a_supervisor_that_dies_before_reporting_the_start_uses_a_restart(
    monkeypatch, error, may_have_run, restarts, expected
):
    table, failure = JobTable("a"), error("the cause")
    failure.may_have_run = may_have_run
    table.merge([Record(Order("job", "", "true", restarts=restarts))])
    while not (started := table.step(ALONE, [], 1.0).start):
        pass
    run, local_run = started[0].run, mock.Mock(exit_ref=None)
    manager = mock.Mock(_table=table, _runs={run: local_run})
    monkeypatch.setattr("zmesh._jobs.manager.poll", lambda ref, on_error: on_error(failure))
    monkeypatch.setattr("zmesh._jobs.manager.get_runtime_context", lambda: mock.Mock(leaving_in=lambda: None))
    JobManager._poll_run(manager, run, local_run, 2.0)
    table.step(ALONE, manager._runs, 2.0)
    record = table.records["job"]
    assert (record.attempt, record.over, record.why) == expected


def test_an_expired_job_is_listed_without_affecting_a_run_on_another_host():
    table = JobTable("a")
    table.restore([STARTED], RETENTION_S, 0.0)
    assert "not resumed" in table.records["expired-job"].why
    assert table.merge([STARTED], "b").newer == []
    assert table.records["job"] == STARTED


def test_a_finished_job_is_not_revived_after_its_record_was_evicted(monkeypatch):
    monkeypatch.setattr("zmesh._replication.table.RECORDS_MAX", 0)
    table = JobTable("a")
    table.merge([STARTED.changed(over=EXITED, ended_s=2.0)])
    table.step(ALONE, [], 3.0)
    assert table.records == {}
    assert [record.over for record in table.merge([STARTED], "b").newer] == [EXITED]
    table.step(ALONE, [], 3.0 + RETENTION_S)
    assert table.merge([STARTED], "b").newer == []


@pytest.mark.expects_warnings("jobs.unsaved_records")
def test_a_finished_job_is_not_resumed_if_its_final_record_cannot_be_saved(tmp_path):
    files, ended = RecordFiles(str(tmp_path / "node")), STARTED.changed(over=EXITED)
    files.save({"job": STARTED})
    with mock.patch.object(record_files.Store, "save", side_effect=OSError("disk quota exceeded")):
        files.save({"job": ended})
    assert list(RecordFiles(str(tmp_path / "node")).load()) == []
    files.save({"job": ended})
    assert list(RecordFiles(str(tmp_path / "node")).load()) == [ended]


def test_an_inaccessible_state_directory_has_no_records(tmp_path):
    files = RecordFiles(str(tmp_path / "node"))
    with mock.patch("os.listdir", side_effect=PermissionError):
        assert files.names() == []


def test_only_the_client_that_follows_a_job_discards_its_output(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "SEGMENT_BYTES", 1)
    manager = mock.Mock(_log_path=lambda run: str(tmp_path / "log"))
    for offset in range(4):
        (tmp_path / f"log@{offset}").write_text(str(offset))
    assert [JobManager.read(manager, ("job", 0), offset) for offset in (3, 0)] == [b"3", b"0"]
    JobManager.read_streams(manager, ("job", 0), 3)
    assert JobManager.read(manager, ("job", 0), 0) == 2


def test_files_that_a_job_has_written_outlive_its_directory_and_are_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    folder, lock = create_log_directory()
    for job, written in {"idle": ["__pycache__/a.pyc"], "busy": ["edited", "out/new"]}.items():
        directory = pathlib.Path(folder, job + job_directories.suffix_for(1000))
        for name in "uploaded", "edited", *written:
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_text(name)
            if name not in written:
                os.utime(directory / name, (1000, 1000))
    for _ in range(2):
        assert sorted(pathlib.Path(path).read_text() for path, _ in job_directories.leftovers()) == written
        os.close(lock)
        _, lock = create_log_directory()
        assert not os.path.exists(folder)
    os.close(lock)
    assert sorted(path.name for path in tmp_path.rglob("*") if path.is_file()) == ["edited", "new"]


def test_the_oldest_files_are_evicted_unless_they_are_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(log_directory, "KEPT_BYTES_MAX", 30)
    (folder, lock), sizes = create_log_directory(), {}
    for name, size, kept in ("a", 10, "a"), ("b", 10, "ab"), ("c", 10, "abc"), ("d", 1, "acd"), ("e", 99, "ae"):
        path = pathlib.Path(folder, f"{name}-files")
        path.mkdir()
        (path / "output").write_bytes(bytes(size))
        assert job_directories.hold(f"{folder}/a-files/subdirectory")
        log_directory.evict_files(set(map(str, path.parent.iterdir())), sizes)
        assert {entry[0] for entry in os.listdir(folder)} == set(kept)
    os.close(lock)
    os.close(create_log_directory()[1])
    assert os.path.exists(f"{folder}/a-files/output")
    os.close(job_directories._held.pop(f"{folder}/a-files"))
