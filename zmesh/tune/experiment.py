"""A trial: one config, and what came of it. The module has the name that Ray's has. No I/O, no clock."""

import re
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from typing import Any, ClassVar

from zmesh.runs.checkpoints import Checkpoint, folder_name
from zmesh.runs.metrics import flat, lookup, score
from zmesh.runs.settings import CheckpointConfig
from zmesh.tune.reporting import Row

PENDING, RUNNING, PAUSED, TERMINATED, ERROR = "PENDING", "RUNNING", "PAUSED", "TERMINATED", "ERROR"

# What each result has besides the metrics of the trial.
OWN_KEYS = (
    *("training_iteration", "time_total_s", "time_this_iter_s", "timestamp", "date", "done", "trial_id", "config"),
    *("iterations_since_restore", "time_since_restore", "pid", "hostname", "node_ip", "checkpoint_dir_name"),
)


@dataclass(slots=True, eq=False)
class Trial:
    """One config, and what came of it.

    Attributes:
        number: 0 for the first trial of the study.
        trial_id, name, config: what the function gets.
        trainable_name: that of the function.
        folder: the name of its folder, and `local_path` the whole path on the host of the program.
        former: [(report, config)] of the configs that it had until these reports, if a scheduler has changed it.
        status: PENDING, RUNNING, PAUSED, TERMINATED or ERROR.
        rows: all its reports.
        kept: indices of the reports whose checkpoints are kept.
        where: pid, hostname and node_ip of the process that runs it.
        checkpoint: the latest.
        failures, losses: how often it failed, and how often its host left.
        error: why it has ended, if its status is ERROR.
        repeats: whether reports were taken back since it was saved last.
        pruned: whether the scheduler has ended it early.
        begun: (report, seconds) from which it went on, each time it ran.
        start: the same for the next time, until it has reported.
        parameters: paths of what was drawn in `config`; () if the searcher has a space of its own.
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
        """`local_path`."""
        return self.local_path

    def is_finished(self) -> bool:
        """Return whether it has ended, well or with an error."""
        return self.status in (TERMINATED, ERROR)

    @property
    def metric_analysis(self) -> dict[str, dict[str, float]]:
        """{metric: {"min", "max", "avg", "last": its value}} over all reports, of the metrics that are numbers."""
        found: dict[str, list[float]] = {}
        for row in self.rows:
            for name, value in flat(row[3]).items():
                if isinstance(value, int | float):
                    found.setdefault(name, []).append(value)
        return {
            name: {"min": min(values), "max": max(values), "avg": sum(values) / len(values), "last": values[-1]}
            for name, values in found.items()
        }

    @property
    def last_result(self) -> dict[str, Any]:
        """The latest result, {} if there is none."""
        return self.result(-1) if self.rows else {}

    def result(self, index: int) -> dict[str, Any]:
        """Return a report with all that each result has. What is nested is there by its path, such as "a/b", too."""
        iteration, timestamp, seconds, metrics, checkpoint = self.rows[index]
        if dict in map(type, metrics.values()):
            metrics = metrics | flat(metrics)
        at = index % len(self.rows)
        began, before = next((one for one in reversed(self.begun) if one[0] < iteration), (0, 0.0))
        last = self.rows[at - 1][2] if at and self.rows[at - 1][0] > began else before
        return {
            **metrics,
            "training_iteration": iteration,
            "time_total_s": seconds,
            "time_this_iter_s": seconds - last,
            "timestamp": int(timestamp),
            "date": _date(int(timestamp)),
            "done": self.is_finished() and at == len(self.rows) - 1,
            "trial_id": self.trial_id,
            "config": next((config for until, config in self.former if iteration <= until), self.config),
            "iterations_since_restore": iteration - began,
            "time_since_restore": seconds - before,
            "checkpoint_dir_name": None if checkpoint is None else folder_name(iteration),
            **self.where,
        }

    @property
    def evaluated_params(self) -> dict[str, Any]:
        """{path: value} of what was drawn, such as {"a/b": 1}."""
        if not self.parameters:
            return flat(self.config)
        found = {}
        for path in self.parameters:
            value: Any = self.config
            for key in path:
                value = value[key]
            found["/".join(map(str, path))] = value
        return found

    @property
    def experiment_tag(self) -> str:
        """A short text with its number and `evaluated_params`, as part of a name of a file."""
        drawn = {name.rpartition("/")[2]: value for name, value in sorted(self.evaluated_params.items())}
        texts = [f"{name}={value:.4f}" if type(value) is float else f"{name}={value}" for name, value in drawn.items()]
        return re.sub("[^\\w=.,-]+", "_", "_".join([str(self.number), *([",".join(texts)] if texts else [])]))

    def checkpoints(self) -> list[tuple[Checkpoint, int]]:
        """Return (checkpoint, index of its report) of all that are still kept."""
        return [(checkpoint, index) for index in self.kept if (checkpoint := self.rows[index][4]) is not None]

    def add(self, row: Row) -> None:
        """Note a report. It replaces those with its number or a higher one, if the trial went on from before them."""
        if self.start is not None:
            self.former = [(min(until, self.start[0]), config) for until, config in self.former]
            self.start = None
        if self.rows and self.rows[-1][0] >= row[0]:
            self.repeats = True
            while self.rows and self.rows[-1][0] >= row[0]:
                self.rows.pop()
            self.kept = [index for index in self.kept if index < len(self.rows)]
        self.rows.append(row)
        if row[4] is not None:
            self.kept.append(len(self.rows) - 1)
            self.checkpoint = row[4]

    def keep_best(self, config: CheckpointConfig) -> None:
        """Let go of checkpoints that are not to be kept. The latest is."""
        kept = self.checkpoints()
        if config.num_to_keep is None or len(kept) <= config.num_to_keep:
            return
        places = [index for _, index in kept[:-1]]
        key = config.checkpoint_score_attribute
        if key is not None:
            values = {at: lookup(self.rows[at][3], key, None) for at in (*places, kept[-1][1])}
            places = sorted(values, key=lambda at: score(values[at], config.checkpoint_score_order))
        for at in places[: len(kept) - config.num_to_keep]:
            if self.rows[at][4] is not self.checkpoint:
                self.rows[at] = (*self.rows[at][:4], None)
                self.kept.remove(at)

    def copy_from(self, donor: "Trial", config: dict[str, Any]) -> None:
        """Go on from the checkpoint of another trial, and from its number of reports, with a config."""
        if self.rows:
            self.former.append((self.rows[-1][0], self.config))
        self.checkpoint, self.config, self.start = donor.checkpoint, config, donor.reached

    @property
    def reached(self) -> tuple[int, float]:
        """(report, seconds) that belong to its checkpoint; (0, 0.0) if it has none."""
        if self.start is not None:
            return self.start
        return (self.rows[self.kept[-1]][0], self.rows[self.kept[-1]][2]) if self.kept else (0, 0.0)

    def undo_copy(self) -> None:
        """Take back the state and config of another trial if this one has not run with them."""
        if self.former and self.rows and self.former[-1][0] >= self.rows[-1][0]:
            _, self.config = self.former.pop()
            self.checkpoint = self.rows[self.kept[-1]][4] if self.kept else None
            self.start = None

    def __str__(self) -> str:
        return self.name


@lru_cache(maxsize=64)
def _date(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp).strftime("%Y-%m-%d_%H-%M-%S")
