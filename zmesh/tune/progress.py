"""What one sees of a search that runs: a line that is renewed, or the tables of a CLIReporter; and the dashboard."""

import shutil
import sys
import time
from collections import Counter
from math import inf
from typing import Any

from zmesh.runs.metrics import flat, lookup, score
from zmesh.tune.experiment import ERROR, OWN_KEYS, RUNNING, Trial
from zmesh.tune.study import Study
from zmesh.tune.trainables import RETURNED
from zmesh.util.metrics import Gauge

LIVE_S = 1.0  # so often the line is renewed on a terminal and in a notebook
ELSEWHERE_S = 30.0  # ... and written anew where lines stay, as in files
OTHERS = 8  # trials that show which parameters vary
SEEN_S = 1.0  # so often the dashboard gets new numbers; of a search that ends sooner it gets none
SEEN_MAX = 100  # searches of a program of which it gets any, as a process has room for 1,000 numbers

_trials = Gauge("zmesh_search_trials", "Trials of a search.", tag_keys=("search", "state"))
_best = Gauge("zmesh_search_best", "The best last result of a search.", tag_keys=("search", "metric", "mode"))
_seen: dict[str, None] = {}  # {search: None}


class Progress:
    """Writes to stderr.

    Args:
        name: of the search.
        verbose: 0 prints nothing.
        total: how many trials there will be; None: unknown.
        reporter: writes tables instead.
    """

    def __init__(self, name: str, verbose: int, total: int | None, reporter: "CLIReporter | None" = None) -> None:
        self._name = name
        self._total, self._reporter = total, reporter
        self._begun = self._last = self._seen_at = time.monotonic()
        self._notebook = _notebook()
        self._is_terminal = sys.stderr.isatty()
        self._every = (LIVE_S if self._is_terminal or self._notebook else ELSEWHERE_S) if verbose else inf
        self._shown: Any = None  # what a notebook shows, or True
        self._standing = ""  # the line that is renewed on a terminal
        self._is_hidden = False
        self._has_told_error = False

    def show(self, study: Study, *, last: bool = False) -> None:
        """Write the line if it is time to, or at the end if there was one before."""
        self._tell_dashboard(study, last=last)
        if self._reporter is not None and self._every < inf:
            if self._reporter.should_report(study.trials, done=last):
                self._reporter.report(study.trials, last)
            return
        now = time.monotonic()
        if now - self._last < self._every and not (last and self._shown):
            if self._is_hidden:
                self._draw()
            return
        self._last = now
        if not (last or self._has_told_error):
            self._tell_error(study)
        line = self._line(study, now - self._begun)
        if self._notebook is not None:
            self._show_in_notebook(line)
            return
        self._shown = True
        if self._is_terminal and not last:
            self._standing = line[: shutil.get_terminal_size().columns - 1]  # a longer line could not be renewed
            self._draw()
            return
        self.hide()
        self._standing = ""
        _write(f"{line}\n")

    def _tell_error(self, study: Study) -> None:
        """Say why the first trial has failed: the search may go on for hours."""
        trial = next((one for one in study.trials if one.status == ERROR), None)
        if trial is not None:
            self._has_told_error = True
            self.hide()
            said = getattr(trial.error, "traceback_text", "") or repr(trial.error)
            _write(f"{trial} has failed, and the search goes on:\n{said.strip()}\n")

    def _draw(self) -> None:
        """Leave the cursor before the line: the output of tasks erases what is behind the cursor."""
        self._is_hidden = False
        _write(f"\r\x1b[K{self._standing}\r")

    def hide(self) -> None:
        """Remove the line until the next `show`, as this thread may print."""
        if self._standing and not self._is_hidden:
            self._is_hidden = True
            _write("\x1b[K")

    def leave(self) -> None:
        """Let what follows begin on a line of its own, as the search was interrupted."""
        if self._standing and not self._is_hidden:
            self._standing = ""
            _write("\n")

    def _tell_dashboard(self, study: Study, *, last: bool) -> None:
        now = time.monotonic()
        if now - self._seen_at < SEEN_S and not (last and self._name in _seen):
            return
        self._seen_at = now
        if self._name not in _seen and len(_seen) >= SEEN_MAX:
            return
        _seen[self._name] = None
        failed = sum(trial.status == ERROR for trial in study.trials)
        counts = {"ended": study.ended_count - failed, "failed": failed, "running": len(study.running)}
        if self._total is not None:
            counts["planned"] = self._total
        for state, count in counts.items():
            _trials.set(count, {"search": self._name, "state": state})
        best = study.best()
        if best is not None:
            _best.set(best[1], {"search": self._name, "metric": str(study.metric), "mode": str(study.rules.mode)})

    def _show_in_notebook(self, line: str) -> None:
        content = {"text/plain": line}
        if self._shown is None:
            self._shown = self._notebook(content, raw=True, display_id=True)
        else:
            self._shown.update(content, raw=True)

    def _line(self, study: Study, seconds: float) -> str:
        total = "" if self._total is None else f" of {self._total}"
        parts = [f"{study.ended_count}{total} trials", f"{len(study.running)} running"]
        failed = sum(trial.status == ERROR for trial in study.trials)
        if failed:
            parts.append(f"{failed} failed")
        line = f"{', '.join(parts)}, {seconds:.0f} s"
        best = study.best()
        if best is None:
            return line
        called = "" if study.metric == RETURNED else f" {study.metric}"
        found = ", ".join(
            f"{name} {value:.3g}" if isinstance(value, float) else f"{name} {_short(value)}"
            for name, value in _varying(best[0], study.trials[:OTHERS])
        )
        return f"{line}; best{called} {best[1]:.4g}{' with ' if found else ''}{found}"


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


