"""Callbacks that write what trials report: as CSV, as JSON lines, for TensorBoard. Names are Ray Tune's.

None is used unless a program asks for it: `RunConfig(callbacks=[CSVLoggerCallback()])`.
"""

import csv
import json
import os
import re
from typing import TYPE_CHECKING, Any

from zmesh._spreadsheets import escape_formula
from zmesh.exceptions import ConfigError
from zmesh.runs.metrics import flat
from zmesh.tune.callback import Callback

if TYPE_CHECKING:
    from zmesh.runs.checkpoints import Checkpoint
    from zmesh.tune.experiment import Trial


class LoggerCallback(Callback):
    """Subclass it to write elsewhere, or into `trial.local_path`, the folder of a trial.

    What it raises switches it off, with a warning; the search goes on.
    """

    def log_trial_start(self, trial: "Trial") -> None:
        """Note that a trial begins, or goes on."""

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Note a report."""

    def log_trial_save(self, trial: "Trial") -> None:
        """Note a checkpoint, which is `trial.checkpoint`."""

    def log_trial_end(self, trial: "Trial", failed: bool = False) -> None:
        """Note that a trial has ended."""

    def on_trial_start(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """See Callback."""
        os.makedirs(trial.local_path, exist_ok=True)
        self.log_trial_start(trial)

    def on_trial_result(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", result: dict[str, Any], **info: Any
    ) -> None:
        """See Callback."""
        self.log_trial_result(iteration, trial, result)

    def on_checkpoint(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", checkpoint: "Checkpoint", **info: Any
    ) -> None:
        """See Callback."""
        self.log_trial_save(trial)

    def on_trial_complete(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """See Callback."""
        self.log_trial_end(trial)

    def on_trial_error(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """See Callback."""
        self.log_trial_end(trial, failed=True)


class CSVLoggerCallback(LoggerCallback):
    """Writes `progress.csv` in the folder of each trial. The first report of a trial chooses the columns.

    Text that a spreadsheet would run as a formula, such as `=1+1`, is written with an apostrophe before it.
    """

    def __init__(self) -> None:
        self._columns: dict[str, list[str]] = {}  # {trial: names}

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Write a row."""
        row = flat(result)
        begins = trial.trial_id not in self._columns
        columns = self._columns.setdefault(trial.trial_id, list(row))
        path = os.path.join(trial.local_path, "progress.csv")
        with open(path, "w" if begins else "a", newline="", encoding="utf-8", errors="backslashreplace") as file:
            writer = csv.writer(file)
            if begins:
                writer.writerow(map(_cell, columns))
            writer.writerow(_cell(row.get(name)) for name in columns)

    def log_trial_end(self, trial: "Trial", failed: bool = False) -> None:
        """Forget it."""
        self._columns.pop(trial.trial_id, None)


def _cell(value: Any) -> str:
    """Return a value as text that is no formula. Negative numbers, of whichever type, stay numbers."""
    text = "" if value is None else str(value)
    return text if re.fullmatch(r"-(inf|\d+\.?\d*([eE][-+]?\d+)?)", text) else escape_formula(text)


class JsonLoggerCallback(LoggerCallback):
    """Writes `params.json` and `result.json`, with one report a line, in the folder of each trial."""

    def log_trial_start(self, trial: "Trial") -> None:
        """Write the config."""
        with open(os.path.join(trial.local_path, "params.json"), "w") as file:
            json.dump(trial.config, file, default=str, skipkeys=True)

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Write a line."""
        with open(os.path.join(trial.local_path, "result.json"), "a") as file:
            file.write(json.dumps(result, default=str, skipkeys=True) + "\n")


class TBXLoggerCallback(LoggerCallback):
    """Writes for TensorBoard, into the folder of each trial: `tensorboard --logdir FOLDER`.

    Raises:
        ConfigError: tensorboardX is not installed.
    """

    def __init__(self) -> None:
        try:
            import tensorboardX
        except ImportError:
            raise ConfigError("TBXLoggerCallback needs tensorboardX: pip install tensorboardX") from None
        self._make = tensorboardX.SummaryWriter
        self._writers: dict[str, Any] = {}  # {trial: writer}

    def log_trial_result(self, iteration: int, trial: "Trial", result: dict[str, Any]) -> None:
        """Write all numbers."""
        if trial.trial_id not in self._writers:
            self._writers[trial.trial_id] = self._make(trial.local_path, flush_secs=30)
        for name, value in flat({key: value for key, value in result.items() if key != "config"}).items():
            if isinstance(value, int | float) and not isinstance(value, bool):
                self._writers[trial.trial_id].add_scalar(name, value, result["training_iteration"])

    def log_trial_end(self, trial: "Trial", failed: bool = False) -> None:
        """Write the config beside the last result, and close the files."""
        writer = self._writers.pop(trial.trial_id, None)
        if writer is None:
            return
        config = {
            name: value for name, value in flat(trial.config).items() if isinstance(value, bool | int | float | str)
        }
        metrics = trial.rows[-1][3] if trial.rows else {}
        numbers = {name: value for name, value in flat(metrics).items() if isinstance(value, int | float)}
        if config and numbers:
            writer.add_hparams(config, numbers, name=".")
        writer.close()


def pretty_print(result: dict[str, Any]) -> str:
    """Return a result as a text to print."""
    return json.dumps(result, default=str, skipkeys=True, indent=2)
