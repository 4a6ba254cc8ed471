"""`tune.run`, Ray's older API for running an experiment, and the `ExperimentAnalysis` that it returns."""

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Unpack, cast

from zmesh._base.ray_variants import has_ray_variant
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.settings import CheckpointConfig, FailureConfig, RunConfig
from zmesh._runs.types import Mode, Scope
from zmesh.exceptions import ConfigError, TuneError
from zmesh.tune._storage.reader import open_experiment
from zmesh.tune.experiment import Trial
from zmesh.tune.result_grid import ResultGrid, load_results
from zmesh.tune.trainables import to_trainable_spec, with_resources
from zmesh.tune.tuner import ResumeConfig, TuneConfig, Tuner, split_settings

if TYPE_CHECKING:
    import pandas

    from zmesh.tune._types import CommonOptions, SearchOptions
    from zmesh.tune.trainables import ResourceRequest, TrainableLike

    class ExperimentOptions(CommonOptions, total=False):
        """The keyword arguments of `tune.run`, except `name`."""

        config: Mapping[str, Any] | None
        resources_per_trial: ResourceRequest | None
        max_failures: int
        fail_fast: bool | Literal["raise"]
        keep_checkpoints_num: int | None
        checkpoint_score_attr: str | None
        checkpoint_freq: int
        checkpoint_at_end: bool
        local_dir: str | os.PathLike[str] | None
        resume: bool | str
        resume_config: ResumeConfig | None
        raise_on_failed_trial: bool


class ExperimentAnalysis:
    """The results of an experiment as dicts, DataFrames and trials. Returned by `tune.run`.

    Args:
        experiment_path: The directory or URL of an experiment, which may have been run by another program.
        default_metric, default_mode: The metric to compare, and "min" or "max". Default: the experiment's objective.

    Attributes:
        trials: All trials, each with `trial_id`, `config`, `last_result`, `status` and `checkpoint`.
        experiment_path: The experiment's directory or URL.

    Raises:
        ConfigError: The path does not contain an experiment.
    """

    def __init__(
        self,
        experiment_path: str | os.PathLike[str] | ResultGrid,
        default_metric: str | None = None,
        default_mode: Mode | None = None,
    ) -> None:
        if not isinstance(experiment_path, ResultGrid):
            with open_experiment(experiment_path) as location:
                experiment_path = load_results(*location)
        self._grid = experiment_path
        self.default_metric, self.default_mode = default_metric, default_mode
        self.trials, self.experiment_path = self._grid.trials, self._grid.experiment_path

    @has_ray_variant
    def get_best_trial(self, metric: str | None = None, mode: Mode | None = None, scope: Scope = "last") -> Trial:
        """Return the best trial. See `ResultGrid.get_best_result`."""
        return self._grid.get_best_trial(metric or self.default_metric, mode or self.default_mode, scope)

    def get_best_config(
        self, metric: str | None = None, mode: Mode | None = None, scope: Scope = "last"
    ) -> dict[str, Any]:
        """Return the config of the best trial."""
        return self.get_best_trial(metric, mode, scope).config

    def get_best_checkpoint(
        self, trial: Trial, metric: str | None = None, mode: Mode | None = None
    ) -> Checkpoint | None:
        """Return the trial's retained checkpoint with the best metric, or None if it has no checkpoints."""
        goals = self._grid.goals or ((None, None),)
        metric, mode = (
            metric or self.default_metric or goals[0][0],
            mode or self.default_mode or cast("Mode | None", goals[0][1]),
        )
        if metric is None or mode is None:
            raise ConfigError('a metric and a mode are required: get_best_checkpoint(trial, metric="loss", mode="min")')
        return self._grid.result_of(trial).get_best_checkpoint(metric, mode)

    def get_last_checkpoint(self, trial: Trial | None = None) -> Checkpoint | None:
        """Return the latest checkpoint of a trial. Default: the best trial."""
        return (trial or self.best_trial).checkpoint

    @property
    def best_trial(self) -> Trial:
        """The trial with the best last report."""
        return self.get_best_trial()

    @property
    def best_config(self) -> dict[str, Any]:
        """The config of the best trial."""
        return self.best_trial.config

    @property
    def best_result(self) -> dict[str, Any]:
        """The last report of the best trial."""
        return self.best_trial.last_result

    @property
    def best_checkpoint(self) -> Checkpoint | None:
        """The best retained checkpoint of the best trial."""
        return self.get_best_checkpoint(self.best_trial)

    @property
    def best_path(self) -> str:
        """The directory of the best trial."""
        return self._grid.result_of(self.best_trial).path

    @property
    def best_dataframe(self) -> "pandas.DataFrame":
        """All reports of the best trial as a DataFrame."""
        return self._grid.result_of(self.best_trial).metrics_dataframe

    @property
    def results(self) -> dict[str, dict[str, Any]]:
        """The last report of each trial, by trial ID."""
        return {trial.trial_id: trial.last_result for trial in self.trials}

    @property
    def results_df(self) -> "pandas.DataFrame":
        """The last report of each trial as a DataFrame indexed by trial ID."""
        return self.dataframe().set_index("trial_id")

    @property
    def best_result_df(self) -> "pandas.DataFrame":
        """The last report of the best trial as a DataFrame."""
        return self.results_df.loc[[self.best_trial.trial_id]]

    @property
    def trial_dataframes(self) -> "dict[str, pandas.DataFrame]":
        """A DataFrame of all reports for each trial, by trial ID."""
        return {trial.trial_id: self._grid.result_of(trial).metrics_dataframe for trial in self.trials}

    def get_all_configs(self) -> dict[str, dict[str, Any]]:
        """Return the config of each trial, by trial ID."""
        return {trial.trial_id: trial.config for trial in self.trials}

    def dataframe(self, metric: str | None = None, mode: Mode | None = None) -> "pandas.DataFrame":
        """Return a DataFrame with one row per trial. See `ResultGrid.get_dataframe`."""
        return self._grid.get_dataframe(metric, mode)


