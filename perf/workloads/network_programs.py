"""The programs of perf/benchmarks/network.py, which runs this file on the driver's host.

    python network_programs.py SYSTEM ADDRESS [PROGRAM ...]

Each program is a generator: it prepares its data, yields, does the measured work and checks the result. Its decorator
gives the seconds that a good schedule needs on six hosts of two CPUs with links of 10 MB/s. Tasks sleep instead of
computing, and data is random, so neither the machine's cores nor compression matter. Dask runs the programs that have
only tasks and dask collections.
"""

import importlib
import json
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np

HOSTS, WORKERS = 6, 12
Steps = Iterator[None]
PROGRAMS: dict[str, tuple[Callable[[], Steps], float, tuple[str, ...]]] = {}
ALL, WITH_ACTORS = ("zmesh", "ray", "dask"), ("zmesh", "ray")
mesh: Any = None  # zmesh, ray, or Dask's client under their names
system = ""


def program(ideal_s: float, systems: tuple[str, ...] = ALL) -> Callable[[Callable[[], Steps]], None]:
    """Register a program."""
    return lambda function: PROGRAMS.update({function.__name__: (function, ideal_s, systems)})


def block(megabytes: float, label: int = 1, seconds: float = 0.0) -> np.ndarray:
    """Return random data whose first element is `label`."""
    time.sleep(seconds)
    data = np.random.default_rng().integers(0, 2**63, max(1, int(megabytes * 125_000)))
    data[0] = label
    return data


def merge(seconds: float, *blocks: np.ndarray) -> np.ndarray:
    """Return a block of the same size, whose label is the sum of the labels."""
    return block(blocks[0].nbytes / 1e6, labels(seconds, *blocks))


def labels(seconds: float, *blocks: np.ndarray) -> int:
    """Return the sum of the labels."""
    time.sleep(seconds)
    return sum(int(one[0]) for one in blocks)


def pieces(count: int, megabytes: float, seconds: float) -> list[np.ndarray]:
    """Return several blocks."""
    time.sleep(seconds)
    return [block(megabytes) for _ in range(count)]


class Stage:
    """An actor that holds a block, and does the work of the functions above."""

    def __init__(self, data: np.ndarray | None = None) -> None:
        self.data = data

    def label(self) -> int:
        """Return the label of the block."""
        return 0 if self.data is None else int(self.data[0])

    def read(self, seconds: float, *blocks: np.ndarray) -> int:
        """See `labels`."""
        return labels(seconds, *blocks)

    def merge(self, seconds: float, *blocks: np.ndarray) -> np.ndarray:
        """See `merge`."""
        return merge(seconds, *blocks)


def task(function: Any, host: int | None = None, **options: Any) -> Any:
    """Return what submits a call of a function, or creates an actor."""
    options |= {} if host is None else {"resources": {f"host{host % HOSTS + 1}": 1}}
    return mesh.remote(num_cpus=1, **options)(function).remote


def finished(refs: list[Any]) -> list[Any]:
    """Wait for tasks without fetching their results."""
    mesh.wait(refs, num_returns=len(refs), fetch_local=False)
    return refs


def shards(count: int, megabytes: float, hosts: int = HOSTS) -> list[Any]:
    """Return refs to blocks on the first `hosts` hosts, in an order that says nothing about their places."""
    refs = finished([task(block, n % hosts)(megabytes) for n in range(count)])
    return random.Random(count).sample(refs, count)


def stages(count: int) -> list[Any]:
    """Return actors on successive hosts."""
    actors = [task(Stage, n)() for n in range(count)]
    check([actor.label.remote() for actor in actors], 0)
    return actors


def check(refs: list[Any], total: int) -> None:
    """Raise unless the results add up to `total`."""
    if (found := sum(mesh.get(refs))) != total:
        raise AssertionError(f"the results add up to {found}, not {total}")


# Data that goes from the driver to every host. One copy leaves the driver, and the hosts pass it on.


@program(1.5 + 0.5)
def broadcast_15_mb() -> Steps:
    """One large object."""
    ref, read = mesh.put(block(15)), task(labels)
    yield
    check([read(0.5, ref) for _ in range(WORKERS)], WORKERS)


@program(10 * (0.1 + 0.1))
def broadcast_1_mb_in_rounds() -> Steps:
    """New weights for each step of training."""
    weights, read = [block(1, step) for step in range(10)], task(labels)
    yield
    for step, ref in enumerate(map(mesh.put, weights)):
        check([read(0.1, ref) for _ in range(WORKERS)], WORKERS * step)


