"""The shards of an iterable are read in the ranks, and never overlap silently."""

import multiprocessing
import random
import threading
from itertools import islice

import pytest

import zmesh
from zmesh import train
from zmesh.exceptions import ConfigError
from zmesh.train._execution.order import fingerprinted
from zmesh.train.datasets import DataConfig, Datasets


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=3):
        yield


class Rows:
    def __init__(self, make):
        self.make = make

    def __iter__(self):
        return iter(self.make())


def read(make, consume=list, epochs=1):
    """Return what each of three ranks has read in each epoch."""
    seen = []

    class Collect(train.UserCallback):
        def after_report(self, run_context, metrics, checkpoint):
            seen.append([report["rows"] for report in metrics])

    def loop():
        for _ in range(epochs):
            train.report({"rows": consume(train.get_dataset_shard("rows"))})

    scaling, run = train.ScalingConfig(num_workers=3), train.RunConfig(callbacks=[Collect()])
    train.DataParallelTrainer(loop, datasets={"rows": Rows(make)}, scaling_config=scaling, run_config=run).fit()
    return seen


def rank():
    return train.get_context().get_world_rank()


def shuffled():
    return random.sample(range(100), 100)


@pytest.mark.parametrize("peeked", [0, 1, 100])
def test_ranks_with_the_same_seed_get_disjoint_shards(peeked):
    def consume(shard):
        if peeked and rank() == 0:
            list(islice(shard, peeked))
        random.seed(1)
        return list(shard)

    order = random.Random(1).sample(range(100), 100)
    assert read(shuffled, consume, epochs=2) == 2 * [[order[first:99:3] for first in range(3)]]


def test_an_iterable_can_make_collective_calls():
    assert read(lambda: train.collective.broadcast_from_rank_zero("abc")) == [[["a"], ["b"], ["c"]]]


def test_different_orders_fail_a_run_without_reports():
    trainer = train.DataParallelTrainer(
        lambda: list(train.get_dataset_shard("rows")),
        datasets={"rows": Rows(shuffled)},
        scaling_config=train.ScalingConfig(num_workers=2),
    )
    with pytest.raises(ConfigError, match="'rows' in different orders"):
        trainer.fit()


def test_a_peek_that_changes_the_order_of_one_rank_is_an_error():
    def consume(shard):
        random.seed(1)
        if rank() == 0:
            next(iter(shard))
        return list(shard)

    with pytest.raises(ConfigError, match="shards overlap"):
        read(shuffled, consume)


def test_random_augmentation_is_allowed():
    shards = read(lambda: (row + random.random() / 2 for row in range(6)), lambda shard: list(map(int, shard)))
    assert shards == [[[0, 3], [1, 4], [2, 5]]]


@pytest.mark.slow
def test_tensors_are_compared_by_value():
    def fingerprint(rows):
        recorded = []
        list(fingerprinted(map(Rows, rows), recorded.append))
        return recorded[-1]

    rows = pytest.importorskip("torch").arange(9)
    original, copied, flipped = map(fingerprint, [rows, rows.clone(), rows.flip(0)])
    assert original == copied != flipped
    assert original.contents == flipped.contents


def test_rows_that_cannot_be_pickled_are_read_by_each_rank():
    def rows():
        return ((number, number > 1000 and threading.Lock()) for number in range(1500))

    assert read(rows, lambda shard: [row[0] for row in shard]) == [[list(range(rank, 1500, 3)) for rank in range(3)]]


@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_a_child_process_reads_a_shard(method):
    def in_child(shard):
        with multiprocessing.get_context(method).Pool(1) as pool:
            return pool.apply(list, [shard])

    assert read("a b c".split, in_child) == [[["a"], ["b"], ["c"]]]


def test_an_exception_in_the_iterable_fails_the_run():
    with pytest.raises(train.TrainingFailedError, match="ZeroDivisionError"):
        read(lambda: (1 / number for number in range(-1000, 9)))


def test_an_order_that_cannot_be_checked_gets_no_warning(caplog):
    shard = Datasets({"rows": Rows("a b".split)}, DataConfig()).shards(2, per_process=True)[1]["rows"]
    assert list(shard) == list(shard) == ["b"]
    assert not caplog.text
