"""Bundle placement: the preferences and constraints of each strategy, and when a failed search is conclusive."""

import itertools
import random

import pytest

from zmesh._core.groups import bin_packing as packing
from zmesh._core.groups.bin_packing import explain_infeasible, plan
from zmesh._core.scheduling.resources import Resources
from zmesh._wire.messages import UNIT

A, B, C = b"a" * 8, b"b" * 8, b"c" * 8
CPU = {"CPU": UNIT}


def cpus(*counts: int) -> dict[bytes, dict[str, int]]:
    return {node: {"CPU": count * UNIT} for node, count in zip((A, B, C), counts, strict=False)}


def many(count: int, **amounts: int) -> dict[int, dict[str, int]]:
    return {index: {name: amount * UNIT for name, amount in ({"CPU": 1} | amounts).items()} for index in range(count)}


def test_pack_prefers_the_largest_node_and_nodes_that_the_group_already_uses() -> None:
    assert plan("PACK", many(3), cpus(2, 4, 2), []) == ({0: B, 1: B, 2: B}, True)
    assert plan("PACK", many(5), cpus(2, 4, 2), []).nodes == {0: B, 1: B, 2: B, 3: B, 4: A}
    assert plan("PACK", many(1), cpus(2, 4, 2), [C]).nodes == {0: C}, "it joins the group's other bundles"


def test_spread_uses_all_nodes_in_round_robin_order() -> None:
    assert plan("SPREAD", many(3), cpus(9, 9, 9), []).nodes == {0: A, 1: B, 2: C}
    assert plan("SPREAD", many(4), cpus(9, 9, 1), []).nodes == {0: A, 1: B, 2: C, 3: A}
    assert plan("SPREAD", many(1), cpus(9, 9, 9), [A, B]).nodes == {0: C}


def test_strict_spread_needs_a_node_for_each_bundle() -> None:
    assert plan("STRICT_SPREAD", many(3), cpus(1, 1, 1), []).nodes == {0: A, 1: B, 2: C}
    assert plan("STRICT_SPREAD", many(4), cpus(9, 9, 9), []) == (None, True)
    assert plan("STRICT_SPREAD", many(1), cpus(9, 9, 9), [A, B]).nodes == {0: C}
    assert plan("STRICT_SPREAD", many(2), cpus(9, 9, 9), [A, B]) == (None, True)


def test_strict_pack_needs_one_node_for_all_bundles() -> None:
    assert plan("STRICT_PACK", many(3), cpus(2, 3, 2), []).nodes == {0: B, 1: B, 2: B}
    assert plan("STRICT_PACK", many(4), cpus(3, 3, 3), []) == (None, True)
    assert plan("STRICT_PACK", many(1), cpus(9, 9, 9), [B]).nodes == {0: B}
    assert plan("STRICT_PACK", many(1), cpus(9), [b"gone...."]) == (None, True), "the group's node is not a candidate"


def test_bundle_that_fits_only_one_node_gets_that_node() -> None:
    bundles = many(1) | {1: CPU | {"GPU": UNIT}}
    free = {A: CPU | {"GPU": UNIT}, B: CPU}
    for strategy in ("PACK", "SPREAD", "STRICT_SPREAD"):
        assert plan(strategy, bundles, free, []).nodes == {0: B, 1: A}


def test_search_backtracks_from_a_dead_end() -> None:
    bundles = {index: {"CPU": cpus * UNIT} for index, cpus in enumerate((4, 3, 3, 2, 2))}
    placement, _ = plan("PACK", bundles, cpus(7, 7), [])
    assert placement is not None
    for node in (A, B):
        assert sum(bundles[index]["CPU"] for index, where in placement.items() if where == node) == 7 * UNIT


def test_placement_search_tries_only_one_of_several_equivalent_nodes() -> None:
    free = {bytes([index]) * 8: {"CPU": 2 * UNIT} for index in range(40)}
    assert plan("PACK", {0: {"CPU": 3 * UNIT}} | dict.fromkeys(range(1, 30), CPU), free, []) == (None, True)
    assert plan("SPREAD", many(81), free, []).nodes is None


def test_search_that_exceeds_its_step_limit_is_inconclusive() -> None:
    free = {bytes([index]) * 8: {"CPU": 1000 + index} for index in range(12)}
    bundles = {index: {"CPU": 600 + index} for index in range(13)}
    assert plan("PACK", bundles, free, []) == (None, False)


def test_a_thousand_bundles_are_placed() -> None:
    free = {bytes([index]) * 8: {"CPU": 20 * UNIT} for index in range(50)}
    placement, _ = plan("SPREAD", many(1000), free, [])
    assert placement is not None
    assert len(placement) == 1000


