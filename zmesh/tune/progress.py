"""Progress reporting for an experiment: the status line, `CLIReporter` tables and dashboard metrics."""

import contextlib
import sys
import time
from collections import Counter
from math import inf
from typing import Any

from zmesh._api import observer
from zmesh._api.connection import is_initialized
from zmesh._base.status_line import StatusLine
from zmesh._runs.metrics import flat, lookup, score
from zmesh._runs.types import Mode, ProgressReporter
from zmesh.exceptions import MeshError
from zmesh.tune._execution.session import metrics_of
from zmesh.tune._study import Study
from zmesh.tune.experiment import AUTO_RESULT_KEYS, ERROR, RUNNING, Trial
from zmesh.tune.trainables import DEFAULT_METRIC
from zmesh.util.metrics import Gauge

LIVE_S = 1.0  # refresh interval of the status line in terminals and notebooks
LOG_INTERVAL_S = 30.0  # interval between status lines elsewhere, such as in log files
COMPARED_TRIALS = 8  # the number of trials compared to find the parameters that vary
DASHBOARD_INTERVAL_S = 1.0  # interval between dashboard updates
MAX_DASHBOARD_EXPERIMENTS = 100  # experiments shown per process, which is limited to 1,000 metric series

_trials = Gauge("zmesh_search_trials", "The number of trials in an experiment, by state.", tag_keys=("search", "state"))
_best = Gauge("zmesh_search_best", "The best last result of an experiment.", tag_keys=("search", "metric", "mode"))
_published: dict[str, None] = {}  # the names of the experiments that have been published to the dashboard


class Progress:
    """Shows an experiment's progress on stderr and in the dashboard.

    Args:
        name: The name of the experiment.
        verbose: 0 disables output.
        total: The expected number of trials, or None if unknown.
        reporter: Prints tables instead of the status line.
    """

    def __init__(self, name: str, verbose: int, total: int | None, reporter: ProgressReporter | None = None) -> None:
        self._name = name
        self._total, self._reporter = total, reporter
        self._started_at = self._shown_at = self._published_at = time.monotonic()
        self._status = StatusLine()
        self._interval_s = (LIVE_S if self._status.is_live else LOG_INTERVAL_S) if verbose else inf
        self._has_shown = False
        self._has_printed_error = False

    def show(self, study: Study, *, last: bool = False) -> None:
        """Update the status line if an update is due. If `last`, finish the line if one has been shown."""
        self._update_dashboard(study, last=last)
        if self._reporter is not None and self._interval_s < inf:
            if self._reporter.should_report(study.trials, done=last):
                self._reporter.report(study.trials, last)
            return
        now = time.monotonic()
        if now - self._shown_at < self._interval_s and not (last and self._has_shown):
            self._status.restore()
            return
        self._shown_at = now
        if not (last or self._has_printed_error):
            self._print_first_error(study)
        line = self._status_text(study, now - self._started_at)
        self._has_shown = True
        (self._status.finish if last else self._status.show)(line)

    def _print_first_error(self, study: Study) -> None:
        """Print the first trial error now, because the experiment may continue for hours."""
        trial = next((candidate for candidate in study.trials if candidate.status == ERROR), None)
        if trial is not None:
            self._has_printed_error = True
            self.hide()
            details = getattr(trial.error, "traceback_text", "") or repr(trial.error)
            _write(f"{trial} failed; the experiment continues:\n{details.strip()}\n")

    def hide(self) -> None:
        """Hide the status line until the next `show`, because this thread may print."""
        self._status.hide()

    def leave(self) -> None:
        """End the status line after an interruption, so that further output starts on a new line."""
        self._status.finish()

    def _update_dashboard(self, study: Study, *, last: bool) -> None:
        now = time.monotonic()
        if now - self._published_at < DASHBOARD_INTERVAL_S and not last:
            return
        self._published_at = now
        failed = sum(trial.status == ERROR for trial in study.trials)
        counts = {"ended": study.ended_count - failed, "failed": failed, "running": len(study.running)}
        if self._total is not None:
            counts["planned"] = self._total
        _, best = study.best() or (None, None)
        objective = {"metric": str(study.metric), "mode": str(study.rules.mode)}
        if last and is_initialized():
            final = {"name": self._name, "ended_s": time.time(), "best": None if best is None else float(best)}
            with contextlib.suppress(MeshError):  # the search has ended because its node is gone
                observer.keep("search", final | counts | objective)
        is_new = self._name not in _published
        if is_new and (last or len(_published) >= MAX_DASHBOARD_EXPERIMENTS):
            return
        _published[self._name] = None
        for state, count in counts.items():
            _trials.set(count, {"search": self._name, "state": state})
        if best is not None:
            _best.set(best, {"search": self._name, **objective})

    def _status_text(self, study: Study, seconds: float) -> str:
        total = "" if self._total is None else f" of {self._total}"
        parts = [f"{study.ended_count}{total} trials", f"{len(study.running)} running"]
        failed = sum(trial.status == ERROR for trial in study.trials)
        if failed:
            parts.append(f"{failed} failed")
        line = f"{', '.join(parts)}, {seconds:.0f} s"
        best = study.best()
        if best is None:
            return line
        best_trial, best_value = best
        label = "" if study.metric == DEFAULT_METRIC else f" {study.metric}"
        parameters = ", ".join(
            f"{name} {value:.3g}" if isinstance(value, float) else f"{name} {_format_cell(value)}"
            for name, value in _varying_parameters(best_trial, study.trials[:COMPARED_TRIALS])
        )
        return f"{line}; best{label} {best_value:.4g}{' with ' if parameters else ''}{parameters}"


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


