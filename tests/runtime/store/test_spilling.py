"""Spilling: which segments are moved to disk, how requests wait for space, and how data is restored."""

import contextlib
import gc
import os
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest

from tests.runtime.store.support import ALICE, BOB, CAPACITY, MIB, Location, SpillingNode, get, put
from tests.until import until
from zmesh._core.store import spilling
from zmesh._core.store.spilling import RESIDENT, SPILLED
from zmesh._runtime.store import extents
from zmesh._runtime.store.client import Store
from zmesh._runtime.store.server import SegmentServer, Unavailable
from zmesh._runtime.store.spill_files import SpillDisk, Spilled
from zmesh.exceptions import ObjectLostError, SpillError, StoreFullError


@pytest.fixture(params=["none", "lz4", "none packed"])
def node(tmp_path: Path, request: Any) -> Iterator[SpillingNode]:
    node = SpillingNode(tmp_path / "segments", SpillDisk(str(tmp_path), request.param.split()[0]))
    if "packed" in request.param:
        node.server._extents.packed_bytes_max = 2 * MIB
    yield node
    node.stop()


@pytest.fixture
def alice(node: SpillingNode) -> Iterator[Store]:
    alice = node.stores[ALICE] = Store(node.path, ALICE)
    yield alice
    alice.close()


@pytest.fixture
def bob(node: SpillingNode) -> Iterator[Store]:
    bob = node.stores[BOB] = Store(node.path, BOB)
    yield bob
    bob.close()


