"""`DataParallelTrainer`, which runs a training function in several processes on one host or many."""

import inspect
import os
import shutil
import time
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from zmesh._api import internal
from zmesh._base.functions import signature_of
from zmesh._base.log import warn
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.settings import CheckpointConfig, FailureConfig, RunConfig
from zmesh._runs.types import RunCallback
from zmesh.exceptions import ConfigError, WorkerGroupError
from zmesh.train._execution.controller import TrainController, describe_error
from zmesh.train._execution.inline import OnReport, run_inline
from zmesh.train._execution.progress import Progress
from zmesh.train._execution.run import TRIAL_SCRATCH, Result, RunRecorder
from zmesh.train._execution.worker import RankWorker
from zmesh.train._execution.worker_group import RankReport, WorkerGroup, WorkerGroupConfig, WorkerGroupStatus
from zmesh.train._types import TrainingFunction
from zmesh.train.context import RankInfo
from zmesh.train.datasets import DataConfig, Datasets
from zmesh.train.scaling import ScalingConfig
from zmesh.tune.reporting import get_context, report
from zmesh.tune.search._variants import merged
from zmesh.tune.trainables import TrainableSpec


class DataParallelTrainer:
    """Runs a training function in several processes, called *ranks*, and can restart them all if one fails.

    Args:
        train_loop_per_worker: The training function. It takes either no arguments or the config, and calls
            `train.report`.
        train_loop_config: The config to pass to the function.
        scaling_config: The number of ranks and their resources.
        run_config: The run's name, storage location, failure handling and checkpoint retention.
        datasets: `{name: dataset}`, for `train.get_dataset_shard`. A dataset can be a list, array, table or other
            iterable; an object with `streaming_split(n, equal=True)`; or a function that returns one of these.
        dataset_config: Which datasets to split across the ranks. Default: all.
        resume_from_checkpoint: The checkpoint to start from if the run has none of its own.

    Raises:
        ConfigError: A setting is invalid.
        TypeError: The training function has an unsupported signature.

    Example:
        >>> def train_loop(config):
        ...     rank = zmesh.train.get_context().get_world_rank()
        ...     zmesh.train.report({"sum": config["x"] + rank})
        >>> scaling = zmesh.train.ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0.5})
        >>> trainer = zmesh.train.DataParallelTrainer(train_loop, train_loop_config={"x": 1}, scaling_config=scaling)
        >>> trainer.fit().metrics
        {'sum': 1}
    """

    # Tune stores pickled trainers, so the names of the instance attributes and of `_for_trial` are part of its format.
    def __init__(
        self,
        train_loop_per_worker: TrainingFunction,
        *,
        train_loop_config: dict[str, Any] | None = None,
        scaling_config: ScalingConfig | None = None,
        run_config: RunConfig | None = None,
        datasets: Mapping[str, Any] | None = None,
        dataset_config: DataConfig | None = None,
        resume_from_checkpoint: Checkpoint | None = None,
    ) -> None:
        self._function: Callable[..., Any] = train_loop_per_worker
        self._arguments = _arguments(train_loop_per_worker, train_loop_config)
        self._scaling, self._run = scaling_config or ScalingConfig(), run_config or RunConfig()
        self._first = resume_from_checkpoint
        if not isinstance(self._scaling, ScalingConfig):
            raise ConfigError(
                f"scaling_config must be a ScalingConfig, such as ScalingConfig(num_workers=2); got {scaling_config!r}"
            )
        _check_run_config(self._run)
        if not isinstance(resume_from_checkpoint, Checkpoint | None):
            raise ConfigError(
                f"resume_from_checkpoint must be a Checkpoint, such as Checkpoint(path); got {resume_from_checkpoint!r}"
            )
        if datasets is not None and not isinstance(datasets, Mapping):
            raise ConfigError(f'datasets must be a dict such as {{"train": [...]}}; got {type(datasets).__name__}')
        self._datasets = Datasets(datasets or {}, dataset_config or DataConfig())

    _modules: tuple[str, ...] = ()  # modules to preload once per host for all ranks
    _shares_gpus = False  # whether a rank sees the GPUs of the other ranks of its host, and selects its own
    _connects_ranks = False  # whether the framework opens TCP connections between ranks
    _listens_everywhere = False  # whether it listens on every interface, whichever address it is given
    _loads_late = False  # whether the function and its config may be unpickled only after the ranks have connected

    def _setup(self) -> Callable[[], None] | None:
        """Return a function that each rank calls before the training function, or None."""
        return None

    def fit(self) -> Result:
        """Run the training function on all ranks and return the result.

        If a run with the same name was interrupted or failed, it resumes from its latest checkpoint. If that run
        finished, its directory is renamed and a new run starts; with `init(ray_semantics=True)` it resumes too.

        Ctrl-C raises KeyboardInterrupt in every rank, and gives its `finally` blocks 5 s. `sys.exit(0)` finishes a rank
        successfully.

        Raises:
            TrainingFailedError: The run failed more than `max_failures` times. The `WorkerGroupError` subclass holds
                each rank's exception, with the first as its `__cause__`.
            PlacementGroupUnschedulableError: The cluster cannot fit the ranks.
            ConfigError: Another program is running a run with this name, the directory is not writable, the run
                would resume with another `train_loop_config`, the ranks need a trusted network, or they read an
                iterable dataset in different orders.
            OSError: At the end, checkpoints could not be written or uploaded.
        """
        name = TrainableSpec(self._function).__name__
        # Under torchrun, only rank 0 writes results.
        if self._scaling.least == 0 and RankInfo.from_environment().rank > 0:
            return Result({}, return_value=self._fit_inline(name, self._first, lambda report: None))
        run = RunRecorder(self._run, name, self._first)
        try:
            run.record_config(self._arguments[0] if self._arguments else {})
            group = WorkerGroup(self._worker_group_config(), run.trial)
            if self._scaling.least == 0:
                group.on_started(1, 1, time.monotonic())
                value = self._fit_inline(run.name, run.trial.checkpoint, partial(_report_inline, group, run))
            else:
                value = self._fit_distributed(group, run)
        except BaseException as caught:
            run.close(caught)
            if isinstance(caught, KeyboardInterrupt):
                warn(
                    "train.interrupted",
                    f"training was interrupted. To resume it, run it again with RunConfig(name={run.name!r})",
                )
            raise
        run.close(finished=True)
        return run.result(value)

    def as_trainable(self) -> TrainableSpec:
        """Return a trainable that runs this trainer. `tune.Tuner` calls this method when it is given a trainer.

        In a trial's config, `train_loop_config` is merged into the trainer's, and `scaling_config`, which may be a
        dict, replaces the trainer's.
        """

        def train(config: dict[str, Any]) -> None:
            folder = os.path.join(get_context().get_trial_dir() or "", TRIAL_SCRATCH)
            shutil.rmtree(folder, ignore_errors=True)  # left behind if an earlier attempt was killed
            try:
                self._for_trial(folder, **config).fit()
            finally:
                shutil.rmtree(folder, ignore_errors=True)

        train.__name__ = type(self).__name__
        keys = "train_loop_config", "scaling_config"
        origin = self._function, self._arguments, self._datasets
        trainable = TrainableSpec(train, run_config=replace(self._run, callbacks=()), keys=keys, origin=origin)
        min_ranks = self._scaling.least
        if not min_ranks:  # with num_workers=0, the function runs in the trial's process
            return trainable
        needs = {name: min_ranks * amount for name, amount in self._scaling.bundle.items()}
        return replace(trainable, resources={"num_cpus": 0}, needs=needs)

    def _for_trial(
        self, folder: str, train_loop_config: Mapping[str, Any] | None = None, scaling_config: Any = None
    ) -> "DataParallelTrainer":
        """Return a copy of the trainer for one trial. `folder` is temporary, because Tune stores the results too."""
        trainer = copy(self)
        base_config = self._arguments[0] if self._arguments else {}
        trainer._arguments = _arguments(self._function, merged(dict(base_config), dict(train_loop_config or {})))
        is_dict = isinstance(scaling_config, Mapping)  # unlike a ScalingConfig, a dict can hold a search space
        trainer._scaling = ScalingConfig(**scaling_config) if is_dict else scaling_config or self._scaling
        callbacks: list[RunCallback] = [*self._run.callbacks, _TuneReporter()]
        trainer._run = RunConfig(
            storage_path=folder,
            checkpoint_config=CheckpointConfig(num_to_keep=1),
            callbacks=callbacks,
            failure_config=FailureConfig(max_preemption_failures=self._run.failure_config.max_preemption_failures),
        )
        return trainer

    def _worker_group_config(self) -> WorkerGroupConfig:
        run, scaling = self._run, self._scaling
        return WorkerGroupConfig(
            scaling.least,
            scaling.most,
            run.failure_config.max_failures,
            run.checkpoint_config,
            run.failure_config.max_preemption_failures,
        )

    def _fit_inline(self, name: str, checkpoint: Checkpoint | None, on_report: OnReport) -> Any:
        """Run the function in this process."""
        setup = self._setup()
        if setup is not None:
            setup()
        rank_info = RankInfo.from_environment()
        shards = self._datasets.shards(rank_info.world_size, per_process=True)[rank_info.rank]
        return run_inline(self._function, self._arguments, name, checkpoint, shards, on_report)

    def _fit_distributed(self, group: WorkerGroup, run: RunRecorder) -> Any:
        """Run the function in rank actors, and return the value from rank 0."""
        setup, loop, arguments = self._setup(), self._function, self._arguments
        if self._loads_late:
            loop, arguments = _loaded_on_call(loop, arguments), ()

        class Rank(RankWorker):
            function = staticmethod(loop)
            prepare = None if setup is None else staticmethod(setup)
            shares_gpus = self._shares_gpus
            connects_ranks = self._connects_ranks
            listens_everywhere = self._listens_everywhere
            __preload__ = (*self._modules, *internal.heavy_modules([self._function]))

        Rank.__name__ = Rank.__qualname__ = TrainableSpec(self._function).__name__  # prefixes the ranks' output
        is_trial = get_context().get_trial_id() is not None  # Tune shows the progress of its trials
        progress = Progress(group, is_enabled=bool(self._run.verbose) and not is_trial)
        TrainController(group, Rank, arguments, self._scaling, run, self._datasets, progress).run()
        if group.status == WorkerGroupStatus.FAILED:
            raise _worker_group_error(group, run)
        return group.returned[0]


