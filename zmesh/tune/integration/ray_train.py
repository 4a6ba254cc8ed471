"""Integration for trials that run a trainer: pass `RunConfig(callbacks=[TuneReportCallback()])` to the trainer."""

from typing import Any

from zmesh._runs.checkpoints import Checkpoint
from zmesh.tune.reporting import report

CHECKPOINT_PATH_KEY = "checkpoint_path"


class TuneReportCallback:
    """Forwards a trainer's reports to Tune: the metrics of rank 0, the checkpoint and its path.

    If Tune stops the trial at a report, all of the trainer's workers stop too.
    """

    def after_report(self, run_context: Any, metrics: list[dict[str, Any]], checkpoint: Checkpoint | None) -> None:
        """Report to Tune. The trainer calls this once all workers have reported."""
        path = {} if checkpoint is None else {CHECKPOINT_PATH_KEY: checkpoint.path}
        report(metrics[0] | path, checkpoint)
