"""A full object store: which segments are spilled and restored, and which requests wait or are refused."""

import random
from typing import Any

import pytest

from zmesh._core.store.spilling import (
    BUSY_S,
    DISK_RETRY_S,
    FULL,
    FULL_WAIT_S,
    GONE,
    LOST,
    READING,
    REFUSE_S,
    RESIDENT,
    SPILL,
    SPILLED,
    UNMAP_TIMEOUT_S,
    AskUnmap,
    DropFile,
    Evict,
    ReadBack,
    Spilling,
    WriteOut,
)

A, B = b"a" * 16, b"b" * 16
PLENTY = 1 << 40


class Harness:
    """A store of 100 bytes that records its orders and its replies to requests."""

    def __init__(self, disk_bytes_max: int = PLENTY, capacity: int = 100) -> None:
        self.orders: list[Any] = []
        self.store = Spilling(capacity, disk_bytes_max, self.orders)
        self.replies: list[Any] = []

    def take_orders(self) -> list[Any]:
        taken, self.orders[:] = self.orders[:], []
        self.store.check()
        return taken

    def ask(self, name: str, nbytes: int, now: float = 0.0, peer: bytes = A) -> int:
        return self.store.request_space(nbytes, peer, now, lambda why, text: self.replies.append((name, why, text)))

    def put(self, segment: int, size: int, now: float = 0.0, peer: bytes = A) -> None:
        self.store.request_space(
            size, peer, now, lambda why, text: None if why else self.store.add(segment, size, [peer], now)
        )

    def open(self, segment: int, now: float = 0.0, peer: bytes = B) -> None:
        self.store.open(segment, peer, now, lambda why, text: self.replies.append((segment, why, text)))

    def spill(self, segment: int, now: float = 0.0) -> None:
        """Complete the write and eviction of a selected, unmapped segment."""
        assert self.orders.pop(0) == WriteOut(segment, 40)
        self.store.wrote(segment, 40, "", now)
        assert self.take_orders() == [Evict(segment)]


def full() -> Harness:
    """Return a store with two resident segments of 40 bytes, both mapped by A."""
    harness = Harness()
    harness.put(1, 40)
    harness.put(2, 40)
    assert harness.take_orders() == []
    return harness


def one_on_disk() -> Harness:
    harness = full()
    harness.put(3, 40)
    assert harness.take_orders() == [AskUnmap(A, [1])]
    harness.store.closed(A, 1, 0, 0.0)
    harness.spill(1)
    assert [harness.store.state(one) for one in (1, 2, 3)] == [SPILLED, RESIDENT, RESIDENT]
    harness.store.poll(0.0)
    return harness


def test_allocation_that_fits_is_granted_immediately() -> None:
    harness = Harness()
    assert harness.ask("one", 100) == 0
    assert harness.replies == [("one", "", "")]
    assert not harness.store.wants_trim


def test_full_store_refuses_an_allocation_immediately_if_spilling_is_disabled() -> None:
    harness = Harness(disk_bytes_max=0)
    harness.put(1, 60)
    harness.ask("big", 60)
    assert harness.replies == [("big", FULL, "")]
    assert harness.take_orders() == []
    assert harness.store.wants_trim
    assert harness.store.due(0.0) is None


def test_request_larger_than_the_store_is_refused_at_once() -> None:
    harness = full()
    harness.ask("huge", 101)
    assert harness.replies == [("huge", FULL, "")]
    assert harness.take_orders() == []


def test_coldest_segment_is_spilled_for_a_waiting_request() -> None:
    harness = full()
    harness.open(1)
    harness.ask("new", 60)
    assert harness.take_orders() == [AskUnmap(A, [2])]
    assert harness.replies == [(1, "", "")]
    harness.store.closed(A, 2, 33, 0.0)
    assert harness.take_orders() == [WriteOut(2, 33)]
    harness.store.wrote(2, 30, "", 0.0)
    assert harness.take_orders() == [Evict(2)]
    assert harness.replies[1:] == [("new", "", "")]
    assert (harness.store.used_bytes, harness.store.disk_bytes, harness.store.spilled) == (40, 30, 1)