def _loaded_on_call(function: Callable[..., Any], arguments: tuple[Any, ...]) -> Callable[[], Any]:
    """Return a function that unpickles the training function and its arguments, and calls it."""
    packed = internal.serialize((function, arguments), "the training function")  # its refs must be sent too
    return partial(_load_and_call, packed)


def _load_and_call(packed: tuple[bytes, list[Any]]) -> Any:
    function, arguments = internal.load_private_copy(lambda: internal.deserialize(packed[0]))
    return function(*arguments)


class _TuneReporter:
    """A callback that forwards the ranks' reports to Tune, which may then stop the trial."""

    def after_report(self, run_context: Any, metrics: list[dict[str, Any]], checkpoint: Checkpoint | None) -> None:
        report(metrics[0], checkpoint)


def _check_run_config(config: RunConfig) -> None:
    """Raise ConfigError unless `config` is a RunConfig that is valid for a training run."""
    if not isinstance(config, RunConfig):
        raise ConfigError(f'run_config must be a RunConfig, such as RunConfig(name="..."); got {config!r}')
    if config.stop is not None or config.progress_reporter is not None or config.log_files:
        raise ConfigError(
            "progress_reporter=, log_to_file= and stop= apply only to Tune experiments. To stop training, return "
            "from the training function"
        )
    config.checkpoint_config.check_for_function()
    for callback in config.callbacks:
        if not hasattr(callback, "after_report"):
            raise ConfigError(f"callbacks must be instances of train.UserCallback; got {callback!r}")


