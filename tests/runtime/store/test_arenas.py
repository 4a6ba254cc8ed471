"""Packed segments: no array ever changes under its reader, and all memory is freed."""

import contextlib
import errno
import math
import os
import random
import resource
import subprocess
import sys
from typing import NamedTuple

import numpy as np
import psutil
import pytest

from tests.runtime.store.support import ALICE, BOB, Location, SpillingNode, get, put
from tests.until import HANGS_S, until
from zmesh import _system
from zmesh._core.store import spilling
from zmesh._runtime.network.bulk_segments import Segments
from zmesh._runtime.store import arenas, client, extents, leases, mappings, slabs
from zmesh._runtime.store.client import Store
from zmesh._runtime.store.spill_files import SpillDisk
from zmesh._runtime.values.serialization import unpack_segment
from zmesh.exceptions import StoreFullError

WEIGHTS = {"put": 30, "get": 30, "copy": 15, "write": 8, "release": 25, "recycle": 12, "drop": 5, "trim": 1, "close": 1}
SMALL_LIMITS = [
    (arenas, "LEASES_MAX", 2),
    (arenas, "OPEN_MAX", 1),
    (client, "SLOT_MAPPINGS_MAX", 2),
    (extents, "ARENA_BYTES_MIN", 1),
    (mappings, "OWN_MAPPINGS_MAX", 1),
    (slabs, "FREE_SLABS_MAX", 1),
    (spilling, "WANTED_MAX", 2),
    (spilling, "SPILL_ABOVE", 0.1),
]


@contextlib.contextmanager
def serving(tmp_path, monkeypatch, compression="none"):
    monkeypatch.setattr(leases, "RETRY_S", 0.01)
    monkeypatch.setattr(leases, "RECALL_DELAY_S", 0.0)
    node = SpillingNode(tmp_path / "segments", SpillDisk(str(tmp_path), compression) if compression else None)
    try:
        yield node
    finally:
        for store in node.stores.values():
            store.close()
        node.stop()


def connect(node, peer):
    store = node.stores[peer] = Store(node.path, peer)
    return store


def allocated_bytes(node):
    table = node.server._extents._arenas
    return node.call(lambda: sum(os.fstat(arena.fd).st_blocks * 512 for group in table.values() for arena in group))


class View(NamedTuple):
    location: Location
    array: np.ndarray
    expected: int


def run_random_operations(node, rng):
    stores = [connect(node, rng.randbytes(16)) for _ in range(3)]
    values, producers, views = {}, {}, []  # `values` has the objects that still exist, by location
    for step in range(1, 400):
        action = rng.choices([*WEIGHTS], WEIGHTS.values())[0]
        store, location = rng.choice(stores), rng.choice([*values] or [None])
        if action == "put":
            location = put(store, np.full(rng.choice([9000, 9000, 9000, 15_000, 80_000, 140_000]), step))
            values[location], producers[location] = step, store
        elif action == "get" and location and len(views) < 10:
            location = rng.choice([location, *(view.location for view in views[:1] if view.location in values)])
            views.append(View(location, get(store, location), values[location]))
        elif action == "copy" and location and (copy := store.copy(*location)) is not None:
            assert (unpack_segment(copy) == values[location]).all()
        elif action == "write" and views:
            views[-1].array[:] = -step
            views[-1] = views[-1]._replace(expected=-step)
        elif action == "release" and views:
            del views[rng.randrange(len(views))]
        elif action == "recycle" and location and producers[location] in stores:
            if all(view.location != location for view in views):
                del values[location]
                producers[location].recycle(location.segment)
        elif action == "drop" and views and values.pop(views[0].location, None):  # as when its owner dies
            node.call(lambda: node.server.drop([views[0].location.segment]))
        elif action == "trim":
            store.trim()
        elif action == "close":
            store.close()
            stores[stores.index(store)] = connect(node, rng.randbytes(16))
        assert all((array[::256] == value).all() for _, array, value in views), step


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "6"))))
@pytest.mark.parametrize("address_space", [math.inf, 1 << 20, 1 << 40])
def test_random_store_operations_neither_corrupt_arrays_nor_leak_memory(tmp_path, monkeypatch, seed, address_space):
    rng = random.Random(seed)
    monkeypatch.setattr(client, "address_space_limit", lambda: address_space)
    for limit in rng.sample(SMALL_LIMITS, 3):
        monkeypatch.setattr(*limit)
    with serving(tmp_path, monkeypatch, rng.choice(["none", "lz4"])) as node:
        run_random_operations(node, rng)
        node.call(lambda: node.server.drop(list(node.server._segments)))
        until(lambda: allocated_bytes(node) == 0)


def test_arena_frees_all_memory_except_that_of_an_array_still_in_use(tmp_path, monkeypatch):
    with serving(tmp_path, monkeypatch) as node:
        alice = connect(node, ALICE)
        locations = [put(alice, np.full(9000, number)) for number in range(50)]
        survivor = get(alice, locations[20])
        alice.close()
        node.call(lambda: node.server.drop_unused_of(ALICE, []))
        until(lambda: allocated_bytes(node) == 80 * 1024)
        assert (survivor == 20).all()


def test_a_copy_needs_a_lease_and_is_independent_of_its_segment(tmp_path, monkeypatch):
    with serving(tmp_path, monkeypatch) as node:
        alice, bob = connect(node, ALICE), connect(node, BOB)
        location = put(alice, np.ones(10_000))
        assert bob.copy(*location) is None
        assert get(bob, location).all()
        assert bob.copy(location.segment, 1 << 20) is None
        with monkeypatch.context() as patch:
            patch.setattr("os.preadv", lambda *arguments: 1)  # a short read
            assert bob.copy(*location) is None
        array = unpack_segment(bob.copy(*location))
        array[0] = 0
        assert get(bob, location).all()
        bob.unmap([location.segment])
        assert bob.copy(*location) is None
        assert array.sum() == 9_999


