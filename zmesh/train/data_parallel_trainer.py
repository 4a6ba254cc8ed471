"""`DataParallelTrainer`: runs a function in several processes at once, on one host or many."""

import inspect
import logging
import os
import shutil
import time
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from zmesh.exceptions import ConfigError, WorkerGroupError
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.settings import CheckpointConfig, RunConfig
from zmesh.train.context import Place
from zmesh.train.datasets import DataConfig, Datasets
from zmesh.train.execution.alone import run_alone
from zmesh.train.execution.driver import Driver, described
from zmesh.train.execution.gang import FAILED, Gang, Rules
from zmesh.train.execution.run import Result, Run
from zmesh.train.execution.worker import RankWorker
from zmesh.train.scaling import ScalingConfig
from zmesh.tune.reporting import get_context, report
from zmesh.tune.search.variants import merged
from zmesh.tune.trainables import Prepared

_log = logging.getLogger("zmesh.train")


class DataParallelTrainer:
    """Runs a function in several processes, the *ranks*, and starts them anew when one of them dies.

    Args:
        train_loop_per_worker: the function. It takes no argument, or the config. It calls `train.report`.
        train_loop_config: the config.
        scaling_config: how many ranks, and what each needs.
        run_config: name and folder of the run, what happens after failures, which checkpoints are kept.
        datasets: `{name: dataset}` for `train.get_dataset_shard`. A dataset is a list, an array, a table or something
            else with items; or it has `streaming_split(n, equal=True)`; or it is a function that returns one of these.
        dataset_config: which of them are shared out; by default all.
        resume_from_checkpoint: where to begin, unless the run has checkpoints of its own.

    Raises:
        ConfigError: a setting is invalid.
        TypeError: the function takes other arguments.

    Example:
        >>> def train_loop(config):
        ...     rank = zmesh.train.get_context().get_world_rank()
        ...     zmesh.train.report({"sum": config["x"] + rank})
        >>> scaling = zmesh.train.ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0.5})
        >>> trainer = zmesh.train.DataParallelTrainer(train_loop, train_loop_config={"x": 1}, scaling_config=scaling)
        >>> trainer.fit().metrics
        {'sum': 1}
    """

    def __init__(
        self,
        train_loop_per_worker: Callable[..., Any],
        *,
        train_loop_config: dict[str, Any] | None = None,
        scaling_config: ScalingConfig | None = None,
        run_config: RunConfig | None = None,
        datasets: Mapping[str, Any] | None = None,
        dataset_config: DataConfig | None = None,
        resume_from_checkpoint: Checkpoint | None = None,
    ) -> None:
        self._function = train_loop_per_worker
        self._arguments = _arguments(train_loop_per_worker, train_loop_config)
        self._scaling, self._run = scaling_config or ScalingConfig(), run_config or RunConfig()
        self._first = resume_from_checkpoint
        if not isinstance(self._scaling, ScalingConfig):
            raise ConfigError(f"scaling_config must be a ScalingConfig(num_workers=2), not {scaling_config!r}")
        _check_run(self._run)
        if not isinstance(resume_from_checkpoint, Checkpoint | None):
            raise ConfigError(f"resume_from_checkpoint must be a Checkpoint(path), not {resume_from_checkpoint!r}")
        if datasets is not None and not isinstance(datasets, Mapping):
            raise ConfigError(f'datasets must be a dict such as {{"train": [...]}}, not a {type(datasets).__name__}')
        self._datasets = Datasets(datasets or {}, dataset_config or DataConfig())

    _modules: tuple[str, ...] = ()  # that each rank needs; workers share one import of them
    _shares_gpus = False  # whether a rank sees the GPUs of the other ranks of its host, and selects its own

    def _setup(self) -> Callable[[], None] | None:
        """Return what each rank calls before the function."""
        return None

    def fit(self) -> Result:
        """Run the function in all ranks, and return what came of it.

        A run of this name that was interrupted, or has failed, goes on from its last checkpoint. The folder of one that
        has finished is renamed first.

        Raises:
            TrainingFailedError: it failed more often than `max_failures` says; a WorkerGroupError has the error of each
                rank, and the first is its `__cause__`.
            PlacementGroupUnschedulableError: the mesh has no room for so many ranks.
            ConfigError: another program runs this name now, or its folder cannot be written.
        """
        name = Prepared(self._function).__name__
        if self._scaling.least == 0 and Place.here().rank > 0:  # rank 0 of torchrun has the record
            return Result({}, return_value=self._fit_here(name, self._first, lambda metrics, checkpoint: None))
        self._run.check_storage()
        run = Run(self._run, name, self._first)
        try:
            gang = Gang(self._rules(), run.trial)
            if self._scaling.least == 0:
                gang.started(1, 1, time.monotonic())
                value = self._fit_here(run.name, run.trial.checkpoint, partial(_report_here, gang, run))
            else:
                value = self._fit_there(gang, run)
            run.close(finished=True)
        except BaseException as caught:
            run.close(caught)
            if isinstance(caught, KeyboardInterrupt):
                _log.warning("the training was interrupted; to go on, start it with RunConfig(name=%r)", run.name)
            raise
        return run.result(value)

    def as_trainable(self) -> Prepared:
        """Return what each trial of a search does: `tune.Tuner` calls it when it is given a trainer.

        A trial trains as this trainer does. `train_loop_config` in its config changes the config of the function, and
        `scaling_config`, which may be a dict, takes the place of that of the trainer.
        """

        def train(config: dict[str, Any]) -> None:
            folder = os.path.join(get_context().get_trial_dir() or "", ".training")
            shutil.rmtree(folder, ignore_errors=True)  # of a process that was killed
            try:
                self._for_trial(folder, **config).fit()
            finally:
                shutil.rmtree(folder, ignore_errors=True)

        train.__name__ = type(self).__name__
        keys = "train_loop_config", "scaling_config"
        trainable = Prepared(train, run_config=replace(self._run, callbacks=()), keys=keys)
        ranks = self._scaling.least
        if not ranks:  # it trains in the process of the trial
            return trainable
        needs = {name: ranks * amount for name, amount in self._scaling.bundle.items()}
        return replace(trainable, resources={"num_cpus": 0}, needs=needs)

    def _for_trial(
        self, folder: str, train_loop_config: Mapping[str, Any] | None = None, scaling_config: Any = None
    ) -> "DataParallelTrainer":
        """Return a trainer for the process of a trial. What it writes into the folder is also kept by the search."""
        made = copy(self)
        own = self._arguments[0] if self._arguments else {}
        made._arguments = _arguments(self._function, merged(dict(own), dict(train_loop_config or {})))
        is_drawn = isinstance(scaling_config, Mapping)  # a ScalingConfig takes no `tune.choice`
        made._scaling = ScalingConfig(**scaling_config) if is_drawn else scaling_config or self._scaling
        callbacks = [*self._run.callbacks, _ToSearch()]
        made._run = RunConfig(
            storage_path=folder, checkpoint_config=CheckpointConfig(num_to_keep=1), callbacks=callbacks
        )
        return made

    def _rules(self) -> Rules:
        run, scaling = self._run, self._scaling
        return Rules(scaling.least, scaling.most, run.failure_config.max_failures, run.checkpoint_config)

    def _fit_here(
        self, name: str, checkpoint: Checkpoint | None, report: Callable[[dict[str, Any], Checkpoint | None], None]
    ) -> Any:
        """Run the function in this process."""
        setup = self._setup()
        if setup is not None:
            setup()
        place = Place.here()
        shards = self._datasets.shards(place.world_size, are_apart=True)[place.rank]
        return run_alone(self._function, self._arguments, name, checkpoint, shards, report)

    def _fit_there(self, gang: Gang, run: Run) -> Any:
        """Run the function in ranks, and return what the first has returned."""
        setup = self._setup()

        class Rank(RankWorker):
            function = staticmethod(self._function)
            prepare = None if setup is None else staticmethod(setup)
            shares_gpus = self._shares_gpus
            __preload__ = self._modules

        Rank.__name__ = Rank.__qualname__ = Prepared(self._function).__name__  # stands before what it prints
        Driver(gang, Rank, self._arguments, self._scaling, run, self._datasets).run()
        if gang.status == FAILED:
            raise _error(gang, run)
        return gang.returned[0]


