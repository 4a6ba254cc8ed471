"""Segments are shared, never change under a reader, and leave nothing behind."""

import contextlib
import fcntl
import gc
import itertools
import mmap
import multiprocessing
import os
import re
import resource
import select
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest

from tests.interrupts import is_interrupted
from tests.runtime.store.support import ALICE, BOB, CAPACITY, MIB, Location, get, write
from tests.until import HANGS_S, until
from zmesh import _system
from zmesh._runtime.store import client as store
from zmesh._runtime.store import mappings, protocol, slabs
from zmesh._runtime.store.client import Store
from zmesh._runtime.store.server import SegmentServer
from zmesh._runtime.store.slabs import class_bytes
from zmesh.exceptions import LocalProtocolError, NodeDiedError, NotRunningError, ObjectLostError, StoreFullError


class Node:
    """A thread that serves segments as a node's loop does. `call` runs a function inside that loop."""

    def __init__(self, path: str, capacity: int = CAPACITY) -> None:
        self.path = path
        self.server = SegmentServer(path, capacity)
        self.server._extents.packed_bytes_max = 0  # test_arenas.py covers packed segments
        self._calls: list[tuple[Callable[[], Any], list[Any], threading.Event]] = []
        self._wake, self._waker = socket.socketpair()
        self._stopped = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped:
            ready, _, _ = select.select([*self.server.filenos(), self._wake], [], [])
            for fd in ready:
                if fd is self._wake:
                    self._wake.recv(1)
                    function, result, done = self._calls.pop(0)
                    result.append(function())
                    done.set()
                    continue
                self.server.handle(fd)

    def call(self, function: Callable[[], Any]) -> Any:
        result: list[Any] = []
        done = threading.Event()
        self._calls.append((function, result, done))
        self._waker.send(b"x")
        assert done.wait(60)
        return result[0]

    def stop(self) -> None:
        if not self._stopped:
            self.call(lambda: setattr(self, "_stopped", True))
            self._thread.join()
            self.server.close()
            self._wake.close()
            self._waker.close()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(str(tmp_path / "segments"))
    yield node
    node.stop()


@pytest.fixture
def alice(node: Node) -> Iterator[Store]:
    alice = Store(node.path, ALICE)
    yield alice
    alice.close()


@pytest.fixture
def bob(node: Node) -> Iterator[Store]:
    bob = Store(node.path, BOB)
    yield bob
    bob.close()


def put(store: Store, value: Any) -> Location:
    """Write an object without committing it, which only spilling needs."""
    slab, nbytes = write(store, value)
    return Location(slab.segment, nbytes)


def descriptors() -> int:
    """Count open descriptors. This may be one too high, because the node closes a received one after replying."""
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


def mapped_segments(pid: str = "self") -> int:
    return Path(f"/proc/{pid}/maps").read_text().count("memfd:zmesh (deleted)")


def test_allocation_size_is_rounded_up_by_at_most_25_percent() -> None:
    kib = 1024
    assert [class_bytes(n) // kib for n in (0, 1, 64 * kib, 64 * kib + 1, 81 * kib, 100 * kib, 127 * kib)] == [
        *(64, 64, 64, 80, 96, 112, 128)
    ]
    for n in (65_537, 10**6, 64 * MIB, 64 * MIB + 1, 10**10, 2**40 - 1):
        size = class_bytes(n)
        assert n <= size <= 1.25 * n + 1
        assert size % mmap.PAGESIZE == 0
        assert class_bytes(size) == size
        assert class_bytes(size + 1) > size


# Writing and reading.


def test_object_is_readable_by_its_writer_and_by_other_clients(alice: Store, bob: Store) -> None:
    array = np.arange(100_000.0)
    location = put(alice, {"a": array})
    for reader in (alice, bob):
        result = get(reader, location)["a"]
        np.testing.assert_array_equal(result, array)
        assert result.ctypes.data % 64 == 0


def test_the_descriptor_a_reader_gets_is_read_only(node: Node, alice: Store) -> None:
    segment, _ = put(alice, np.arange(100_000))
    channel = store.Channel(node.path, b"x")
    (size,), (fd,) = channel.request(protocol.OpenRequest(segment))
    assert size == class_bytes(800_000)
    assert fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
    assert fcntl.fcntl(fd, fcntl.F_GETFD) & fcntl.FD_CLOEXEC
    with pytest.raises(PermissionError):
        mmap.mmap(fd, size)
    os.close(fd)
    channel.close()