@program(0.8 + 3 * 0.4)
def captured_array() -> Steps:
    """A function that refers to a large global."""
    table = block(8, 3)
    look_up = task(lambda: labels(0.4, table))
    yield
    check([look_up() for _ in range(3 * WORKERS)], 9 * WORKERS)


@program(0.5 + 4 * 0.3)
def repeated_argument() -> Steps:
    """The same array by value, beside one that differs."""
    table, read = block(5), task(labels)
    yield
    check([read(0.3, table, block(0.001)) for _ in range(4 * WORKERS)], 8 * WORKERS)


@program(4 * (0.2 + 0.3))
def argument_changed_in_rounds() -> Steps:
    """An array by value that changes in place between rounds."""
    table, read = block(2), task(labels)
    yield
    for label in range(4):
        table[0] = label
        check([read(0.3, table) for _ in range(WORKERS)], WORKERS * label)


@program(50 * 0.03)
def small_ref_many_tasks() -> Steps:
    """An object that is small enough to fit into a message."""
    ref, read = mesh.put(block(0.06)), task(labels)
    yield
    check([read(0.03, ref) for _ in range(50 * WORKERS)], 50 * WORKERS)


@program(0.3 + 3 * 0.5, ("zmesh", "ray"))
def pool_with_shared_argument() -> Steps:
    """`multiprocessing.Pool.starmap`."""
    table = block(3)
    with importlib.import_module(f"{system}.util.multiprocessing").Pool(WORKERS) as pool:
        pool.starmap(labels, [(0.2,)] * WORKERS, chunksize=1)
        yield
        assert sum(pool.starmap(labels, [(0.5, table)] * 3 * WORKERS, chunksize=1)) == 3 * WORKERS


@program(0.4 + 5 * 0.3, WITH_ACTORS)
def weights_to_actors() -> Steps:
    """Actors that each get the same object."""
    actors, ref = stages(HOSTS), mesh.put(block(4))
    yield
    check([actor.read.remote(0.3, ref) for _ in range(5) for actor in actors], 5 * HOSTS)


# Data that must cross the driver's link, while tasks compute.


@program(36 * 0.06 + 0.6)
def uploads() -> Steps:
    """Each task has its own argument."""
    blocks, read = [block(0.6) for _ in range(36)], task(labels)
    yield
    check([read(0.6, one) for one in blocks], 36)


@program(0.6 + 36 * 0.06)
def downloads() -> Steps:
    """The driver reads all results."""
    make = task(block)
    yield
    assert labels(0, *mesh.get([make(0.6, 1, 0.6) for _ in range(36)])) == 36


@program(9 * 0.25, WITH_ACTORS)
def uploads_to_an_actor() -> Steps:
    """The next argument arrives during a call."""
    (actor,), refs = stages(1), [mesh.put(block(2.5)) for _ in range(8)]
    yield
    check([actor.read.remote(0.25, ref) for ref in refs], 8)


# Data that need not move at all.


@program(8 * 2 * 0.12)
def passes_over_shards() -> Steps:
    """An iterative algorithm."""
    data, read = shards(2 * WORKERS, 8), task(labels)
    yield
    for _ in range(8):
        check([read(0.12, shard) for shard in data], len(data))


@program(12 * 0.12)
def shards_one_by_one() -> Steps:
    """Only one task at a time."""
    data, read = shards(12, 8), task(labels)
    yield
    for shard in data:
        check([read(0.12, shard)], 1)


@program(3 * 2 * 0.25, WITH_ACTORS)
def shards_inside_lists() -> Steps:
    """Tasks fetch refs that are nested in their argument."""
    data, name = shards(2 * WORKERS, 8), system
    read = task(lambda refs: labels(0.25, *importlib.import_module(name).get(refs)))
    yield
    for _ in range(3):
        check([read([shard]) for shard in data], len(data))


@program(3 * 2 * 0.25, WITH_ACTORS)
def pool_over_shards() -> Steps:
    """The items of `multiprocessing.Pool.map` are refs."""
    data, name = shards(2 * WORKERS, 8), system

    def read(ref: Any) -> int:
        return labels(0.25, importlib.import_module(name).get(ref))

    with importlib.import_module(f"{system}.util.multiprocessing").Pool(WORKERS) as pool:
        pool.starmap(labels, [(0.2,)] * WORKERS, chunksize=1)
        yield
        assert sum(pool.map(read, 3 * data, chunksize=1)) == 3 * len(data)


