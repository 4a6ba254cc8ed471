"""Resource accounting: nothing is allocated twice, and everything is released."""

from typing import ClassVar

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, precondition, rule

from zmesh._core.scheduling.resources import Allocation, Resources
from zmesh._wire.messages import UNIT


def test_infeasible_resource_is_named() -> None:
    resources = Resources({"CPU": 2 * UNIT})
    assert "CPU 3" in resources.missing({"CPU": 3 * UNIT})
    assert "disk 1" in resources.missing({"disk": UNIT})
    assert resources.missing({"CPU": 2 * UNIT}) is None


def test_infeasible_message_explains_how_to_add_the_resource() -> None:
    resources = Resources({"CPU": 2 * UNIT, "memory": UNIT})
    assert "zmesh.init(num_cpus=8), or zmesh up --num-cpus 8" in resources.missing({"CPU": 8 * UNIT})
    assert "zmesh.init(num_gpus=1), or zmesh up --num-gpus 1" in resources.missing({"GPU": UNIT // 2})
    assert "zmesh.init(memory=2)" in resources.missing({"memory": 2 * UNIT})
    wanted = '{"disk": 1}'
    message = resources.missing({"disk": UNIT})
    assert f"zmesh.init(resources={wanted}), or zmesh up --resources '{wanted}'" in message


def test_reserved_resources_are_not_available() -> None:
    resources = Resources({"CPU": 2 * UNIT})
    assert resources.fits({"CPU": 2 * UNIT})
    assert not resources.fits({"CPU": 2 * UNIT}, {"CPU": 1})


def test_local_mode_adds_missing_resources_to_satisfy_a_request() -> None:
    resources = Resources({"CPU": UNIT})
    shape = {"CPU": 3 * UNIT, "GPU": 2 * UNIT, "disk": 1, "node:00": 1}
    resources.grow(shape)
    assert resources.missing(shape), "no other node comes of it"
    del shape["node:00"]
    assert resources.allocate(shape).gpus == [0, 1]
    assert resources.total == shape
    resources.check()


def test_fractions_share_a_gpu_and_leave_the_others_whole() -> None:
    resources = Resources({"GPU": 2 * UNIT})
    half = {"GPU": UNIT // 2}
    first, second = resources.allocate(half), resources.allocate(half)
    assert first.gpus == second.gpus == [0]
    assert resources.allocate({"GPU": UNIT}).gpus == [1]
    assert not resources.fits({"GPU": 1})


def test_two_requests_for_three_quarters_of_a_gpu_need_two_gpus() -> None:
    resources = Resources({"GPU": 2 * UNIT})
    most = {"GPU": 3 * UNIT // 4}
    assert resources.allocate(most).gpus == [0]
    assert resources.allocate(most).gpus == [1]
    assert not resources.fits(most), "half a GPU is left, but in two pieces"


def test_blocked_task_keeps_its_gpu() -> None:
    resources = Resources({"CPU": UNIT, "GPU": UNIT})
    allocation = resources.allocate({"CPU": UNIT, "GPU": UNIT})
    resources.block(allocation)
    resources.block(allocation)
    assert resources.fits({"CPU": UNIT})
    assert not resources.fits({"GPU": UNIT})
    resources.release(allocation)
    assert resources.available == resources.total


class Allocated(RuleBasedStateMachine):
    """Base state machine that blocks, unblocks and releases allocations in any order."""

    allocations = Bundle("allocations")
    total: dict[str, int]

    def __init__(self) -> None:
        super().__init__()
        self.resources = Resources(self.total)
        self.open: list[Allocation] = []

    def allocated(self, shape: dict[str, int]) -> Allocation:
        if not self.resources.fits(shape):
            return Allocation({})
        allocation = self.resources.allocate(shape)
        self.open.append(allocation)
        return allocation

    @rule(allocation=allocations)
    def block(self, allocation: Allocation) -> None:
        self.resources.block(allocation)

    @rule(allocation=allocations)
    def unblock(self, allocation: Allocation) -> None:
        self.resources.unblock(allocation)

    @rule(allocation=consumes(allocations))
    def release(self, allocation: Allocation) -> None:
        self.resources.release(allocation)
        self.open = [other for other in self.open if other is not allocation]

    @invariant()
    def the_tables_agree(self) -> None:
        self.resources.check()


class Books(Allocated):
    """Any order of allocation, blocking and releasing."""

    total: ClassVar = {"CPU": 4 * UNIT, "GPU": 2 * UNIT, "disk": 3 * UNIT}

    @rule(
        target=Allocated.allocations,
        cpu=st.integers(0, 4 * UNIT),
        gpu=st.sampled_from([0, UNIT // 4, UNIT // 2, UNIT, 2 * UNIT]),
        disk=st.integers(0, UNIT),
    )
    def allocate(self, cpu: int, gpu: int, disk: int) -> Allocation:
        shape = {name: amount for name, amount in (("CPU", cpu), ("GPU", gpu), ("disk", disk)) if amount}
        return self.allocated(shape)

    @invariant()
    @precondition(lambda self: not any(allocation.blocked for allocation in self.open))
    def available_is_what_nobody_holds(self) -> None:
        for name, total in self.resources.total.items():
            held = sum(allocation.shape.get(name, 0) for allocation in self.open)
            assert self.resources.available[name] == total - held


TestBooks = Books.TestCase
TestBooks.settings = settings(stateful_step_count=30)


GROUP, OTHER_GROUP = b"n" * 8 + b"group...", b"n" * 8 + b"other..."


def inside(index: int | None = None, group: bytes = GROUP, **amounts: int) -> dict[str, int]:
    """Return the shape of a task in one bundle, or, without an index, in any of the group."""
    place = group.hex() if index is None else f"{group.hex()}:{index}"
    return {f"{name}@{place}": amount for name, amount in ({"bundle": 1} | amounts).items()}


def with_bundles(total: dict[str, int], *bundles: dict[str, int]) -> Resources:
    resources = Resources(total)
    assert resources.hold(GROUP, dict(enumerate(bundles)))
    for index in range(len(bundles)):
        resources.open(GROUP, index)
    resources.check()
    return resources


def test_bundle_reserves_node_resources_under_bundle_specific_resource_names() -> None:
    resources = with_bundles({"CPU": 4 * UNIT}, {"CPU": UNIT}, {"CPU": 2 * UNIT})
    assert resources.available["CPU"] == UNIT
    assert resources.held == {"CPU": 3 * UNIT}
    assert resources.fits(inside(1, CPU=2 * UNIT))
    assert not resources.fits(inside(0, CPU=2 * UNIT))
    assert not resources.fits(inside(2, CPU=1))
    assert not resources.fits(inside(0, OTHER_GROUP, CPU=1))
    assert resources.missing(inside(7, CPU=9 * UNIT)) is None, "what a group has is known to its coordinator"
    assert resources.fits_unreserved({"CPU": UNIT})
    assert not resources.fits_unreserved({"CPU": 2 * UNIT})
    for index in range(2):
        resources.drop(GROUP, index)
    resources.check()
    assert resources.available == resources.total
    assert resources.held == {}


def test_bundles_are_reserved_atomically() -> None:
    resources = Resources({"CPU": 2 * UNIT})
    assert not resources.hold(GROUP, {0: {"CPU": UNIT}, 1: {"CPU": 2 * UNIT}})
    assert resources.available == resources.total
    assert not resources.bundles


def test_shrinking_an_allocation_frees_both_indexed_and_wildcard_bundle_resources() -> None:
    resources = Resources({"CPU": 2 * UNIT})
    assert resources.hold(GROUP, {0: {"CPU": UNIT}, 1: {"CPU": UNIT}})
    for index in range(2):
        resources.open(GROUP, index)
    of_one, of_all = f"CPU@{GROUP.hex()}:0", f"CPU@{GROUP.hex()}"
    allocation = resources.allocate({of_one: UNIT})
    assert (resources.available[of_one], resources.available[of_all]) == (0, UNIT)
    resources.reduce(allocation, {of_one: UNIT})
    assert (resources.available[of_one], resources.available[of_all]) == (UNIT, 2 * UNIT)
    resources.check()
    blocked = resources.allocate({of_all: UNIT})
    resources.block(blocked)
    resources.reduce(blocked, {of_all: UNIT})
    resources.check()
    gone = resources.allocate({of_one: UNIT})
    resources.drop(GROUP, 0)
    resources.reduce(gone, {of_one: UNIT})
    resources.check()
    for one in (allocation, blocked, gone):
        resources.release(one)
    resources.check()


def test_no_task_fits_in_a_reserved_but_uncommitted_bundle() -> None:
    resources = Resources({"CPU": UNIT})
    assert resources.hold(GROUP, {0: {"CPU": UNIT}})
    assert not resources.fits(inside(0, CPU=1))
    assert not resources.fits(inside(CPU=1))
    resources.drop(GROUP, 0)
    assert resources.available == resources.total


def test_allocation_without_a_bundle_index_is_charged_to_a_specific_bundle() -> None:
    resources = with_bundles({"CPU": 2 * UNIT}, {"CPU": UNIT}, {"CPU": UNIT})
    anywhere = resources.allocate(inside(CPU=UNIT))
    assert [resources.fits(inside(index, CPU=UNIT)) for index in range(2)] == [False, True]
    named = resources.allocate(inside(1, CPU=UNIT))
    assert not resources.fits(inside(CPU=1))
    resources.release(anywhere)
    assert [resources.fits(inside(index, CPU=UNIT)) for index in range(2)] == [True, False]
    resources.release(named)
    resources.check()


def test_task_cannot_span_two_bundles() -> None:
    resources = with_bundles({"CPU": 2 * UNIT}, {"CPU": UNIT}, {"CPU": UNIT})
    assert not resources.fits(inside(CPU=2 * UNIT))


def test_fullest_bundle_that_fits_is_chosen() -> None:
    resources = with_bundles({"CPU": 4 * UNIT}, {"CPU": 2 * UNIT}, {"CPU": 2 * UNIT})
    resources.allocate(inside(1, CPU=UNIT))
    assert resources.allocate(inside(CPU=UNIT)).bundle is resources.bundles[GROUP, 1]
    assert resources.fits(inside(0, CPU=2 * UNIT))


def test_the_gpus_of_a_task_are_those_of_its_bundle() -> None:
    resources = with_bundles({"CPU": UNIT, "GPU": 4 * UNIT}, {"GPU": UNIT}, {"GPU": 2 * UNIT}, {"GPU": UNIT // 2})
    assert resources.allocate({"GPU": UNIT // 2}).gpus == [3], "the half a GPU that no bundle has"
    assert resources.allocate(inside(1, GPU=2 * UNIT)).gpus == [1, 2]
    assert resources.allocate(inside(2, GPU=UNIT // 2)).gpus == [3]
    assert not resources.fits(inside(2, GPU=1))
    allocation = resources.allocate(inside(GPU=UNIT))
    assert allocation.gpus == [0]
    resources.block(allocation)
    assert not resources.fits(inside(0, GPU=1))
    resources.check()


def test_task_can_use_resources_from_both_a_bundle_and_the_node() -> None:
    resources = with_bundles({"CPU": 2 * UNIT, "label:a": 9}, {"CPU": UNIT})
    allocation = resources.allocate(inside(0, CPU=UNIT) | {"label:a": 1})
    assert (resources.available["label:a"], resources.available["CPU"]) == (8, UNIT)
    resources.release(allocation)
    resources.check()
    assert resources.available["label:a"] == 9


def test_request_for_resources_of_two_placement_groups_never_fits() -> None:
    resources = Resources({"CPU": 2 * UNIT})
    for group in (GROUP, OTHER_GROUP):
        assert resources.hold(group, {0: {"CPU": UNIT}})
        resources.open(group, 0)
    assert not resources.fits(inside(0, CPU=UNIT) | inside(0, OTHER_GROUP, CPU=UNIT))


def test_removed_bundle_is_released_after_its_last_task() -> None:
    resources = with_bundles({"CPU": 2 * UNIT}, {"CPU": 2 * UNIT})
    running, waiting = resources.allocate(inside(0, CPU=UNIT)), resources.allocate(inside(CPU=UNIT))
    resources.block(waiting)
    resources.drop(GROUP, 0)
    resources.check()
    assert not resources.fits({"CPU": 1}), "somebody still runs on it"
    resources.unblock(waiting)
    resources.release(waiting)
    assert not resources.hold(GROUP, {0: {"CPU": 2 * UNIT}})
    resources.release(running)
    assert resources.hold(GROUP, {0: {"CPU": 2 * UNIT}})
    resources.drop(GROUP, 0)
    assert resources.available == resources.total


class Bundles(Allocated):
    """Any order of reserving, opening and dropping bundles, and of tasks in them and beside them."""

    total: ClassVar = {"CPU": 6 * UNIT, "GPU": 3 * UNIT}

    @rule(
        group=st.sampled_from([GROUP, OTHER_GROUP]),
        index=st.integers(0, 2),
        cpu=st.integers(1, 3),
        gpu=st.sampled_from([0, UNIT // 2, UNIT, 2 * UNIT]),
    )
    def hold(self, group: bytes, index: int, cpu: int, gpu: int) -> None:
        shape = {"CPU": cpu * UNIT} | ({"GPU": gpu} if gpu else {})
        if (group, index) not in self.resources.bundles and self.resources.hold(group, {index: shape}):
            self.resources.open(group, index)

    @rule(group=st.sampled_from([GROUP, OTHER_GROUP]), index=st.integers(0, 2))
    def drop(self, group: bytes, index: int) -> None:
        if (group, index) in self.resources.bundles:
            self.resources.drop(group, index)

    @rule(
        target=Allocated.allocations,
        group=st.sampled_from([None, GROUP, OTHER_GROUP]),
        index=st.sampled_from([None, 0, 1, 2]),
        cpu=st.integers(0, 2),
        gpu=st.sampled_from([0, UNIT // 2, UNIT]),
    )
    def allocate(self, group: bytes | None, index: int | None, cpu: int, gpu: int) -> Allocation:
        amounts = {name: amount for name, amount in (("CPU", cpu * UNIT), ("GPU", gpu)) if amount}
        shape = amounts if group is None else inside(index, group, **amounts)
        return self.allocated(shape)

    @invariant()
    def no_gpu_is_given_away_twice(self) -> None:
        used: dict[int, int] = {}
        for allocation in self.open:
            for gpu in allocation.gpus:
                amount = max(amount for name, amount in allocation.shape.items() if name.startswith("GPU"))
                used[gpu] = used.get(gpu, 0) + min(UNIT, amount)
        assert all(amount <= UNIT for amount in used.values()), used

    def teardown(self) -> None:
        for allocation in self.open:
            self.resources.release(allocation)
        for group, index in list(self.resources.bundles):
            self.resources.drop(group, index)
        assert self.resources.available == self.resources.total
        assert self.resources.held == {}


TestBundles = Bundles.TestCase
TestBundles.settings = settings(stateful_step_count=30)
