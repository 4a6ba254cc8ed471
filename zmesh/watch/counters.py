"""Keeps counters from falling between two scrapes: Prometheus takes a fall for a restart, and shows a false peak.

What nodes report can fall. They add rare functions to "others", and a program's own counts end with it.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

FUNCTIONS_MAX = 50  # that are labels; the others are added up
OTHERS = "others"


class Counters:
    """What earlier scrapes have reported. Not thread-safe."""

    def __init__(self) -> None:
        self._labelled: set[str] = set()
        self._functions: dict[str, dict[str, dict[str, float]]] = {}  # {node: {counter: {label: last value}}}
        self._series: dict[str, dict[Any, tuple[Mapping[str, float], dict[str, float]]]] = {}  # see `of_series`

    def keep_only(self, nodes: Collection[str]) -> None:
        """Forget the nodes that are no longer members."""
        self._functions = {node: one for node, one in self._functions.items() if node in nodes}
        self._series = {node: one for node, one in self._series.items() if node in nodes}

    def label(self, functions: Iterable[str]) -> None:
        """Give functions a label of their own, for good, as long as there are labels left."""
        for name in functions:
            if name != OTHERS and len(self._labelled) < FUNCTIONS_MAX:
                self._labelled.add(name)

    def of_functions(self, node: str, counter: str, counts: Mapping[str, float]) -> dict[str, float]:
        """Return {label: value} for the {function: count} that a node reports."""
        last = self._functions.setdefault(node, {}).setdefault(counter, {})
        for name in filter(self._labelled.__contains__, counts):
            last[name] = max(last.get(name, 0), counts[name])
        if not self._labelled.issuperset(counts):
            rest = sum(counts.values()) - sum(value for name, value in last.items() if name != OTHERS)
            last[OTHERS] = max(last.get(OTHERS, 0), rest)
        return dict(last)

    def of_series(
        self, node: str, series: Mapping[Any, Mapping[str, float]], *, is_complete: bool
    ) -> dict[Any, dict[str, float]]:
        """Return the users' counters and histograms of a node, {series: {part: value}}, with what has ended added.

        Args:
            is_complete: all processes have answered. Otherwise a missing count is not gone, and the last values stay.
        """
        before = self._series.get(node, {})  # {series: (what the node reported, what was returned)}
        now = {} if is_complete else dict(before)
        for key, parts in series.items():
            reported, returned = before.get(key, ({}, {}))
            growth = {part: parts.get(part, 0.0) - reported.get(part, 0.0) for part in {**returned, **parts}}
            if any(change < 0 for part, change in growth.items() if part != "sum"):  # observations may be negative
                if not is_complete:
                    continue
                growth = {part: max(0.0, change) for part, change in growth.items()}
            elif returned == reported:  # nothing has ever ended, so there is no need to accumulate rounding errors
                now[key] = parts, dict(parts)
                continue
            now[key] = parts, {part: returned.get(part, 0.0) + change for part, change in growth.items()}
        self._series[node] = now
        return {key: returned for key, (_, returned) in now.items()}
