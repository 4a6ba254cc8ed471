"""Packed segments: no array ever changes under its reader, and all memory returns."""

import contextlib
import os
import random
import resource
import subprocess
import sys

import numpy as np
import pytest

from tests.runtime.store.test_client import ALICE, BOB, get
from tests.runtime.store.test_spilling import Node, put
from tests.until import HANGS_S, until
from zmesh._core.store import spilling
from zmesh._runtime.store import arenas, extents, leases, mappings, slabs
from zmesh._runtime.store.client import Store
from zmesh._runtime.store.spill_files import SpillDisk

WEIGHTS = {"put": 30, "get": 30, "write": 8, "release": 25, "recycle": 12, "drop": 5, "trim": 1, "close": 1}
SMALL_LIMITS = [
    (arenas, "LEASES_MAX", 2),
    (arenas, "OPEN_MAX", 1),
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
    node = Node(tmp_path / "segments", SpillDisk(str(tmp_path), compression) if compression else None)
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
    return node.call(lambda: sum(os.fstat(arena.fd).st_blocks * 512 for same in table.values() for arena in same))


def play(node, rng):
    stores = [connect(node, rng.randbytes(16)) for _ in range(3)]
    objects, views = {}, []  # {place: (producer, value)}, [(place, array, expected value)]
    for step in range(1, 400):
        action = rng.choices([*WEIGHTS], WEIGHTS.values())[0]
        store, place = rng.choice(stores), rng.choice([*objects] or [None])
        if action == "put":
            objects[put(store, np.full(rng.choice([9000, 9000, 9000, 15_000, 80_000, 140_000]), step))] = store, step
        elif action == "get" and place and len(views) < 10:
            place = rng.choice([place, *(one for one, _, _ in views[:1] if one in objects)])
            views.append((place, get(store, place), objects[place][1]))
        elif action == "write" and views:
            views[-1][1][:] = -step
            views[-1] = *views[-1][:2], -step
        elif action == "release" and views:
            del views[rng.randrange(len(views))]
        elif action == "recycle" and place and objects[place][0] in stores and all(one[0] != place for one in views):
            objects.pop(place)[0].recycle(place[0])
        elif action == "drop" and views and objects.pop(views[0][0], None):  # as when its owner dies
            node.call(lambda: node.server.drop([views[0][0][0]]))
        elif action == "trim":
            store.trim()
        elif action == "close":
            store.close()
            stores[stores.index(store)] = connect(node, rng.randbytes(16))
        assert all((array[::256] == value).all() for _, array, value in views), step


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "6"))))
def test_random_use_changes_no_array_and_returns_all_memory(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    for limit in rng.sample(SMALL_LIMITS, 3):
        monkeypatch.setattr(*limit)
    with serving(tmp_path, monkeypatch, rng.choice(["none", "lz4"])) as node:
        play(node, rng)
        node.call(lambda: node.server.drop(list(node.server._segments)))
        until(lambda: allocated_bytes(node) == 0)


def test_a_survivor_keeps_only_its_own_memory(tmp_path, monkeypatch):
    with serving(tmp_path, monkeypatch) as node:
        alice = connect(node, ALICE)
        places = [put(alice, np.full(9000, number)) for number in range(50)]
        survivor = get(alice, places[20])
        alice.close()
        node.call(lambda: node.server.drop_unused_of(ALICE, []))
        until(lambda: allocated_bytes(node) == 80 * 1024)
        assert (survivor == 20).all()


def test_arenas_shrink_to_the_limit_on_file_sizes():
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
input()
print(array.min(), array.max())
"""


def test_the_child_of_a_killed_reader_keeps_its_array(tmp_path, monkeypatch):
    with serving(tmp_path, monkeypatch) as node:
        alice = connect(node, ALICE)
        place, unread = (put(alice, np.full(9000, 7)) for _ in range(2))
        command = [sys.executable, "-c", ORPHAN, node.path, *map(str, place)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            reader.wait(HANGS_S)
            until(lambda: len(node.server._connections) == 1)
            node.call(lambda: node.server.drop([place[0], unread[0]]))
            until(lambda: allocated_bytes(node) <= 80 * 1024)
            assert reader.communicate(b"\n")[0] == b"7 7\n"
        until(lambda: allocated_bytes(node) == 0)


@pytest.mark.parametrize("compression", ["none", ""], ids=["spilling", "no spilling"])
def test_a_client_that_knows_no_arenas_exchanges_objects(tmp_path, monkeypatch, compression):
    with serving(tmp_path, monkeypatch, compression) as node:
        new, old = connect(node, ALICE), connect(node, BOB)
        old._channel.packed_bytes_max = 0
        for number in range(3):
            assert (get(old, put(new, np.full(9000, number))) == number).all()
            assert (get(new, put(old, np.full(9000, number))) == number).all()


MANY = """
import resource, sys, numpy as np, zmesh
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
count, nbytes, capacity = map(int, sys.argv[1:])
zmesh.init("local", num_cpus=2, object_store_memory=capacity)
make = zmesh.remote(lambda n: np.full(nbytes // 8, n))
assert [array[-1] for array in zmesh.get([make.remote(n) for n in range(count)])] == list(range(count))
"""


@pytest.mark.parametrize("case", [(1500, 70_000, 2**30), (1500, 70_000, 90_000_000), (300, 1_100_000, 2**30)])
def test_descriptors_do_not_limit_the_number_of_objects(case):
    subprocess.run([sys.executable, "-c", MANY, *map(str, case)], check=True, timeout=2 * HANGS_S)
