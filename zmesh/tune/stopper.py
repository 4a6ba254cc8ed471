"""Stoppers, which stop trials or the whole experiment based on results. The names are Ray Tune's.

Stoppers are pickled into `study.db`, so their class and attribute names are a stored format.
"""

import time
from collections import deque
from collections.abc import Callable, Collection
from datetime import timedelta
from math import sqrt
from typing import Any

from zmesh._runs.metrics import lookup
from zmesh._runs.types import Mode
from zmesh.exceptions import ConfigError


class Stopper:
    """Base class for stoppers. An instance is called with every result."""

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """Return whether to stop this trial."""
        raise NotImplementedError

    def stop_all(self) -> bool:
        """Return whether to stop all trials and start no more."""
        return False


class MaximumIterationStopper(Stopper):
    """Stops each trial after `max_iter` iterations."""

    def __init__(self, max_iter: int) -> None:
        self._max = max_iter

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """See Stopper."""
        return bool(result["training_iteration"] >= self._max)


class FunctionStopper(Stopper):
    """Stops a trial when `function(trial_id, result)` returns true."""

    def __init__(self, function: Callable[[str, dict[str, Any]], bool]) -> None:
        self._function = function

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """See Stopper."""
        return bool(self._function(trial_id, result))


class NoopStopper(Stopper):
    """Never stops a trial."""

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """See Stopper."""
        return False


class TimeoutStopper(NoopStopper):
    """Stops the experiment after a time limit, like `time_budget_s`.

    Args:
        timeout: Seconds or a timedelta, counted from the first call to `stop_all`.
    """

    def __init__(self, timeout: float | timedelta) -> None:
        self._timeout_s = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        self._ends_at: float | None = None

    def stop_all(self) -> bool:
        """See Stopper."""
        self._ends_at = self._ends_at or time.monotonic() + self._timeout_s
        return time.monotonic() >= self._ends_at


class CombinedStopper(Stopper):
    """Stops a trial, or the experiment, when any of the given stoppers does."""

    def __init__(self, *stoppers: Stopper) -> None:
        self._stoppers = stoppers

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """See Stopper."""
        decisions = [stopper(trial_id, result) for stopper in self._stoppers]  # no short circuit: all need the result
        return any(decisions)

    def stop_all(self) -> bool:
        """See Stopper."""
        return any(stopper.stop_all() for stopper in self._stoppers)


class TrialPlateauStopper(Stopper):
    """Stops a trial whose metric has reached a plateau.

    Args:
        metric: The metric to monitor.
        std: Stop when the standard deviation of the latest results is at most this value.
        num_results: Number of results over which to compute the standard deviation.
        grace_period: Minimum number of iterations before a trial can be stopped.
        metric_threshold: If set, only stop trials whose metric has reached this value: at most it for mode "min", or at
            least it for mode "max".
        mode: "min" or "max". Required with `metric_threshold`.
    """

    def __init__(
        self,
        metric: str,
        std: float = 0.01,
        num_results: int = 4,
        grace_period: int = 4,
        metric_threshold: float | None = None,
        mode: Mode | None = None,
    ) -> None:
        if metric_threshold is not None and mode not in ("min", "max"):
            raise ConfigError(f'mode must be "min" or "max" when metric_threshold is set; got {mode!r}')
        self._metric, self._std, self._grace_period = metric, std, grace_period
        self._threshold, self._sign = metric_threshold, -1 if mode == "min" else 1
        self._count = num_results
        self._last: dict[str, deque[float]] = {}  # {trial ID: its latest metric values}

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """See Stopper."""
        value = lookup(result, self._metric)
        last = self._last.setdefault(trial_id, deque(maxlen=self._count))
        last.append(value)
        if len(last) < self._count or result["training_iteration"] < self._grace_period:
            return False
        if self._threshold is not None and self._sign * (value - self._threshold) < 0:
            return False
        return _deviation(last) <= self._std


class ExperimentPlateauStopper(Stopper):
    """Stops the experiment when its best results have reached a plateau.

    Args:
        metric, mode: The metric to monitor, and "min" or "max".
        std: Stop when the standard deviation of the best results is at most this value.
        top: Number of best results over which to compute the standard deviation.
        patience: Number of consecutive reports for which the condition must hold.
    """

    def __init__(self, metric: str, std: float = 0.001, top: int = 10, mode: Mode = "min", patience: int = 0) -> None:
        if mode not in ("min", "max") or top < 2 or std <= 0 or patience < 0:
            raise ConfigError(
                f'mode must be "min" or "max", top at least 2, std positive and patience non-negative; got {mode!r}, '
                f"{top}, {std} and {patience}"
            )
        self._metric, self._std, self._top, self._patience = metric, std, top, patience
        self._sign = 1 if mode == "min" else -1
        self._best: list[float] = []
        self._calm = 0  # the number of consecutive reports for which the best results have been on a plateau

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        """See Stopper."""
        self._best = sorted((*self._best, self._sign * lookup(result, self._metric)))[: self._top]
        is_plateau = len(self._best) == self._top and _deviation(self._best) <= self._std
        self._calm = self._calm + 1 if is_plateau else 0
        return self.stop_all()

    def stop_all(self) -> bool:
        """See Stopper."""
        return self._calm >= max(1, self._patience)


def _deviation(values: Collection[float]) -> float:
    """Return the standard deviation."""
    mean = sum(values) / len(values)
    return sqrt(sum((value - mean) ** 2 for value in values) / len(values))
