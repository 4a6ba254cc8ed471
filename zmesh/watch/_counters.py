"""Keeps counters monotonic between scrapes. Prometheus treats a decrease as a restart and shows a false peak.

The values that nodes report can decrease: nodes merge rare functions into "others", the counters of a killed driver
disappear, and a node that is restarted begins at zero. This module identifies a node by its Prometheus `node` label,
which stays the same when the node restarts and gets a new ID.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

# The maximum number of functions that get their own Prometheus label value. The rest are summed under OTHERS.
FUNCTIONS_MAX = 50
OTHERS = "others"
# A series that a node no longer reports is normally still exported with its last value. Once the node has more series
# than this, such series are dropped.
SERIES_MAX = 20_000


class Counters:
    """Remembers the values of earlier Prometheus scrapes, so that counters never decrease. Not thread-safe."""

    def __init__(self) -> None:
        self._labelled: set[str] = set()
        self._ids: dict[str, str] = {}  # node IDs, by node label
        # Like `_functions`, but with the values from before each node's last restart.
        self._earlier: dict[str, dict[str, dict[str, float]]] = {}
        # The last counter values, by node, counter and function label.
        self._functions: dict[str, dict[str, dict[str, float]]] = {}
        # For each node and user-defined series, the values last reported and the values last exported.
        self._series: dict[str, dict[Any, tuple[Mapping[str, float], dict[str, float]]]] = {}

    def keep_only(self, nodes: Collection[str]) -> None:
        """Forget the nodes that are no longer members."""
        for table in (self._ids, self._earlier, self._functions, self._series):
            for node in [node for node in table if node not in nodes]:
                del table[node]

    def identify(self, node: str, node_id: str) -> None:
        """Record the ID of the node with this label.

        A changed ID means that the node has restarted. Its counters then continue from their values before the restart.
        """
        previous, self._ids[node] = self._ids.get(node, node_id), node_id
        if previous == node_id:
            return
        earlier = self._earlier.setdefault(node, {})
        for counter, last in self._functions.pop(node, {}).items():
            earlier[counter] = _added(earlier.get(counter, {}), last)
        self._series[node] = {key: ({}, returned) for key, (_, returned) in self._series.get(node, {}).items()}

    def label(self, functions: Iterable[str]) -> None:
        """Give each function its own permanent Prometheus label value, up to a total of FUNCTIONS_MAX functions."""
        for name in functions:
            if name != OTHERS and len(self._labelled) < FUNCTIONS_MAX:
                self._labelled.add(name)

    def of_functions(self, node: str, counter: str, counts: Mapping[str, float]) -> dict[str, float]:
        """Adjust a node's per-function counts so that they never decrease. The result is keyed by function label."""
        last = self._functions.setdefault(node, {}).setdefault(counter, {})
        for name in filter(self._labelled.__contains__, counts):
            last[name] = max(last.get(name, 0), counts[name])
        if not self._labelled.issuperset(counts):
            rest = sum(counts.values()) - sum(value for name, value in last.items() if name != OTHERS)
            last[OTHERS] = max(last.get(OTHERS, 0), rest)
        return _added(self._earlier.get(node, {}).get(counter, {}), last)

    def of_series(
        self, node: str, series: Mapping[Any, Mapping[str, float]], *, is_complete: bool
    ) -> dict[Any, dict[str, float]]:
        """Return a node's user-defined counters and histograms, adjusted so that they never decrease.

        The result is {series: {part: value}}, where a part is a histogram's bucket or sum, or "" for a counter. It
        includes the counts of processes that have exited.

        Args:
            node: The label of the node.
            series: The values that the node reported.
            is_complete: Whether all processes responded. If not, missing counts keep their last values.
        """
        # For each series: the values that the node last reported, and the adjusted values that were last exported.
        previous = self._series.get(node, {})
        current = dict(previous)
        if is_complete:
            current = (
                {key: ({}, returned) for key, (_, returned) in previous.items()} if len(previous) <= SERIES_MAX else {}
            )
        for key, parts in series.items():
            reported, returned = previous.get(key, ({}, {}))
            growth = {part: parts.get(part, 0.0) - reported.get(part, 0.0) for part in {**returned, **parts}}
            # Check whether any count has decreased. A histogram's "sum" is exempt: observations may be negative.
            if any(change < 0 for part, change in growth.items() if part != "sum"):
                if not is_complete:
                    continue
                growth = {part: max(0.0, change) for part, change in growth.items()}
            # If no count has ever decreased, export the reported values unchanged. Adding up the increments would give
            # the same result, but with rounding errors.
            elif returned == reported:
                current[key] = parts, dict(parts)
                continue
            current[key] = parts, {part: returned.get(part, 0.0) + change for part, change in growth.items()}
        self._series[node] = current
        return {key: returned for key, (_, returned) in current.items()}


def _added(first: Mapping[str, float], second: Mapping[str, float]) -> dict[str, float]:
    return {name: first.get(name, 0) + second.get(name, 0) for name in {**first, **second}}
