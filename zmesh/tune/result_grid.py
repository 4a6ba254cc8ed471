"""The results of an experiment, with methods to find, tabulate and plot the best trials."""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from math import inf
from operator import ge
from typing import TYPE_CHECKING, Any, cast

from zmesh._base.ray_variants import has_ray_attributes
from zmesh._base.urls import join, redact, split_query
from zmesh._runs import results
from zmesh._runs.metrics import flat, lookup, score
from zmesh._runs.results import table
from zmesh._runs.settings import CheckpointConfig
from zmesh._runs.storage import Storage, is_url, plain_path
from zmesh._runs.types import FileSystem, Mode, Scope
from zmesh.exceptions import ConfigError, TuneError
from zmesh.tune._execution.session import metrics_of
from zmesh.tune._plots import draw, draw_front
from zmesh.tune._storage.optuna_views import load_study
from zmesh.tune._storage.reader import open_experiment, read_checkpoint_config, read_trials
from zmesh.tune._storage.schema import connect_to_read
from zmesh.tune._storage.study_db import StudyDB
from zmesh.tune.experiment import ERROR, PENDING, RUNNING, TERMINATED, Trial
from zmesh.tune.search.searcher import parse_objectives

if TYPE_CHECKING:
    import optuna
    import pandas
    from matplotlib.figure import Figure


class Result(results.Result):
    """The result of one trial. See `zmesh.air.Result` for the attributes."""

    @classmethod
    def from_path(cls, path: str | os.PathLike[str], storage_filesystem: "FileSystem | None" = None) -> "Result":
        """Load a trial's result from its directory or URL, which is the `path` of an earlier result.

        Raises:
            ConfigError: The path does not belong to a trial.
        """
        is_remote = storage_filesystem is not None or is_url(path)
        base, query = split_query(os.fspath(path))
        folder, name = os.path.split(base.rstrip("/") if is_remote else plain_path(path))
        with open_experiment(folder + query, storage_filesystem) as location:
            grid = load_results(*location)
        for trial, result in zip(grid.trials, grid, strict=True):
            if trial.folder == name:
                return result
        raise ConfigError(f"the experiment in {redact(folder)} has no trial with the directory {name}")


# {scope: how many of a trial's latest reports it uses, or 0 for all}
SCOPES = {"last": 1, "last-5-avg": 5, "last-10-avg": 10, "avg": 0, "all": 0}