def test_arena_size_is_capped_by_the_file_size_limit():
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    allocator = extents.Extents(1 << 30, os.close)
    resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, before[1]))
    try:
        sizes = [extent.arena.size for extent in [allocator.allocate(70_000) for _ in range(3)]]
        with pytest.raises(OSError, match="ulimit -f"):
            allocator.allocate(400_000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        allocator.free_some()
    assert sizes == [256 * 1024] * 3


ORPHAN = """
import os, sys
from zmesh._runtime.store.client import Store
from zmesh._runtime.values.serialization import unpack_segment
array = unpack_segment(Store(sys.argv[1], b"reader").view(*map(int, sys.argv[2:]), int))
if os.fork():
    os.kill(os.getpid(), 9)
os.closerange(3, 4096)
input()
print(array.min(), array.max())
"""


def test_the_child_of_a_killed_reader_can_still_read_an_inherited_array(tmp_path, monkeypatch):
    with serving(tmp_path, monkeypatch) as node:
        alice = connect(node, ALICE)
        location, unread = (put(alice, np.full(9000, 7)) for _ in range(2))
        command = [sys.executable, "-c", ORPHAN, node.path, *map(str, location)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            reader.wait(HANGS_S)
            until(lambda: len(node.server._connections) == 1)
            node.call(lambda: node.server.drop([location.segment, unread.segment]))
            until(lambda: allocated_bytes(node) <= 80 * 1024)
            assert reader.communicate(b"\n")[0] == b"7 7\n"
        until(lambda: allocated_bytes(node) == 0)


def test_failed_copy_leaks_no_descriptor(tmp_path, monkeypatch):
    def exhausted(name):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with serving(tmp_path, monkeypatch) as node:
        writer, reader = connect(node, ALICE), connect(node, BOB)
        monkeypatch.setattr(node.server, "_is_quicker_to_copy", lambda segment: True)
        location = put(writer, np.full(9000, 7))
        before = node.call(_system.count_descriptors)
        with monkeypatch.context() as patch:
            patch.setattr(_system, "memory_file", exhausted)
            for _ in range(20):
                with pytest.raises(StoreFullError, match="the node cannot copy it"):
                    get(reader, location)
        assert node.call(_system.count_descriptors) <= before
        assert (get(reader, location) == 7).all()


MANY = """
import resource, sys, numpy as np, zmesh
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
count, nbytes, capacity = map(int, sys.argv[1:])
zmesh.init("local", num_cpus=2, object_store_memory=capacity)
make = zmesh.remote(lambda n: np.full(nbytes // 8, n))
assert [array[-1] for array in zmesh.get([make.remote(n) for n in range(count)])] == list(range(count))
"""


@pytest.mark.parametrize("case", [(1500, 70_000, 2**30), (1500, 70_000, 90_000_000), (300, 1_100_000, 2**30)])
def test_the_open_file_limit_does_not_cap_the_number_of_objects(case):
    subprocess.run([sys.executable, "-c", MANY, *map(str, case)], check=True, timeout=2 * HANGS_S)


LIMITED = """
import os, resource, sys
os.environ["OPENBLAS_NUM_THREADS"] = "1"
resource.setrlimit(resource.RLIMIT_AS, (2000 << 20, 2000 << 20))
import numpy as np, zmesh

def store_and_read():
    refs = [zmesh.put(np.full(66_000, number)) for number in range(900)]
    return [zmesh.get(ref)[0] for ref in refs] == list(range(900))

zmesh.init("local", num_cpus=1, object_store_memory=2_000_000_000)
assert store_and_read() if sys.argv[1] == "driver" else zmesh.get(zmesh.remote(store_and_read).remote())
"""


@pytest.mark.parametrize("process", ["driver", "worker"])
def test_medium_arrays_fit_a_limited_address_space(process):
    subprocess.run([sys.executable, "-c", LIMITED, process], check=True, timeout=2 * HANGS_S)


@contextlib.contextmanager
def limited(kind, spare_bytes):
    before, memory = resource.getrlimit(kind), psutil.Process().memory_info()
    resource.setrlimit(kind, ((memory.vms if kind == resource.RLIMIT_AS else memory.data) + spare_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(kind, before)


@pytest.mark.parametrize("kind", [resource.RLIMIT_AS, resource.RLIMIT_DATA], ids=["ulimit -v", "ulimit -d"])
def test_a_process_with_a_limit_maps_only_the_slots_that_it_uses(tmp_path, monkeypatch, kind):
    with serving(tmp_path, monkeypatch) as node:
        alice = connect(node, ALICE)
        get(alice, put(alice, np.ones(9000)))  # the threads allocate their heaps
        before = psutil.Process().memory_info().vms
        with limited(kind, 1 << 30):
            arrays = [get(alice, put(alice, np.ones(length))) for length in (20_000, 40_000, 80_000)]
        assert psutil.Process().memory_info().vms - before < extents.ARENA_BYTES_MIN
        assert all(array.all() for array in arrays)


def test_errors_name_the_address_space_limit(tmp_path, monkeypatch):
    large = extents.Extents(1 << 30, os.close).allocate(1 << 30)
    with serving(tmp_path, monkeypatch) as node:
        alice = connect(node, ALICE)
        location = put(alice, np.ones(1_000_000))
        with limited(resource.RLIMIT_AS, 100 << 20):
            with pytest.raises(StoreFullError, match="ulimit -v"):
                [get(alice, location) for _ in range(100)]
            with pytest.raises(OSError, match=r"the node has reached .* \(ulimit -v\)"):
                large.map(writable=True)
            assert "ulimit -v" in Segments().read(1, large)
