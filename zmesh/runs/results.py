"""What came of a run: metrics, checkpoints, errors."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from zmesh._urls import redacted_repr
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.metrics import flat, lookup, score

if TYPE_CHECKING:
    import pandas


@dataclass
class Result:
    """What came of one trial.

    Attributes:
        metrics: its last report, with `config`, `training_iteration`, `time_total_s`, `trial_id` and others.
        error: the exception that ended it, or None.
        path: its folder.
        checkpoint: the latest, or None.
        best_checkpoints: [(checkpoint, metrics)] of those that `CheckpointConfig` keeps, the best last.
        reports: all reports in order, each like `metrics`.
        return_value: what the function of a training run returned in its first rank.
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
        """The config of the trial."""
        return dict(self.metrics.get("config", {}))

    @property
    def metrics_dataframe(self) -> "pandas.DataFrame":
        """All reports as a table of pandas, one row each."""
        return table(self.reports)

    def get_best_checkpoint(self, metric: str, mode: str) -> Checkpoint | None:
        """Return the kept checkpoint whose report had the best value of a metric; `mode` is "min" or "max"."""
        scored = [(score(lookup(metrics, metric, None), mode), one) for one, metrics in self.best_checkpoints]
        return max(scored, key=lambda pair: pair[0])[1] if scored else None


def table(results: list[dict[str, Any]]) -> "pandas.DataFrame":
    """Return results as a table, with columns such as "config/lr"."""
    import pandas

    return pandas.DataFrame([flat(result) for result in results])