def test_placement_succeeds_with_more_bundles_than_the_search_step_limit():
    placement, _ = plan("PACK", many(packing.STEPS_MAX + 1), cpus(4000, 4000), [])
    assert len(placement) == packing.STEPS_MAX + 1


def named_nodes(count, cpus):
    return {bytes([index]) * 8: {"CPU": cpus * UNIT, f"node:{index}": UNIT} for index in range(count)}


@pytest.mark.parametrize("count", [4, 18, 200])
@pytest.mark.parametrize("strategy", packing.STRATEGIES)
def test_one_bundle_over_capacity_is_conclusively_infeasible(strategy, count):
    for cpus_each, bundles in ((2, many(2 * count + 1)), (3, many(count + 1, CPU=2))):
        assert plan(strategy, bundles, named_nodes(count, cpus_each), []) == (None, True)
    mixed = many(count + 1, CPU=2) | {count + 1: CPU}
    assert plan(strategy, mixed, named_nodes(count, 3), []) == (None, True)


def test_strict_spread_with_more_bundles_than_nodes_is_conclusively_infeasible():
    bundles = {index: {"CPU": UNIT + index} for index in range(19)}
    assert plan("STRICT_SPREAD", bundles, named_nodes(18, 8), []) == (None, True)


def test_search_agrees_with_exhaustive_enumeration():
    rng = random.Random(0)
    for _ in range(400):
        free = {node: {"CPU": rng.randint(-1, 6), "memory": rng.randint(0, 6)} for node in (A, B, C)}
        names = rng.choice([("CPU",), ("CPU", "memory")])
        bundles = {index: {name: rng.randint(1, 3) for name in names} for index in range(rng.randint(1, 4))}
        placements = [
            nodes
            for nodes in itertools.product(free, repeat=len(bundles))
            if all(
                sum(bundles[index][name] for index, host in enumerate(nodes) if host == node) <= free[node][name]
                for node in nodes
                for name in names
            )
        ]
        sizes = {len(set(nodes)) for nodes in placements}
        fits = {
            "PACK": placements,
            "SPREAD": placements,
            "STRICT_PACK": 1 in sizes,
            "STRICT_SPREAD": len(bundles) in sizes,
        }
        for strategy, expected in fits.items():
            assert (plan(strategy, bundles, free, []).nodes is not None) == bool(expected), (strategy, bundles, free)


@pytest.mark.parametrize(
    ("strategy", "bundles", "totals", "text"),
    [
        ("PACK", [CPU, {"GPU": UNIT}], cpus(4, 4), "bundle 1 needs GPU 1, and no node of the mesh has more than 0 in"),
        ("PACK", [CPU] * 3, cpus(1, 1), "its bundles together need more than the nodes have, and the mesh has 2 nodes"),
        ("STRICT_PACK", [CPU] * 2, cpus(1, 1), "needs one node that can hold all of its bundles"),
        ("STRICT_SPREAD", [CPU] * 2, cpus(4), "needs 2 nodes that can hold one bundle each, and the mesh has 1 node"),
    ],
)
def test_explanation_names_the_missing_resources(
    strategy: str, bundles: list[dict[str, int]], totals: dict, text: str
) -> None:
    assert text in explain_infeasible(strategy, bundles, totals)


def tenths(*amounts):
    return {index: {"GPU": amount * UNIT // 10} for index, amount in enumerate(amounts)}


@pytest.mark.parametrize(
    ("amounts", "gpus", "fits"),
    [
        ((6, 6, 6), 2, False),
        ((6, 6, 10), 2, False),
        ((7, 7, 4), 2, False),
        ((3,) * 13, 4, False),
        ((4, 4, 6, 6), 2, True),
        ((4, 4, 3, 3, 3, 3, 10), 3, True),
    ],
)
def test_planner_and_node_agree_that_a_gpu_fraction_must_fit_on_one_gpu(amounts, gpus, fits):
    total = {"GPU": gpus * UNIT}
    placement, certain = plan("PACK", tenths(*amounts), {A: total}, [])
    assert (placement is not None, certain) == (fits, True)
    assert Resources(total).hold(b"group", tenths(*amounts)) == fits


def test_fractional_gpu_bundles_are_placed_on_another_node_or_on_partly_used_gpus():
    two = {"GPU": 2 * UNIT}
    assert plan("PACK", tenths(6, 6, 6), {A: two, B: two}, []).nodes == {0: A, 1: A, 2: B}
    assert plan("PACK", tenths(4, 4, 4, 4), {A: {"GPU": 16 * UNIT // 10}}, [], {A: {"GPU": 4 * UNIT}}).nodes
