"""Keras integration: `model.fit(..., callbacks=[ReportCheckpointCallback()])` reports each epoch."""

from typing import Any

from keras.callbacks import Callback

from zmesh.tune.integration._reporting import Metrics, report_with_file, select_metrics


class ReportCheckpointCallback(Callback):  # type: ignore[misc]  # the library may be missing
    """Reports Keras metrics and saves the model as a checkpoint.

    Args:
        checkpoint_on: The hook at which to save the model. It must be in `report_metrics_on`. None disables
            checkpoints.
        report_metrics_on: The Keras hook or hooks at which to report, without the `on_` prefix.
        metrics: The metrics to report, as names or `{reported name: Keras name}`. Default: all.
        filename: The name of the model file in the checkpoint.
    """

    _report = staticmethod(report_with_file)

    def __init__(
        self,
        checkpoint_on: str | None = "epoch_end",
        report_metrics_on: str | list[str] = "epoch_end",
        metrics: Metrics = None,
        filename: str = "model.keras",
    ) -> None:
        super().__init__()
        self._metrics, self._filename = metrics, filename
        hooks = [report_metrics_on] if isinstance(report_metrics_on, str) else report_metrics_on
        if checkpoint_on is not None and checkpoint_on not in hooks:
            raise ValueError(f"checkpoint_on must be one of the reporting hooks {hooks}; got {checkpoint_on!r}")
        for hook in hooks:
            if not hasattr(Callback, f"on_{hook}"):
                raise ValueError(f"Keras has no hook on_{hook}")
            setattr(self, f"on_{hook}", self._reporter(saves=hook == checkpoint_on))

    def _reporter(self, *, saves: bool) -> Any:
        def report(*arguments: Any, logs: dict[str, Any] | None = None) -> None:
            available = logs or next((argument for argument in arguments if isinstance(argument, dict)), {})
            self._report(select_metrics(self._metrics, available), self._filename, self.model.save if saves else None)

        return report


TuneReportCheckpointCallback = ReportCheckpointCallback
