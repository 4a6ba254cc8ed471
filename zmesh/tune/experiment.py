"""`Trial`: one config and its results. The module has the same name as in Ray, and uses no I/O or clock."""

import re
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from typing import Any, ClassVar

from zmesh._runs.checkpoints import Checkpoint, folder_name
from zmesh._runs.metrics import flat, lookup, score
from zmesh._runs.settings import CheckpointConfig
from zmesh.tune._execution.session import Row, checkpoint_of, elapsed_of, iteration_of, metrics_of, with_checkpoint

PENDING, RUNNING, PAUSED, TERMINATED, ERROR = "PENDING", "RUNNING", "PAUSED", "TERMINATED", "ERROR"

# The keys that are added to every result.
AUTO_RESULT_KEYS = (
    "training_iteration",
    "time_total_s",
    "time_this_iter_s",
    "timestamp",
    "date",
    "done",
    "trial_id",
    "config",
    "iterations_since_restore",
    "time_since_restore",
    "pid",
    "hostname",
    "node_ip",
    "checkpoint_dir_name",
)


@dataclass(slots=True, eq=False)
class Trial:
    """One evaluation of the trainable with one config. Several field names are stored in `study.db`.

    Attributes:
        number: The trial's index in the study, starting at 0.
        trial_id, name: Its unique ID and its display name.
        config: The config passed to the trainable.
        trainable_name: The name of the trainable.
        folder: The name of its directory.
        local_path: The full path of that directory on the driver's host.
        former: Earlier configs that a scheduler has replaced, as (last iteration, config) pairs.
        status: PENDING, RUNNING, PAUSED, TERMINATED or ERROR.
        rows: All its reports.
        kept: The indices of the reports whose checkpoints are retained.
        where: The pid, hostname and node_ip of the process that runs it.
        checkpoint: Its latest checkpoint.
        failures, losses: The number of times it failed, and the number of times its host left the cluster.
        error: The exception that ended it, if its status is ERROR.
        repeats: Whether reports have been discarded since it was last saved.
        pruned: Whether the scheduler stopped it early.
        begun: The (iteration, elapsed seconds) from which each of its attempts started.
        start: The (iteration, elapsed seconds) of the next attempt, until that attempt reports.
        parameters: The paths of the sampled values in `config`, or () if the searcher has its own search space.
    """

    PENDING: ClassVar = PENDING
    RUNNING: ClassVar = RUNNING
    PAUSED: ClassVar = PAUSED
    TERMINATED: ClassVar = TERMINATED
    ERROR: ClassVar = ERROR

    number: int
    trial_id: str
    name: str
    config: dict[str, Any]
    trainable_name: str = ""
    folder: str = ""
    local_path: str = ""
    former: list[tuple[int, dict[str, Any]]] = field(default_factory=list)
    status: str = PENDING
    rows: list[Row] = field(default_factory=list)
    kept: list[int] = field(default_factory=list)
    where: dict[str, Any] = field(default_factory=dict)
    checkpoint: Checkpoint | None = None
    failures: int = 0
    losses: int = 0
    error: BaseException | None = None
    repeats: bool = False
    pruned: bool = False
    begun: tuple[tuple[int, float], ...] = ()
    start: tuple[int, float] | None = None
    parameters: tuple[tuple[Any, ...], ...] = ()

    def __post_init__(self) -> None:
        self.folder = self.folder or self.name

    @property
    def path(self) -> str:
        """An alias of `local_path`."""
        return self.local_path

    def is_finished(self) -> bool:
        """Return whether the trial has finished, with or without an error."""
        return self.status in (TERMINATED, ERROR)

    @property
    def metric_analysis(self) -> dict[str, dict[str, float]]:
        """The "min", "max", "avg" and "last" value of each numeric metric over all reports."""
        history: dict[str, list[float]] = {}
        for row in self.rows:
            for name, value in flat(metrics_of(row)).items():
                if isinstance(value, int | float):
                    history.setdefault(name, []).append(value)
        return {
            name: {"min": min(values), "max": max(values), "avg": sum(values) / len(values), "last": values[-1]}
            for name, values in history.items()
        }

    @property
    def last_result(self) -> dict[str, Any]:
        """The latest result, or an empty dict."""
        return self.result(-1) if self.rows else {}

    def result(self, index: int) -> dict[str, Any]:
        """Return the report at `index` with the automatic metrics. Nested metrics also get keys such as "a/b"."""
        iteration, timestamp, seconds, metrics, checkpoint = self.rows[index]
        if dict in map(type, metrics.values()):
            metrics = metrics | flat(metrics)
        position = index % len(self.rows)
        # Find the point from which the attempt that made this report started.
        start_iteration, start_seconds = next(
            (start for start in reversed(self.begun) if start[0] < iteration), (0, 0.0)
        )
        has_previous = position > 0 and iteration_of(self.rows[position - 1]) > start_iteration
        previous_seconds = elapsed_of(self.rows[position - 1]) if has_previous else start_seconds
        return {
            **metrics,
            "training_iteration": iteration,
            "time_total_s": seconds,
            "time_this_iter_s": seconds - previous_seconds,
            "timestamp": int(timestamp),
            "date": _date(int(timestamp)),
            "done": self.is_finished() and position == len(self.rows) - 1,
            "trial_id": self.trial_id,
            "config": next((config for until, config in self.former if iteration <= until), self.config),
            "iterations_since_restore": iteration - start_iteration,
            "time_since_restore": seconds - start_seconds,
            "checkpoint_dir_name": None if checkpoint is None else folder_name(iteration),
            **self.where,
        }

    @property
    def evaluated_params(self) -> dict[str, Any]:
        """The sampled parameters by path, such as `{"a/b": 1}`."""
        if not self.parameters:
            return flat(self.config)
        params = {}
        for path in self.parameters:
            value: Any = self.config
            for key in path:
                value = value[key]
            params["/".join(map(str, path))] = value
        return params

    @property
    def experiment_tag(self) -> str:
        """The trial's number and `evaluated_params` as a short string that is safe in file names."""
        params = {name.rpartition("/")[2]: value for name, value in sorted(self.evaluated_params.items())}
        pairs = [f"{name}={value:.4f}" if type(value) is float else f"{name}={value}" for name, value in params.items()]
        return re.sub("[^\\w=.,-]+", "_", "_".join([str(self.number), *([",".join(pairs)] if pairs else [])]))

    def checkpoints(self) -> list[tuple[Checkpoint, int]]:
        """Return (checkpoint, report index) for each retained checkpoint."""
        return [
            (checkpoint, index) for index in self.kept if (checkpoint := checkpoint_of(self.rows[index])) is not None
        ]

    def add(self, row: Row) -> None:
        """Append a report, first discarding any with the same or a later iteration number."""
        if self.start is not None:
            self.former = [(min(until, self.start[0]), config) for until, config in self.former]
            self.start = None
        if self.rows and iteration_of(self.rows[-1]) >= iteration_of(row):
            self.repeats = True
            while self.rows and iteration_of(self.rows[-1]) >= iteration_of(row):
                self.rows.pop()
            self.kept = [index for index in self.kept if index < len(self.rows)]
        self.rows.append(row)
        if (checkpoint := checkpoint_of(row)) is not None:
            self.kept.append(len(self.rows) - 1)
            self.checkpoint = checkpoint

    def keep_best(self, config: CheckpointConfig) -> None:
        """Release the checkpoints that `config` does not retain. The latest is always retained."""
        kept = self.checkpoints()
        if config.num_to_keep is None or len(kept) <= config.num_to_keep:
            return
        candidates = [index for _, index in kept[:-1]]
        key = config.checkpoint_score_attribute
        if key is not None:
            values = {index: lookup(self.result(index), key, None) for index in (*candidates, kept[-1][1])}
            candidates = sorted(values, key=lambda index: score(values[index], config.checkpoint_score_order))
        for index in candidates[: len(kept) - config.num_to_keep]:
            if checkpoint_of(self.rows[index]) is not self.checkpoint:
                self.rows[index] = with_checkpoint(self.rows[index], None)
                self.kept.remove(index)

    def copy_from(self, donor: "Trial", config: dict[str, Any]) -> None:
        """Continue from another trial's checkpoint and iteration, with a new config."""
        if self.rows:
            self.former.append((iteration_of(self.rows[-1]), self.config))
        self.checkpoint, self.config, self.start = donor.checkpoint, config, donor.reached

    @property
    def reached(self) -> tuple[int, float]:
        """The (iteration, elapsed seconds) of the trial's checkpoint, or (0, 0.0) if it has none."""
        if self.start is not None:
            return self.start
        if not self.kept:
            return 0, 0.0
        row = self.rows[self.kept[-1]]
        return iteration_of(row), elapsed_of(row)

    def undo_copy(self) -> None:
        """Revert `copy_from` if the trial has not reported since."""
        while self.former and self.rows and self.former[-1][0] >= iteration_of(self.rows[-1]):
            _, self.config = self.former.pop()
            self.checkpoint = checkpoint_of(self.rows[self.kept[-1]]) if self.kept else None
            self.start = None

    def _rewind(self) -> None:
        """Return to the trial's own latest checkpoint, and to the config with which it was reported."""
        del self.rows[self.kept[-1] + 1 if self.kept else 0 :]
        self.undo_copy()
        if self.former and not self.rows:
            self.config, self.former = self.former[0][1], []
        self.checkpoint, self.start = checkpoint_of(self.rows[-1]) if self.rows else None, None

    def __str__(self) -> str:
        return self.name


@lru_cache(maxsize=64)
def _date(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp).strftime("%Y-%m-%d_%H-%M-%S")