def test_segment_is_spilled_only_when_no_process_maps_it() -> None:
    harness = full()
    harness.open(1)
    harness.open(2)
    harness.ask("new", 60)
    assert harness.take_orders() == [AskUnmap(A, [1]), AskUnmap(B, [1])]
    harness.store.closed(A, 1, 40, 0.0)
    assert harness.take_orders() == []
    harness.store.closed(B, 1, 0, 0.0)
    harness.spill(1)
    assert harness.replies[-1] == ("new", "", "")


def test_spilling_starts_above_the_threshold_even_if_no_allocation_is_waiting() -> None:
    harness = full()
    harness.store.reserve(20, 0.0)
    assert harness.take_orders() == [AskUnmap(A, [1])]
    assert harness.store.due(0.0) is not None


def test_spilling_skips_a_segment_in_use_and_tries_the_next_least_recently_used() -> None:
    harness = full()
    harness.ask("new", 60, peer=b"")
    assert harness.take_orders() == [AskUnmap(A, [1])]
    harness.store.busy(A, 1, 0.0)
    assert harness.take_orders() == [AskUnmap(A, [2])]
    harness.store.busy(A, 2, 0.0)
    harness.store.busy(A, 2, 0.0)
    assert harness.take_orders() == []
    harness.store.poll(BUSY_S / 2)
    assert harness.take_orders() == []
    harness.store.poll(BUSY_S)
    assert harness.take_orders() == [AskUnmap(A, [1])]


def test_unmap_requests_for_a_busy_segment_back_off() -> None:
    harness = Harness()
    harness.put(1, 90)
    asked = []
    for tick in range(4000):
        now = tick * 0.05
        harness.store.poll(now)
        for order in harness.take_orders():
            assert order == AskUnmap(A, [1])
            asked.append(now)
            harness.store.busy(A, 1, now)
    assert 8 <= len(asked) <= 12


def test_unmap_requests_do_not_back_off_while_an_allocation_is_waiting() -> None:
    harness = Harness()
    harness.put(1, 40)
    harness.put(2, 40)
    asked = 0
    for tick in range(100):
        now = tick * 0.05
        if tick % 10 == 0:
            harness.ask("new", 60, now, peer=b"")
        harness.store.poll(now)
        for order in harness.take_orders():
            asked += len(order.segments)
            for segment in order.segments:
                harness.store.busy(A, segment, now)
    assert asked >= 2 * 15


def test_spilling_does_not_wait_for_an_unresponsive_process() -> None:
    harness = full()
    harness.ask("new", 20 + 1)
    assert harness.take_orders() == [AskUnmap(A, [1])]
    harness.store.poll(UNMAP_TIMEOUT_S / 2)
    assert harness.take_orders() == []
    harness.store.poll(UNMAP_TIMEOUT_S)
    assert harness.take_orders() == [AskUnmap(A, [2])]
    harness.store.closed(A, 1, 0, UNMAP_TIMEOUT_S)  # a late reply still counts
    harness.store.busy(A, 2, UNMAP_TIMEOUT_S)
    assert harness.take_orders() == []
    harness.store.poll(UNMAP_TIMEOUT_S + BUSY_S)
    assert harness.take_orders() == [WriteOut(1, 40)]


def test_full_store_overcommits_if_all_segments_are_in_use_and_then_spills_the_new_segment() -> None:
    """Otherwise a program that keeps all its arrays could neither put another nor have a task return one."""
    harness = full()
    harness.ask("new", 60)
    harness.take_orders()
    for segment in (1, 2):
        harness.store.busy(A, segment, 0.0)
    harness.store.poll(0.0)
    harness.take_orders()
    assert harness.replies == [("new", "", "")]
    harness.store.add(3, 60, [A], 0.0)
    assert harness.take_orders() == [AskUnmap(A, [3])]
    harness.ask("next", 10)
    harness.store.poll(0.0)
    assert len(harness.replies) == 1


def test_full_store_overcommits_even_if_it_is_due_to_ask_about_the_segments_in_use_again() -> None:
    harness = full()
    harness.ask("new", 60)
    for now in (0.0, BUSY_S):
        for segment in (1, 2):
            assert harness.take_orders() == [AskUnmap(A, [segment])]
            harness.store.busy(A, segment, now)
        harness.store.poll(now + BUSY_S)
    assert harness.replies == [("new", "", "")]


