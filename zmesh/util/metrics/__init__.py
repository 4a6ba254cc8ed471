"""Numbers of your own for monitoring, with Ray's names: `from zmesh.util.metrics import Counter, Gauge, Histogram`.

They work in programs, tasks and actors. A number is written into memory that the node reads when something asks: no
message is sent. `zmesh dashboard` gives them to Prometheus with all others. What the tasks of a worker counted stays
when it ends; a program's own numbers end with it. Any thread.
"""

import math
import threading
import warnings
import zlib
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any

from zmesh import observer
from zmesh.exceptions import ConfigError

_NAME = "letters, digits and underscores, not a digit first"
_lock = threading.Lock()


class Metric:
    """What Counter, Gauge and Histogram have in common."""

    _kind = ""

    def __init__(self, name: str, description: str = "", tag_keys: Sequence[str] | None = None) -> None:
        if type(self) is Metric:
            raise TypeError("make a Counter, a Gauge or a Histogram")
        for text in (name, *(tag_keys or ())):
            if not isinstance(text, str) or not text.isascii() or not text.isidentifier():
                raise ConfigError(f"{text!r} is no name of a metric or tag: use {_NAME}")
        if isinstance(tag_keys, str):
            raise ConfigError(f'tag_keys must be a list or tuple, e.g. ("host",), not {tag_keys!r}')
        self._name = name
        self._description = str(description)
        self._tag_keys = tuple(tag_keys or ())
        self._default_tags: dict[str, str] = {}
        self._entries: dict[Any, int] = {}  # {(process, part, tags): where the number is}

    @property
    def info(self) -> dict[str, Any]:
        """Return the name, description, tag_keys and default_tags."""
        return {"name": self._name, "description": self._description, "tag_keys": self._tag_keys,
                "default_tags": dict(self._default_tags)}  # fmt: skip

    def set_default_tags(self, default_tags: Mapping[str, str]) -> "Metric":
        """Set values of tags for calls that do not name them. Returns the metric itself."""
        self._default_tags = self._check(default_tags)
        return self

    def _check(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        if tags is None:
            return {}
        for key, value in tags.items():
            if key not in self._tag_keys:
                raise ConfigError(f"metric {self._name!r} has no tag {key!r}: tag_keys are {self._tag_keys}")
            if not isinstance(value, str):
                raise TypeError(f"the value of tag {key!r} must be a str, not {type(value).__name__}")
        return dict(tags)

    def _note(self, amount: float, tags: dict[str, str], *, add: bool, part: str = "") -> None:
        """Add to one number, or set it."""
        with _lock:
            table = observer.series()
            key = id(table), part, tuple(tags.values()) if tags else ()
            entry = self._entries.get(key)
            if entry is None:
                entry = table.entry(self._kind, self._name, self._description, part, tags)
                self._entries[key] = entry
                if entry < 0:
                    text = f"metric {self._name!r}: a process has 1,000 series at most, of 400 bytes with all tags"
                    warnings.warn(f"{text}. Others are not counted; use fewer values of tags", stacklevel=4)
            if entry >= 0:
                (table.add if add else table.set)(entry, amount, monotonic())

    def _all_tags(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        """Return the value of each tag, in the order of tag_keys."""
        if not self._tag_keys and not tags:
            return {}
        given = self._default_tags | self._check(tags)
        missing = [key for key in self._tag_keys if key not in given]
        if missing:
            raise ConfigError(
                f"metric {self._name!r} needs a value for {', '.join(missing)}: tags={{{missing[0]!r}: ...}}"
            )
        return {key: given[key] for key in self._tag_keys}


def _number(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"a metric takes a number, not {type(value).__name__}")
    return float(value)


def _label(bound: float) -> str:
    """Return a bound as its label: in six digits, unless that would change it."""
    short = "+Inf" if bound == math.inf else f"{bound:g}"
    return short if float(short) == bound else repr(bound).removesuffix(".0")


class Counter(Metric):
    """A number that only grows.

    Args:
        name: of the metric; monitoring shows it with `_total` behind.
        description: for people.
        tag_keys: names of tags. Each call gives a value for each.

    Raises:
        ConfigError: a name is invalid.

    Example:
        >>> from zmesh.util.metrics import Counter
        >>> rows = Counter("rows", "Rows that were read.", tag_keys=("file",))
        >>> rows.inc(20, tags={"file": "a.csv"})
    """

    _kind = "counter"

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Add a number above 0."""
        amount = _number(value)
        if not amount > 0:
            raise ValueError(f"a counter grows by a number above 0, not by {value!r}: use a Gauge")
        self._note(amount, self._all_tags(tags), add=True)


class Gauge(Metric):
    """A number that goes up and down. Of several processes, the one that set it last counts.

    Example:
        >>> from zmesh.util.metrics import Gauge
        >>> Gauge("loss").set(0.25)
    """

    _kind = "gauge"

    def set(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Set the number."""
        self._note(_number(value), self._all_tags(tags), add=False)


class Histogram(Metric):
    """How many values lie between which bounds.

    Args:
        boundaries: upper bounds of the parts, rising.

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
        if not self._boundaries or sorted(set(self._boundaries)) != self._boundaries:
            raise ConfigError(f"boundaries must be numbers that rise, not {boundaries!r}")
        self._labels = [*map(_label, self._boundaries), "+Inf"]
        checksum = zlib.crc32(",".join(dict.fromkeys(self._labels)).encode())
        self._bounds_tag = {} if name.startswith("zmesh_") else {observer.BOUNDS_TAG: f"{checksum:x}"}

    @property
    def info(self) -> dict[str, Any]:
        """Return the same as other metrics, and the boundaries."""
        return {**super().info, "boundaries": list(self._boundaries)}

    def observe(self, value: float, tags: Mapping[str, str] | None = None, *, times: int = 1) -> None:
        """Count a value, or as many equal ones."""
        amount, given = _number(value), self._all_tags(tags) | self._bounds_tag
        at = bisect_left(self._boundaries, amount)
        for number, bound in enumerate(self._labels):  # so that all bounds are there from the first value on
            if number == at or (id(observer.series()), bound, tuple(given.values())) not in self._entries:
                self._note(float(times * (number == at)), given, add=True, part=bound)
        self._note(amount * times, given, add=True, part="sum")
