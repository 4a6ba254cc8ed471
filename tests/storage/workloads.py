"""Each way of storing user data, as `write(version)` and `read()`.

`read` asserts that what it finds is whole, and returns its version. A run that is halfway to a version returns a
fraction. `write` reports a failure by raising, or, where the program is meant to continue, with a warning.
"""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

import numpy as np

import zmesh
import zmesh.data
from tests.storage import faults
from zmesh import train, tune
from zmesh._jobs.record import Order, Record
from zmesh._jobs.record_files import RecordFiles
from zmesh._runtime.worker.checkpoints import Checkpoints
from zmesh.exceptions import ConfigError
from zmesh.rl import _checkpoint as rl_checkpoint
from zmesh.util.checkpoint import Store


class Workload:
    only_warns = False
    takes_urls = True

    def __init__(self, parent, name):
        self.parent, self.name, self.path = parent, name, f"{parent}/{name}"
        self.is_remote = parent.startswith("faulty://")


class StoreSave(Workload):
    def write(self, version):
        Store(self.path, keep=1).save("model", version)

    def read(self):
        return Store(self.path).load("model", 0)


class StoreRollback(StoreSave):
    def write(self, version):
        if version == 1:
            for step in (1, 7, 8):
                Store(self.path, keep=4).save("model", 0, step)
        Store(self.path, keep=4).save("model", version, 9 if version == 1 else version)


class StoreDelete(Workload):
    def write(self, version):
        store = Store(self.path, keep=4)
        if version == 2:
            store.delete("model")
            return
        for value in (0, 0, 0, version):
            store.save("model", value)

    def read(self):
        return Store(self.path).load("model", 2)


def compute(version):
    if os.environ.get("ONLY_CACHED"):
        raise LookupError
    return [version] * 100


class Memo(Workload):
    only_warns = True

    def write(self, version):
        assert zmesh.get(zmesh.remote(memo=self.path)(compute).remote(version)) == [version] * 100

    def read(self):
        cached = []
        os.environ["ONLY_CACHED"] = "1"
        try:
            for version in (1, 2, 3):
                with contextlib.suppress(LookupError):
                    self.write(version)
                    cached.append(version)
        finally:
            del os.environ["ONLY_CACHED"]
        assert 1 in cached, "an earlier result is lost"
        return max(cached)


class ActorState(Workload):
    only_warns = True

    def __zmesh_save__(self):
        return self.version

    def __zmesh_restore__(self, version):
        self.version = version

    def start(self):
        self.version = 0
        checkpoints = Checkpoints(self, Store(self.path, keep=1), "actor", 0.0, is_persistent=True, is_sequential=True)
        checkpoints.restore()
        return checkpoints

    def write(self, version):
        checkpoints = self.start()
        self.version = version
        checkpoints.call_finished()
        if checkpoints.due == float("inf"):  # it will not try again
            assert self.read() == version, "an idle actor gave up saving its state"

    def read(self):
        self.start()
        return self.version


class JobRecords(Workload):
    only_warns, takes_urls = True, False

    def write(self, version):
        files = RecordFiles(f"{self.path}/node")
        list(files.load())
        names = (f"job-{version}", "café")
        files.save({name: Record(Order(name, name, "true"), version=version) for name in names})

    def read(self):
        versions = {record.job_id: record.version for record in RecordFiles(f"{self.path}/node").load()}
        return versions.get("café", 0)


class RlCheckpoint(Workload):
    takes_urls = False

    def write(self, version):
        arrays = {name: {"values": np.full(3, version)} for name in ("weights", "history")}
        rl_checkpoint.write(self.path, {"iteration": version}, arrays)

    def read(self):
        facts, arrays = rl_checkpoint.read(self.path)
        assert [one["values"][0] for one in arrays.values()] == [facts["iteration"]] * 2, "two checkpoints are mixed"
        return facts["iteration"]


class RlCheckpointBesideNotes(RlCheckpoint):
    def write(self, version):
        super().write(version)
        if version == 1:
            Path(self.path, "notes").write_text("mine")

    def read(self):
        assert Path(self.path, "notes").read_text() == "mine"
        return super().read()


class DatasetOverwrite(Workload):
    mode = "overwrite"

    @property
    def options(self):
        return {} if "://" in self.path else {"filesystem": faults.ArrowDisk()}

    def write(self, version):
        rows = zmesh.data.from_items([{"version": version, "part": part} for part in "ab"], override_num_blocks=1)
        rows.write_parquet(self.path, mode=self.mode, partition_cols=["part"], **self.options)

    def versions(self):
        return sorted(row["version"] for row in zmesh.data.read_parquet(self.path, **self.options).take_all())

    def read(self):
        versions = self.versions()
        assert versions == versions[:1] * 2, f"rows of the versions {versions}"
        return versions[0]


