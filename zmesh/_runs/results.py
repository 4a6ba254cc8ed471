"""The result of a trial or training run: metrics, checkpoints and error."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from zmesh._base.extras import require
from zmesh._base.urls import redacted_repr
from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.metrics import flat, lookup, score
from zmesh._runs.types import Mode

if TYPE_CHECKING:
    import pandas


@dataclass
class Result:
    """The result of a trial or training run.

    Attributes:
        metrics: The last report. For a trial it includes `config`, `training_iteration`, `time_total_s`, `trial_id` and
            other automatic metrics.
        error: The exception that ended the run, or None.
        path: The directory or URL of the run.
        checkpoint: The latest checkpoint, or None.
        best_checkpoints: The (checkpoint, metrics) pairs retained by `CheckpointConfig`, with the best last.
        reports: All reports in order, each in the same form as `metrics`.
        return_value: The value that the training function returned on rank 0.
    """

    metrics: dict[str, Any]
    error: BaseException | None = None
    path: str = ""
    checkpoint: Checkpoint | None = None
    best_checkpoints: list[tuple[Checkpoint, dict[str, Any]]] = field(default_factory=list)
    reports: list[dict[str, Any]] = field(default_factory=list, repr=False)
    return_value: Any = None

    __repr__ = redacted_repr

    @property
    def config(self) -> dict[str, Any]:
        """The trial's config."""
        return dict(self.metrics.get("config", {}))

    @property
    def metrics_dataframe(self) -> "pandas.DataFrame":
        """All reports as a pandas DataFrame with one row per report."""
        return table(self.reports)

    def get_best_checkpoint(self, metric: str, mode: Mode) -> Checkpoint | None:
        """Return the retained checkpoint with the best value of `metric`, or None if there are no checkpoints.

        Args:
            metric: The metric to compare.
            mode: "min" or "max".
        """
        scored = [
            (score(lookup(metrics, metric, None), mode), checkpoint) for checkpoint, metrics in self.best_checkpoints
        ]
        return max(scored, key=lambda pair: pair[0])[1] if scored else None


def table(results: list[dict[str, Any]]) -> "pandas.DataFrame":
    """Return results as a DataFrame with flattened columns such as "config/lr"."""
    require("A DataFrame of results", "pandas")
    import pandas

    return pandas.DataFrame([flat(result) for result in results])
