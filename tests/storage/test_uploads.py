"""Uploads of runs, in histories that the sweep does not have."""

import contextlib
import pathlib
import shutil
import threading

import pytest

pytest.importorskip("fsspec")
pytest.importorskip("pyarrow")

from tests.storage import faults
from tests.storage.workloads import epoch_of
from zmesh import train, tune
from zmesh._runs.storage import Storage
from zmesh.tune._storage.study_db import StudyDB
from zmesh.tune.experiment import Trial

URL = "faulty://bucket/run"


@contextlib.contextmanager
def running(folder):
    """Yield the `report(iteration, epoch)` of a run whose local copy is in a folder. It retains two checkpoints."""
    with contextlib.closing(StudyDB(str(folder), Storage(URL))) as db:
        (trial,) = db.load() or [Trial(0, "run", "checkpoints", {})]
        db.increment_version()

        def report(iteration, epoch):
            (folder / "new").mkdir(exist_ok=True)
            for name in ("config", "weights"):
                (folder / "new" / name).write_text(str(epoch))
            trial.add((iteration, float(epoch), 0.0, {"epoch": epoch}, tune.Checkpoint(folder / "new")))
            trial.keep_best(tune.CheckpointConfig(num_to_keep=2))
            db.save([trial])
            db.persist_checkpoints(trial, last=True)
            return db._uploader.submit(db._connection)

        yield report


def stored_epochs():
    checkpoints = train.Result.from_path(URL).best_checkpoints
    assert all(epoch_of(checkpoint) == metrics["epoch"] for checkpoint, metrics in checkpoints)
    return [metrics["epoch"] for _, metrics in checkpoints]


def test_a_repeated_iteration_never_mixes_two_checkpoints(root):
    with running(root / "a") as report:
        report(1, 1)
        report(2, 2)
    with faults.Fault(root, faults.STORE, faults.CRASH).injected() as fault, running(root / "b") as report:
        report(2, 20)
    assert stored_epochs() == [1, 20]
    for _, state in fault.crashes:
        faults.restore_state(root, state)
        assert stored_epochs() in ([1, 2], [1], [1, 20])


def test_a_host_does_not_resume_from_its_own_checkpoint_of_an_iteration_that_another_has_repeated(root):
    with running(root / "a") as report:
        report(1, 1)
        report(2, 2)
    with running(root / "b") as report:
        report(2, 20)
    with contextlib.closing(StudyDB(str(root / "a"), Storage(URL))) as db:
        assert [epoch_of(checkpoint) for checkpoint, _ in db.load()[0].checkpoints()] == [1, 20]
    assert [file.read_text() for file in (root / "a" / ".superseded").rglob("weights")] == ["2"]


def test_an_upload_completes_although_retention_drops_its_checkpoint(root, monkeypatch):
    started, dropped, upload = threading.Event(), threading.Event(), Storage.upload
    monkeypatch.setattr(Storage, "upload", lambda *args: (started.set(), dropped.wait(60), upload(*args)))
    with running(root / "a") as report:
        first = report(1, 1)
        assert started.wait(60)
        for epoch in range(2, 6):
            report(epoch, epoch)
        dropped.set()
        assert first.result() is None
    assert (stored_epochs(), len(faults.objects)) == ([4, 5], 5)


def test_a_copy_that_was_downloaded_during_the_run_does_not_replace_later_work(root):
    with running(root / "a") as report:
        report(1, 1).result()
        StudyDB(str(root / "b"), Storage(URL)).close()
        report(2, 2)
    with running(root / "b"):
        pass
    assert stored_epochs() == [1, 2]


def test_a_checkpoint_that_an_earlier_release_uploaded_in_part_is_completed(root):
    with running(root / "a") as report:
        report(1, 1)
    del faults.objects["bucket/run/checkpoints/checkpoint_000001/weights"]
    with running(root / "a"):
        pass
    assert stored_epochs() == [1]


def test_a_truncated_remote_database_is_repaired_only_by_the_host_that_has_the_run(root):
    with running(root / "a") as report:
        report(1, 1)
    faults.objects["bucket/run/study.db"] = faults.objects["bucket/run/study.db"][:5000]
    with pytest.raises(ValueError, match="is damaged"):
        StudyDB(str(root / "b"), Storage(URL))
    with running(root / "a"):
        pass
    assert stored_epochs() == [1]


def trial(config):
    folder = pathlib.Path(tune.get_context().get_trial_dir())
    name = "checkpoint_best" if tune.get_checkpoint() is None else "second.log"
    (folder / name).write_text("text")
    tune.report({"score": 1}, tune.Checkpoint.from_dict({}))
    if config["fails"]:
        raise ValueError


def stored_names():
    return {key.rpartition("/")[2] for key in faults.objects}


@pytest.mark.expects_warnings("tune.failed_trials")
def test_the_files_of_a_trial_survive_its_resumption_on_a_new_host(root):
    tune.Tuner(trial, param_space={"fails": True}, run_config=tune.RunConfig("run", "faulty://bucket")).fit()
    shutil.rmtree(root / "local-copies")
    tune.Tuner.restore(URL, trial, resume_errored=True).fit()
    assert stored_names() == {"study.db", "values.pickle", "checkpoint_best", "second.log"}


@pytest.mark.expects_warnings("tune.not_saved")
def test_running_again_uploads_what_is_missing_without_repeating_trials(root, monkeypatch):
    tuner = tune.Tuner(trial, param_space={"fails": False}, run_config=tune.RunConfig("run", "faulty://bucket"))
    with monkeypatch.context() as patch:
        patch.setattr(faults.ObjectStore, "pipe_file", None)
        with pytest.raises(OSError, match="run it again on this host with the name 'run'"):
            tuner.fit()
    (first,) = tuner.get_results().trials
    assert [one.trial_id for one in tuner.fit().trials] == [first.trial_id]
    assert stored_names() == {"study.db", "values.pickle", "checkpoint_best"}


@pytest.mark.parametrize("target", [".", "..", "latest", "weights/inside"])
def test_a_checkpoint_with_a_cyclic_or_broken_link_can_be_shared(root, target):
    (root / "model").mkdir()
    (root / "model" / "weights").write_text("1")
    (root / "model" / "latest").symlink_to(target)
    tune.Checkpoint(root / "model").shared().to_directory(root / "copy")
    assert [file.name for file in (root / "copy").iterdir()] == ["weights"]