class DatasetAppend(DatasetOverwrite):
    mode = "append"

    def read(self):
        versions = self.versions()
        assert versions.count(1) == 2, f"rows of the versions {versions}"
        return versions[-1] - 1 + versions.count(versions[-1]) / 2


class InterruptionError(Exception):
    pass


def epoch_of(checkpoint):
    files = {name: Path(checkpoint.path, name).read_text() for name in os.listdir(checkpoint.path)}
    assert set(files) == {"config", "weights"}, f"a checkpoint has only the files {sorted(files)}"
    assert files["config"] == files["weights"], "two checkpoints are mixed"
    return int(files["weights"])


def run_epochs(library, version, is_interrupted):
    """Report two epochs for each version."""
    checkpoint = library.get_checkpoint()
    for epoch in range(epoch_of(checkpoint) + 1 if checkpoint else 2 * version - 1, 2 * version + 1):
        with tempfile.TemporaryDirectory() as folder:
            for name in ("config", "weights"):
                Path(folder, name).write_text(str(epoch))
            library.report({"epoch": epoch}, checkpoint=library.Checkpoint.from_directory(folder))
    if is_interrupted:
        raise InterruptionError


class TrainResume(Workload):
    """Version 1 is interrupted. With a URL, version 2 resumes on a new host."""

    keep, workers, resumes = None, 1, True

    def write(self, version):
        retention = train.CheckpointConfig(num_to_keep=self.keep)
        run = train.RunConfig(name=self.name, storage_path=self.parent, checkpoint_config=retention, verbose=0)
        self.fit(run, version, is_interrupted=version == 1 and self.resumes)
        if self.is_remote and version == 1:
            shutil.rmtree(os.environ["ZMESH_RESULTS_DIR"])

    def fit(self, run, version, is_interrupted):
        scaling = train.ScalingConfig(num_workers=self.workers)
        with contextlib.suppress(Exception if is_interrupted else ()):
            train.DataParallelTrainer(
                lambda: run_epochs(train, version, is_interrupted), scaling_config=scaling, run_config=run
            ).fit()

    def checkpoints(self, path):
        return train.Result.from_path(path).best_checkpoints

    def read(self):
        """Read the run, and the finished ones of its name that have been moved aside."""
        if self.is_remote:
            names = {key.split("/")[1] for key in faults.objects}
        else:
            names = os.listdir(self.parent.removeprefix("file://"))
        epochs = set()
        for name in [name for name in names if name.partition("_until_")[0] == self.name]:
            try:
                checkpoints = self.checkpoints(f"{self.parent}/{name}")
            except ConfigError as error:
                if " found in " not in str(error):
                    raise
                continue
            for checkpoint, metrics in checkpoints:
                assert epoch_of(checkpoint) == metrics["epoch"]
                epochs.add(metrics["epoch"])
        assert self.keep or epochs >= {1, 2}, f"only the checkpoints {sorted(epochs)} are left"
        return max(epochs, default=0) / 2


class TrainRetention(TrainResume):
    keep, workers = 1, 0


class TrainReusedName(TrainResume):
    workers, resumes = 0, False


class TuneResume(TrainResume):
    def fit(self, run, version, is_interrupted):
        def trial(config):
            run_epochs(tune, version, is_interrupted)

        if version == 2:
            tuner = tune.Tuner.restore(self.path, trial, resume_errored=True)
        else:
            tuner = tune.Tuner(trial, run_config=run)
        try:
            results = tuner.fit()
        except zmesh.exceptions.ConfigError as error:
            if version != 3 or "differs from this one" not in str(error):
                raise
            tune.Tuner.restore(self.path, trial, resume_errored=True).fit()  # version 2 has not finished
            results = tuner.fit()
        if results.errors and not is_interrupted:
            raise results.errors[0]

    def checkpoints(self, path):
        trials = tune.ExperimentAnalysis(path).trials
        return [(checkpoint, trial.result(at)) for trial in trials for checkpoint, at in trial.checkpoints()]


class TuneRetention(TuneResume):
    keep = 1


WORKLOADS = (
    StoreSave, StoreRollback, StoreDelete, Memo, ActorState, JobRecords, RlCheckpoint, RlCheckpointBesideNotes,
    DatasetOverwrite, DatasetAppend, TrainResume, TrainRetention, TrainReusedName, TuneResume, TuneRetention,
)  # fmt: skip