@pytest.mark.parametrize(("nbytes", "is_prompt"), [(1, True), (2, False)])
def test_only_a_small_request_overcommits_without_waiting_for_a_poll(nbytes: int, is_prompt: bool) -> None:
    harness = Harness()
    harness.put(1, 100)
    harness.ask("new", nbytes)
    harness.store.busy(A, 1, 0.0)
    assert bool(harness.replies) is is_prompt


def test_full_store_immediately_refuses_a_restore_if_the_reader_can_use_a_private_copy() -> None:
    harness = one_on_disk()
    harness.store.open(1, B, 0.0, lambda why, text: harness.replies.append((1, why, text)), copies=True)
    harness.take_orders()
    for segment in (2, 3):
        harness.store.busy(A, segment, 0.0)
    harness.store.poll(0.0)
    assert harness.replies == [(1, FULL, "")]
    assert harness.store.state(1) == SPILLED


def test_request_for_space_is_refused_after_a_timeout() -> None:
    harness = full()
    harness.ask("new", 60, peer=b"")
    harness.store.busy(A, 1, 0.0)
    harness.store.busy(A, 2, 0.0)
    harness.store.poll(FULL_WAIT_S / 2)
    assert harness.replies == []
    harness.store.poll(FULL_WAIT_S)
    assert harness.replies == [("new", FULL, "")]


def test_full_store_first_refuses_space_to_processes_that_already_have_segments_mapped() -> None:
    """Otherwise tasks that each hold some of their arguments, and need space for the rest, would deadlock."""
    harness = one_on_disk()
    harness.ask("has nothing", 60, peer=B)
    harness.open(1, peer=A)
    for segment in (2, 3):
        harness.store.busy(A, segment, 0.0)
    harness.store.poll(FULL_WAIT_S)
    assert harness.replies == [(1, FULL, "")]
    harness.store.poll(FULL_WAIT_S)
    assert len(harness.replies) == 1
    harness.take_orders()
    harness.store.closed(A, 2, 40, FULL_WAIT_S)
    harness.spill(2)
    assert harness.replies[1:] == [("has nothing", "", "")]


def test_timed_out_allocation_requests_are_refused_one_at_a_time() -> None:
    harness = full()
    for name in ("one", "two", "three"):
        harness.ask(name, 60, peer=b"")
    for tries in range(3):
        now = FULL_WAIT_S + tries * (REFUSE_S + 0.01)
        for segment in (1, 2):
            harness.store.busy(A, segment, now)
        harness.store.poll(now)
    assert [name for name, _, _ in harness.replies] == ["one", "two", "three"]


def test_no_request_for_space_is_refused_while_a_spill_is_in_progress() -> None:
    harness = full()
    harness.ask("new", 100)
    harness.store.closed(A, 1, 0, 0.0)
    harness.store.poll(10 * FULL_WAIT_S)
    assert harness.replies == []
    assert [order for order in harness.take_orders() if isinstance(order, WriteOut)] == [WriteOut(1, 40)]


def test_allocation_requests_are_granted_in_arrival_order() -> None:
    harness = full()
    harness.ask("big", 90)
    small = harness.ask("small", 10)
    assert small
    harness.take_orders()
    harness.store.drop(1, 0.0)
    assert harness.replies == []
    harness.store.drop(2, 0.0)
    assert [name for name, _, _ in harness.replies] == ["big", "small"]


def test_cancelled_request_for_space_allocates_nothing() -> None:
    harness = full()
    number = harness.ask("new", 60)
    harness.store.withdraw(number)
    harness.store.withdraw(number)
    harness.store.drop(1, 0.0)
    assert harness.replies == []


def test_mappings_and_requests_of_a_dead_process_are_dropped() -> None:
    harness = full()
    harness.open(1, peer=B)
    harness.ask("his", 60, peer=B)
    harness.ask("mine", 60, peer=A)
    harness.take_orders()
    harness.store.closed(A, 1, 0, 0.0)
    harness.store.process_gone(B, 0.0)
    harness.spill(1)
    assert [name for name, _, _ in harness.replies] == [1, "mine"]