@program(10 * 0.15)
def shards_on_one_host() -> Steps:
    """Most workers should stay idle."""
    data, read = shards(20, 12, hosts=1), task(labels)
    yield
    check([read(0.15, shard) for shard in data], 20)


@program(0.1 + 1.0, WITH_ACTORS)
def actors_from_shards() -> Steps:
    """Each constructor takes a shard."""
    data, create = shards(HOSTS, 25), task(Stage)
    yield
    actors = [create(shard) for shard in data]
    check([*(actor.label.remote() for actor in actors), *(actor.read.remote(1.0) for actor in actors)], HOSTS)


@program(3 * 3 * 0.2)
def chains() -> Steps:
    """Each result has one reader."""
    make, step, read = task(block), task(merge), task(labels)
    yield
    check([read(0.2, step(0.2, make(6, 1, 0.2))) for _ in range(3 * WORKERS)], 3 * WORKERS)


@program(20 * 3 * 0.03)
def chains_of_small_values() -> Steps:
    """Results that would fit into messages."""
    make, step, read = task(block), task(merge), task(labels)
    yield
    check([read(0.03, step(0.03, make(0.06, 1, 0.03))) for _ in range(20 * WORKERS)], 20 * WORKERS)


@program(3 * (2 * 0.25 + 0.1))
def pairs() -> Steps:
    """Two lists of results are combined item by item."""
    make, read = task(block), task(labels)
    yield
    left, right = ([make(3, 1, 0.25) for _ in range(3 * WORKERS)] for _ in range(2))
    check([read(0.1, *pair) for pair in zip(left, right, strict=True)], 6 * WORKERS)


# Data that moves between hosts.


@program(0.1 + 10 * (0.1 + 0.1))
def passes_with_new_weights() -> Steps:
    """Shards stay, and weights move."""
    data, read = shards(WORKERS, 8), task(labels)
    yield
    for step in range(10):
        weights = mesh.put(block(1, step))
        check([read(0.1, shard, weights) for shard in data], WORKERS * (step + 1))


@program(4 * 0.25 + 3 * 0.25 + 6 * 0.02)
def tree_sum() -> Steps:
    """Each host reduces a subtree, and three levels cross links."""
    make, add = task(block), task(merge)
    yield
    level = [make(2.5, 1, 0.25) for _ in range(4 * WORKERS)]
    while len(level) > 1:
        level = [add(0.02, *level[n : n + 2]) for n in range(0, len(level), 2)]
    check([task(labels)(0, level[0])], 4 * WORKERS)


def _shuffle(width: int, megabytes: float) -> None:
    split, read = task(pieces, num_returns=width), task(labels)
    rows = [split(width, megabytes, 0.25) for _ in range(width)]
    check([read(0.25, *column) for column in zip(*rows, strict=True)], width**2)


@program(0.25 + 144 * 0.75 * 5 / 6 / 60 + 0.25, WITH_ACTORS)
def shuffle_of_large_pieces() -> Steps:
    """Five sixths of the data cross links."""
    yield
    _shuffle(12, 0.75)


@program(2 * 0.25 + 576 * 0.06 * 5 / 6 / 60 + 2 * 0.25, WITH_ACTORS)
def shuffle_of_small_pieces() -> Steps:
    """The pieces would fit into messages."""
    yield
    _shuffle(24, 0.06)


@program(4.0 + 0.05)
def unequal_tasks() -> Steps:
    """The six long tasks have their data on one host, so some must move."""
    slow, quick, read = shards(6, 0.5, hosts=1), shards(48, 0.5), task(labels)
    yield
    check([*(read(4.0, shard) for shard in slow), *(read(0.1, shard) for shard in quick)], 54)


@program(22 * 0.1 + 3 * 0.05, WITH_ACTORS)
def pipeline_of_actors() -> Steps:
    """Large values go from each actor to the next."""
    first, second, third = stages(3)
    blocks = [mesh.put(block(1)) for _ in range(20)]
    yield
    check([third.read.remote(0.05, second.merge.remote(0.05, first.merge.remote(0.05, one))) for one in blocks], 20)


# Libraries.


