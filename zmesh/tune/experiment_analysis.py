"""`tune.run`, the older way to begin a search, and what it returns."""

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError, TuneError
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.settings import CheckpointConfig, FailureConfig, RunConfig
from zmesh.tune.experiment import Trial
from zmesh.tune.record.study_file import found_at
from zmesh.tune.result_grid import ResultGrid, results_in
from zmesh.tune.trainables import trainable_of, with_resources
from zmesh.tune.tuner import ResumeConfig, TuneConfig, Tuner, split

if TYPE_CHECKING:
    import pandas


class ExperimentAnalysis:
    """What `tune.run` returns: the results of a search as dicts, tables and trials.

    Args:
        experiment_path: the folder or URL of a search, also of an earlier program.
        default_metric, default_mode: what is compared; by default the goal of the search.

    Attributes:
        trials: all of them, with `trial_id`, `config`, `last_result`, `status` and `checkpoint`.
        experiment_path: the folder.

    Raises:
        ConfigError: the folder holds no search.
    """

    def __init__(
        self,
        experiment_path: str | os.PathLike[str] | ResultGrid,
        default_metric: str | None = None,
        default_mode: str | None = None,
    ) -> None:
        if not isinstance(experiment_path, ResultGrid):
            with found_at(experiment_path) as place:
                experiment_path = results_in(*place)
        self._grid = experiment_path
        self._goal = default_metric, default_mode
        self.trials, self.experiment_path = self._grid.trials, self._grid.experiment_path

    def get_best_trial(self, metric: str | None = None, mode: str | None = None, scope: str = "last") -> Trial:
        """Return the best trial; see ResultGrid.get_best_result."""
        return self._grid.get_best_trial(metric or self._goal[0], mode or self._goal[1], scope)

    def get_best_config(
        self, metric: str | None = None, mode: str | None = None, scope: str = "last"
    ) -> dict[str, Any]:
        """Return the config of the best trial."""
        return self.get_best_trial(metric, mode, scope).config

    def get_best_checkpoint(
        self, trial: Trial, metric: str | None = None, mode: str | None = None
    ) -> Checkpoint | None:
        """Return the kept checkpoint of a trial whose report was best."""
        goals = self._grid.goals or ((None, None),)
        metric, mode = metric or self._goal[0] or goals[0][0], mode or self._goal[1] or goals[0][1]
        if metric is None or mode is None:
            raise ConfigError('say what is best: get_best_checkpoint(trial, metric="loss", mode="min")')
        return self._grid.result_of(trial).get_best_checkpoint(metric, mode)

    def get_last_checkpoint(self, trial: Trial | None = None) -> Checkpoint | None:
        """Return the latest checkpoint of a trial, by default of the best one."""
        return (trial or self.best_trial).checkpoint

    @property
    def best_trial(self) -> Trial:
        """The trial with the best last report."""
        return self.get_best_trial()

    @property
    def best_config(self) -> dict[str, Any]:
        """Its config."""
        return self.best_trial.config

    @property
    def best_result(self) -> dict[str, Any]:
        """That report."""
        return self.best_trial.last_result

    @property
    def best_checkpoint(self) -> Checkpoint | None:
        """The kept checkpoint of that trial whose report was best."""
        return self.get_best_checkpoint(self.best_trial)

    @property
    def best_path(self) -> str:
        """The folder of that trial."""
        return self._grid.result_of(self.best_trial).path

    @property
    def best_dataframe(self) -> "pandas.DataFrame":
        """All its reports as a table."""
        return self._grid.result_of(self.best_trial).metrics_dataframe

    @property
    def results(self) -> dict[str, dict[str, Any]]:
        """{trial ID: last report}."""
        return {trial.trial_id: trial.last_result for trial in self.trials}

    @property
    def results_df(self) -> "pandas.DataFrame":
        """The last reports as a table."""
        return self.dataframe().set_index("trial_id")

    @property
    def best_result_df(self) -> "pandas.DataFrame":
        """The last report of the best trial as a table."""
        return self.results_df.loc[[self.best_trial.trial_id]]

    @property
    def trial_dataframes(self) -> "dict[str, pandas.DataFrame]":
        """{trial ID: all its reports as a table}."""
        return {trial.trial_id: self._grid.result_of(trial).metrics_dataframe for trial in self.trials}

    def get_all_configs(self) -> dict[str, dict[str, Any]]:
        """Return {trial ID: config}."""
        return {trial.trial_id: trial.config for trial in self.trials}

    def dataframe(self, metric: str | None = None, mode: str | None = None) -> "pandas.DataFrame":
        """Return a table of all trials; see ResultGrid.get_dataframe."""
        return self._grid.get_dataframe(metric, mode)


