"""Callbacks that log trial results as CSV, JSON lines or TensorBoard events. The names are Ray Tune's.

No logger is enabled by default. Enable one with `RunConfig(callbacks=[CSVLoggerCallback()])`.
"""

import contextlib
import csv
import json
import os
import re
from typing import TYPE_CHECKING, Any

from zmesh._base.extras import missing_package
from zmesh._base.spreadsheets import escape_formula
from zmesh._runs.metrics import flat
from zmesh.tune._execution.session import metrics_of
from zmesh.tune.callback import Callback

if TYPE_CHECKING:
    from zmesh._runs.checkpoints import Checkpoint
    from zmesh.tune.experiment import Trial


class LoggerCallback(Callback):
    """Base class for loggers. Subclasses can write to the trial directory, `trial.local_path`, or elsewhere.

    A logger that raises an exception is disabled with a warning, and the experiment continues.
    """

    def log_trial_start(self, trial: "Trial") -> None:
        """Called when a trial starts or resumes."""

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Called when a trial reports a result."""

    def log_trial_save(self, trial: "Trial") -> None:
        """Called when a trial has a new checkpoint, available as `trial.checkpoint`."""

    def log_trial_end(self, trial: "Trial", failed: bool = False) -> None:
        """Called when a trial finishes."""

    def on_trial_start(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Create the trial directory and call `log_trial_start`."""
        os.makedirs(trial.local_path, exist_ok=True)
        self.log_trial_start(trial)

    def on_trial_result(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", result: dict[str, Any], **info: Any
    ) -> None:
        """Call `log_trial_result`."""
        self.log_trial_result(iteration, trial, result)

    def on_checkpoint(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", checkpoint: "Checkpoint", **info: Any
    ) -> None:
        """Call `log_trial_save`."""
        self.log_trial_save(trial)

    def on_trial_complete(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Call `log_trial_end`."""
        self.log_trial_end(trial)

    def on_trial_error(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Call `log_trial_end` with `failed=True`."""
        self.log_trial_end(trial, failed=True)


class CSVLoggerCallback(LoggerCallback):
    """Writes `progress.csv` to each trial directory. A trial's first report determines the columns.

    A trial that resumes keeps its earlier rows, except for the iterations that it repeats.

    Strings that a spreadsheet would evaluate as a formula, such as `=1+1`, are prefixed with an apostrophe.
    """

    def __init__(self) -> None:
        self._columns: dict[str, list[str]] = {}  # {trial ID: column names}

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Write a row."""
        row = {_header(name): value for name, value in flat(result).items()}
        path = os.path.join(trial.local_path, "progress.csv")
        if trial.trial_id not in self._columns and "training_iteration" in result:
            _drop_repeated_rows(path, result["training_iteration"])
        with open(path, "a+", newline="", encoding="utf-8", errors="backslashreplace") as file:
            writer = csv.writer(file)
            if not file.tell():
                writer.writerow(row)
            if trial.trial_id not in self._columns:  # a resumed trial keeps its file's columns
                file.seek(0)
                self._columns[trial.trial_id] = next(csv.reader(file))
                file.seek(0, os.SEEK_END)
            columns = map(_header, self._columns[trial.trial_id])
            writer.writerow(_cell(row.get(name)) for name in columns)

    def log_trial_end(self, trial: "Trial", failed: bool = False) -> None:
        """Discard the trial's column names."""
        self._columns.pop(trial.trial_id, None)


def _drop_repeated_rows(path: str, first: int) -> None:
    """Remove the rows from iteration `first` on, which a trial that was resumed or restarted reports again."""
    with contextlib.suppress(FileNotFoundError, ValueError, csv.Error), open(path, "r+b") as file:
        rows = csv.reader(line.decode() for line in file)
        column, end = next(rows, []).index("training_iteration"), file.tell()
        for row in rows:
            if len(row) <= column or float(row[column] or first) >= first:
                file.truncate(end if first > 1 else 0)  # a restarted trial may report other metrics
                return
            end = file.tell()


def _header(name: Any) -> str:
    """Return a column name as it is read back from the file."""
    return _cell(name).encode(errors="backslashreplace").decode()


def _cell(value: Any) -> str:
    """Format a value so that it cannot be read as a formula. Negative numbers of any type are not escaped."""
    text = "" if value is None else str(value)
    return text if re.fullmatch(r"-(inf|\d+\.?\d*([eE][-+]?\d+)?)", text) else escape_formula(text)


class JsonLoggerCallback(LoggerCallback):
    """Writes `params.json` and `result.json`, with one report per line, to each trial directory."""

    def log_trial_start(self, trial: "Trial") -> None:
        """Write the config."""
        with open(os.path.join(trial.local_path, "params.json"), "w") as file:
            json.dump(trial.config, file, default=str, skipkeys=True)

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Append the result as one line."""
        with open(os.path.join(trial.local_path, "result.json"), "a") as file:
            file.write(json.dumps(result, default=str, skipkeys=True) + "\n")


class TBXLoggerCallback(LoggerCallback):
    """Writes TensorBoard events to each trial directory. View them with `tensorboard --logdir DIRECTORY`.

    Raises:
        ConfigError: tensorboardX is not installed.
    """

    def __init__(self) -> None:
        try:
            import tensorboardX
        except ImportError:
            raise missing_package("TBXLoggerCallback", "tensorboardX", install="tensorboardX") from None
        self._make = tensorboardX.SummaryWriter
        self._writers: dict[str, Any] = {}  # {trial ID: writer}

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Write the numeric metrics as scalars."""
        if trial.trial_id not in self._writers:
            self._writers[trial.trial_id] = self._make(trial.local_path, flush_secs=30)
        for name, value in flat({key: value for key, value in result.items() if key != "config"}).items():
            if isinstance(value, int | float) and not isinstance(value, bool):
                self._writers[trial.trial_id].add_scalar(name, value, result["training_iteration"])

    def log_trial_end(self, trial: "Trial", failed: bool = False) -> None:
        """Write the config and the last result as hyperparameters, and close the writer."""
        writer = self._writers.pop(trial.trial_id, None)
        if writer is None:
            return
        config = {
            name: value for name, value in flat(trial.config).items() if isinstance(value, bool | int | float | str)
        }
        metrics = metrics_of(trial.rows[-1]) if trial.rows else {}
        numbers = {name: value for name, value in flat(metrics).items() if isinstance(value, int | float)}
        if config and numbers:
            writer.add_hparams(config, numbers, name=".")
        writer.close()


def pretty_print(result: dict[str, Any]) -> str:
    """Format a result as indented JSON."""
    return json.dumps(result, default=str, skipkeys=True, indent=2)