@pytest.mark.parametrize("has_room", [False, True])
def test_restored_segment_is_not_mapped_by_a_process_that_died_meanwhile(has_room: bool) -> None:
    """The dead process would never report that it has unmapped the segment."""
    harness = one_on_disk()
    if has_room:
        harness.store.drop(2, 0.0)
    harness.take_orders()
    harness.open(1, peer=B)
    assert harness.store.state(1) == READING
    harness.store.process_gone(B, 0.0)
    if has_room:
        harness.store.restored(1, "", 0.0)
        assert B not in harness.store.mappers(1)
    assert harness.store.state(1) == (RESIDENT if has_room else SPILLED)
    assert harness.replies == []
    harness.take_orders()


def test_opening_a_spilled_segment_waits_until_it_is_restored() -> None:
    harness = one_on_disk()
    harness.store.drop(2, 0.0)
    harness.open(1)
    harness.open(1, peer=A)
    assert harness.take_orders() == [ReadBack(1, 40)]
    assert harness.store.state(1) == READING
    assert harness.replies == []
    harness.store.restored(1, "", 0.0)
    assert harness.replies == [(1, "", ""), (1, "", "")]
    assert harness.store.state(1) == RESIDENT
    assert B in harness.store.mappers(1)
    assert not harness.store.reusable(1, B), "its spill file would outlive the contents"
    assert harness.store.reusable(3, A)
    assert harness.take_orders() == []


def test_restore_waits_for_space_like_other_requests() -> None:
    harness = one_on_disk()
    harness.open(1)
    assert harness.take_orders() == [AskUnmap(A, [2])]
    harness.store.closed(A, 2, 40, 0.0)
    assert harness.take_orders() == [WriteOut(2, 40)]
    harness.store.wrote(2, 40, "", 0.0)
    assert harness.take_orders() == [Evict(2), ReadBack(1, 40)]


def test_restored_segment_stays_in_memory_briefly_even_if_no_process_maps_it() -> None:
    harness = one_on_disk()
    harness.store.drop(2, 0.0)
    harness.store.drop(3, 0.0)
    harness.open(1, peer=b"")
    harness.take_orders()
    harness.store.restored(1, "", 0.0)
    harness.open(1, peer=b"")
    harness.store.reserve(60, 0.0)
    assert harness.take_orders() == []
    assert harness.store.due(0.0) == BUSY_S
    harness.store.poll(BUSY_S)
    assert harness.take_orders() == [Evict(1)]


def test_restored_segment_is_evicted_without_another_write() -> None:
    harness = one_on_disk()
    harness.store.drop(2, 0.0)
    harness.open(1)
    harness.take_orders()
    harness.store.restored(1, "", 0.0)
    harness.ask("new", 60, BUSY_S)
    assert harness.take_orders() == [AskUnmap(A, [3])]
    harness.store.busy(A, 3, BUSY_S)
    assert harness.take_orders() == [AskUnmap(B, [1])]
    harness.store.closed(B, 1, 0, BUSY_S)
    assert harness.take_orders() == [Evict(1)]
    assert harness.replies[-1] == ("new", "", "")


def test_segment_stays_on_disk_if_there_is_no_space_to_restore_it() -> None:
    harness = one_on_disk()
    harness.open(1)
    harness.take_orders()
    harness.store.busy(A, 2, 0.0)
    harness.store.busy(A, 3, 0.0)
    harness.take_orders()
    harness.store.poll(FULL_WAIT_S)
    assert harness.replies == [(1, FULL, "")]
    assert harness.store.state(1) == SPILLED


def test_a_damaged_spill_file_does_not_affect_other_objects() -> None:
    harness = one_on_disk()
    harness.store.drop(2, 0.0)
    harness.open(1)
    harness.take_orders()
    harness.store.restored(1, "its file is too short", 0.0)
    assert harness.take_orders() == [DropFile(1)]
    harness.open(1)
    harness.open(3)
    assert harness.replies == [(1, GONE, "its file is too short")] * 2 + [(3, "", "")]
    assert harness.store.state(1) == LOST
    assert (harness.store.used_bytes, harness.store.disk_bytes) == (40, 0)
    assert harness.store.drop(1, 0.0)
    assert harness.store.used_bytes == 40


