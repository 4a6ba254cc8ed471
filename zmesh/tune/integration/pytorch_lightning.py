"""Lightning integration: `Trainer(callbacks=[TuneReportCheckpointCallback()])` reports after each validation."""

import importlib.util
import sys
from typing import Any

from zmesh.tune.integration._reporting import Metrics, report_with_file, select_metrics

# Lightning has two package names with incompatible classes. Use the one that the program imported.
_USES_LEGACY_PACKAGE = "pytorch_lightning" in sys.modules or not importlib.util.find_spec("lightning")
package: Any = importlib.import_module("pytorch_lightning" if _USES_LEGACY_PACKAGE else "lightning.pytorch")


class TuneReportCheckpointCallback(package.Callback):  # type: ignore[misc]  # the library may be missing
    """Reports Lightning metrics with a checkpoint of the trainer.

    Args:
        metrics: The metrics to report, as names or `{reported name: Lightning name}`. Default: all.
        filename: The name of the file in the checkpoint.
        save_checkpoints: Whether to save a checkpoint with each report.
        on: The Lightning hook or hooks at which to report, without the `on_` prefix.
    """

    def __init__(
        self,
        metrics: Metrics = None,
        filename: str = "checkpoint",
        save_checkpoints: bool = True,
        on: str | list[str] = "validation_end",
    ) -> None:
        super().__init__()
        self._metrics, self._filename, self._saves = metrics, filename, save_checkpoints
        for hook in [on] if isinstance(on, str) else on:
            if not hasattr(package.Callback, f"on_{hook}"):
                raise ValueError(f"Lightning has no hook on_{hook}")
            setattr(self, f"on_{hook}", self._report)

    def _report(self, trainer: Any, *_: Any) -> None:
        if not trainer.sanity_checking:
            metrics = select_metrics(self._metrics, trainer.callback_metrics)
            report_with_file(metrics, self._filename, trainer.save_checkpoint if self._saves else None)


class TuneReportCallback(TuneReportCheckpointCallback):
    """Reports Lightning metrics without checkpoints.

    Args:
        metrics, on: See `TuneReportCheckpointCallback`.
    """

    def __init__(self, metrics: Metrics = None, on: str | list[str] = "validation_end") -> None:
        super().__init__(metrics, save_checkpoints=False, on=on)