def _varying(trial: Trial, others: list[Trial]) -> list[tuple[str, Any]]:
    """Return the parameters of a trial that are no constants, as far as some others show."""
    configs = [flat(other.config) for other in others]
    return [
        (name, value)
        for name, value in flat(trial.config).items()
        if any(repr(config.get(name)) != repr(value) for config in configs)
    ]


def _notebook() -> Any:
    """Return IPython's `display` if this process is the kernel of a notebook, else None."""
    if "ipykernel" not in sys.modules:
        return None
    from IPython import get_ipython
    from IPython.display import display

    return display if hasattr(get_ipython(), "kernel") else None


class CLIReporter:
    """Prints a table of trials now and then: `RunConfig(progress_reporter=CLIReporter(metric_columns=["loss"]))`.

    Args:
        metric_columns: metrics to show, or {metric: head of its column}; by default all that are reported.
        parameter_columns: the same for parameters, e.g. "a/b"; by default all.
        max_progress_rows: how many trials to show: those that run first, then the best.
        max_report_frequency: seconds between two tables.
        metric, mode: orders the trials; by default they come in their order.
        sort_by_metric: has no effect, as `metric` says so.
    """

    def __init__(
        self,
        *,
        metric_columns: list[str] | dict[str, str] | None = None,
        parameter_columns: list[str] | dict[str, str] | None = None,
        max_progress_rows: int = 20,
        max_report_frequency: float = 5,
        metric: str | None = None,
        mode: str | None = None,
        sort_by_metric: bool = False,
    ) -> None:
        self._metrics, self._parameters = _heads(metric_columns), _heads(parameter_columns)
        self._rows_max, self._every = max_progress_rows, max_report_frequency
        self._metric, self._mode = metric, mode or "max"
        self._last = time.monotonic()

    def add_metric_column(self, metric: str, representation: str | None = None) -> None:
        """Show one more metric."""
        self._metrics = {**(self._metrics or {}), metric: representation or metric}

    def should_report(self, trials: list[Trial], done: bool = False) -> bool:
        """Return whether it is time for a table; `done`: the search is over."""
        if not done and time.monotonic() - self._last < self._every:
            return False
        self._last = time.monotonic()
        return True

    def report(self, trials: list[Trial], done: bool, *sys_info: Any) -> None:
        """Print a table."""
        states = Counter(trial.status for trial in trials)
        print(", ".join(f"{count} {state}" for state, count in states.items()) or "no trials yet")
        if trials:
            print(self.table(trials))

    def table(self, trials: list[Trial]) -> str:
        """Return the table as a text."""

        def order(trial: Trial) -> tuple[bool, float]:
            value = lookup(trial.last_result, self._metric, None) if self._metric is not None else None
            return trial.status != RUNNING, -score(value, self._mode)

        shown = sorted(trials, key=order)[: self._rows_max]
        configs = [flat(trial.config) for trial in shown]
        results = [trial.last_result for trial in shown]
        found = [name for trial in shown if trial.rows for name in trial.rows[-1][3] if name not in OWN_KEYS]
        metrics = self._metrics or {name: name for name in ("training_iteration", *found)}
        parameters = self._parameters or {name: name for config in configs for name in config}
        lines = [["trial", "status", *parameters.values(), *metrics.values()]]
        for trial, config, result in zip(shown, configs, results, strict=True):
            values = [*(config.get(name) for name in parameters), *(lookup(result, name, None) for name in metrics)]
            lines.append([trial.trial_id, trial.status, *map(_short, values)])
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        texts = ["  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)) for line in lines]
        more = [f"... {len(trials) - len(shown)} more"] if len(trials) > len(shown) else []
        return "\n".join(line.rstrip() for line in (*texts, *more))


def _heads(columns: list[str] | dict[str, str] | None) -> dict[str, str] | None:
    return columns if columns is None or isinstance(columns, dict) else {name: name for name in columns}


def _short(value: Any) -> str:
    return "" if value is None else f"{value:.6g}" if isinstance(value, float) else str(value)[:20]
