"""The base class of search algorithms, and a wrapper that limits their concurrency."""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from zmesh import stored
from zmesh._api.internal import has_ray_semantics
from zmesh._runs import scratch
from zmesh._runs.metrics import flat
from zmesh.exceptions import ConfigError


def parse_objectives(metric: Any, mode: Any) -> tuple[tuple[str, str], ...]:
    """Validate a metric and mode. Return (metric, mode) for each objective if `metric` is a list, otherwise ().

    Raises:
        ConfigError: A mode is not "min" or "max", or the numbers of modes and metrics differ.
    """
    modes: list[Any] = [mode] if mode is None or isinstance(mode, str) else list(mode)
    for direction in modes:
        if direction not in (None, "min", "max"):
            raise ConfigError(f'mode must be "min" or "max"; got {direction!r}')
    if metric is None or isinstance(metric, str):
        if len(modes) > 1:
            raise ConfigError(f"mode has {len(modes)} entries, so metric must be a list of the same length")
        return ()
    modes = modes * len(metric) if isinstance(mode, str) else modes
    if len(modes) != len(metric) or None in modes:
        raise ConfigError(f'each metric needs a mode, "min" or "max"; got metrics {list(metric)} and modes {modes}')
    return tuple(zip(metric, modes, strict=True))


class Searcher:
    """Base class for search algorithms, which propose configs and receive results in the process that calls `fit`.

    Args:
        metric, mode: The metric to optimize, and "min" or "max". Pass lists for several objectives. Default: those of
            the Tuner.
    """

    FINISHED = "FINISHED"  # what `suggest` returns when there will be no more configs

    learns = True  # whether configs depend on earlier results; if so, trials are not requested in advance

    # Defaults for subclasses that do not call `__init__`.
    goals: tuple[tuple[str, str], ...] = ()
    _metric: str | None = None
    _mode: str | None = None

    def __init__(self, metric: str | Sequence[str] | None = None, mode: str | Sequence[str] | None = None) -> None:
        # (metric, mode) of each objective if there are several, otherwise ()
        self.goals = parse_objectives(metric, mode)
        self._metric = metric if isinstance(metric, str) else None
        self._mode = mode if isinstance(mode, str) and not self.goals else None

    @property
    def metric(self) -> str | None:
        """The metric to optimize."""
        return self._metric

    @property
    def mode(self) -> str | None:
        """Whether to minimize ("min") or maximize ("max") the metric."""
        return self._mode

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Adopt the Tuner's metric, mode and search space. Return False if the searcher has its own space."""
        return False

    def on_metric_found(self, metric: str) -> None:
        """Called when the metric has been inferred because trials report only one number."""
        self._metric = metric

    def suggest(self, trial_id: str) -> dict[str, Any] | str | None:
        """Return a config for a new trial, None if no config is available yet, or FINISHED."""
        raise NotImplementedError

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Called when a trial reports a result."""

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Called when a trial finishes, with its last result and whether it failed."""

    def resume(self, seed: int | None, done: int) -> None:
        """Called when an experiment is restored, before the calls to `on_trial_restored`.

        Args:
            seed: The searcher's `seed` attribute in the original run, or None if it had none.
            done: The number of configs proposed so far.
        """

    def on_trial_restored(self, trial_id: str, config: dict[str, Any], result: dict[str, Any], error: bool) -> None:
        """Called for each trial that had finished before the experiment was restored."""

    def save(self, checkpoint_path: str | os.PathLike[str]) -> None:
        """Save the searcher's state to a file, to resume this experiment or to warm-start another."""
        with contextlib.suppress(OSError), open(checkpoint_path, "rb") as file:  # never overwrite a newer format
            stored.check_header(file.read(len(stored.HEADER)), os.fspath(checkpoint_path))
        Path(checkpoint_path).write_bytes(stored.cloud_dumps(self.__dict__))

    def restore(self, checkpoint_path: str | os.PathLike[str]) -> None:
        """Load the state written by `save`. Only load files that you trust, because unpickling can run code."""
        self.__dict__ |= stored.loads(Path(checkpoint_path).read_bytes(), what=os.fspath(checkpoint_path))


