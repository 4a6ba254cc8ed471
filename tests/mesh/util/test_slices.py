"""`Pool.map` without a chunksize divides its chunks while they run, and still gives the serial program's outcome."""

import collections
import functools
import os
import random
import time
from concurrent.futures import CancelledError
from concurrent.futures.process import BrokenProcessPool

import pytest

import zmesh
from tests.until import until
from zmesh._parallel import chunk_sizes, slices
from zmesh._parallel.chunks import ItemFuture
from zmesh.util.multiprocessing import Pool


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


@pytest.mark.parametrize("seed", range(200))
def test_generated_schedules_give_the_serial_outcome(seed):
    """Cut, overrun, withdraw and finish slices in a random order, without workers."""
    rng, queue, running, ran = random.Random(seed), collections.deque(), [], collections.Counter()
    sliced_map = slices.SlicedMap(None, chunk_sizes.ChunkSizer(), queue.appendleft)
    failing = set(rng.sample(range(300), rng.choice([0, 0, 1, 5])))
    chunks = [tuple(range(start, start + rng.randint(1, 100))) for start in range(0, 300, 100)]
    futures = [ItemFuture(id) for _ in chunks]
    queue.extend(map(sliced_map.add, chunks, futures, strict=True))

    def function(item):
        ran[item] += 1
        if item in failing:
            raise ValueError(item)
        return -item

    while queue or running:
        if queue and (not running or rng.random() < 0.4):
            sliced_map.sizer.size = rng.randint(1, 40)
            call = queue.popleft()
            queue.extendleft(filter(None, [call.cut()]))
            running += [call] if call.begin() else []
            continue
        call = running.pop(rng.randrange(len(running)))
        if rng.random() < 0.2:
            queue.appendleft(call)
            continue
        try:
            series, _, items = call.args
            call.future.set_result(slices.run_slice(function, False, series, rng.choice([-1, 100]), items))
        except ValueError as error:
            call.future.set_exception(error)
    assert (max(ran.values()), sliced_map.items_left) == (1, 0)
    for chunk, future in zip(chunks, futures, strict=True):
        if errors := failing.intersection(chunk):
            assert future.error.args == (min(errors),)
        else:
            assert future.outcome() == [-item for item in chunk]


def test_slices_shrink_towards_the_end_of_a_map():
    sizer = chunk_sizes.ChunkSizer()
    sizer.begin_map(workers=4)
    assert sizer.size_for(10_000) == 1
    sizer.record(0.015, 1)
    assert [sizer.size_for(left) for left in (10_000, 64, 10)] == [9, 4, 1]


def test_a_small_overhead_does_not_let_slow_items_hold_a_worker_for_seconds():
    sizer = chunk_sizes.ChunkSizer()
    sizer.begin_map(workers=12)
    sizer.record_overhead(0.01)
    assert chunk_sizes.OVERRUN_S <= sizer.overrun_s < 0.5


def test_the_overhead_of_a_finished_map_does_not_count_for_the_next():
    sizer = chunk_sizes.ChunkSizer()
    call = slices.SlicedMap(None, sizer, None).add((0,), ItemFuture(id))
    call.future.set_result((0.03, [0]))
    sizer.begin_map(workers=2)
    slices.record_overhead([call], 0.031)
    sizer.record_overhead(0.1)
    assert sizer.size == 33


def test_the_slow_items_of_one_chunk_are_shared():
    def work(seconds):
        time.sleep(seconds)
        return os.getpid()

    with Pool(3) as pool:
        until(lambda: len(set(pool.map(work, [0.2] * 3))) == 3)  # all workers have started
        assert len(set(pool.map(work, [0] * 1192 + [0.3] * 8)[-8:])) > 1


def test_a_worker_keeps_its_copy_of_the_callable_for_one_map():
    def count(seen, item):
        seen.append(item)
        time.sleep(chunk_sizes.CHUNK_S)
        return len(seen)

    function = functools.partial(count, [])
    with Pool(1) as pool:
        assert [pool.map(function, range(12)) for _ in range(2)] == [[*range(1, 13)]] * 2


def test_a_function_that_always_fails_is_not_called_for_every_item(tmp_path):
    def fail(item):
        (tmp_path / str(item)).touch()
        raise KeyError(item)

    with Pool(2) as pool, pytest.raises(KeyError, match=r"^0$"):
        pool.map(fail, range(10_000))
    assert len(os.listdir(tmp_path)) <= 8 * 2  # each worker may try each chunk


def test_terminating_the_pool_ends_a_map(tmp_path):
    def work(item):
        (tmp_path / str(item)).touch()
        time.sleep(0.05)

    with Pool(2) as pool:
        result = pool.map_async(work, range(10_000))
        until(lambda: len(os.listdir(tmp_path)) > 3)
    with pytest.raises((BrokenProcessPool, CancelledError)):
        result.get(60)


def test_a_closed_pool_finishes_its_map():
    pool = Pool(2)
    result = pool.starmap_async(lambda item, seconds: time.sleep(seconds) or item, enumerate([0] * 97 + [0.25] * 3))
    pool.close()
    pool.join()
    assert result.get(0) == [*range(100)]


class SlowToSend:
    pickles = 0

    def __reduce__(self):
        SlowToSend.pickles += 1
        time.sleep(0.1)
        return int, ()


def test_an_argument_that_all_items_share_is_not_sent_for_each():
    def work(shared, seconds):
        time.sleep(seconds)

    with Pool(2) as pool:
        pool.starmap(work, [(None, 0.03)] * 20)
        pool.starmap(work, [(SlowToSend(), 0.03)] * 160)
    assert SlowToSend.pickles < 40