def test_restore_that_runs_out_of_memory_can_be_retried() -> None:
    harness = one_on_disk()
    harness.store.drop(2, 0.0)
    harness.open(1)
    harness.take_orders()
    harness.store.restored(1, "no memory", 0.0, damaged=False)
    assert harness.replies == [(1, FULL, "no memory")]
    assert harness.store.state(1) == SPILLED
    harness.open(1)
    assert harness.take_orders() == [ReadBack(1, 40)]


def test_segment_opened_while_being_spilled_stays_in_memory() -> None:
    harness = full()
    harness.ask("new", 30)
    harness.store.closed(A, 1, 0, 0.0)
    harness.open(1)
    assert harness.replies == [(1, "", "")]
    assert harness.take_orders() == [AskUnmap(A, [1]), WriteOut(1, 40)]
    harness.store.wrote(1, 40, "", 0.0)
    assert harness.store.state(1) == RESIDENT
    harness.store.poll(0.1)
    assert harness.take_orders() == [AskUnmap(A, [2])]


def test_pinned_segment_stays_in_memory() -> None:
    harness = Harness()
    harness.store.add(1, 40, [], 0.0, held=True)
    harness.put(2, 40)
    harness.ask("new", 60)
    assert harness.take_orders() == [AskUnmap(A, [2])]
    harness.store.busy(A, 2, 0.0)
    harness.store.unhold(1, 0.0)
    assert harness.take_orders() == [WriteOut(1, 40)]
    harness.store.hold(1)
    harness.store.wrote(1, 40, "", 0.0)
    assert harness.store.state(1) == RESIDENT
    harness.store.unhold(7, 0.0)
    assert not harness.store.reusable(1, A)


@pytest.mark.parametrize("when", ["waiting", "reading", "writing", "spilled"])
def test_segment_dropped_at_any_stage_of_spilling_or_restoring_frees_its_memory_and_disk_space(when: str) -> None:
    harness = full() if when == "writing" else one_on_disk()
    if when == "reading":
        harness.store.drop(2, 0.0)
    if when == "writing":
        harness.ask("new", 30)
        harness.store.closed(A, 1, 0, 0.0)
    elif when != "spilled":
        harness.open(1)
    assert harness.store.drop(1, 0.0) == (when in ("waiting", "spilled"))
    harness.take_orders()
    if when == "reading":
        assert harness.replies == [(1, GONE, "the node released it")]
        harness.open(1)
        assert harness.replies[1][1] == GONE
        harness.store.restored(1, "", 0.0)
    elif when == "writing":
        harness.store.wrote(1, 40, "", 0.0)
        assert harness.replies == [("new", "", "")]
    assert harness.store.state(1) is None
    assert harness.store.disk_bytes == (40 if when == "waiting" else 0)  # reserved for the segment chosen to make space
    assert harness.store.used_bytes == {"waiting": 80, "reading": 40, "writing": 40, "spilled": 80}[when]
    harness.open(1)
    assert harness.replies[-1][1] == GONE
    harness.take_orders()


def test_disk_error_pauses_spilling_and_is_reported() -> None:
    harness = full()
    harness.ask("new", 60)
    harness.take_orders()
    harness.store.closed(A, 1, 0, 0.0)
    harness.take_orders()
    harness.store.wrote(1, 0, "the disk is full", 0.0)
    assert harness.take_orders() == []
    assert not harness.store.reserve(40, 0.0)
    harness.store.poll(DISK_RETRY_S / 2)
    assert harness.take_orders() == []
    assert harness.store.due(0.0) is not None
    harness.store.poll(DISK_RETRY_S)
    assert harness.take_orders() == [WriteOut(1, 40)]
    harness.store.wrote(1, 0, "the disk is full", DISK_RETRY_S)
    harness.store.poll(FULL_WAIT_S)
    assert harness.take_orders() == [WriteOut(1, 40)]
    harness.store.wrote(1, 0, "the disk is full", FULL_WAIT_S)
    harness.store.poll(FULL_WAIT_S)
    assert harness.replies == [("new", SPILL, "the disk is full")]
    assert harness.store.disk_bytes == 0
    assert harness.store.state(1) == RESIDENT


