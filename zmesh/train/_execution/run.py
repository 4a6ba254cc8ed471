"""Persistence and callbacks of a training run: its directory, reports and checkpoints."""

import os
import sys
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from zmesh._api.internal import has_ray_semantics
from zmesh._base.log import warn
from zmesh._base.urls import redact
from zmesh._runs import results
from zmesh._runs.checkpoints import LENT_DIR, Checkpoint
from zmesh._runs.metrics import flat
from zmesh._runs.settings import CheckpointConfig, RunConfig
from zmesh._runs.types import FileSystem
from zmesh.exceptions import ConfigError
from zmesh.train._execution.checkpoint_names import CHECKPOINTS, named_checkpoints, update_links
from zmesh.train.callback import TrainRunContext
from zmesh.tune._execution.session import checkpoint_of, metrics_of
from zmesh.tune._storage.reader import open_experiment, read_checkpoint_config, read_trials
from zmesh.tune._storage.study_db import StudyDB, archive_finished_run
from zmesh.tune.experiment import ERROR, RUNNING, TERMINATED, Trial
from zmesh.tune.reporting import get_checkpoint, get_context
from zmesh.tune.search._variants import outline

TRIAL_SCRATCH = ".training"  # the temporary storage path of a trainer that is a Tune trainable
KIND = "a training run"  # stored in the database to distinguish a training run from an experiment


class Result(results.Result):
    """The result of a training run. See `zmesh.air.Result` for the attributes."""

    @classmethod
    def from_path(cls, path: str | os.PathLike[str], storage_filesystem: "FileSystem | None" = None) -> "Result":
        """Load a run's result from its directory or URL, which is the `path` of an earlier result.

        Raises:
            ConfigError: The path does not contain a training run.
        """
        with open_experiment(path, storage_filesystem) as (folder, storage):
            location = folder if storage is None else storage.url
            trials = read_trials(folder, storage)[0] if StudyDB.exists_in(folder) else []
            if [trial.folder for trial in trials] != [CHECKPOINTS]:
                raise ConfigError(f"no training run found in {redact(location)}")
            return _result(trials[0], location, read_checkpoint_config(folder))


def _result(trial: Trial, folder: str, checkpoints: CheckpointConfig, value: Any = None) -> Result:
    reports = [metrics_of(row) for row in trial.rows]
    named = named_checkpoints(folder)
    latest = trial.checkpoint and named.get(trial.checkpoint.location, trial.checkpoint)
    best = checkpoints.best(
        [(named.get(checkpoint.location, checkpoint), reports[index]) for checkpoint, index in trial.checkpoints()]
    )
    last = reports[-1] if reports else {}
    return Result(last, trial.error, folder, latest, best, reports, return_value=value)


