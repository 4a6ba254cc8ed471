"""The shards of an iterable are disjoint, whatever order it yields."""

import multiprocessing
import random
import threading

import pytest

import zmesh
from zmesh import train
from zmesh.train._execution import reader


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


def test_each_epoch_has_each_row_once():
    def peek_and_read(shard):
        next(iter(shard))
        return list(shard)

    first, second = read(lambda: random.SystemRandom().sample(range(3000), 3000), peek_and_read, epochs=2)
    assert first != second
    for shards in first, second:
        assert sorted(row for shard in shards for row in shard) == list(range(3000))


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


def test_an_error_of_the_iterable_fails_the_run():
    with pytest.raises(train.TrainingFailedError, match="ZeroDivisionError"):
        read(lambda: (1 / number for number in range(-1000, 9)))


def test_the_backlog_of_a_rank_that_does_not_read_is_limited(monkeypatch):
    monkeypatch.setattr(reader, "BACKLOG_BYTES_MAX", 1000)
    shared = reader.IterableReader(range(4000), 2)
    epoch = shared.open(0)
    assert sum(map(len, iter(lambda: shared.read(0, epoch), []))) == 2000
    with pytest.raises(LookupError, match="behind another rank"):
        shared.read(1, shared.open(1))
