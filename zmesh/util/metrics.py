"""Application metrics with Ray's API: `from zmesh.util.metrics import Counter, Gauge, Histogram`.

Metrics work in programs, tasks and actors, and are thread-safe. Recording a value sends no message: it is written to
memory that the node reads on demand. `zmesh dashboard` exports the values to Prometheus along with the built-in
metrics. Values recorded by a worker's tasks outlive the worker. A program's counters and histograms outlive it too,
unless it is killed; its gauges end with it.

If a node is restarted under the same name, these counters and histograms, and the built-in counters of functions,
continue from their last scraped values. The histogram of task durations and the counters of deaths, transfers and
resends start from zero.

Histograms with the same name but different boundaries get the label `zmesh_boundaries`. A metric whose name collides
with another gets its kind as a prefix: beside a histogram `lat`, a gauge `lat_count` is exported as `gauge_lat_count`.
The scraping process logs both cases.
"""

import math
import threading
import zlib
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any

from zmesh._api import observer
from zmesh._base.log import warn
from zmesh.exceptions import ConfigError

_NAME_RULE = "only letters, digits and underscores, and do not start with a digit"
_lock = threading.Lock()


class Metric:
    """The base class of Counter, Gauge and Histogram."""

    _kind = ""

    def __init__(self, name: str, description: str = "", tag_keys: Sequence[str] | None = None) -> None:
        if type(self) is Metric:
            raise TypeError("Metric cannot be instantiated directly: use Counter, Gauge or Histogram")
        for text in (name, *(tag_keys or ())):
            if not isinstance(text, str) or not text.isascii() or not text.isidentifier():
                raise ConfigError(f"{text!r} is not a valid metric or tag name: use {_NAME_RULE}")
        if isinstance(tag_keys, str):
            raise ConfigError(f'tag_keys must be a list or tuple such as ("host",); got {tag_keys!r}')
        self._name = name
        self._description = str(description)
        self._tag_keys = tuple(tag_keys or ())
        self._default_tags: dict[str, str] = {}
        self._entries: dict[Any, int] = {}  # {(ID of the series table, part, tag values): entry in that table}

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_entries": {}}  # another process may have a different table at the same address

    @property
    def info(self) -> dict[str, Any]:
        """The metric's `name`, `description`, `tag_keys` and `default_tags`, as a dict."""
        return {
            "name": self._name,
            "description": self._description,
            "tag_keys": self._tag_keys,
            "default_tags": dict(self._default_tags),
        }

    def set_default_tags(self, default_tags: Mapping[str, str]) -> "Metric":
        """Set the tag values to use when a call omits them, and return this metric."""
        self._default_tags = self._check(default_tags)
        return self

    def _check(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        if tags is None:
            return {}
        for key, value in tags.items():
            if key not in self._tag_keys:
                raise ConfigError(f"metric {self._name!r} has no tag {key!r}: tag_keys are {self._tag_keys}")
            if not isinstance(value, str):
                raise TypeError(f"the value of tag {key!r} must be a string; got {type(value).__name__}")
        return dict(tags)

    def _record(self, amount: float, tags: dict[str, str], *, add: bool, part: str = "") -> None:
        """Add `amount` to a series, or set it. `part` is a histogram's bucket label or "sum"."""
        with _lock:
            table = observer.series()
            key = id(table), part, tuple(tags.values()) if tags else ()
            entry = self._entries.get(key)
            if entry is None:
                entry = table.entry(self._kind, self._name, self._description, part, tags)
                self._entries[key] = entry
                if entry < 0:
                    text = f"metric {self._name!r}: a process can have up to 1,000 series, each up to 400 bytes"
                    warn("metrics.too_many_series", f"{text} including tags. Others are dropped; use fewer tag values")
            if entry >= 0:
                (table.add if add else table.set)(entry, amount, monotonic())

    def _all_tags(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        """Return the value of each tag, in the order of tag_keys."""
        if not self._tag_keys and not tags:
            return {}
        values = self._default_tags | self._check(tags)
        missing = [key for key in self._tag_keys if key not in values]
        if missing:
            raise ConfigError(
                f"metric {self._name!r} needs a value for {', '.join(missing)}: tags={{{missing[0]!r}: ...}}"
            )
        return {key: values[key] for key in self._tag_keys}


def _number(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"a metric value must be a number; got {type(value).__name__}")
    return float(value)


def _label(bound: float) -> str:
    """Format a bucket boundary as a label, with six significant digits unless that would change its value."""
    short = "+Inf" if bound == math.inf else f"{bound:g}"
    return short if float(short) == bound else repr(bound).removesuffix(".0")


class Counter(Metric):
    """A cumulative metric that can only increase.

    Args:
        name: The metric's name. It is exported with the suffix `_total`.
        description: A human-readable description.
        tag_keys: The names of the metric's tags. Each call must supply a value for every tag that has no default.

    Raises:
        ConfigError: A name is invalid.

    Example:
        >>> from zmesh.util.metrics import Counter
        >>> rows = Counter("rows", "Rows that were read.", tag_keys=("file",))
        >>> rows.inc(20, tags={"file": "a.csv"})
    """

    _kind = "counter"

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Increase the counter by `value`, which must be positive and finite."""
        amount = _number(value)
        if not 0 < amount < math.inf:
            raise ValueError(
                f"a counter increment must be positive and finite; got {value!r}. Use a Gauge for values that fall"
            )
        self._record(amount, self._all_tags(tags), add=True)


class Gauge(Metric):
    """A metric that can go up and down. If several processes set it, the most recent value is reported.

    Example:
        >>> from zmesh.util.metrics import Gauge
        >>> Gauge("loss").set(0.25)
    """

    _kind = "gauge"

    def set(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Set the gauge to `value`, which may be NaN."""
        self._record(_number(value), self._all_tags(tags), add=False)


class Histogram(Metric):
    """A metric that counts observed values in buckets.

    Args:
        boundaries: The upper bounds of the buckets, in strictly increasing order.

    Example:
        >>> from zmesh.util.metrics import Histogram
        >>> Histogram("latency_s", boundaries=[0.1, 1, 10]).observe(0.3)
    """

    _kind = "histogram"

    def __init__(
        self,
        name: str,
        description: str = "",
        boundaries: Sequence[float] = (0.01, 0.1, 1.0, 10.0, 100.0),
        tag_keys: Sequence[str] | None = None,
    ) -> None:
        super().__init__(name, description, tag_keys)
        self._boundaries = [_number(bound) for bound in boundaries]
        is_increasing = sorted(set(self._boundaries)) == self._boundaries
        if not self._boundaries or not is_increasing or any(map(math.isnan, self._boundaries)):
            raise ConfigError(f"boundaries must be a non-empty list of increasing numbers; got {boundaries!r}")
        self._labels = [*map(_label, self._boundaries), "+Inf"]
        checksum = zlib.crc32(",".join(dict.fromkeys(self._labels)).encode())
        self._bounds_tag = {} if name.startswith("zmesh_") else {observer.BOUNDS_TAG: f"{checksum:x}"}

    @property
    def info(self) -> dict[str, Any]:
        """The same dict as for other metrics, plus `boundaries`."""
        return {**super().info, "boundaries": list(self._boundaries)}

    def observe(self, value: float, tags: Mapping[str, str] | None = None, *, times: int = 1) -> None:
        """Record `times` observations of `value`.

        Raises:
            ValueError: The value is NaN, or `times` is negative. Nothing is recorded.
        """
        amount, all_tags = _number(value), self._all_tags(tags) | self._bounds_tag
        if math.isnan(amount):
            raise ValueError(f"histogram {self._name!r} cannot observe NaN, which belongs in no bucket. Use a Gauge")
        if not 0 <= times < math.inf:
            raise ValueError(f"times must be a non-negative integer; got {times!r}")
        bucket = bisect_left(self._boundaries, amount)
        # The first observation also creates all other buckets, so that an exported histogram is always complete.
        for index, label in enumerate(self._labels):
            if index == bucket or (id(observer.series()), label, tuple(all_tags.values())) not in self._entries:
                self._record(float(times * (index == bucket)), all_tags, add=True, part=label)
        self._record(amount * times if times else 0.0, all_tags, add=True, part="sum")