def _arguments(function: Any, config: dict[str, Any] | None) -> tuple[Any, ...]:
    """Return the arguments for the training function: the config, or none.

    Raises:
        TypeError: The function has an unsupported signature.
    """
    if not callable(function):
        raise TypeError(f"train_loop_per_worker must be a function; got {function!r}")
    if config is not None and not isinstance(config, Mapping):
        raise ConfigError(f"train_loop_config must be a dict; got {config!r}")
    parameters = signature_of(function).parameters.values()
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    required = [
        parameter.name
        for parameter in parameters
        if parameter.default is parameter.empty and parameter.kind not in variadic
    ]
    name = getattr(function, "__name__", repr(function))
    if inspect.isgeneratorfunction(function) or inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{name}() must not be a generator or coroutine function. Call train.report(metrics) to report results"
        )
    if len(required) > 1:
        raise TypeError(
            f"{name}() must take either no arguments or only the config, but it takes {', '.join(required)}"
        )
    if parameters:
        return (config or {},)
    if config:
        warn("train.ignored_option", f"{name}() takes no arguments, so train_loop_config is ignored")
    return ()


def _report_inline(group: WorkerGroup, run: RunRecorder, report: RankReport) -> None:
    group.report(report.metrics, [report.checkpoint], time.monotonic(), time.time())
    run.on_report([report.metrics], [] if report.checkpoint_name is None else [report.checkpoint_name])


def _worker_group_error(group: WorkerGroup, run: RunRecorder) -> WorkerGroupError:
    """Return the exception for a failed run, with the first rank failure as its cause."""
    rank, cause = next(iter(group.errors.items()))
    repetitions = f" {group.trial.failures} times, most recently" if group.trial.failures > 1 else ""
    is_resumable = group.trial.kept and get_context().get_trial_id() is None  # Tune resumes trials itself
    advice = f"To resume from the latest checkpoint, run it again with the name {run.name!r}" if is_resumable else ""
    text = f"training failed{repetitions} on rank {rank} of {group.size}: {describe_error(cause)}. {advice}"
    error = WorkerGroupError(text.rstrip())
    error.worker_failures = dict(group.errors)
    error.__cause__ = cause
    return error