def test_ctrl_c_interrupts_a_request_that_waits_for_another_threads_reply(node):
    channel = store.Channel(node.path, b"x")
    request = protocol.OpenRequest(12345)
    expected = channel.request(request)
    with contextlib.closing(channel), ThreadPoolExecutor() as threads:
        for position in itertools.count():
            stalled, resume = threading.Event(), threading.Event()
            threads.submit(node.call, lambda stalled=stalled, resume=resume: (stalled.set(), resume.wait(HANGS_S)))
            stalled.wait()
            other = threads.submit(channel.request, request)
            until(lambda: channel._reader)
            threading.Timer(0.02, resume.set).start()
            was_interrupted = is_interrupted(position, channel.request, request)
            assert other.result(HANGS_S) == channel.request(request) == expected
            if not was_interrupted:
                break


def test_segment_cannot_be_truncated_while_it_may_be_read(node: Node, alice: Store) -> None:
    segment, _ = put(alice, np.arange(100_000))
    extents: list[Any] = []
    node.call(lambda: node.server.open(segment, b"", extents.append))
    with pytest.raises(PermissionError):
        os.ftruncate(extents[0].fd, 0)


@pytest.mark.parametrize("size", [10_000, 300_000])
def test_modifications_by_a_reader_are_private(alice: Store, bob: Store, size: int) -> None:
    location = put(alice, np.arange(size))
    for reader in (alice, bob):
        unpinned: list[int] = []
        modified, other = (get(reader, location, lambda seen=unpinned: seen.append(1)) for _ in range(2))
        modified += 1
        modified[-1] = -1
        for array in (other, get(alice, location), get(bob, location)):
            assert (array[:3].tolist(), array[-1]) == ([0, 1, 2], size - 1)
        assert unpinned == []
        del modified, other, array
        assert unpinned == [1, 1]
        assert (get(reader, location) == np.arange(size)).all()  # reuses the mapping that was modified


@pytest.mark.parametrize("size", [10_000, 300_000])
def test_recycled_segment_is_rewritten_and_read_through_the_same_mapping(alice: Store, bob: Store, size: int) -> None:
    first = put(alice, np.full(size, 1))
    array = get(bob, first)
    array[0] = 5
    address = array.ctypes.data
    del array
    alice.recycle(first.segment)
    second = put(alice, np.full(size - 10, 2))
    assert second.segment == first.segment
    array = get(bob, second)
    assert array.ctypes.data == address
    assert (array == 2).all()