def put_many(store: Store, count: int) -> list[Location]:
    """Put arrays of 1 MiB. The store has space for 12."""
    return [put(store, np.full(MIB // 8, number)) for number in range(count)]


def test_unused_objects_are_spilled_and_restored(node: SpillingNode, alice: Store, bob: Store) -> None:
    locations = put_many(alice, 40)
    assert node.server.used_bytes <= CAPACITY
    for reader in (bob, alice):
        for number, location in enumerate(locations):
            assert (get(reader, location) == number).all()


def test_a_small_spilled_object_is_restored_only_when_it_is_read_again(
    node: SpillingNode, alice: Store, bob: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A scan would otherwise push each object out of memory just before reading it."""
    monkeypatch.setattr("zmesh._runtime.store.server.SMALL_SHARE", 2)
    locations = put_many(alice, 11)

    def states() -> list[Any]:
        return node.call(lambda: [node.server.accounting.state(segment) for segment, _ in locations])

    until(lambda: node.server.used_bytes <= CAPACITY * spilling.SPILL_ABOVE)
    before = states()
    assert before[0] is SPILLED
    for number, location in enumerate(locations):
        assert (get(bob, location) == number).all()
    assert states() == before
    array = get(bob, locations[0])
    assert (array == 0).all()
    assert states()[0] is RESIDENT


def test_incompressible_data_is_restored(node: SpillingNode, alice: Store) -> None:
    values = [np.random.default_rng(number).bytes(MIB + number) for number in range(40)]
    locations = [put(alice, value) for value in values]
    assert [get(alice, location) for location in locations] == values


@pytest.mark.slow
def test_segments_being_read_are_not_spilled(node: SpillingNode, alice: Store, bob: Store) -> None:
    locations = put_many(alice, 4)
    held = [get(alice, locations[0]), get(bob, locations[1]), get(bob, locations[2])]
    put_many(alice, 30)
    assert [node.state(location) for location in locations] == [RESIDENT, RESIDENT, RESIDENT, SPILLED]
    assert [values[0] for values in held] == [0, 1, 2]
    del held
    gc.collect()
    until(lambda: put_many(alice, 1) and all(node.state(location) == SPILLED for location in locations))


def test_segments_being_written_are_not_spilled(
    node: SpillingNode, alice: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    slab = alice.allocate(MIB)
    slab.view[:5] = b"hello"
    allocate = os.posix_fallocate

    def unmap_meanwhile(*args: int) -> None:
        alice.unmap(list(node.server._segments))
        allocate(*args)

    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", unmap_meanwhile)
        other = alice.allocate(MIB)
    put_many(alice, 30)
    assert [node.state(Location(unfinished.segment, 0)) for unfinished in (slab, other)] == [RESIDENT] * 2
    assert bytes(slab.view[:5]) == b"hello"
    other.view[:5] = b"there"


def test_free_segment_is_dropped_instead_of_spilled(node: SpillingNode, alice: Store) -> None:
    locations = put_many(alice, 4)
    for segment, _ in locations:
        alice.recycle(segment)
    alice.unmap([segment for segment, _ in locations])
    until(lambda: node.server.used_bytes == 0)
    assert node.server.accounting.disk_bytes == 0
    assert alice.trim() == 0


def test_spilled_segment_that_does_not_fit_in_the_store_is_reported_as_out_of_space_and_not_as_lost(
    node: SpillingNode, alice: Store, bob: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spilling, "FULL_WAIT_S", 0.1)
    (cold,) = put_many(alice, 1)
    held = []
    while node.server.used_bytes + 2 * MIB <= CAPACITY or node.state(cold) != SPILLED:
        held.append(get(alice, put(alice, np.arange(MIB // 8))))
    results: list[Any] = []
    node.call(lambda: node.server.open(cold.segment, b"", results.append))
    until(lambda: results)
    assert results == [Unavailable.NO_SPACE]
    del held


def test_recycling_a_spilled_segment_deletes_it(node: SpillingNode, alice: Store, bob: Store) -> None:
    locations = put_many(alice, 40)
    on_disk = [location for location in locations if node.state(location) == SPILLED]
    for segment, _ in on_disk:
        alice.recycle(segment)
    alice.recycle(on_disk[0].segment)
    until(lambda: not any(node.state(location) for location in on_disk))
    with pytest.raises(ObjectLostError):
        get(bob, on_disk[0])
    alice.discard(locations[-1].segment)
    for location in locations:
        if location not in on_disk:
            get(bob, location)


def test_segments_share_a_spill_file_and_free_their_disk_space(
    tmp_path: Path, node: SpillingNode, alice: Store
) -> None:
    """A node can have more objects than descriptors."""
    locations = put_many(alice, 40)
    (file,) = node.server._disk._files
    initial_blocks = os.fstat(file).st_blocks
    first, *others = (location for location in locations if node.state(location) == SPILLED)
    blocks_max = 2 * initial_blocks / (1 + len(others))

    def only_first_remains() -> bool:
        for location in locations:  # some may still have been in the process of being spilled
            if location != first and node.state(location) == SPILLED:
                alice.recycle(location.segment)
        return os.fstat(file).st_blocks <= blocks_max

    until(only_first_remains)
    assert (get(alice, first) == 0).all()


def test_spill_files_are_not_visible_in_the_spill_directory(tmp_path: Path, node: SpillingNode, alice: Store) -> None:
    put_many(alice, 40)
    assert os.listdir(tmp_path) == ["segments"]


def test_allocation_waits_for_spilling_to_free_space(node: SpillingNode, alice: Store, bob: Store) -> None:
    held = [get(alice, location) for location in put_many(alice, 12)]
    begun = threading.Event()

    def release() -> None:
        begun.wait()
        time.sleep(0.05)
        held.clear()

    helper = threading.Thread(target=release)
    helper.start()
    begun.set()
    location = put(bob, np.arange(8 * MIB // 8))
    helper.join()
    assert get(bob, location)[-1] == MIB - 1


class SlowDisk(SpillDisk):
    """A disk whose reads block until `go` is set."""

    def __init__(self, directory: str) -> None:
        super().__init__(directory)
        self.go = threading.Event()

    def _read(self, spilled: Spilled, fd: int, done: Callable[[str, bool], None]) -> None:
        self.go.wait()
        super()._read(spilled, fd, done)


@pytest.fixture
def slow(tmp_path: Path) -> Iterator[tuple[SpillingNode, SlowDisk, Store]]:
    disk = SlowDisk(str(tmp_path))
    node = SpillingNode(tmp_path / "segments", disk)
    alice = node.stores[ALICE] = Store(node.path, ALICE)
    yield node, disk, alice
    disk.go.set()
    alice.close()
    node.stop()


def test_slow_restore_does_not_delay_other_requests(slow: tuple[SpillingNode, SlowDisk, Store]) -> None:
    node, disk, alice = slow
    locations = put_many(alice, 40)
    results: list[Any] = []
    threads = [threading.Thread(target=lambda: results.append(get(alice, locations[0])[0])) for _ in range(2)]
    for thread in threads:
        thread.start()
    until(lambda: node.state(locations[0]) == "reading")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as anonymous:
        anonymous.connect(node.path)
    assert get(alice, locations[-1])[0] == 39
    put(alice, np.arange(100_000))
    assert results == []
    disk.go.set()
    for thread in threads:
        thread.join(60)
    assert results == [0, 0]


def test_read_raises_object_lost_if_the_segment_is_freed_while_being_restored(
    slow: tuple[SpillingNode, SlowDisk, Store],
) -> None:
    node, disk, alice = slow
    locations = put_many(alice, 40)
    failed: list[Any] = []

    def read() -> None:
        try:
            get(alice, locations[0])
        except ObjectLostError as error:
            failed.append(error)

    thread = threading.Thread(target=read)
    thread.start()
    until(lambda: node.state(locations[0]) == "reading")
    node.call(lambda: node.server.drop([locations[0].segment]))
    thread.join(60)
    assert "released it" in str(failed[0])
    disk.go.set()
    until(lambda: not node.state(locations[0]))


def test_disconnect_before_the_handshake_does_not_cancel_other_pending_requests(
    node: SpillingNode, alice: Store
) -> None:
    locations = put_many(alice, 40)
    held = [get(alice, location) for location in locations[-12:]]
    results: list[Any] = []
    node.call(lambda: node.server.open(locations[0].segment, b"", results.append))
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as anonymous:
        anonymous.connect(node.path)
    until(lambda: len(node.server.filenos()) == 2)
    held.clear()
    until(lambda: results)
    assert results != [Unavailable.NO_SPACE]


def test_client_that_disconnects_while_waiting_for_space_leaves_no_segment(node: SpillingNode, alice: Store) -> None:
    held = [get(alice, location) for location in put_many(alice, 12)]
    slab = alice.allocate(8 * MIB)  # one allocation is allowed to exceed the capacity
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
        client.connect(node.path)
        client.send(msgpack.packb([1, "hello", b"carol"]))
        client.recv(100)
        fd = extents._create(8 * MIB)
        socket.send_fds(client, [msgpack.packb([2, "register", 7])], [fd])
        socket.send_fds(client, [msgpack.packb([3, "register", 8])], [fd])
        until(lambda: len(node.server._pending) == 2)
        client.send(msgpack.packb([0, "unregister", [8]]))
        until(lambda: len(node.server._pending) == 1)
        os.close(fd)
    until(lambda: not node.server._pending)
    alice.recycle(slab.segment)
    del held
    put_many(alice, 12)
    assert node.server.segments_of(b"carol") == []


def test_store_frees_the_segments_of_a_process_that_dies_during_an_unmap_request(tmp_path: Path) -> None:
    disk, requests = SpillDisk(str(tmp_path)), []
    server = SegmentServer(
        str(tmp_path / "s"),
        CAPACITY,
        disk=disk,
        disk_bytes_max=1 << 30,
        unmap=lambda *request: requests.append(request),
    )
    for _ in range(4):
        server.create(CAPACITY // 4, ALICE, lambda segment, result: server.fill(segment), mapped=True)
    assert {peer for peer, _ in requests} == {ALICE}, "the store is full, so some must be spilled"
    server.drop_unused_of(ALICE, [])
    until(lambda: server.disk_done() or server.used_bytes == server.accounting.disk_bytes == 0)
    server.accounting.check()
    server.close()


def test_spill_error_reports_the_disk_quota(tmp_path: Path) -> None:
    node = SpillingNode(tmp_path / "segments", SpillDisk(str(tmp_path)), disk_bytes_max=MIB // 2)
    alice = node.stores[ALICE] = Store(node.path, ALICE)
    with contextlib.closing(alice), pytest.raises(SpillError, match="of 524,288 bytes of spill_bytes_max") as caught:
        put_many(alice, 40)
    assert isinstance(caught.value, StoreFullError)
    node.stop()


def test_deleted_spill_directory_is_recreated(tmp_path: Path) -> None:
    directory = tmp_path / "cache" / "disk"
    directory.mkdir(parents=True)
    node = SpillingNode(tmp_path / "segments", SpillDisk(str(directory)))
    alice = node.stores[ALICE] = Store(node.path, ALICE)
    shutil.rmtree(tmp_path / "cache")
    with contextlib.closing(alice):
        put_many(alice, 40)
        assert directory.is_dir()
    node.stop()


def test_spill_error_reports_a_directory_that_cannot_be_created(tmp_path: Path) -> None:
    directory = tmp_path / "disk"
    node = SpillingNode(tmp_path / "segments", SpillDisk(str(directory)))
    alice = node.stores[ALICE] = Store(node.path, ALICE)
    directory.touch()
    with contextlib.closing(alice), pytest.raises(SpillError, match="File exists"):
        put_many(alice, 40)
    node.stop()


@pytest.mark.parametrize("compression", ["none", "lz4"])
@pytest.mark.parametrize("damage", ["short", "partial header", "empty", "garbage"])
def test_damaged_spill_file_is_detected(tmp_path: Path, compression: str, damage: str) -> None:
    disk = SpillDisk(str(tmp_path), compression)
    extent = extents.Extents(0, os.close).new_file(3 * MIB)
    os.pwrite(extent.fd, b"abcd" * (MIB // 2), 0)
    results: list[Any] = []
    disk.write(extent, 2 * MIB + 100, lambda *result: results.append(result))
    wait_for_result(disk, results)
    file, error = results.pop()
    assert not error
    if damage == "garbage":
        os.pwrite(file.fd, b"\xff" * 50, 5)
    else:
        os.ftruncate(file.fd, {"short": file.file_bytes - 10, "partial header": 3, "empty": 0}[damage])
    disk.read(file, extent, lambda *result: results.append(result))
    wait_for_result(disk, results)
    error, damaged = results.pop()
    if compression == "none" and damage == "garbage":
        assert not error  # uncompressed data has no check but its length
    else:
        assert "spill file" in error
        assert damaged
    disk.close()


def test_spilling_works_without_o_tmpfile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "O_TMPFILE", os.O_RDWR)  # a directory cannot be opened for writing: EISDIR
    disk = SpillDisk(str(tmp_path))
    extent = extents.Extents(0, os.close).new_file(MIB)
    results: list[Any] = []
    disk.write(extent, MIB, lambda *result: results.append(result))
    wait_for_result(disk, results)
    file, error = results.pop()
    assert (error, file.file_bytes) == ("", MIB)
    assert os.listdir(tmp_path) == []
    disk.close()


def wait_for_result(disk: SpillDisk, results: list[Any]) -> None:
    def has_result() -> bool:
        disk.run_callbacks()
        return bool(results)

    until(has_result)
