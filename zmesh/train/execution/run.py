"""What stays of a training run: its folder, with reports and checkpoints, and what its callbacks hear."""

import logging
import os
from dataclasses import asdict, replace
from typing import Any

from zmesh._urls import redact
from zmesh.exceptions import ConfigError
from zmesh.runs import results
from zmesh.runs.checkpoints import LENT, Checkpoint
from zmesh.runs.settings import CheckpointConfig, RunConfig
from zmesh.train.callback import TrainRunContext
from zmesh.tune.experiment import ERROR, RUNNING, TERMINATED, Trial
from zmesh.tune.record.study_file import Record, found_at, make_room, read, read_checkpoint_config
from zmesh.tune.reporting import get_checkpoint, get_context

CHECKPOINTS = "checkpoints"  # the name of their folder
KIND = "a training run"  # how the record tells it from a search

_log = logging.getLogger("zmesh.train")


class Result(results.Result):
    """What came of a training run. For the attributes see `zmesh.runs.results.Result`."""

    @classmethod
    def from_path(cls, path: str | os.PathLike[str], storage_filesystem: Any = None) -> "Result":
        """Return the result of the run that has this folder or URL: `path` of a result, also of an earlier program.

        Raises:
            ConfigError: there is no training run.
        """
        with found_at(path, storage_filesystem) as (folder, storage):
            place = folder if storage is None else storage.url
            trials = read(folder, storage)[0] if Record.is_in(folder) else []
            if [trial.folder for trial in trials] != [CHECKPOINTS]:
                raise ConfigError(f"there is no training run in {redact(place)}")
            return _result(trials[0], place, read_checkpoint_config(folder))


def _result(trial: Trial, folder: str, checkpoints: CheckpointConfig, value: Any = None) -> Result:
    reports = [row[3] for row in trial.rows]
    kept = checkpoints.best([(checkpoint, reports[at]) for checkpoint, at in trial.checkpoints()])
    last = reports[-1] if reports else {}
    return Result(last, trial.error, folder, trial.checkpoint, kept, reports, return_value=value)


class Run:
    """The record of a run. It is that of a search with one trial.

    In a trial of a search, the run goes on from the checkpoint of the trial, and lies in its folder by default.

    Args:
        config: the user's.
        default_name: if the config has none.
        first: the checkpoint with which it begins, unless it has one of its own.

    Attributes:
        name, folder: of the run.
        trial: its reports and checkpoints; those of an earlier program, if that was interrupted.

    Raises:
        ConfigError: another program uses the folder, it cannot be written, or it holds a search.
    """

    def __init__(self, config: RunConfig, default_name: str, first: Checkpoint | None) -> None:
        trial_folder = get_context().get_trial_dir()
        if trial_folder is not None and config.storage_path is None:
            config = replace(config, storage_path=trial_folder)
        self.folder = config.folder(default_name)
        self.name = os.path.basename(self.folder)
        self._callbacks, self._context = list(config.callbacks), TrainRunContext(replace(config, name=self.name))
        storage = config.storage(self.folder)
        self._record = Record(self.folder, storage, is_shared=True, is_new=make_room(self.folder, storage))
        if self._record.facts().setdefault("trainable", KIND) != KIND:
            self._record.close()
            raise ConfigError(f"there is a search in {self.folder}: choose another name")
        self._record.note(trainable=KIND, prefix="", checkpoints=asdict(config.checkpoint_config))
        given = get_checkpoint()
        trials = [] if given is not None else self._record.load()
        self.trial = trials[0] if trials else Trial(0, self.name, CHECKPOINTS, {}, repeats=True)
        self.trial.checkpoint = given or self.trial.checkpoint or first
        if self.trial.kept:
            _log.warning("going on with the training in %s, after report %d", self.folder, self.trial.reached[0])
        self._record.begin()
        self.trial.status, self.trial.error, self.trial.failures, self.trial.losses = RUNNING, None, 0, 0

    def reported(self, metrics: list[dict[str, Any]]) -> None:
        """Write the last report, with its checkpoint, and tell the callbacks what all ranks have reported."""
        trial = self.trial
        checkpoint = trial.rows[-1][4]
        self._record.save([trial])  # first: other hosts take note of the object, which is let go when there are files
        if checkpoint is not None:
            self._record.keep_checkpoints(trial, last=True)
            self._context.run_config.checkpoint_config.warn_without_score(metrics[0])
        for callback in self._callbacks:
            callback.after_report(run_context=self._context, metrics=metrics, checkpoint=checkpoint)

    def failed(self, errors: dict[int, BaseException]) -> None:
        """Tell the callbacks which ranks have failed."""
        for callback in self._callbacks:
            if hasattr(callback, "after_exception"):
                callback.after_exception(run_context=self._context, worker_exceptions=errors)

    @property
    def replicas(self) -> int:
        """How many hosts have a copy of each checkpoint."""
        return min(2, self._record.hosts)

    @property
    def lends(self) -> str:
        """The folder for copies of checkpoints, if there is one host; else ""."""
        return os.path.join(self.folder, LENT) if self.replicas == 1 else ""

    def tend(self) -> None:
        """See to the copies of the record on other hosts; call it now and then."""
        self._record.tend()

    def close(self, error: BaseException | None = None, *, finished: bool = False) -> None:
        """Let other programs use the folder. A run that has not finished goes on if its name is used again."""
        self.trial.status, self.trial.error = (TERMINATED if finished else ERROR), error
        self._record.save([self.trial])
        self._record.note(ended=finished)
        self._record.close()

    def result(self, value: Any) -> Result:
        """Return what came of it; `value` is what rank 0 returned."""
        return _result(self.trial, self._record.place, self._context.run_config.checkpoint_config, value)
