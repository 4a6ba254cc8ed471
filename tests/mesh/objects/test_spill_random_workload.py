"""Random workloads that put, create, combine, forward, read and drop more objects than the store holds."""

import pathlib
import random
import threading
import time
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes

pytestmark = pytest.mark.slow

STORE_BYTES = 48 << 20
SIZES = (9_000, 50_000, 250_000, 600_000)  # items of 8 bytes
SECONDS = 6.0
Live = list[tuple[Any, int]]  # (ref, the expected value of every element)


@zmesh.remote(scheduling_strategy="SPREAD")
def make(value: int, items: int) -> Any:
    return numpy.full(items, value)


@zmesh.remote(scheduling_strategy="SPREAD")
def combine(left: Any, right: Any) -> Any:
    assert (left == left[0]).all()
    assert (right == right[0]).all()
    return numpy.full(min(len(left), len(right)), left[0] + right[0])


@zmesh.remote(scheduling_strategy="SPREAD")
def pass_on(refs: list[Any]) -> Any:
    values = [zmesh.get(ref) for ref in refs]
    assert all((array == array[0]).all() for array in values)
    return zmesh.put(numpy.full(100_000, sum(int(array[0]) for array in values)))


def step(rng: random.Random, live: Live) -> None:
    choice, value, items = rng.random(), rng.randrange(1 << 30), rng.choice(SIZES)
    if choice < 0.3:
        live.append((zmesh.put(numpy.full(items, value)), value))
    elif choice < 0.55 or len(live) < 4:
        live.append((make.remote(value, items), value))
    elif choice < 0.7:
        left, right = rng.sample(live, 2)
        live.append((combine.remote(left[0], right[0]), left[1] + right[1]))
    elif choice < 0.76:
        some = rng.sample(live, 3)
        live.append((zmesh.get(pass_on.remote([ref for ref, _ in some])), sum(value for _, value in some)))
    else:
        ref, expected = rng.choice(live)
        array = zmesh.get(ref)
        assert (array == expected).all()
        if rng.random() < 0.2:
            array[:: rng.choice([1, 10_000])] = -1
    if len(live) > 60 or rng.random() < 0.05:
        rng.shuffle(live)
        del live[len(live) // 2 :]


def work(rng: random.Random, failed: list[BaseException]) -> None:
    try:
        live: Live = []
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline:
            step(rng, live)
        for ref, expected in live:
            assert (zmesh.get(ref) == expected).all()
    except BaseException as error:
        failed.append(error)


@pytest.mark.parametrize("where", ["one host", "two hosts", "a guest"])
def test_values_stay_intact_under_a_random_workload_with_spilling(
    nodes: Nodes, tmp_path: pathlib.Path, where: str
) -> None:
    for _ in range(1 if where == "one host" else 2):
        nodes.start(store_bytes=STORE_BYTES, num_cpus=2, spill_directory=str(tmp_path))
    if where != "one host":
        nodes.await_members(nodes.all[0], 2)
    zmesh.init(nodes.all[0].address if where == "a guest" else nodes.all[0].name)
    seed = random.randrange(1 << 30)
    print(f"seed {seed}")
    failed: list[BaseException] = []
    threads = [
        threading.Thread(target=work, args=(random.Random(seed + index), failed), daemon=True) for index in range(2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert failed == []
    assert not any(thread.is_alive() for thread in threads), "the workload hangs"
