"""What came of a search: the results of all its trials, and the best of them."""

import os
from collections.abc import Iterator, Sequence
from math import inf
from operator import ge
from typing import TYPE_CHECKING, Any

from zmesh._urls import join, redact, split_query
from zmesh.exceptions import ConfigError, TuneError
from zmesh.runs import results
from zmesh.runs.metrics import flat, lookup, score
from zmesh.runs.results import table
from zmesh.runs.settings import CheckpointConfig
from zmesh.runs.storage import Storage, is_url, plain_path
from zmesh.tune.experiment import ERROR, PENDING, RUNNING, TERMINATED, Trial
from zmesh.tune.plots import draw, draw_front
from zmesh.tune.record.optuna_tables import load_study
from zmesh.tune.record.study_file import Record, found_at, read, read_checkpoint_config
from zmesh.tune.search.searcher import goals_of

if TYPE_CHECKING:
    import pandas
    from matplotlib.figure import Figure


class Result(results.Result):
    """What came of one trial. For the attributes see `zmesh.runs.results.Result`."""

    @classmethod
    def from_path(cls, path: str | os.PathLike[str], storage_filesystem: Any = None) -> "Result":
        """Return the result of the trial with this folder or URL: `path` of a result, also of an earlier program.

        Raises:
            ConfigError: no trial has it.
        """
        is_far = storage_filesystem is not None or is_url(path)
        base, query = split_query(os.fspath(path))
        folder, name = os.path.split(base.rstrip("/") if is_far else plain_path(path))
        with found_at(folder + query, storage_filesystem) as place:
            grid = results_in(*place)
        for trial, result in zip(grid.trials, grid, strict=True):
            if trial.folder == name:
                return result
        raise ConfigError(f"no trial of the search in {redact(folder)} has the folder {name}")


SCOPES = {"last": 1, "last-5-avg": 5, "last-10-avg": 10, "avg": 0, "all": 0}  # {scope: how many reports; 0: all}


