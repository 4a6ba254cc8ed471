"""Custom metrics. Callbacks log values in any process, and the driver reduces them."""

from collections.abc import Callable, Iterable, Mapping
from math import nan
from statistics import fmean
from typing import Any, NamedTuple

from zmesh._base.validation import is_integer
from zmesh.exceptions import ConfigError

Key = str | tuple[str, ...]

REDUCERS: dict[str, Callable[[list[float]], Any]] = {
    "mean": lambda values: fmean(values) if values else nan,
    "min": lambda values: min(values, default=nan),
    "max": lambda values: max(values, default=nan),
    "sum": sum,
    "lifetime_sum": sum,
}


class Entry(NamedTuple):
    """One logged value."""

    path: tuple[str, ...]
    value: float
    reduce: str
    window: int | None


class MetricsLogger:
    """The `metrics_logger` argument of callbacks."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []

    def log_value(self, key: Key, value: Any, *, reduce: str = "mean", window: int | None = None) -> None:
        """Log a number.

        Args:
            key: The metric's name, or a tuple of names for nested dicts.
            value: The number.
            reduce: "mean", "min", "max", "sum" or "lifetime_sum".
            window: Reduce this many of the latest values, instead of those of the current iteration.

        Raises:
            ConfigError: An argument is invalid.
        """
        if reduce not in REDUCERS:
            raise ConfigError(f"reduce must be one of {', '.join(map(repr, REDUCERS))}; got {reduce!r}")
        if window is not None and (not is_integer(window, 1) or reduce == "lifetime_sum"):
            raise ConfigError(f'window must be a positive integer, or None as for "lifetime_sum"; got {window!r}')
        try:
            number = float(value)
        except TypeError, ValueError:
            raise ConfigError(f"the metric {key!r} must be a number; got {value!r}") from None
        self._entries.append(Entry(_path(key), number, reduce, window and int(window)))

    def log_dict(self, values: Mapping[str, Any], *, key: Key = (), **options: Any) -> None:
        """Log each number of a nested dict below `key`, with the options of `log_value`."""
        for name, value in values.items():
            if isinstance(value, Mapping):
                self.log_dict(value, key=(*_path(key), name), **options)
            else:
                self.log_value((*_path(key), name), value, **options)

    def take(self) -> tuple[Entry, ...]:
        """Remove and return the logged values."""
        entries, self._entries = self._entries, []
        return tuple(entries)


class Metrics:
    """Reduces logged values once per iteration.

    Args:
        state: The result of `state`.
    """

    def __init__(self, state: Iterable[Any] = ()) -> None:
        self._series: dict[tuple[str, ...], tuple[str, int | None, list[float]]] = {
            tuple(path): (reduce, window, values) for path, reduce, window, values in state
        }

    def state(self) -> list[Any]:
        """Return the JSON values to save in a checkpoint."""
        return [(path, *series) for path, series in self._series.items()]

    def add(self, entries: Iterable[Entry]) -> None:
        """Add logged values. As in RLlib, a metric's first entry determines how it is reduced."""
        for entry in entries:
            _, _, values = self._series.setdefault(entry.path, (entry.reduce, entry.window, []))
            values.append(entry.value)

    def report(self, result: dict[str, Any]) -> None:
        """Add the reduced values to a result, and begin the next iteration.

        Raises:
            ConfigError: A metric's name is already in use.
        """
        for path, (reduce, window, values) in self._series.items():
            target: Any = result
            for name in path[:-1]:
                target = target.setdefault(name, {}) if isinstance(target, dict) else None
            if not isinstance(target, dict) or path[-1] in target:
                raise ConfigError(f"the custom metric {'/'.join(path)!r} conflicts with another metric. Rename it")
            if window:
                del values[:-window]
            target[path[-1]] = REDUCERS[reduce](values)
            if not window:
                values[:] = [sum(values)] if reduce == "lifetime_sum" else []


def _path(key: Key) -> tuple[str, ...]:
    return tuple(map(str, key)) if isinstance(key, tuple) else (str(key),)
