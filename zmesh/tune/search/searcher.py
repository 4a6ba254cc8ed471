"""What a searcher is, and one that holds another back. No clock."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from zmesh import stored
from zmesh.exceptions import ConfigError
from zmesh.runs import scratch


def goals_of(metric: Any, mode: Any) -> tuple[tuple[str, str], ...]:
    """Return (metric, mode) of each of several goals; () if there is one, or none.

    Raises:
        ConfigError: a mode is neither "min" nor "max", or there are not as many modes as metrics.
    """
    modes: list[Any] = [mode] if mode is None or isinstance(mode, str) else list(mode)
    for one in modes:
        if one not in (None, "min", "max"):
            raise ConfigError(f'mode must be "min" or "max", not {one!r}')
    if metric is None or isinstance(metric, str):
        if len(modes) > 1:
            raise ConfigError(f"there are {len(modes)} modes, but no list of metrics")
        return ()
    modes = modes * len(metric) if isinstance(mode, str) else modes
    if len(modes) != len(metric) or None in modes:
        raise ConfigError(f'each metric needs a mode, "min" or "max": there are {list(metric)} and {modes}')
    return tuple(zip(metric, modes, strict=True))


class Searcher:
    """Proposes configs, and hears what came of them. It lives in the process that called `fit`.

    Args:
        metric, mode: what it looks at; "min" or "max". By default those of the Tuner. Lists name several goals.
    """

    FINISHED = "FINISHED"  # what `suggest` returns when there will be no more configs

    learns = True  # whether its next config depends on earlier results: trials are not given out ahead of these

    def __init__(self, metric: str | Sequence[str] | None = None, mode: str | Sequence[str] | None = None) -> None:
        self.goals = goals_of(metric, mode)  # (metric, mode) of each of several; () if there is one, or none
        self._metric = metric if isinstance(metric, str) else None
        self._mode = mode if isinstance(mode, str) and not self.goals else None

    @property
    def metric(self) -> str | None:
        """What it looks at."""
        return self._metric

    @property
    def mode(self) -> str | None:
        """Whether less is better ("min"), or more ("max")."""
        return self._mode

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Take metric, mode and search space of the Tuner. Return False if the searcher has its own."""
        return False

    def on_metric_found(self, metric: str) -> None:
        """Note which metric counts: the only one that trials report."""
        self._metric = metric

    def suggest(self, trial_id: str) -> Any:
        """Return a config for a new trial, None if the trial must wait, or FINISHED."""
        raise NotImplementedError

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Note a report."""

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Note that a trial has ended: with its last result, or with an error."""

    def resume(self, seed: int | None, done: int) -> None:
        """Go on with a search whose program has ended; `on_trial_restored` follows.

        Args:
            seed: the attribute `seed` that this searcher had then, None if there was none.
            done: how many configs it has proposed.
        """

    def on_trial_restored(self, trial_id: str, config: dict[str, Any], result: dict[str, Any], error: bool) -> None:
        """Note a trial that had ended before the program was started again."""

    def save(self, checkpoint_path: str | os.PathLike[str]) -> None:
        """Write all that it knows to a file, so that another search may begin with it, or this one may go on."""
        Path(checkpoint_path).write_bytes(stored.cloud_dumps(self.__dict__))

    def restore(self, checkpoint_path: str | os.PathLike[str]) -> None:
        """Take over what `save` has written. The file must be your own, as it can run code."""
        self.__dict__ |= stored.loads(Path(checkpoint_path).read_bytes(), what=os.fspath(checkpoint_path))


class ConcurrencyLimiter(Searcher):
    """Has at most `max_concurrent` trials of a searcher run at a time.

    Args:
        searcher: the searcher.
        max_concurrent: how many.
        batch: whether new trials wait until all of these have ended.
    """

    def __init__(self, searcher: Searcher, max_concurrent: int, batch: bool = False) -> None:
        if max_concurrent < 1:
            raise ConfigError(f"max_concurrent must be at least 1, not {max_concurrent}")
        if isinstance(searcher, ConcurrencyLimiter):
            raise ConfigError("this searcher has a ConcurrencyLimiter already")
        super().__init__()
        self.goals = searcher.goals
        self.searcher, self.max_concurrent, self.batch = searcher, max_concurrent, batch
        self._live: dict[str, None] = {}
        self._ended: dict[str, tuple[dict[str, Any] | None, bool]] = {}  # with `batch`: of the trials that run

    @property
    def metric(self) -> str | None:
        """That of the searcher."""
        return self.searcher.metric

    @property
    def mode(self) -> str | None:
        """That of the searcher."""
        return self.searcher.mode

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **spec: Any) -> bool:
        """Hand them on."""
        return self.searcher.set_search_properties(metric, mode, config, **spec)

    def suggest(self, trial_id: str) -> Any:
        """Return a config of the searcher, or None if enough trials run."""
        if len(self._live) >= self.max_concurrent:
            return None
        config = self.searcher.suggest(trial_id)
        if config not in (None, self.FINISHED):
            self._live[trial_id] = None
        return config

    def on_metric_found(self, metric: str) -> None:
        """Hand it on."""
        self.searcher.on_metric_found(metric)

    def on_trial_result(self, trial_id: str, result: dict[str, Any]) -> None:
        """Hand it on."""
        self.searcher.on_trial_result(trial_id, result)

    def resume(self, seed: int | None, done: int) -> None:
        """Hand it on."""
        self.searcher.resume(seed, done)

    def on_trial_restored(self, trial_id: str, config: dict[str, Any], result: dict[str, Any], error: bool) -> None:
        """Hand it on."""
        self.searcher.on_trial_restored(trial_id, config, result, error)

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Hand it on; with `batch`, when all that run have ended."""
        if trial_id not in self._live:  # it began in an earlier program
            self.searcher.on_trial_complete(trial_id, result, error)
            return
        self._ended[trial_id] = result, error
        if self.batch and len(self._ended) < len(self._live):
            return
        for one, (last, failed) in self._ended.items():
            self.searcher.on_trial_complete(one, last, failed)
            del self._live[one]
        self._ended.clear()


def with_own_state(searcher: Searcher) -> Searcher | None:
    """Return the searcher that needs `save` and `restore` to go on; None if it learns all anew from the trials."""
    inner = searcher.searcher if isinstance(searcher, ConcurrencyLimiter) else searcher
    is_told = any(getattr(type(inner), name) is not getattr(Searcher, name) for name in ("resume", "on_trial_restored"))
    return None if is_told else inner


def state_of(searcher: Searcher) -> bytes:
    """Return what its `save` writes."""
    with scratch.folder() as folder:
        searcher.save(os.path.join(folder, "state"))
        return Path(folder, "state").read_bytes()


def restore_state(searcher: Searcher, state: bytes) -> None:
    """Have its `restore` read what `state_of` has returned."""
    with scratch.folder() as folder:
        Path(folder, "state").write_bytes(state)
        searcher.restore(os.path.join(folder, "state"))