class ConcurrencyLimiter(Searcher):
    """Wraps a searcher to limit the number of concurrent trials.

    Args:
        searcher: The searcher to wrap.
        max_concurrent: Maximum number of concurrent trials.
        batch: Wait for all running trials to finish before starting the next batch.
    """

    def __init__(self, searcher: Searcher, max_concurrent: int, batch: bool = False) -> None:
        if max_concurrent < 1:
            raise ConfigError(f"max_concurrent must be at least 1; got {max_concurrent}")
        if isinstance(searcher, ConcurrencyLimiter):
            raise ConfigError("the searcher is already wrapped in a ConcurrencyLimiter")
        super().__init__()
        self.goals = searcher.goals
        self.searcher, self.max_concurrent, self.batch = searcher, max_concurrent, batch
        self._live: dict[str, None] = {}  # the IDs of the trials that count towards the limit
        # {trial ID: (last result, whether it failed)} for the finished trials of the current batch
        self._ended: dict[str, tuple[dict[str, Any] | None, bool]] = {}

    @property
    def metric(self) -> str | None:
        """The metric of the wrapped searcher."""
        return self.searcher.metric

    @property
    def mode(self) -> str | None:
        """The mode of the wrapped searcher."""
        return self.searcher.mode

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Forward the call to the wrapped searcher."""
        return self.searcher.set_search_properties(metric, mode, config, **spec)

    def suggest(self, trial_id: str) -> dict[str, Any] | str | None:
        """Return a config from the wrapped searcher, or None if the limit has been reached."""
        if len(self._live) >= self.max_concurrent:
            return None
        config = self.searcher.suggest(trial_id)
        if config not in (None, self.FINISHED):
            self._live[trial_id] = None
        return config

    def on_metric_found(self, metric: str) -> None:
        """Forward the call to the wrapped searcher."""
        self.searcher.on_metric_found(metric)

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Forward the call to the wrapped searcher."""
        self.searcher.on_trial_result(trial_id, result)

    def resume(self, seed: int | None, done: int) -> None:
        """Forward the call to the wrapped searcher."""
        self._live, self._ended = {}, {}
        self.searcher.resume(seed, done)

    def on_trial_restored(self, trial_id: str, config: dict[str, Any], result: dict[str, Any], error: bool) -> None:
        """Forward the call to the wrapped searcher."""
        self.searcher.on_trial_restored(trial_id, config, result, error)

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Forward the call to the wrapped searcher. With `batch`, wait until the whole batch has finished."""
        if trial_id not in self._live:  # an earlier driver started this trial
            self.searcher.on_trial_complete(trial_id, result, error)
            return
        self._ended[trial_id] = result, error
        if self.batch and len(self._ended) < len(self._live):
            return
        for ended_id, (last_result, failed) in self._ended.items():
            self.searcher.on_trial_complete(ended_id, last_result, failed)
            del self._live[ended_id]
        self._ended.clear()


def for_searcher(result: dict[str, Any]) -> dict[str, Any]:
    """Return a result as searchers get it. Those written for Ray expect keys such as "config/lr" in it."""
    return result | flat(result["config"], "config/") if result and has_ray_semantics() else result


def _without_limiter(searcher: Searcher) -> Searcher:
    return searcher.searcher if isinstance(searcher, ConcurrencyLimiter) else searcher


def stateful_searcher(searcher: Searcher) -> Searcher | None:
    """Return the searcher whose state must be saved in order to resume, or None if it rebuilds it from the trials."""
    inner = _without_limiter(searcher)
    rebuilds_state = any(
        getattr(type(inner), name) is not getattr(Searcher, name) for name in ("resume", "on_trial_restored")
    )
    return None if rebuilds_state else inner


def save_state(searcher: Searcher) -> bytes:
    """Return the bytes that the searcher's `save` writes."""
    with scratch.folder() as folder:
        searcher.save(os.path.join(folder, "state"))
        return Path(folder, "state").read_bytes()


def restore_state(searcher: Searcher, state: bytes) -> None:
    """Restore a searcher from the bytes returned by `save_state`."""
    with scratch.folder() as folder:
        Path(folder, "state").write_bytes(state)
        searcher.restore(os.path.join(folder, "state"))