class ResultGrid:
    """The results of all trials that have reported or ended, in the order in which they began.

    Attributes:
        trials: as schedulers and callbacks see them.
        goals: (metric, mode) of what is compared.
        experiment_path: the folder with the files of the search, or its URL.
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
        self._metric, self._mode = goals[0] if len(goals) == 1 else (metric, mode)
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
        """The errors of the trials that failed."""
        return [trial.error for trial in self.trials if trial.error is not None]

    @property
    def num_errors(self) -> int:
        """How many trials failed."""
        return sum(trial.status == ERROR for trial in self.trials)

    @property
    def num_terminated(self) -> int:
        """How many trials ended without an error."""
        return sum(trial.status == TERMINATED for trial in self.trials)

    @property
    def best(self) -> Result:
        """The result that `get_best_result()` returns."""
        return self.get_best_result()

    def get_best_result(
        self, metric: str | None = None, mode: str | None = None, scope: str = "last", filter_nan_and_inf: bool = True
    ) -> Result:
        """Return the result with the best metric.

        Args:
            metric, mode: what is compared, and whether "min" or "max" is best; by default those of the search.
            scope: which reports of a trial count: "last", "all" (its best one), or the mean of some: "avg",
                "last-5-avg", "last-10-avg".
            filter_nan_and_inf: whether NaN and infinite numbers never win.

        Raises:
            ConfigError: there is no metric or mode.
            TuneError: no trial has reported the metric.
        """
        return self.result_of(self.get_best_trial(metric, mode, scope, filter_nan_and_inf))

    def get_best_trial(
        self, metric: str | None = None, mode: str | None = None, scope: str = "last", filter_nan_and_inf: bool = True
    ) -> Trial:
        """Return the trial of the best result; see `get_best_result`."""
        if len(self.trials) == 1:
            return self.trials[0]
        known, failed = self._reported()
        goals_of(metric, mode)
        metric, mode = metric or self._metric, mode or self._mode
        if metric is None or mode is None:
            several = ", or take pareto()" if self.goals else ""
            raise ConfigError(f'say what is best: get_best_result(metric="loss", mode="min"){several}{failed}')
        if scope not in SCOPES:
            raise ConfigError(f"scope must be one of {', '.join(SCOPES)}, not {scope!r}")
        scored = [(self._score(trial, metric, mode, scope, filter_nan_and_inf), trial) for trial in self.trials]
        found = [(value, trial) for value, trial in scored if value is not None]
        if not found:
            if metric in known:
                raise TuneError(f"all values of {metric!r} are NaN or infinite{failed}")
            raise TuneError(f"no trial has reported {metric!r}, but {', '.join(known)}{failed}")
        return max(found, key=lambda pair: pair[0])[1]

    def _reported(self) -> tuple[dict[str, None], str]:
        """Return the names of all metrics, and a text about trials that failed.

        Raises:
            TuneError: there are no results.
        """
        failed = f"; {self.num_errors} trials failed, the first with {self.errors[0]!r}" if self.errors else ""
        known = dict.fromkeys(name for trial in self.trials for name in flat(trial.rows[-1][3] if trial.rows else {}))
        if not known:
            what = failed or ": a function returns a number or a dict, or calls tune.report"
            raise TuneError(f"no trial has reported a result{what}")
        return known, failed

    def pareto(self, metrics: Sequence[str] | None = None, modes: Sequence[str] | None = None) -> list[Result]:
        """Return the results that no other beats: none is as good in all metrics, and better in one.

        Args:
            metrics, modes: what is compared, and whether "min" or "max" is best; by default the goals of the search.

        Raises:
            ConfigError: there are no goals.

        Example:
            >>> space = {"x": zmesh.tune.grid_search([1, 2, 3])}
            >>> f = lambda config: {"cost": config["x"], "error": (config["x"] - 2) ** 2}
            >>> results = zmesh.tune.minimize(f, space, metric=["cost", "error"])
            >>> [result.config["x"] for result in results.pareto()]
            [1, 2]
        """
        goals = self.goals if metrics is None else goals_of(list(metrics), modes)
        if not goals:
            raise ConfigError('say what is compared: pareto(["error", "seconds"], ["min", "min"])')
        scored = []
        for trial in self.trials:
            scores = [score(lookup(trial.last_result, metric, None), mode) for metric, mode in goals]
            if -inf not in scores:
                scored.append((scores, trial))
        # A result can only be beaten by one that comes before it in this order.
        front: list[tuple[list[float], Trial]] = []
        for scores, trial in sorted(scored, key=lambda pair: pair[0], reverse=True):
            if not any(other != scores and all(map(ge, other, scores)) for other, _ in front):
                front.append((scores, trial))
        return [self.result_of(trial) for _, trial in sorted(front, key=lambda pair: pair[1].number)]

    def plot(self, metric: str | None = None, mode: str | None = None) -> "Figure":
        """Draw how the search went, and what each parameter did: a figure of matplotlib, which notebooks show.

        Of several goals it draws the first two against each other, with the results that no other beats.

        Args:
            metric, mode: what is drawn; by default the goal of the search.

        Raises:
            ConfigError: there is no metric, or matplotlib is not installed.
            TuneError: there are no results.

        Example:
            >>> results.plot().savefig("search.png")  # doctest: +SKIP
        """
        self._reported()
        if metric is None and len(self.goals) > 1:
            return draw_front(self.trials, {result.metrics["trial_id"] for result in self.pareto()}, self.goals)
        metric, mode = metric or self._metric, mode or self._mode
        if metric is None or mode not in ("min", "max"):
            raise ConfigError('say what to draw: plot(metric="loss", mode="min")')
        return draw(self.trials, metric, mode)

    def to_optuna(self) -> Any:
        """Return the search as an `optuna.Study` in memory, for Optuna's plots and importances.

        Raises:
            ConfigError: Optuna is not installed.

        Example:
            >>> optuna.importance.get_param_importances(results.to_optuna())  # doctest: +SKIP
        """
        return load_study(self._folder)

    def _score(self, trial: Trial, metric: str, mode: str, scope: str, finite: bool) -> float | None:
        first = -SCOPES[scope] if SCOPES[scope] else None
        values = [lookup(self._seen(trial, index), metric, None) for index in range(len(trial.rows))[first:]]
        sign = 1 if mode == "max" else -1
        scores = [score(value, mode) if finite else sign * value for value in values if value is not None]
        if finite:
            scores = [value for value in scores if value != float("-inf")]
        if not scores:
            return None
        return max(scores) if scope == "all" else sum(scores) / len(scores)

    def _seen(self, trial: Trial, index: int) -> dict[str, Any]:
        iteration, timestamp, seconds, metrics, _ = trial.rows[index]
        return {"training_iteration": iteration, "timestamp": timestamp, "time_total_s": seconds, **metrics}

    def get_dataframe(self, filter_metric: str | None = None, filter_mode: str | None = None) -> "pandas.DataFrame":
        """Return a table of pandas with one row a trial: its last report, and columns such as "config/lr".

        Args:
            filter_metric, filter_mode: take the report of each trial that is best by this metric instead.
        """
        if (filter_metric is None) != (filter_mode is None):
            raise ConfigError("filter_metric and filter_mode go together")
        rows = []
        for trial in self.trials:
            places = range(len(trial.rows))
            if filter_metric is not None and filter_mode is not None and places:
                values = [score(lookup(self._seen(trial, at), filter_metric, None), filter_mode) for at in places]
                row = trial.result(values.index(max(values)))
            else:
                row = trial.last_result or {"trial_id": trial.trial_id, "config": trial.config}
            place = join(self.experiment_path, trial.folder)
            rows.append(row | {"experiment_tag": trial.experiment_tag, "logdir": place})
        return table(rows)

    def __repr__(self) -> str:
        return f"ResultGrid({len(self)} trials, {self.num_errors} failed, in {redact(self.experiment_path)!r})"


def results_in(folder: str, storage: Storage | None = None, checkpoints: CheckpointConfig | None = None) -> ResultGrid:
    """Return what came of the search in a folder until now; it may run at the same time.

    Args:
        folder: of the search.
        storage: where its checkpoints are if they are not in the folder.
        checkpoints: which of these are listed; by default those that the search has kept for their score.

    Raises:
        ConfigError: there is none.
    """
    place = folder if storage is None else storage.url
    if not Record.is_in(folder):
        raise ConfigError(f"there is no search in {redact(place)}: give the folder that has its study.db")
    trials, goals = read(folder, storage)
    checkpoints = checkpoints or read_checkpoint_config(folder)
    return ResultGrid(trials, goals, place, folder, checkpoints=checkpoints)