@has_ray_attributes("_experiment_analysis")
class ResultGrid:
    """The results of all trials that have reported or finished, in order of creation.

    Attributes:
        trials: The `Trial` objects, as seen by schedulers and callbacks.
        goals: The (metric, mode) of each objective.
        experiment_path: The experiment's directory or URL.
    """

    def __init__(
        self,
        trials: list[Trial],
        goals: tuple[tuple[str, str], ...],
        experiment_path: str,
        folder: str,
        metric: str | None = None,
        mode: str | None = None,
        checkpoints: CheckpointConfig | None = None,
    ) -> None:
        self._checkpoints = checkpoints or CheckpointConfig()
        self.trials = [trial for trial in trials if trial.rows or trial.status not in (PENDING, RUNNING)]
        self.goals, self._folder = goals, folder
        self._metric, direction = goals[0] if len(goals) == 1 else (metric, mode)
        self._mode = cast("Mode | None", direction)
        self.experiment_path = experiment_path

    def __len__(self) -> int:
        return len(self.trials)

    def __getitem__(self, index: int) -> Result:
        return self.result_of(self.trials[index])

    def __iter__(self) -> Iterator[Result]:
        return (self.result_of(trial) for trial in self.trials)

    def result_of(self, trial: Trial) -> Result:
        """Return the result of one of the trials."""
        tag = {"experiment_tag": trial.experiment_tag}
        reports = [trial.result(index) | tag for index in range(len(trial.rows))]
        kept = self._checkpoints.best([(checkpoint, reports[index]) for checkpoint, index in trial.checkpoints()])
        last = reports[-1] if reports else {"config": trial.config, "trial_id": trial.trial_id, **tag}
        return Result(last, trial.error, join(self.experiment_path, trial.folder), trial.checkpoint, kept, reports)

    @property
    def errors(self) -> list[BaseException]:
        """The exceptions of the failed trials."""
        return [trial.error for trial in self.trials if trial.error is not None]

    @property
    def num_errors(self) -> int:
        """The number of failed trials."""
        return sum(trial.status == ERROR for trial in self.trials)

    @property
    def num_terminated(self) -> int:
        """The number of trials that finished without an error."""
        return sum(trial.status == TERMINATED for trial in self.trials)

    @property
    def best(self) -> Result:
        """The best result among the trials that the scheduler has not stopped early, or else `get_best_result()`."""
        best = self.get_best_trial()
        if best.pruned and self._metric and self._mode:  # its last value is not comparable with a later one
            complete = [trial for trial in self.trials if not trial.pruned and trial.error is None]
            scored = [(self._score(trial, self._metric, self._mode, "last", True), trial) for trial in complete]
            ranked = [(value, trial) for value, trial in scored if value is not None]
            best = max(ranked, key=lambda pair: pair[0], default=(0, best))[1]
        return self.result_of(best)

    def get_best_result(
        self,
        metric: str | None = None,
        mode: Mode | None = None,
        scope: Scope = "last",
        filter_nan_and_inf: bool = True,
    ) -> Result:
        """Return the result with the best value of a metric.

        Args:
            metric: The metric to compare. Default: the experiment's metric.
            mode: "min" or "max". Default: the experiment's mode.
            scope: Which of a trial's reports to compare: "last", "all" (its best report), or an average: "avg",
                "last-5-avg" or "last-10-avg".
            filter_nan_and_inf: Ignore NaN and infinite values.

        Raises:
            ConfigError: No metric or mode was specified, here or for the experiment.
            TuneError: No trial reported the metric.
        """
        return self.result_of(self.get_best_trial(metric, mode, scope, filter_nan_and_inf))

    def get_best_trial(
        self,
        metric: str | None = None,
        mode: Mode | None = None,
        scope: Scope = "last",
        filter_nan_and_inf: bool = True,
    ) -> Trial:
        """Return the trial with the best result. See `get_best_result`."""
        if len(self.trials) == 1:
            return self.trials[0]
        metric_names, failure_note = self._reported_metrics()
        parse_objectives(metric, mode)
        metric, mode = metric or self._metric, mode or self._mode
        if metric is None or mode is None:
            hint = ". For several objectives, use pareto()" if self.goals else ""
            raise ConfigError(
                f'a metric and a mode are required: get_best_result(metric="loss", mode="min"){hint}{failure_note}'
            )
        if scope not in SCOPES:
            raise ConfigError(f"scope must be one of {', '.join(SCOPES)}; got {scope!r}")
        scored = [(self._score(trial, metric, mode, scope, filter_nan_and_inf), trial) for trial in self.trials]
        ranked = [(value, trial) for value, trial in scored if value is not None]
        if not ranked:
            if metric in metric_names:
                raise TuneError(f"all values of {metric!r} are NaN or infinite{failure_note}")
            raise TuneError(
                f"no trial reported {metric!r}; the reported metrics are {', '.join(metric_names)}{failure_note}"
            )
        return max(ranked, key=lambda pair: pair[0])[1]

    def _reported_metrics(self) -> tuple[dict[str, None], str]:
        """Return the names of all reported metrics, and an error message suffix that describes failed trials.

        Raises:
            TuneError: There are no results.
        """
        failure_note = f"; {self.num_errors} trials failed, the first with {self.errors[0]!r}" if self.errors else ""
        metric_names = dict.fromkeys(
            name for trial in self.trials for name in flat(metrics_of(trial.rows[-1]) if trial.rows else {})
        )
        if not metric_names:
            hint = failure_note or ". The trainable must return a number or a dict, or call tune.report()"
            raise TuneError(f"no trial reported a result{hint}")
        return metric_names, failure_note

    def pareto(self, metrics: Sequence[str] | None = None, modes: Sequence[Mode] | None = None) -> list[Result]:
        """Return the Pareto-optimal results: those for which no other is as good in all metrics and better in one.

        Args:
            metrics, modes: The metrics to compare, and "min" or "max" for each. Default: the experiment's objectives.

        Raises:
            ConfigError: No metrics were specified, here or for the experiment.

        Example:
            >>> space = {"x": zmesh.tune.grid_search([1, 2, 3])}
            >>> f = lambda config: {"cost": config["x"], "error": (config["x"] - 2) ** 2}
            >>> results = zmesh.tune.minimize(f, space, metric=["cost", "error"])
            >>> [result.config["x"] for result in results.pareto()]
            [1, 2]
        """
        goals = self.goals if metrics is None else parse_objectives(list(metrics), modes)
        if not goals:
            raise ConfigError('metrics and modes are required: pareto(["error", "seconds"], ["min", "min"])')
        scored = []
        for trial in self.trials:
            scores = [score(lookup(trial.last_result, metric, None), mode) for metric, mode in goals]
            if -inf not in scores:
                scored.append((scores, trial))
        # In descending lexicographic order, a result can be dominated only by an earlier one.
        front: list[tuple[list[float], Trial]] = []
        for scores, trial in sorted(scored, key=lambda pair: pair[0], reverse=True):
            if not any(other != scores and all(map(ge, other, scores, strict=False)) for other, _ in front):
                front.append((scores, trial))
        return [self.result_of(trial) for _, trial in sorted(front, key=lambda pair: pair[1].number)]

    def plot(self, metric: str | None = None, mode: Mode | None = None) -> "Figure":
        """Plot the experiment's progress and the effect of each parameter as a matplotlib figure.

        Notebooks display the figure automatically. With several objectives, the first two are plotted against each
        other and the Pareto front is highlighted.

        Args:
            metric, mode: The metric to plot, and "min" or "max". Default: the experiment's objective.

        Raises:
            ConfigError: No metric was specified, or matplotlib is not installed.
            TuneError: There are no results.

        Example:
            >>> results.plot().savefig("search.png")  # doctest: +SKIP
        """
        self._reported_metrics()
        if metric is None and len(self.goals) > 1:
            return draw_front(self.trials, {result.metrics["trial_id"] for result in self.pareto()}, self.goals)
        metric, mode = metric or self._metric, mode or self._mode
        if metric is None or mode not in ("min", "max"):
            raise ConfigError('a metric and a mode are required: plot(metric="loss", mode="min")')
        return draw(self.trials, metric, mode)

    def to_optuna(self) -> "optuna.Study":
        """Return the experiment as an in-memory `optuna.Study`, for Optuna's plots and parameter importances.

        Raises:
            ConfigError: Optuna is not installed.

        Example:
            >>> optuna.importance.get_param_importances(results.to_optuna())  # doctest: +SKIP
        """
        with closing(connect_to_read(self._folder)) as connection:
            return load_study(connection)

    def _score(self, trial: Trial, metric: str, mode: str, scope: str, finite: bool) -> float | None:
        first = -SCOPES[scope] if SCOPES[scope] else None
        values = [lookup(self._rankable_values(trial, index), metric, None) for index in range(len(trial.rows))[first:]]
        sign = 1 if mode == "max" else -1
        scores = [score(value, mode) if finite else sign * value for value in values if value is not None]
        if finite:
            scores = [value for value in scores if value != float("-inf")]
        if not scores:
            return None
        return max(scores) if scope == "all" else sum(scores) / len(scores)

    def _rankable_values(self, trial: Trial, index: int) -> dict[str, Any]:
        """Return the values of a report that can be ranked. This is cheaper than `Trial.result`."""
        iteration, timestamp, seconds, metrics, _ = trial.rows[index]
        return {"training_iteration": iteration, "timestamp": timestamp, "time_total_s": seconds, **metrics}

    def get_dataframe(self, filter_metric: str | None = None, filter_mode: Mode | None = None) -> "pandas.DataFrame":
        """Return a DataFrame with each trial's last report as one row, including columns such as "config/lr".

        Args:
            filter_metric, filter_mode: Use each trial's best report by this metric and mode instead of its last.
        """
        if (filter_metric is None) != (filter_mode is None):
            raise ConfigError("filter_metric and filter_mode must be specified together")
        rows = []
        for trial in self.trials:
            indices = range(len(trial.rows))
            if filter_metric is not None and filter_mode is not None and indices:
                values = [
                    score(lookup(self._rankable_values(trial, index), filter_metric, None), filter_mode)
                    for index in indices
                ]
                row = trial.result(values.index(max(values)))
            else:
                row = trial.last_result or {"trial_id": trial.trial_id, "config": trial.config}
            logdir = join(self.experiment_path, trial.folder)
            rows.append(row | {"experiment_tag": trial.experiment_tag, "logdir": logdir})
        return table(rows)

    def __repr__(self) -> str:
        return f"ResultGrid({len(self)} trials, {self.num_errors} failed, in {redact(self.experiment_path)!r})"


def load_results(
    folder: str, storage: Storage | None = None, checkpoints: CheckpointConfig | None = None
) -> ResultGrid:
    """Load the current results of an experiment, which may still be running.

    Args:
        folder: The experiment directory.
        storage: The remote storage that holds any checkpoints missing from the directory.
        checkpoints: Selects the checkpoints to list. Default: the experiment's own CheckpointConfig.

    Raises:
        ConfigError: The directory does not contain an experiment.
    """
    location = folder if storage is None else storage.url
    if not StudyDB.exists_in(folder):
        raise ConfigError(f"no experiment found in {redact(location)}. Pass the directory that contains its study.db")
    trials, goals = read_trials(folder, storage)
    checkpoints = checkpoints or read_checkpoint_config(folder)
    return ResultGrid(trials, goals, location, folder, checkpoints=checkpoints)