def _varying_parameters(trial: Trial, others: list[Trial]) -> list[tuple[str, Any]]:
    """Return the trial's parameters whose values differ in any of the other trials."""
    configs = [flat(other.config) for other in others]
    return [
        (name, value)
        for name, value in flat(trial.config).items()
        if any(repr(config.get(name)) != repr(value) for config in configs)
    ]


class CLIReporter:
    """Prints a table of trials periodically. Pass it as `RunConfig(progress_reporter=CLIReporter())`.

    Args:
        metric_columns: The metrics to show, as names or `{metric: column header}`. Default: all reported metrics.
        parameter_columns: The parameters to show, in the same form. Nested ones are named "a/b". Default: all.
        max_progress_rows: Maximum number of trials to show. Running trials come first, then the best.
        max_report_frequency: Minimum number of seconds between tables.
        metric, mode: The metric to sort by, and "min" or "max". By default, trials are in order of creation.
        sort_by_metric: Ignored. Trials are sorted whenever `metric` is set.
    """

    def __init__(
        self,
        *,
        metric_columns: list[str] | dict[str, str] | None = None,
        parameter_columns: list[str] | dict[str, str] | None = None,
        max_progress_rows: int = 20,
        max_report_frequency: float = 5,
        metric: str | None = None,
        mode: Mode | None = None,
        sort_by_metric: bool = False,
    ) -> None:
        self._metrics, self._parameters = _column_headers(metric_columns), _column_headers(parameter_columns)
        self._rows_max, self._every = max_progress_rows, max_report_frequency
        self._metric, self._mode = metric, mode or "max"
        self._last = time.monotonic()

    def add_metric_column(self, metric: str, representation: str | None = None) -> None:
        """Add a metric column, with `representation` as its header if given."""
        self._metrics = {**(self._metrics or {}), metric: representation or metric}

    def should_report(self, trials: list[Trial], done: bool = False) -> bool:
        """Return whether a table is due. `done` is true when the experiment has finished."""
        if not done and time.monotonic() - self._last < self._every:
            return False
        self._last = time.monotonic()
        return True

    def report(self, trials: list[Trial], done: bool, *sys_info: object) -> None:
        """Print the number of trials in each state, and the table."""
        states = Counter(trial.status for trial in trials)
        print(", ".join(f"{count} {state}" for state, count in states.items()) or "no trials yet")
        if trials:
            print(self.table(trials))

    def table(self, trials: list[Trial]) -> str:
        """Return the table as a string."""

        def order(trial: Trial) -> tuple[bool, float]:
            value = lookup(trial.last_result, self._metric, None) if self._metric is not None else None
            return trial.status != RUNNING, -score(value, self._mode)

        shown = sorted(trials, key=order)[: self._rows_max]
        configs = [flat(trial.config) for trial in shown]
        results = [trial.last_result for trial in shown]
        reported = [
            name for trial in shown if trial.rows for name in metrics_of(trial.rows[-1]) if name not in AUTO_RESULT_KEYS
        ]
        metrics = self._metrics or {name: name for name in ("training_iteration", *reported)}
        parameters = self._parameters or {name: name for config in configs for name in config}
        lines = [["trial", "status", *parameters.values(), *metrics.values()]]
        for trial, config, result in zip(shown, configs, results, strict=True):
            values = [*(config.get(name) for name in parameters), *(lookup(result, name, None) for name in metrics)]
            lines.append([trial.trial_id, trial.status, *map(_format_cell, values)])
        omitted = [f"... {len(trials) - len(shown)} more"] if len(trials) > len(shown) else []
        return "\n".join([*_aligned(lines), *omitted])


def _column_headers(columns: list[str] | dict[str, str] | None) -> dict[str, str] | None:
    return columns if columns is None or isinstance(columns, dict) else {name: name for name in columns}


def _aligned(rows: list[list[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def _format_cell(value: Any) -> str:
    return "" if value is None else f"{value:.6g}" if isinstance(value, float) else str(value)[:20]