def run(
    run_or_experiment: "TrainableLike",
    *,
    config: Mapping[str, Any] | None = None,
    resources_per_trial: "ResourceRequest | None" = None,
    max_failures: int = 0,
    fail_fast: bool | Literal["raise"] = False,
    keep_checkpoints_num: int | None = None,
    checkpoint_score_attr: str | None = None,
    checkpoint_freq: int = 0,
    checkpoint_at_end: bool = False,
    local_dir: str | os.PathLike[str] | None = None,
    resume: bool | str = False,
    resume_config: ResumeConfig | None = None,
    raise_on_failed_trial: bool = True,
    **settings: "Unpack[SearchOptions]",
) -> ExperimentAnalysis:
    """Run an experiment. New programs should use `Tuner`.

    Args:
        run_or_experiment: A trainable, or the name of a registered one.
        config: The search space.
        resources_per_trial: See `with_resources`.
        max_failures, fail_fast: See `FailureConfig`.
        keep_checkpoints_num, checkpoint_score_attr, checkpoint_freq, checkpoint_at_end: See `CheckpointConfig`. Prefix
            the score attribute with "min-" if lower is better.
        local_dir: An older name for `storage_path`.
        resume: Resume the experiment with this `name` even if it has finished. An interrupted experiment always
            resumes. "AUTO+ERRORED" also resumes failed trials, and "AUTO+RESTART_ERRORED" restarts them. With the
            suffix "_ONLY", unfinished trials are skipped.
        resume_config: Which trials to resume.
        raise_on_failed_trial: Raise an error at the end if any trial failed.
        settings: Any field of `TuneConfig` or `RunConfig`.

    Raises:
        TuneError: A trial failed and `raise_on_failed_trial` is true.

    Example:
        >>> analysis = zmesh.tune.run(lambda config: {"loss": config["x"]}, config={"x": 3}, metric="loss", mode="min")
        >>> analysis.best_config
        {'x': 3}
    """
    score = checkpoint_score_attr or ""
    checkpoints = CheckpointConfig(
        keep_checkpoints_num,
        score.removeprefix("min-") or None,
        "min" if score.startswith("min-") else "max",
        checkpoint_freq,
        checkpoint_at_end,
    )
    defaults = {"failure_config": FailureConfig(max_failures, fail_fast), "checkpoint_config": checkpoints}
    if "checkpoint_config" in settings and checkpoints != CheckpointConfig(checkpoint_at_end=False):
        raise ConfigError("checkpoint_config conflicts with the other checkpoint options. Move them into it")
    if "failure_config" in settings and (max_failures or fail_fast):
        raise ConfigError("failure_config conflicts with max_failures and fail_fast. Move them into it")
    if local_dir is not None:
        defaults["storage_path"] = local_dir
    tune_config, run_config = split_settings({**defaults, **settings})
    trainable = to_trainable_spec(run_or_experiment)
    if resources_per_trial is not None:
        trainable = with_resources(trainable, resources_per_trial)
    if resume and resume_config is None:
        errored = "restart" if "RESTART_ERRORED" in str(resume) else "resume" if "ERRORED" in str(resume) else "skip"
        resume_config = ResumeConfig(unfinished="skip" if "ERRORED_ONLY" in str(resume) else "resume", errored=errored)
    results = Tuner(
        trainable,
        param_space=config,
        tune_config=TuneConfig(**tune_config),
        run_config=RunConfig(**run_config),
        _resumes=resume_config,
    ).fit()
    if results.errors and raise_on_failed_trial:
        raise TuneError(f"{results.num_errors} of {len(results)} trials failed") from results.errors[0]
    return ExperimentAnalysis(results)


class Experiment:
    """The specification of an experiment for `run_experiments`.

    Args:
        name: The name of the experiment.
        run: A trainable, or the name of a registered one.
        settings: Keyword arguments for `tune.run`.
    """

    def __init__(self, name: str, run: "TrainableLike", **settings: "Unpack[ExperimentOptions]") -> None:
        self.name, self.run, self.settings = name, run, settings


def run_experiments(
    experiments: Experiment | Iterable[Experiment] | dict[str, dict[str, Any]], **settings: "Unpack[ExperimentOptions]"
) -> list[Trial]:
    """Run experiments one after another and return all their trials. New programs should use `Tuner`.

    Args:
        experiments: An `Experiment`, a list of them, or `{name: {"run": trainable, "config": {...}, ...}}`.
        settings: Keyword arguments for `tune.run` that apply to every experiment.

    Raises:
        TuneError: A trial failed.

    Example:
        >>> trials = zmesh.tune.run_experiments({"one": {"run": lambda config: config["x"], "config": {"x": 3}}})
        >>> trials[0].last_result["_metric"]
        3
    """
    if isinstance(experiments, dict):
        experiments = [Experiment(name, **spec) for name, spec in experiments.items()]
    trials: list[Trial] = []
    for experiment in [experiments] if isinstance(experiments, Experiment) else experiments:
        trials += run(experiment.run, name=experiment.name, **(settings | experiment.settings)).trials
    return trials
