"""The scaling policy's decisions for queued work. tests/sim/test_pools.py covers behaviour over time."""

import dataclasses

import pytest

from zmesh._core.autoscaling.policy import Group, Host, Member, Stall, Work, review, slots
from zmesh._wire.constraints import SPREAD
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import LEAVING, ORDERED, STOPPING, UP, Pool

CPU = {"CPU": UNIT}
POOL = Pool("p", "start", "stop", {"CPU": 4 * UNIT}, 50, number=1)
SEED = Member(b"seed....", "seed", True, {"CPU": 4 * UNIT})


def states(pool: Pool) -> list[str]:
    return [Host(*row).state for row in pool.hosts]


@pytest.mark.parametrize(
    ("tasks", "each_s", "ordered"),
    [
        (20_000, 0.01, 0),  # finished before a host could boot
        (200, 1.0, 0),
        (2_000, 1.0, 1),  # the pool at most doubles, starting with one host
        (3, 600.0, 1),  # all tasks fit on one host
    ],
)
def test_host_is_started_only_for_work_that_outlasts_its_boot_time(tasks: int, each_s: float, ordered: int) -> None:
    work = [Work(CPU, tasks, tasks * each_s)]
    assert states(review(POOL, [SEED], work, 100)) == [ORDERED] * ordered


def test_capacity_held_by_actors_does_not_count_as_available_for_queued_tasks() -> None:
    large, work = SEED._replace(total={"CPU": 64 * UNIT}), [Work(CPU, 1000, 1000.0)]
    assert not review(POOL, [large], work, 100).hosts
    assert states(review(POOL, [large._replace(kept={"CPU": 63 * UNIT})], work, 100)) == [ORDERED]


@pytest.mark.parametrize(
    ("stalls", "ordered"),
    [
        ([Stall(CPU, 59, 9)], 0),  # the resources may be released soon
        ([Stall(CPU, 61, 0)], 1),
        ([Stall(CPU, 61, 9)], 3),
        ([Stall(CPU, 61, 2), Stall({"CPU": 2 * UNIT}, 61, 1)], 1),
        ([Stall({"CPU": 3 * UNIT}, 61, 1)] * 2, 2),
        ([Stall({"GPU": UNIT}, 61, 1)], 0),
    ],
)
def test_stalled_queue_triggers_only_one_scale_up(stalls: list[Stall], ordered: int) -> None:
    pool = review(POOL, [SEED], [], 100, stalls=stalls)
    assert states(pool) == [ORDERED] * ordered
    assert review(pool, [SEED], [], 101, stalls=stalls) == pool, "they are on their way"
    joined = [Member(b"%08d" % number, f"p-{number}", True, POOL.resources) for number, *_ in pool.hosts]
    assert states(review(pool, [SEED, *joined], [], 160, stalls=stalls)) == [UP] * ordered, "the report is out of date"


def test_infeasible_work_gets_a_host_without_a_run_time_estimate() -> None:
    lamp = {"lamp": UNIT}
    pool = dataclasses.replace(POOL, resources=lamp)
    after = review(pool, [SEED], [Work(lamp, 9, 0.0)], 100)
    assert states(after) == [ORDERED]
    assert states(review(after, [SEED], [Work(lamp, 9, 0.0)], 101)) == [ORDERED], "one is on its way"
    assert not review(pool, [SEED], [Work({"GPU": UNIT}, 9, 9e5)], 100).hosts, "which this pool has not"


@pytest.mark.parametrize(
    ("strategy", "bundles", "waited_s", "ordered"),
    [
        ("PACK", [3] * 4, 0.0, 3),  # the seed has room for one
        ("STRICT_SPREAD", [1] * 3, 0.0, 2),
        ("STRICT_PACK", [2, 3], 0.0, 0),  # no host of the pool is large enough
        ("PACK", [4], 59.0, 0),  # the resources are in use, but may be released soon
        ("PACK", [4], 61.0, 1),
    ],
)
def test_pool_starts_the_hosts_that_a_pending_placement_group_needs(
    strategy: str, bundles: list[int], waited_s: float, ordered: int
) -> None:
    shapes = {index: {"CPU": cpus * UNIT} for index, cpus in enumerate(bundles)}
    group = Group(strategy, shapes, waited_s)
    after = review(POOL, [SEED], [], 100, groups=[group])
    assert states(after) == [ORDERED] * ordered
    assert review(after, [SEED], [], 101, groups=[group]) == after, "they are on their way"


def test_idle_host_with_the_least_stored_data_is_scaled_down_first() -> None:
    members = [
        SEED,
        *(Member(b"%08d" % index, f"p-{index}", True, CPU, 400.0, store_bytes=9 - index) for index in (1, 2, 3)),
    ]
    pool = dataclasses.replace(POOL, least=1, hosts=[Host(index, UP, 0, b"%08d" % index) for index in (1, 2, 3)])
    for expected in ([UP, UP, LEAVING], [UP, LEAVING, LEAVING], [UP, LEAVING, LEAVING]):
        pool = review(pool, members, [], 500)
        assert states(pool) == expected
    assert states(review(pool, members[:3], [], 501)) == [UP, LEAVING, STOPPING], "it has left"


def test_host_that_misses_its_join_timeout_is_stopped_but_readmitted_if_it_joins() -> None:
    pool = dataclasses.replace(POOL, least=1, hosts=[Host(7, ORDERED, 1000)], number=8)
    assert states(review(pool, [SEED], [], 1180)) == [ORDERED]
    late = review(pool, [SEED], [], 1181)
    assert (states(late), late.stuck) == ([STOPPING], True), "another pool may be tried"
    there = Member(b"late....", "p-7", True, CPU)
    assert states(review(late, [SEED, there], [], 1200)) == [UP]
    forgotten = dataclasses.replace(late, hosts=[])
    assert review(forgotten, [SEED, there], [], 1200).hosts == [(7, UP, 1200, b"late....", "", "", 0)]


def test_dead_host_is_replaced_at_once_but_stopped_only_after_a_grace_period() -> None:
    dead = Member(b"dead....", "p-7", False, CPU, dead_s=5.0)
    pool = dataclasses.replace(POOL, least=1, hosts=[Host(7, UP, 1000, b"dead....")], number=8)
    assert states(review(pool, [SEED, dead], [], 2000)) == [UP, ORDERED]
    assert states(review(pool, [SEED, dead._replace(dead_s=601.0)], [], 2000)) == [STOPPING, ORDERED]


def test_pool_with_a_fixed_machine_list_starts_at_most_one_host_per_machine() -> None:
    pool = dataclasses.replace(POOL, least=3, most=3, places=["a", "b"])
    after = review(pool, [SEED], [], 100)
    assert [Host(*row).machine for row in after.hosts] == ["a", "b"]
    assert after.stuck


def test_task_capacity_of_a_host_is_limited_by_the_scarcest_requested_resource() -> None:
    assert slots({"CPU": 4 * UNIT, "GPU": UNIT}, {"CPU": UNIT, "GPU": UNIT, SPREAD: 1}) == 1
    assert slots({"CPU": 4 * UNIT}, {}) == 0