def run(
    run_or_experiment: Any,
    *,
    config: Mapping[str, Any] | None = None,
    resources_per_trial: Any = None,
    max_failures: int = 0,
    fail_fast: bool | str = False,
    keep_checkpoints_num: int | None = None,
    checkpoint_score_attr: str | None = None,
    checkpoint_freq: int = 0,
    checkpoint_at_end: bool = False,
    local_dir: str | os.PathLike[str] | None = None,
    resume: bool | str = False,
    resume_config: ResumeConfig | None = None,
    raise_on_failed_trial: bool = True,
    **settings: Any,
) -> ExperimentAnalysis:
    """Run a search; new programs use `Tuner`.

    Args:
        run_or_experiment: a function that takes a config, or its registered name.
        config: the search space.
        resources_per_trial: see `with_resources`.
        max_failures, fail_fast: see FailureConfig.
        keep_checkpoints_num, checkpoint_score_attr, checkpoint_freq, checkpoint_at_end: see CheckpointConfig; a score
            that begins with "min-" is better if it is less.
        local_dir: an older name of `storage_path`.
        resume: whether the search of this `name` goes on also if it had ended. One that was interrupted always does.
        resume_config: which of its trials go on; "ERRORED" in `resume` has those that failed go on, too.
        raise_on_failed_trial: whether a trial that failed raises an error at the end.
        settings: all of TuneConfig and RunConfig.

    Raises:
        TuneError: a trial failed.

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
    given = {"failure_config": FailureConfig(max_failures, fail_fast), "checkpoint_config": checkpoints}
    if local_dir is not None:
        given["storage_path"] = local_dir
    tune_config, run_config = split(given | settings)
    trainable = trainable_of(run_or_experiment)
    if resources_per_trial is not None:
        trainable = with_resources(trainable, resources_per_trial)
    if resume and resume_config is None:
        resume_config = ResumeConfig(errored="resume" if "ERRORED" in str(resume) else "skip")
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
    """A search as `run_experiments` takes it.

    Args:
        name: of the search.
        run: what is tuned, or its registered name.
        settings: those of `run`.
    """

    def __init__(self, name: str, run: Any, **settings: Any) -> None:
        self.name, self.run, self.settings = name, run, settings


def run_experiments(experiments: Any, **settings: Any) -> list[Trial]:
    """Run searches one after the other, and return all their trials; new programs use `Tuner`.

    Args:
        experiments: an Experiment, a list of them, or `{name: {"run": trainable, "config": {...}, ...}}`.
        settings: those of `run`, for all of them.

    Raises:
        TuneError: a trial failed.

    Example:
        >>> trials = zmesh.tune.run_experiments({"one": {"run": lambda config: config["x"], "config": {"x": 3}}})
        >>> trials[0].last_result["_metric"]
        3
    """
    if isinstance(experiments, dict):
        experiments = [Experiment(name, **facts) for name, facts in experiments.items()]
    trials: list[Trial] = []
    for one in [experiments] if isinstance(experiments, Experiment) else experiments:
        trials += run(one.run, name=one.name, **(settings | one.settings)).trials
    return trials