def test_restore_overcommits_the_store_if_the_disk_is_full_too() -> None:
    harness = one_on_disk()
    harness.open(1)
    assert harness.take_orders() == [AskUnmap(A, [2])]
    harness.store.closed(A, 2, 40, 0.0)
    harness.take_orders()
    harness.store.wrote(2, 0, "the disk is full", 0.0)
    harness.store.poll(0.05)
    assert harness.take_orders() == [ReadBack(1, 40)]
    harness.store.restored(1, "", 0.1)
    assert harness.replies == [(1, "", "")]
    assert harness.take_orders() == [DropFile(1)]
    assert harness.store.used_bytes == 120
    harness.store.poll(DISK_RETRY_S)
    assert harness.take_orders() == [WriteOut(2, 40)]


def test_exhausted_disk_quota_is_reported() -> None:
    harness = Harness(disk_bytes_max=50)
    harness.put(1, 40)
    harness.put(2, 40)
    harness.ask("one", 40)
    assert harness.take_orders() == [AskUnmap(A, [1])]
    harness.store.closed(A, 1, 0, 0.0)
    harness.spill(1)
    harness.put(3, 40)
    harness.ask("two", 40)
    assert harness.take_orders() == []
    harness.store.poll(FULL_WAIT_S)
    assert harness.replies == [("one", "", ""), ("two", SPILL, "40 of 50 bytes of spill_bytes_max are in use")]


def test_files_of_restored_segments_are_deleted_to_free_disk_space() -> None:
    harness = Harness(disk_bytes_max=50)
    for segment in (1, 2):
        harness.put(segment, 40)
    harness.put(3, 40)
    harness.take_orders()
    harness.store.closed(A, 1, 0, 0.0)
    harness.spill(1)
    harness.store.drop(2, 0.0)
    harness.open(1)
    harness.take_orders()
    harness.store.restored(1, "", 0.0)
    harness.ask("new", 60, 0.1)
    assert harness.take_orders() == [DropFile(1), AskUnmap(A, [3])]


def test_reservation_may_exceed_store_capacity_only_if_segments_can_be_spilled() -> None:
    harness = full()
    assert harness.store.reserve(30, 0.0)
    assert harness.take_orders() == [AskUnmap(A, [1])]
    assert harness.store.used_bytes == 110
    harness.store.release(30, 0.0)
    harness.store.hold(1)
    harness.store.hold(2)
    assert not harness.store.reserve(30, 0.0)
    with pytest.raises(AssertionError):
        harness.store.release(90, 0.0)