class _ToSearch:
    """Tells the search what the ranks of a trial report; it may end the trial there."""

    def after_report(self, run_context: Any, metrics: list[dict[str, Any]], checkpoint: Checkpoint | None) -> None:
        report(metrics[0], checkpoint)


def _check_run(config: RunConfig) -> None:
    """Raise ConfigError if a RunConfig is none, or has what a training cannot do."""
    if not isinstance(config, RunConfig):
        raise ConfigError(f'run_config must be a RunConfig(name="..."), not {config!r}')
    if config.stop is not None or config.progress_reporter is not None or config.log_files:
        raise ConfigError(
            "progress_reporter=, log_to_file= and stop= are for searches: the function may return when it is done"
        )
    config.checkpoint_config.check_for_function()
    for callback in config.callbacks:
        if not hasattr(callback, "after_report"):
            raise ConfigError(f"callbacks must be objects of a UserCallback, not {callback!r}")


def _arguments(function: Any, config: dict[str, Any] | None) -> tuple[Any, ...]:
    """Return what the function is called with: the config, or nothing.

    Raises:
        TypeError: it takes something else.
    """
    if not callable(function):
        raise TypeError(f"train_loop_per_worker must be a function, not {function!r}")
    if config is not None and not isinstance(config, Mapping):
        raise ConfigError(f"train_loop_config must be a dict, not {config!r}")
    parameters = inspect.signature(function).parameters.values()
    rest = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    needed = [one.name for one in parameters if one.default is one.empty and one.kind not in rest]
    name = getattr(function, "__name__", repr(function))
    if inspect.isgeneratorfunction(function) or inspect.iscoroutinefunction(function):
        raise TypeError(f"{name}() must be a plain function, without yield or async: it calls report(metrics)")
    if len(needed) > 1:
        raise TypeError(f"{name}() must take no argument, or one, the config; it takes {', '.join(needed)}")
    if parameters:
        return (config or {},)
    if config:
        _log.warning("%s() takes no argument, so train_loop_config is not used", name)
    return ()


def _report_here(gang: Gang, run: Run, metrics: dict[str, Any], checkpoint: Checkpoint | None) -> None:
    gang.report(metrics, [checkpoint], time.monotonic(), time.time())
    run.reported([metrics])


def _error(gang: Gang, run: Run) -> WorkerGroupError:
    """Return the error of a run that has failed, with that of its first rank as its cause."""
    rank, cause = next(iter(gang.errors.items()))
    often = f" {gang.trial.failures} times, the last time" if gang.trial.failures > 1 else ""
    can_go_on = gang.trial.kept and get_context().get_trial_id() is None  # a search does so by itself
    goes_on = f"To go on from its last checkpoint, start it again with the name {run.name!r}" if can_go_on else ""
    text = f"the training has failed{often} as rank {rank} of {gang.size}: {described(cause)}. {goes_on}"
    error = WorkerGroupError(text.rstrip())
    error.worker_failures = dict(gang.errors)
    error.__cause__ = cause
    return error
