"""What scripts for the standard pools rely on besides the pools' methods."""

import collections
import functools
import itertools
import multiprocessing
import time

import pytest

import zmesh
from zmesh.util.multiprocessing import Pool, TimeoutError  # noqa: A004


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


class Body:
    pass


class System:
    def __init__(self):
        self.bodies = [Body() for _ in range(30)]

    def mass(self, body):
        return body.mass

    def grow(self, body):
        body.mass = getattr(body, "mass", 0) + 1
        return body.mass

    def is_among(self, body, others):
        return body in others

    def are_same(self, first, second):
        return first is second

    def index(self, body):
        while isinstance(body, list | dict):
            body = body[0]
        return next((number for number, other in enumerate(self.bodies) if other is body), None)


@pytest.mark.parametrize(
    "run",
    [
        lambda pool, _, function, items: pool.map(function, items),
        lambda pool, _, function, items: pool.map(function, items, 4),
        lambda pool, _, function, items: pool.starmap(function, [([{0: item}],) for item in items]),
        lambda pool, _, function, items: pool.imap(function, items),
        lambda pool, _, function, items: pool.imap(function, iter(items)),
        lambda pool, _, function, items: pool.imap(function, items, 4),
        lambda pool, _, function, items: [pool.apply(function, (), {"body": item}) for item in items],
        lambda _, executor, function, items: executor.map(function, items),
        lambda _, executor, function, items: executor.map(function, items, chunksize=4),
        lambda _, executor, function, items: [executor.submit(function, item).result() for item in items],
    ],
)
def test_an_argument_is_the_same_object_as_in_its_callable(run):
    system = System()
    items = [Body(), *system.bodies, slice(1, 2)]
    with Pool(2) as pool, zmesh.Executor(2) as executor:
        for function in system.index, functools.partial(System.index, system):
            assert [*run(pool, executor, function, items)] == [*map(function, items)]


def test_a_generator_may_change_the_part_that_it_yields():
    def weighed(system):
        for number, body in enumerate(system.bodies):
            body.mass = number
            yield body

    with Pool(2) as pool, zmesh.Executor(2) as executor:
        for run in pool.imap, executor.map:
            system = System()
            assert [*run(system.mass, weighed(system))] == [*range(30)]
            system = System()
            assert [*run(system.mass, WithLength(weighed(system)))] == [*range(30)]


class WithLength:
    def __init__(self, items):
        self.items = items

    def __len__(self):
        return 30

    def __iter__(self):
        return self.items


@pytest.mark.parametrize("container", [set, frozenset, dict.fromkeys, collections.deque])
def test_an_argument_stays_identical_to_one_in_any_container(container):
    system = System()
    others, expected = container(system.bodies[:5]), [True] * 5 + [False] * 25
    with Pool(2) as pool, zmesh.Executor(2) as executor:
        assert pool.starmap(system.is_among, [(body, others) for body in system.bodies]) == expected
        assert [*executor.map(system.is_among, system.bodies, itertools.repeat(others))] == expected


def test_each_chunk_gets_fresh_parts_of_the_callable():
    system = System()
    with Pool(2) as pool:
        assert pool.map(system.grow, system.bodies * 4) == [1] * 120


def test_a_list_of_parts_is_copied_once():
    system = System()
    with zmesh.Executor(1) as executor:
        assert executor.submit(system.are_same, system.bodies, second=system.bodies).result()


def test_each_worker_has_its_own_name_and_number():
    def identify(_):
        process = multiprocessing.current_process()
        return process.name, process._identity

    with Pool(2, maxtasksperchild=1) as pool:
        workers = pool.map(identify, range(3), 1)
    assert len(set(workers)) == 3
    assert all(name.endswith(f"-{number}") for name, (number,) in workers)


def test_a_worker_of_joblib_has_a_number():
    joblib = pytest.importorskip("joblib")
    from zmesh.util.joblib import register_ray

    register_ray()
    identify = joblib.delayed(lambda: multiprocessing.current_process()._identity)
    assert all(joblib.Parallel(2, backend="ray")(identify() for _ in range(4)))


def test_an_executor_takes_the_arguments_of_the_original():
    with zmesh.Executor(1, multiprocessing.get_context("spawn"), time.sleep, (0,)) as executor:
        assert executor.submit(abs, -1).result() == 1


def test_a_progress_bar_can_count_the_items_left():
    with Pool(1) as pool:
        result = pool.map_async(time.sleep, [60] * 40)
        assert result._number_left * result._chunksize == 40


def test_the_error_of_a_timeout_can_be_imported_with_the_pool():
    with Pool(1) as pool, pytest.raises(TimeoutError):
        pool.apply_async(time.sleep, (60,)).get(0.01)
