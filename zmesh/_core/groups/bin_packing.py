"""Assigns the bundles of a placement group to nodes, using a bounded search that places the largest bundle first.

    PACK            as few nodes as capacity allows         STRICT_PACK     exactly one node
    SPREAD          as many nodes as capacity allows        STRICT_SPREAD   a different node for each bundle

A comparison of total amounts rules out most groups that do not fit. Bin packing is hard, so the search that handles the
remaining groups is limited to a number of steps. If the search reaches the limit, it reports that a placement may or
may not exist. This module only plans; _core/groups/coordinator.py reserves the resources.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from zmesh._core.scheduling.labels import amount_of, label_text
from zmesh._core.scheduling.resources import SHARES_MAX, assign_gpus
from zmesh._core.shapes import add_to, shape_key
from zmesh._wire.constraints import is_label
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import UNIT, Shape

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
STEPS_MAX = 5000  # backtracking steps before the search gives up
# In a mesh with more nodes than this, the search gets proportionally fewer than STEPS_MAX steps, because each step
# examines every node.
STEP_NODES = 10


class Plan(NamedTuple):
    """The outcome of a search."""

    nodes: dict[int, NodeID] | None  # {bundle index: node}, or None if no placement was found
    is_certain: bool  # False if the search gave up, in which case a placement may still exist


def plan(
    strategy: str,
    bundles: dict[int, Shape],
    free: dict[NodeID, Shape],
    placed: list[NodeID],
    totals: dict[NodeID, Shape] | None = None,
) -> Plan:
    """Find a node for each bundle.

    Args:
        bundles: The bundles to place, by index.
        free: The free resources of each node. Ties go to the earlier node.
        placed: The nodes of the group's other bundles.
        totals: The total resources of each node. Defaults to `free`.
    """
    # Ignore resources that no bundle needs, such as the pseudo-resource that names each node. More nodes then look
    # identical, and the search tries only one of several identical nodes.
    names = dict.fromkeys(name for shape in bundles.values() for name in shape)
    usable = {node: {name: amount for name, amount in shape.items() if name in names} for node, shape in free.items()}
    for name in filter(is_label, names):
        for node, shape in usable.items():
            shape[name] = amount_of(name, (totals or free)[node])
    if not _may_fit(strategy, list(bundles.values()), usable, placed):
        return Plan(None, is_certain=True)
    search = _Search(strategy, bundles, usable, placed, totals or free)
    nodes = search.run()
    return Plan(nodes, is_certain=nodes is not None or search.steps_left > 0)


def _may_fit(strategy: str, bundles: list[Shape], free: dict[NodeID, Shape], placed: list[NodeID]) -> bool:
    """Return False if the bundles certainly do not fit. This quick check runs before the search.

    It compares the total amounts, and then counts how many bundles of each size the nodes could hold.
    """
    needed: Shape = {}
    for shape in bundles:
        add_to(needed, shape)
    if strategy == "STRICT_PACK":
        return any(_fits(needed, shape) for shape in free.values())
    apart = strategy == "STRICT_SPREAD"
    nodes = [shape for node, shape in free.items() if not (apart and node in placed)]
    if apart and len(bundles) > len(nodes):
        return False
    if any(amount > sum(max(0, shape.get(name, 0)) for shape in nodes) for name, amount in needed.items()):
        return False
    for key, count in Counter(map(shape_key, bundles)).items():
        capacities = (min(max(0, shape.get(name, 0)) // amount for name, amount in key) for shape in nodes)
        if count > sum(min(capacity, 1) if apart else capacity for capacity in capacities):
            return False
    return True


class _Search:
    """A depth-first search with one level per bundle."""

    def __init__(
        self,
        strategy: str,
        bundles: dict[int, Shape],
        free: dict[NodeID, Shape],
        placed: list[NodeID],
        totals: dict[NodeID, Shape],
    ) -> None:
        self._strategy = strategy
        self._bundles = bundles
        self._free = {node: dict(shape) for node, shape in free.items()}
        self._counts = {node: placed.count(node) for node in free}
        self._shares_gpus = any(shape.get("GPU", 0) % UNIT for shape in bundles.values())
        self._gpus = {node: totals[node].get("GPU", 0) // UNIT for node in free}
        # For each node, maps a GPU amount to the number of bundles on that node that need this amount.
        self._on_gpus: dict[NodeID, Counter[int]] = {node: Counter() for node in free}
        self._checked: dict[tuple[object, ...], bool] = {}  # results of `_fits_gpus`
        self._has_unusable_node = any(node not in free for node in placed)
        largest: Shape = {}
        for shape in free.values():
            for name, amount in shape.items():
                largest[name] = max(largest.get(name, 0), amount)
        size = {i: max(a / max(1, largest.get(name, 0)) for name, a in shape.items()) for i, shape in bundles.items()}
        self._order = sorted(bundles, key=lambda index: (-size[index], index))
        self._capacity = {node: self._count_fitting(dict(shape)) for node, shape in free.items()}
        self.steps_left = STEPS_MAX * STEP_NODES // max(STEP_NODES, len(free))

    def _count_fitting(self, free: Shape) -> int:
        """Return how many of the bundles a node could take."""
        count = 0
        for index in self._order:
            if _fits(self._bundles[index], free):
                add_to(free, self._bundles[index], -1)
                count += 1
        return count

    def run(self) -> dict[int, NodeID] | None:
        """Return the first placement found, or None."""
        chosen: list[NodeID] = []
        levels = [self._candidates(self._order[0])]
        while levels:
            if len(chosen) == len(levels):
                self._assign(self._order[len(chosen) - 1], chosen.pop(), undo=True)
                self.steps_left -= 1
            node = next(levels[-1], None) if self.steps_left > 0 else None
            if node is None:
                levels.pop()
                continue
            self._assign(self._order[len(chosen)], node)
            chosen.append(node)
            if len(chosen) == len(self._order):
                return dict(sorted(zip(self._order, chosen, strict=True)))
            levels.append(self._candidates(self._order[len(chosen)]))
        return None

    def _assign(self, index: int, node: NodeID, *, undo: bool = False) -> None:
        sign = -1 if undo else 1
        add_to(self._free[node], self._bundles[index], -sign)
        self._counts[node] += sign
        self._on_gpus[node][self._bundles[index].get("GPU", 0)] += sign

    def _candidates(self, index: int) -> Iterator[NodeID]:
        """Return the candidate nodes for a bundle, best first.

        If several nodes are equivalent, only one of them is included.
        """
        shape, counts = self._bundles[index], self._counts
        nodes = [node for node, free in self._free.items() if _fits(shape, free) and self._strategy_allows(node)]
        if self._shares_gpus and shape.get("GPU"):
            nodes = [node for node in nodes if self._has_gpus_for(node, shape["GPU"])]
        sign = -1 if self._strategy.endswith("PACK") else 1
        nodes.sort(key=lambda node: (sign * counts[node], -self._capacity[node]))
        distinct: dict[tuple[object, ...], NodeID] = {}
        for node in nodes:
            gpus = (self._gpus[node], *sorted((+self._on_gpus[node]).items())) if self._shares_gpus else ()
            distinct.setdefault((counts[node], gpus, *sorted(self._free[node].items())), node)
        return iter(list(distinct.values()))

    def _has_gpus_for(self, node: NodeID, amount: int) -> bool:
        amounts = self._on_gpus[node] + Counter([amount])
        key = (self._gpus[node], *sorted(amounts.items()))
        if key not in self._checked:
            self._checked[key] = _fits_gpus(amounts, self._gpus[node])
        return self._checked[key]

    def _strategy_allows(self, node: NodeID) -> bool:
        if self._strategy == "STRICT_SPREAD":
            return not self._counts[node]
        if self._strategy == "STRICT_PACK":
            return self._counts[node] > 0 or not (self._has_unusable_node or any(self._counts.values()))
        return True


def explain_infeasible(strategy: str, bundles: list[Shape], totals: dict[NodeID, Shape]) -> str:
    """Explain why nodes with these total resources can never hold the bundles."""
    largest: Shape = {}
    for total in totals.values():
        for name, amount in total.items():
            largest[name] = max(largest.get(name, 0), amount)
    for index, shape in enumerate(bundles):
        for name, amount in shape.items():
            if is_label(name):
                if not any(amount_of(name, total) for total in totals.values()):
                    return f"bundle {index} needs a node with {label_text(name)}, and no node of the mesh matches"
            elif amount > largest.get(name, 0):
                return (
                    f"bundle {index} needs {name} {amount / UNIT:g}, and no node of the mesh has more than "
                    f"{largest.get(name, 0) / UNIT:g} in all"
                )
    how = {
        "STRICT_PACK": "STRICT_PACK needs one node that can hold all of its bundles",
        "STRICT_SPREAD": f"STRICT_SPREAD needs {len(bundles)} nodes that can hold one bundle each",
    }.get(strategy, "its bundles together need more than the nodes have")
    text = f"{how}, and the mesh has {len(totals)} node{'s' if len(totals) != 1 else ''}"
    if any(shape.get("GPU", 0) % UNIT for shape in bundles):
        text += "; a fraction of a GPU must fit on a single GPU"
    return text


def _fits_gpus(amounts: Counter[int], count: int) -> bool:
    """Return False if the bundles certainly do not fit on `count` GPUs.

    `amounts` maps each GPU amount to the number of bundles that need that amount.
    """
    count -= sum(amount // UNIT * bundles for amount, bundles in amounts.items())
    fractions = Counter({amount: bundles for amount, bundles in amounts.items() if 0 < amount < UNIT})
    larger = 0
    for amount in sorted(fractions, reverse=True):
        larger += fractions[amount]
        if larger > count * (UNIT // amount):
            return False
    if len(fractions) < 2 or larger > SHARES_MAX:
        return True
    return assign_gpus(tuple(sorted(fractions.elements(), reverse=True)), count) is not None


def _fits(shape: Shape, free: Shape) -> bool:
    return all(amount <= free.get(name, 0) for name, amount in shape.items())