class World:
    """Processes that map, read and drop segments at random, and a disk that sometimes fails."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.harness = Harness(disk_bytes_max=self.rng.choice([150, PLENTY]))
        self.now = 0.0
        self.memory: dict[int, bool] = {}  # segments whose memory the node has
        self.files: dict[int, bool] = {}
        self.mapped: dict[tuple[bytes, int], int] = {}  # {(peer, segment): live views}
        self.jobs: list[Any] = []
        self.asked: list[tuple[bytes, int]] = []
        self.open_requests = 0
        self.answers = 0
        self.made = 0

    def carry_out(self) -> None:
        while self.harness.orders:
            order = self.harness.orders.pop(0)
            match order:
                case AskUnmap():
                    self.asked += [(order.peer, segment) for segment in order.segments]
                case Evict():
                    assert order.segment in self.files
                    assert not any(segment == order.segment for _, segment in self.mapped), "evicted under a mapping"
                    del self.memory[order.segment]
                case DropFile():
                    del self.files[order.segment]
                case WriteOut():
                    assert not any(segment == order.segment for _, segment in self.mapped), "written under a mapping"
                    self.jobs.append(order)
                case ReadBack():
                    assert order.segment in self.files
                    self.jobs.append(order)
        self.harness.store.check()

    def end_job(self) -> None:
        job = self.jobs.pop(self.rng.randrange(len(self.jobs)))
        store = self.harness.store
        fails = self.rng.random() < 0.1
        if isinstance(job, WriteOut):
            if not fails:
                self.files[job.segment] = True
            store.wrote(job.segment, 0 if fails else job.nbytes, "no" if fails else "", self.now)
        else:
            self.memory[job.segment] = True
            store.restored(job.segment, "no" if fails else "", self.now, damaged=self.rng.random() < 0.5)
            if store.state(job.segment) != RESIDENT:
                self.memory.pop(job.segment, None)
        if not store.state(job.segment):
            self.memory.pop(job.segment, None)
            self.files.pop(job.segment, None)

    def make(self) -> None:
        self.made += 1
        segment, peer, size = self.made, self.rng.choice([A, B]), self.rng.randint(5, 40)

        def granted(why: str, text: str) -> None:
            self.answers += 1
            if not why:
                self.harness.store.add(segment, size, [peer], self.now)
                self.memory[segment] = True
                self.mapped[peer, segment] = 0

        self.open_requests += 1
        self.harness.store.request_space(size, peer, self.now, granted)

    def open(self, segment: int) -> None:
        peer = self.rng.choice([A, B])

        def opened(why: str, text: str) -> None:
            self.answers += 1
            if not why:
                assert segment in self.memory, "handed over without memory"
                self.mapped[peer, segment] = self.mapped.get((peer, segment), 0) + self.rng.randint(0, 1)

        self.open_requests += 1
        self.harness.store.open(segment, peer, self.now, opened)

    def answer(self) -> None:
        peer, segment = self.asked.pop(self.rng.randrange(len(self.asked)))
        if self.mapped.get((peer, segment)):
            self.harness.store.busy(peer, segment, self.now)
        else:
            self.mapped.pop((peer, segment), None)
            self.harness.store.closed(peer, segment, 0, self.now)

    def drop(self, segment: int) -> None:
        if self.harness.store.drop(segment, self.now):
            self.memory.pop(segment, None)
            self.files.pop(segment, None)
        for key in [key for key in self.mapped if key[1] == segment]:
            del self.mapped[key]

    def step(self) -> None:
        known = list(self.harness.store._cells)
        known = [one for one in known if not self.harness.store._cells[one].dropped]
        choice = self.rng.random()
        if choice < 0.2:
            self.make()
        elif choice < 0.45 and known:
            self.open(self.rng.choice(known))
        elif choice < 0.6 and self.asked:
            self.answer()
        elif choice < 0.8 and self.jobs:
            self.end_job()
        elif choice < 0.9 and self.mapped:
            key = self.rng.choice(list(self.mapped))
            self.mapped[key] = 0
        elif choice < 0.93 and known:
            self.drop(self.rng.choice(known))
        else:
            self.now += 0.05
            self.harness.store.poll(self.now)
        self.carry_out()

    def finish(self) -> None:
        """Close all views and finish all I/O, after which every request must have a reply."""
        for _ in range(2000):
            if self.answers == self.open_requests:
                return
            self.mapped = dict.fromkeys(self.mapped, 0)
            while self.asked:
                self.answer()
                self.carry_out()
            while self.jobs:
                self.end_job()
                self.carry_out()
            self.now += 0.05
            self.harness.store.poll(self.now)
            self.carry_out()
        raise AssertionError(f"{self.open_requests - self.answers} requests were never answered")


@pytest.mark.parametrize("seed", range(40))
def test_mapped_segments_are_never_evicted_and_every_request_is_answered(seed: int) -> None:
    world = World(seed)
    for _ in range(400):
        world.step()
    world.finish()
    sizes = [cell.size for cell in world.harness.store._cells.values() if cell.state in (RESIDENT, READING)]
    assert world.harness.store.used_bytes == sum(sizes)


def test_request_is_refused_if_the_disk_hangs_and_the_store_recovers_with_the_disk():
    harness = full()
    harness.ask("new", 40)
    harness.store.closed(A, 1, 0, 0.0)
    harness.store.poll(20.0)
    assert not harness.replies
    harness.store.poll(30.0)
    assert harness.replies == [("new", SPILL, "the spill directory has not completed a write for 30 s")]
    harness.store.wrote(1, 40, "", 31.0)
    harness.ask("again", 40, 31.0)
    assert harness.replies[1:] == [("again", "", "")]