def test_unmodified_pages_stay_mapped_between_reads_of_an_object(
    alice: Store, bob: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mapping them again is much slower than checking whether any was written."""
    location = put(alice, np.ones(500_000))

    def read() -> int:
        """Return how many page faults that took."""
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        assert get(bob, location)[::512].sum() == 977
        return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

    first = read()
    assert read() < first / 4
    get(bob, location)[-1] = 5
    assert read() > first / 2
    with monkeypatch.context() as patch:
        patch.setattr(mappings, "CHECK_S_PER_BYTE", 1.0)  # simulates a reader that held a large array only briefly,
        patch.setattr(mappings, "page_faults", itertools.count(1).__next__)  # while the process had other faults
        read()
        assert read() > first / 2
    monkeypatch.setattr(os, "pread", lambda *_: b"")  # simulates a system without /proc/self/pagemap
    read()
    assert read() > first / 2


@pytest.mark.parametrize(("faults", "expects_check"), [(1, False), (0, True)])
def test_check_for_modified_pages_is_skipped_if_no_page_fault_occurred(
    alice: Store, bob: Store, monkeypatch: pytest.MonkeyPatch, faults: int, expects_check: bool
) -> None:
    """A count of zero means that the system does not count faults, so the check must run."""
    location = put(alice, np.ones(500_000))
    checks: list[int] = []
    monkeypatch.setattr(mappings, "CHECK_S_PER_BYTE", 0.0)
    monkeypatch.setattr(mappings, "page_faults", lambda: faults)
    monkeypatch.setattr(_system, "has_private_pages", lambda table, memory, size: checks.append(size))
    assert get(bob, location).sum() == 500_000
    assert bool(checks) is expects_check


@pytest.mark.parametrize("size", [70_000, 300_000])
def test_a_small_object_stays_mapped_unless_a_reader_modifies_it(
    alice: Store, bob: Store, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    location, resets, reset_mapping = put(alice, np.ones(size, np.uint8)), [], _system.reset_mapping
    monkeypatch.setattr(_system, "reset_mapping", lambda *arguments: resets.append(reset_mapping(*arguments)))
    assert get(bob, location).all()
    assert not resets
    for position in (0, size // 2, size - 1):
        get(bob, location)[position] = 0
        assert get(bob, location).all()
    assert len(resets) == 3


def test_writes_are_undone_if_the_page_table_cannot_be_read(alice, bob, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    location = put(alice, np.ones(10_000))
    monkeypatch.setattr(mappings, "CHECK_S_PER_BYTE", 0.0)
    monkeypatch.setattr(_system, "has_private_pages", refuse)
    get(bob, location)[0] = 0
    assert get(bob, location).all()


def test_a_write_to_the_last_partial_page_of_a_mapping_is_undone() -> None:
    """Some size classes are not whole pages on systems with pages of 64 KiB."""
    size = 5 * mmap.PAGESIZE // 4
    with open(_system.memory_file("test"), "wb") as file:
        file.truncate(size)
        mapping = mappings.OwnMappings().map(file.fileno(), size)
    mapping.lend()
    mapping.memory[size - 1] = 1
    mapping.restore()
    assert mapping.memory[size - 1] == 0


def test_reading_falls_back_to_a_read_only_mapping_when_private_memory_is_limited(alice: Store) -> None:
    """Simulates vm.overcommit_memory=2, with a limit just above what the process already uses."""
    location = put(alice, np.ones(1_000_000))
    limit = resource.getrlimit(resource.RLIMIT_DATA)
    used = int(re.search(r"VmData:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024  # type: ignore[index]
    resource.setrlimit(resource.RLIMIT_DATA, (used + 4 * MIB, limit[1]))
    try:
        array = get(alice, location)
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, limit)
    assert array.sum() == 1_000_000
    assert not array.flags.writeable


def test_most_recently_freed_segment_is_reused_first(alice: Store) -> None:
    slabs = [alice.allocate(100_000) for _ in range(3)]
    for slab in slabs:
        alice.recycle(slab.segment)
    assert alice.allocate(100_000) is slabs[2]
    assert alice.allocate(100_000) is slabs[1]
    assert alice.allocate(200_000) is not slabs[0]


def test_later_puts_do_not_overwrite_an_array_that_a_reader_holds(alice: Store, bob: Store) -> None:
    location = put(alice, np.full(100_000, 7))
    array = get(bob, location)
    later = [put(alice, np.full(100_000, number)) for number in range(10)]
    assert location not in later
    assert (array == 7).all()


def test_segment_freed_twice_is_reused_only_once(alice: Store) -> None:
    slab = alice.allocate(100_000)
    alice.recycle(slab.segment)
    alice.recycle(slab.segment)
    assert alice.allocate(100_000) is slab
    assert alice.allocate(100_000) is not slab


def test_discarded_segment_stays_readable_and_is_never_rewritten(node: Node, alice: Store, bob: Store) -> None:
    location = put(alice, np.full(100_000, 7))
    mine = get(alice, location)
    alice.discard(location.segment)
    alice.recycle(location.segment)
    put(alice, np.full(100_000, 8))
    assert (mine == 7).all()
    for reader in (alice, bob):
        assert (get(reader, location) == 7).all()
    assert location.segment in node.server.segments_of(ALICE)


def test_object_is_unpinned_once_when_the_last_array_that_views_it_is_deleted(alice: Store, bob: Store) -> None:
    location = put(alice, [np.arange(50_000), np.arange(60_000)])
    for reader in (alice, bob):
        unpinned: list[int] = []
        first, other = get(reader, location, lambda seen=unpinned: seen.append(1))
        part = other[5:10]
        del first, other
        gc.collect()
        assert unpinned == []
        assert part.tolist() == [5, 6, 7, 8, 9]
        del part
        assert unpinned == [1]


def test_a_value_without_arrays_is_unpinned_at_once(alice: Store, bob: Store) -> None:
    unpinned: list[int] = []
    assert get(bob, put(alice, b"x" * 100_000), lambda: unpinned.append(1)) == b"x" * 100_000
    assert unpinned == [1]


def test_a_view_in_a_cycle_is_unpinned_by_the_garbage_collector(alice: Store, bob: Store) -> None:
    unpinned: list[int] = []
    cycle: list[Any] = [get(bob, put(alice, np.arange(100_000)), lambda: unpinned.append(1))]
    cycle.append(cycle)
    del cycle
    assert unpinned == []
    gc.collect()
    assert unpinned == [1]


def test_views_stay_valid_after_everything_is_closed(node: Node) -> None:
    alice, bob = Store(node.path, ALICE), Store(node.path, BOB)
    location = put(alice, np.full(100_000, 7))
    arrays = [get(alice, location), get(bob, location), get(bob, location)]
    alice.close()
    bob.close()
    node.stop()
    assert [int(array.sum()) for array in arrays] == [700_000] * 3


def test_missing_segment_raises_object_lost_error(node: Node, alice: Store, bob: Store) -> None:
    with pytest.raises(ObjectLostError, match="segment 7b"):
        bob.view(123, 1, int)
    location = put(alice, np.arange(100_000))
    node.call(lambda: node.server.drop([location.segment]))
    unpinned: list[int] = []
    with pytest.raises(ObjectLostError):
        bob.view(*location, lambda: unpinned.append(1))
    assert unpinned == []


def test_object_longer_than_its_segment_is_reported_as_lost(alice: Store, bob: Store) -> None:
    segment, _ = put(alice, np.arange(100_000))
    for reader in (alice, bob, bob):
        with pytest.raises(ObjectLostError, match="it has 917,504 bytes, the object 1,000,000"):
            reader.view(segment, 1_000_000, int)


# The cache of mappings.


@pytest.mark.parametrize(("mappings_max", "files_max", "kept"), [(3, 1024, 3), (4096, 1024, 64), (4096, 4096, 70)])
def test_idle_mappings_are_limited_in_number(monkeypatch, alice, bob, mappings_max, files_max, kept) -> None:
    monkeypatch.setattr(store, "MAPPINGS_MAX", mappings_max)
    monkeypatch.setattr(store, "MAPPINGS_SHARE", 1)
    monkeypatch.setattr(store.descriptors, "limit", lambda: files_max)
    locations = [put(alice, np.arange(10_000)) for _ in range(70)]
    before = mapped_segments()
    for location in locations:
        get(bob, location)
    assert mapped_segments() == before + kept


def test_idle_mappings_are_limited_in_bytes(alice: Store, bob: Store) -> None:
    locations = [put(alice, np.zeros(MIB, np.uint8)) for _ in range(8)]
    before = mapped_segments()
    for location in locations:
        get(bob, location)
    assert mapped_segments() == before + 3  # of 1.25 MiB each, in a quarter of 16 MiB


def test_mappings_in_use_are_kept_even_above_the_limit(
    monkeypatch: pytest.MonkeyPatch, alice: Store, bob: Store
) -> None:
    monkeypatch.setattr(store, "MAPPINGS_MAX", 2)
    locations = [put(alice, np.full(10_000, number)) for number in range(8)]
    before = mapped_segments()
    arrays = [get(bob, location) for location in locations]
    assert mapped_segments() == before + 8
    assert [array[0] for array in arrays] == [*range(8)]
    del arrays
    assert mapped_segments() == before + 2


def test_trimming_the_store_unmaps_segments_that_no_array_uses(alice: Store, bob: Store) -> None:
    locations = [put(alice, np.arange(100_000)) for _ in range(3)]
    arrays = [get(bob, location) for location in locations]
    before = mapped_segments()
    del arrays[1:]
    bob.trim()
    assert mapped_segments() == before - 2


# Accounting.


@pytest.mark.slow
def test_trimming_the_store_releases_free_segments(node: Node, alice: Store) -> None:
    kept = alice.allocate(MIB)
    for slab in [alice.allocate(MIB) for _ in range(3)]:
        alice.recycle(slab.segment)
    assert node.server.used_bytes == 4 * MIB
    before, mapped = descriptors(), mapped_segments()
    assert alice.trim() == 3 * MIB
    until(lambda: node.server.used_bytes == MIB)
    del slab
    assert node.server.segments_of(ALICE) == [kept.segment]
    until(lambda: descriptors() <= before - 3)  # the node had one for each slab; a mapping holds none
    assert mapped_segments() == mapped - 3


def test_store_full_error_reports_sizes(node: Node, alice: Store) -> None:
    alice.allocate(10 * MIB)
    with pytest.raises(StoreFullError) as caught:
        alice.allocate(8 * MIB, wait_s=0.01)
    text = str(caught.value)
    for number in ("8,388,608 bytes", "6,291,456 of 16,777,216 are free", "object_store_memory"):
        assert number in text
    attributes = {"needed_bytes": 8 * MIB, "free_bytes": 6 * MIB, "capacity_bytes": CAPACITY}
    assert attributes.items() <= caught.value.__dict__.items()
    assert node.server.accounting.wants_trim
    assert node.server.used_bytes == 10 * MIB


def test_object_larger_than_the_store_is_refused_without_waiting(alice: Store) -> None:
    start = time.monotonic()
    with pytest.raises(StoreFullError):
        alice.allocate(CAPACITY + 1, wait_s=2 * HANGS_S)
    assert time.monotonic() - start < HANGS_S


def test_client_releases_its_free_segments_when_the_store_is_full(node: Node, alice: Store) -> None:
    for slab in [alice.allocate(5 * MIB) for _ in range(3)]:
        alice.recycle(slab.segment)
    assert alice.allocate(12 * MIB, wait_s=0).size == 12 * MIB
    assert node.server.used_bytes == 12 * MIB


def test_allocation_waits_for_other_clients_to_release_free_segments(node: Node, alice: Store, bob: Store) -> None:
    bob.recycle(bob.allocate(12 * MIB).segment)

    def trim_when_asked() -> None:
        until(lambda: node.server.accounting.wants_trim)
        bob.trim()

    helper = threading.Thread(target=trim_when_asked)
    helper.start()
    assert alice.allocate(12 * MIB, wait_s=5).size == 12 * MIB
    helper.join()


def test_reserved_bytes_count_towards_capacity(node: Node, alice: Store) -> None:
    assert node.call(lambda: node.server.reserve(10 * MIB))
    assert not node.call(lambda: node.server.reserve(7 * MIB))
    with pytest.raises(StoreFullError):
        alice.allocate(8 * MIB, wait_s=0)
    node.call(lambda: node.server.release(10 * MIB))
    alice.allocate(8 * MIB, wait_s=0)
    with pytest.raises(AssertionError):
        node.server.release(9 * MIB)


def test_allocation_fails_cleanly_when_the_host_is_out_of_memory(
    node: Node, alice: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(fd: int, offset: int, length: int) -> None:
        raise OSError(28, "No space left on device")

    before = descriptors()
    with monkeypatch.context() as patch:
        patch.setattr(_system, "populate", lambda *_: False)
        patch.setattr(os, "posix_fallocate", refuse)
        with pytest.raises(StoreFullError, match="no memory left"):
            alice.allocate(MIB)
    until(lambda: node.server.used_bytes == 0 and descriptors() <= before)
    alice.allocate(MIB)


def test_interrupted_allocation_releases_its_space(node: Node, alice: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(fd: int, offset: int, length: int) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(_system, "populate", lambda *_: False)
        patch.setattr(os, "posix_fallocate", interrupt)
        with pytest.raises(KeyboardInterrupt):
            alice.allocate(MIB)
    until(lambda: node.server.used_bytes == 0)


def test_free_segments_are_limited_in_number(node: Node, alice: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slabs, "FREE_SLABS_MAX", 2)
    for slab in [alice.allocate(MIB) for _ in range(5)]:
        alice.recycle(slab.segment)
    until(lambda: node.server.used_bytes == 2 * MIB)


def test_a_full_free_list_admits_the_spare_segments_of_another_size(monkeypatch):
    monkeypatch.setattr(slabs, "FREE_SLABS_MAX", 8)
    free = slabs.FreeSlabs()
    sizes = [MIB] * 8 + [2 * MIB] * 3
    evicted = [slab for segment, size in enumerate(sizes) for slab in free.keep(slabs.Slab(segment, size, None, None))]
    assert [slab.size for slab in evicted] == [MIB] * 3
    assert sorted(slab.size for slab in free.take_all()) == sizes[3:]


def test_a_full_free_list_of_small_segments_still_lets_a_large_one_be_reused(node, alice, monkeypatch):
    monkeypatch.setattr(slabs, "FREE_SLABS_MAX", 3)
    for slab in [alice.allocate(MIB) for _ in range(3)]:
        alice.recycle(slab.segment)
    large = alice.allocate(4 * MIB)
    alice.recycle(large.segment)
    assert alice.allocate(4 * MIB) is large
    until(lambda: node.server.used_bytes == 6 * MIB)


def test_free_segments_are_released_to_make_room_for_another_size(
    node: Node, alice: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slabs, "FREE_BYTES", 2 * MIB)
    for slab in [alice.allocate(MIB) for _ in range(8)]:
        alice.recycle(slab.segment)
    used = []
    for _ in range(4):
        alice.allocate(2 * MIB)
        used.append(node.server.used_bytes // MIB)
    assert used == [8, 8, 9, 11]  # three free slabs remain: FREE_BYTES, plus the one that each size keeps


def test_alternating_between_two_sizes_reuses_segments(alice: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slabs, "FREE_BYTES", 0)
    segments = []
    for size in [MIB, 2 * MIB] * 3:
        segments.append(alice.allocate(size).segment)
        alice.recycle(segments[-1])
    assert segments == segments[:2] * 3


def test_released_segment_frees_its_pages_even_while_mapped(alice: Store) -> None:
    slab = alice.allocate(MIB)
    slab.view[:] = b"x" * MIB
    alice.recycle(slab.segment)
    alice.trim()
    assert slab.view == bytes(MIB)


def test_the_segments_of_a_client_outlive_it_until_they_are_dropped(node: Node, alice: Store, bob: Store) -> None:
    used, unused = put(alice, np.full(100_000, 7)), put(alice, np.arange(100_000))
    polled = len(node.server.filenos())
    alice.close()
    until(lambda: len(node.server.filenos()) == polled - 1)
    assert (get(bob, used) == 7).all()
    node.call(lambda: node.server.drop_unused_of(ALICE, [used.segment]))
    assert node.server.segments_of(ALICE) == [used.segment]
    with pytest.raises(ObjectLostError):
        get(bob, unused)
    node.call(lambda: node.server.drop([used.segment, 12345]))
    assert node.server.used_bytes == 0
    assert node.server.segments_of(ALICE) == []


def test_node_process_can_allocate_its_own_segments(node: Node, bob: Store) -> None:
    results: list[Any] = []
    node.call(lambda: node.server.create(MIB, b"node", lambda *result: results.append(result)))
    ((segment, _),) = results
    node.call(lambda: node.server.open(segment, b"node", lambda extent: os.pwrite(extent.fd, b"hello", 0)))
    node.call(lambda: node.server.create(CAPACITY, b"node", lambda *result: results.append(result)))
    assert results[1:] == [(0, "full")]
    assert bytes(bob.view(segment, 5, int)) == b"hello"
    with pytest.raises(ObjectLostError):
        bob.view(segment ^ 1, 5, int)


def test_descriptors_of_dropped_segments_are_passed_to_the_close_callback(tmp_path: Path) -> None:
    closed: list[int] = []
    server = SegmentServer(str(tmp_path / "s"), CAPACITY, closed.append)
    fds: list[int] = []
    segments: list[int] = []
    server.create(2 * MIB, b"node", lambda segment, result: segments.append(segment))
    server.open(segments[0], b"", lambda extent: fds.append(extent.fd))
    server.drop(segments)
    assert closed == fds
    server.close()
    os.close(fds[0])


# Channel errors.


@contextlib.contextmanager
def raw_client(node: Node) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
        client.settimeout(5)
        client.connect(node.path)
        yield client


HELLO = [1, "hello", b"raw"]
MALFORMED = {
    "no msgpack": b"\xc1",
    "no list": msgpack.packb(5),
    "too short": msgpack.packb([1, "hello"]),
    "unknown verb": msgpack.packb([1, "destroy", 1]),
    "a second hello": msgpack.packb(HELLO),
    "hello with a number": msgpack.packb([1, "hello", 5]),
    "open without an id": msgpack.packb([1, "open", None]),
    "unregister of a number": msgpack.packb([1, "unregister", 5]),
    "too long": msgpack.packb([1, "unregister", [1] * 70_000]),
    "half": msgpack.packb(HELLO)[:-1],
}


@pytest.mark.parametrize("name", MALFORMED)
def test_a_malformed_request_ends_that_connection_only(node: Node, alice: Store, name: str) -> None:
    with raw_client(node) as client:
        client.send(msgpack.packb(HELLO))
        assert msgpack.unpackb(client.recv(100)) == [1, CAPACITY, 0]
        client.send(MALFORMED[name])
        assert client.recv(100) == b""
    alice.allocate(MIB)


def test_request_before_the_handshake_disconnects_the_client(node: Node) -> None:
    with raw_client(node) as client:
        client.send(msgpack.packb([1, "open", 1]))
        assert client.recv(100) == b""


@pytest.mark.slow
def test_unsealed_descriptor_is_refused_and_closed(node: Node, tmp_path: Path) -> None:
    loose = _system.memory_file("loose")
    file = os.open(tmp_path / "file", os.O_CREAT | os.O_RDWR)
    for fd in (loose, file):
        before = descriptors()
        with raw_client(node) as client:
            client.send(msgpack.packb(HELLO))
            client.recv(100)
            socket.send_fds(client, [msgpack.packb([2, "register", 9])], [fd])
            assert client.recv(100) == b""
        until(lambda before=before: descriptors() <= before)
        os.close(fd)
    assert node.server.used_bytes == 0


def test_unexpected_descriptors_are_closed(node: Node) -> None:
    reader, writer = os.pipe()
    with raw_client(node) as client:
        socket.send_fds(client, [msgpack.packb(HELLO)], [writer])
        assert msgpack.unpackb(client.recv(100)) == [1, CAPACITY, 0]
        os.close(writer)
        assert os.read(reader, 1) == b""
    os.close(reader)


def test_request_to_register_a_segment_is_refused_if_the_client_has_already_died(node: Node) -> None:
    """The node may learn of a death before it reads the last requests. Such a segment would never be dropped."""
    fd = _system.memory_file("late")
    os.ftruncate(fd, MIB)
    _system.seal(fd)
    with raw_client(node) as client:
        client.send(msgpack.packb(HELLO))
        client.recv(100)
        node.call(lambda: node.server.drop_unused_of(b"raw", []))
        socket.send_fds(client, [msgpack.packb([2, "register", 9])], [fd])
        assert client.recv(100) == b""
    os.close(fd)
    assert node.server.used_bytes == 0


def test_client_cannot_unregister_or_replace_another_clients_segment(node: Node, alice: Store) -> None:
    segment = alice.allocate(MIB).segment
    with raw_client(node) as client:
        client.send(msgpack.packb(HELLO))
        client.recv(100)
        client.send(msgpack.packb([0, "unregister", [segment, "x", None]]))
        client.send(msgpack.packb([2, "open", segment]))
        assert msgpack.unpackb(client.recv(100)) == [2, MIB]
        client.send(msgpack.packb([3, "register", segment]))
        assert client.recv(100) == b""
    assert node.server.segments_of(ALICE) == [segment]


def test_client_that_reads_no_replies_is_disconnected(node: Node, alice: Store) -> None:
    with raw_client(node) as client:
        client.send(msgpack.packb(HELLO))
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            while True:
                client.send(msgpack.packb([1, "open", 1]))
    alice.allocate(MIB)


def test_process_of_another_user_is_disconnected(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    with pytest.raises(NodeDiedError):
        Store(node.path, BOB)


def test_lazy_store_client_connects_on_its_first_request(node: Node, alice: Store) -> None:
    location = put(alice, np.full(100_000, 7))
    lazy = Store(node.path, BOB, lazy=True)
    lazy.trim()
    lazy.unmap([location.segment])
    assert lazy._channel.socket is None
    assert (get(lazy, location) == 7).all()
    lazy.close()


def test_lazy_store_client_reports_a_dead_node_on_its_first_request(node: Node) -> None:
    node.stop()
    lazy = Store(node.path, BOB, lazy=True)
    with pytest.raises(NodeDiedError, match="the node of this program has died"):
        lazy.allocate(MIB)
    lazy.close()


def test_closed_lazy_store_client_does_not_connect(node: Node) -> None:
    lazy = Store(node.path, BOB, lazy=True)
    lazy.close()
    with pytest.raises(NodeDiedError, match="closed"):
        lazy._channel.request(protocol.OpenRequest(1))
    assert lazy._channel.socket is None


def test_unread_reply_is_not_mistaken_for_the_next_one(node: Node, alice: Store, bob: Store) -> None:
    """A KeyboardInterrupt between a request and its reply leaves the reply unread."""
    location = put(alice, np.full(100_000, 7))
    other = put(alice, np.zeros(300_000))
    before = descriptors()
    bob._channel.socket.send(msgpack.packb([0, "open", other.segment]))
    assert (get(bob, location) == 7).all()
    until(lambda: descriptors() <= before + 1)  # the mapping; the node closes its own a moment later


def test_stopped_node_raises_node_died_error(node: Node, alice: Store) -> None:
    alice.allocate(MIB)
    node.stop()
    with pytest.raises(NodeDiedError):
        alice.allocate(MIB)
    with pytest.raises(NodeDiedError):
        alice.view(5, 1, int)
    with pytest.raises(NodeDiedError, match="the node of this program has died"):
        Store(node.path, BOB)


def test_running_out_of_descriptors_reports_the_limit(node: Node, alice: Store, bob: Store) -> None:
    location = put(alice, np.arange(100_000))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    held: list[int] = []
    gc.collect()  # otherwise garbage from earlier tests could free descriptors during this one
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))
        for refused in (lambda: bob.view(*location, int), lambda: alice.allocate(MIB)):
            node.call(lambda: None)  # the node is a thread of this process, and may be about to close a descriptor
            with contextlib.suppress(OSError):
                while True:
                    held.append(os.dup(0))
            with pytest.raises(
                (StoreFullError, NodeDiedError), match=r"limit of 200 open files|no more|Too many open files"
            ):
                refused()
    finally:
        for fd in held:
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_closed_store_raises_not_running_error(node: Node) -> None:
    alice = Store(node.path, ALICE)
    slab = alice.allocate(MIB)
    alice.close()
    alice.close()
    alice.recycle(slab.segment)
    for use in (lambda: alice.allocate(MIB), lambda: alice.view(1, 1, int)):
        with pytest.raises(NotRunningError):
            use()
    assert alice.trim() == 0


def test_no_descriptor_is_left_after_use(tmp_path: Path) -> None:
    before = descriptors()
    node = Node(str(tmp_path / "segments"))
    alice, bob = Store(node.path, ALICE), Store(node.path, BOB)
    for number in range(20):
        location = put(alice, np.arange(10_000 * number))
        get(bob, location)
        (alice.recycle if number % 2 else alice.discard)(location.segment)
    alice.close()
    bob.close()
    node.stop()
    assert descriptors() <= before
    assert mapped_segments() == 0
    assert not os.path.exists(node.path)


# Processes.


def test_views_stay_pinned_while_a_forked_child_may_read_them(alice: Store, bob: Store) -> None:
    """Workers of multiprocessing read inherited arrays. A child that has called exec cannot, and pins nothing."""
    unpinned: list[int] = []
    arrays = [get(reader, put(alice, np.full(100_000, 7)), lambda: unpinned.append(1)) for reader in (alice, bob)]
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.read(reader, 1)
        os._exit(int(any((array != 7).any() for array in arrays)))
    other = subprocess.Popen(["sleep", "100"], preexec_fn=int)
    del arrays
    alice.allocate(100_000)
    bob.trim()
    assert unpinned == []
    os.write(writer, b"x")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

    def is_unpinned():
        alice.allocate(100_000)
        bob.trim()
        return unpinned == [1, 1]

    until(is_unpinned)  # Popen may return before exec has closed all descriptors
    other.kill()
    other.wait()
    os.close(reader)
    os.close(writer)


def test_forked_child_can_neither_use_nor_disturb_its_parents_store(node: Node, alice: Store) -> None:
    array = get(alice, put(alice, np.full(100_000, 7)), lambda: os.write(writer, b"unpinned"))
    reader, writer = os.pipe()
    alice._lock.raw.acquire()  # another thread might hold it just then
    child = os.fork()
    if child == 0:
        code = 1
        try:
            ok = int(array.sum()) == 700_000
            for use in (lambda: alice.allocate(1), lambda: alice.view(1, 1, int)):
                with pytest.raises(LocalProtocolError):
                    use()
            del array
            alice.recycle(1)
            alice.close()
            code = 0 if ok else 2
        finally:
            os._exit(code)
    alice._lock.raw.release()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    os.set_blocking(reader, False)
    with pytest.raises(BlockingIOError):
        os.read(reader, 100)
    alice.allocate(MIB)
    del array
    assert os.read(reader, 100) == b"unpinned"
    os.close(reader)
    os.close(writer)


def _produce(path: str, pipe: Any) -> None:
    producer = Store(path, ALICE)
    pipe.send(put(producer, np.full(100_000, 7)))
    pipe.recv()


@pytest.mark.slow
def test_array_stored_by_a_spawned_process_stays_readable_after_it_is_killed(node: Node, bob: Store) -> None:
    parent_end, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_produce, args=(node.path, child_end))
    process.start()
    location = parent_end.recv()
    array = get(bob, location)
    process.kill()
    process.join()
    assert (array == 7).all()
    assert (get(bob, location) == 7).all()
    parent_end.close()
    child_end.close()


def test_store_leaks_nothing_when_all_its_processes_are_killed(tmp_path: Path) -> None:
    """A server and a client in a child, killed with a segment in use: there was never a name to leave behind."""
    names = sorted(os.listdir("/dev/shm"))
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            node = Node(str(tmp_path / "segments"))
            client = Store(node.path, ALICE)
            put(client, np.ones(1_000_000))
            os.write(writer, b"x")
            signal.pause()
        finally:
            os._exit(1)
    try:
        assert os.read(reader, 1) == b"x"
        assert mapped_segments(str(child)) == 1
        assert sorted(os.listdir("/dev/shm")) == names
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    assert sorted(os.listdir("/dev/shm")) == names
    os.close(reader)
    os.close(writer)


def test_store_client_is_thread_safe(alice: Store, bob: Store) -> None:
    errors: list[BaseException] = []

    def work(number: int) -> None:
        try:
            for round_ in range(30):
                location = put(alice, np.full(20_000, number * 1000 + round_))
                array = get(bob, location)
                assert (array == number * 1000 + round_).all()
                del array
                alice.recycle(location.segment)
                if round_ % 10 == number:
                    alice.trim()
                    bob.trim()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