def _table() -> Any:
    """Return 96 MB in 24 blocks, spread over the hosts."""

    def fill(batch: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        rows = batch["id"]
        return {"key": rows * 7907 % 48_000, "wide": block(len(rows) / 500, 1, 0.4).reshape(len(rows), -1)}

    data = importlib.import_module(f"{system}.data")
    return data.range(48_000, override_num_blocks=24).map_batches(fill, batch_size=None).materialize()


def _count(batch: dict[str, np.ndarray]) -> dict[str, list[int]]:
    time.sleep(0.7)
    return {"rows": [len(batch["wide"])]}


@program(2 * 0.7, WITH_ACTORS)
def dataset_map() -> Steps:
    """A map over blocks that are already on the hosts."""
    _table()
    table = _table()
    yield
    assert sum(row["rows"] for row in table.map_batches(_count, batch_size=None).take_all()) == 48_000


@program(96 * 5 / 6 / 60 + 0.3, WITH_ACTORS)
def dataset_sort() -> Steps:
    """A shuffle, and 0.3 s for sampling and sorting."""
    _table().sort("key").materialize()
    table = _table()
    yield
    ordered = table.sort("key").materialize()
    assert (ordered.count(), ordered.limit(1).select_columns(["key"]).take_all()) == (48_000, [{"key": 0}])


@program(2 * 3 * 0.25 + 0.1)
def dask_arrays() -> Steps:
    """The product of two arrays with matching chunks."""
    import dask.array

    def ones(size: int) -> Any:
        zeros = dask.array.zeros(36 * size, chunks=size, name=f"zeros-{os.urandom(8).hex()}")
        return zeros.map_blocks(lambda chunk: block(chunk.nbytes / 1e6, 1, 0.25) | 1, meta=np.empty(0, np.int64))

    name = {"zmesh": "get", "ray": "ray_dask_get"}.get(system)
    get = getattr(importlib.import_module(f"{system}.util.dask"), name) if name else mesh.client.get
    ones(10).sum().compute(scheduler=get)
    odd = (ones(375_000) * ones(375_000) & 1).sum()
    yield
    assert odd.compute(scheduler=get) == 36 * 375_000


def _dask(address: str) -> Any:
    """Return a client of Dask with the names that the programs use."""
    import distributed

    is_distant = ":" in address
    client = distributed.Client(
        address if is_distant else f"{address}:8786", timeout=120, direct_to_workers=False if is_distant else None
    )
    if __name__ != "__main__":
        client.upload_file(__file__)

    def remote(num_cpus: int, resources: dict[str, int] | None = None) -> Any:
        options = {"pure": False, "workers": resources and list(resources)}
        return lambda function: SimpleNamespace(remote=lambda *args: client.submit(function, *args, **options))

    return SimpleNamespace(
        client=client,
        remote=remote,
        get=client.gather,
        put=client.scatter,
        wait=lambda refs, **_: distributed.wait(refs),
        cluster_resources=lambda: {"CPU": sum(client.nthreads().values())},
    )


def _tell(**event: Any) -> None:
    """Print an event, and wait until the benchmark has read the links' counters."""
    print("event", json.dumps(event), flush=True)
    sys.stdin.readline()


def main(programs: dict[str, Any] = PROGRAMS) -> None:
    """Connect, and run the programs. An address with a port makes the driver a remote client."""
    global mesh, system
    _, system, address, *names = sys.argv
    mesh = _dask(address) if system == "dask" else importlib.import_module(system)
    if system != "dask" and ":" in address:
        mesh.init(f"ray://{address}" if system == "ray" else address)
    elif system == "ray":
        mesh.init(f"{address}:6379", _node_ip_address=address, log_to_driver=False)
    elif system == "zmesh":
        mesh.init("auto")
    while mesh.cluster_resources().get("CPU", 0) < WORKERS:
        time.sleep(0.2)
    for name in names or programs:
        function, _, systems = programs[name]
        if system in systems:
            finished([task(block, n)(0.001, 1, 0.3) for n in range(WORKERS)])  # every worker has imported NumPy
            steps, warm = function(), task(labels)
            next(steps)
            check([warm(0.2) for _ in range(WORKERS)], 0)
            _tell(name=name)
            start = time.perf_counter()
            next(steps, None)
            _tell(name=name, seconds=time.perf_counter() - start)


if __name__ == "__main__":
    main()