class RunRecorder:
    """Stores a training run as an experiment with one trial, and calls its callbacks.

    Inside a Tune trial, the run resumes from the trial's checkpoint and is stored in the trial directory by default.

    Args:
        config: The user's RunConfig.
        default_name: The name to use if the config has none.
        initial_checkpoint: The checkpoint to start from if the run has none of its own.

    Attributes:
        name, folder: The run's name and directory.
        trial: Its reports and checkpoints, including those of an interrupted earlier run.

    Raises:
        ConfigError: The directory is in use by another program, is not writable, or contains a Tune experiment.
    """

    def __init__(self, config: RunConfig, default_name: str, initial_checkpoint: Checkpoint | None) -> None:
        trial_folder = get_context().get_trial_dir()
        if trial_folder is not None and config.storage_path is None:
            config = replace(config, storage_path=trial_folder)
        config.check_storage()
        self.folder = config.folder(default_name)
        self.name = os.path.basename(self.folder)
        self._callbacks: list[Any] = list(config.callbacks)
        self._context = TrainRunContext(replace(config, name=self.name))
        storage = config.storage(self.folder)
        self._can_link = storage is None and os.path.basename(os.path.dirname(self.folder)) != TRIAL_SCRATCH
        is_new = not has_ray_semantics() and archive_finished_run(self.folder, storage)
        self._db = StudyDB(self.folder, storage, is_shared=True, is_new=is_new)
        try:
            self._start(config, initial_checkpoint)
        except BaseException as error:
            self._db.close(forget=False, failure=error)
            raise

    def _start(self, config: RunConfig, initial_checkpoint: Checkpoint | None) -> None:
        if self._db.metadata().setdefault("trainable", KIND) != KIND:
            raise ConfigError(f"{self.folder} contains a Tune experiment. Choose a different name for the training run")
        self._db.set_metadata(trainable=KIND, ended=False, prefix="", checkpoints=asdict(config.checkpoint_config))
        trial_checkpoint = get_checkpoint()
        trials = [] if trial_checkpoint is not None else self._db.load()
        self.trial = trials[0] if trials else Trial(0, self.name, CHECKPOINTS, {}, repeats=True)
        self.trial.checkpoint = trial_checkpoint or self.trial.checkpoint or initial_checkpoint
        if self.trial.kept and config.verbose:
            print(f"resuming the training run in {self.folder} after report {self.trial.reached[0]}", file=sys.stderr)
        self._db.increment_version()
        self.trial.status, self.trial.error, self.trial.failures, self.trial.losses = RUNNING, None, 0, 0

    def record_config(self, config: Mapping[str, Any]) -> None:
        """Store checksums of `train_loop_config`, and raise ConfigError if the run resumes with a different one."""
        # The values themselves are not stored, because they may be secret or large.
        checksums = {key: zlib.crc32(ascii(outline(value)).encode()) for key, value in flat(dict(config)).items()}
        recorded = self._db.metadata()["values"] if self.trial.kept else None
        earlier = checksums if recorded is None else recorded
        if changed := ", ".join(sorted(key for key in earlier | checksums if earlier.get(key) != checksums.get(key))):
            raise ConfigError(
                f"train_loop_config differs in {changed} from the unfinished run in {self.folder}. Choose a different "
                "name to start afresh. To continue with the new values, also pass one of its checkpoints as "
                "resume_from_checkpoint=train.Checkpoint(PATH)"
            )
        self._db.set_metadata(values=checksums)

    def _name_checkpoint(self, names: Sequence[str]) -> None:
        reason = "checkpoints are always numbered in remote storage and under Tune"
        if self._can_link:
            try:
                update_links(self.folder, self.trial.rows[-1][0], names)
                return
            except OSError as error:
                reason = str(error)
        if names:
            warn("train.ignored_option", f"checkpoint_dir_name has no effect: {reason}")

    def on_report(self, metrics: list[dict[str, Any]], names: Sequence[str] = ()) -> None:
        """Save the latest report and its checkpoint, and pass every rank's metrics to the callbacks."""
        trial = self.trial
        checkpoint = checkpoint_of(trial.rows[-1])
        if checkpoint is not None:
            self._context.run_config.checkpoint_config._check_score(metrics[0])
        self._db.save([trial])  # save first, so that the backups reference the objects before they are released
        if checkpoint is not None:
            self._db.persist_checkpoints(trial, last=True)
            self._name_checkpoint(names)
            self._db.upload()
        for callback in self._callbacks:
            callback.after_report(run_context=self._context, metrics=metrics, checkpoint=checkpoint)

    def on_failure(self, errors: dict[int, BaseException]) -> None:
        """Notify the callbacks that ranks have failed."""
        for callback in self._callbacks:
            if hasattr(callback, "after_exception"):
                callback.after_exception(run_context=self._context, worker_exceptions=errors)

    @property
    def has_callbacks(self) -> bool:
        """Whether `on_report` runs user code, which may print."""
        return bool(self._callbacks)

    @property
    def replicas(self) -> int:
        """The number of hosts that hold a copy of each checkpoint."""
        return min(2, self._db.hosts)

    @property
    def lend_dir(self) -> str:
        """The directory through which ranks pass checkpoints as files on a single-host cluster, otherwise ""."""
        return os.path.join(self.folder, LENT_DIR) if self.replicas == 1 else ""

    def maintain(self) -> None:
        """Maintain the database backups on other hosts. Call this periodically."""
        self._db.maintain()

    def close(self, error: BaseException | None = None, *, finished: bool = False) -> None:
        """Save the final status and unlock the directory. An unfinished run resumes if its name is used again."""
        self.trial.status, self.trial.error = (TERMINATED if finished else ERROR), error
        self._db.save([self.trial])
        self._db.set_metadata(ended=finished)
        self._db.close(failure=error)

    def result(self, value: Any) -> Result:
        """Return the run's result. `value` is the return value of rank 0."""
        return _result(self.trial, self._db.location, self._context.run_config.checkpoint_config, value)
