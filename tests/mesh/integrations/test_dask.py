"""dask on the mesh: its conformance tests for third-party schedulers, its collections, and `persist`."""

import os
import pathlib
import pickle
import random
import threading
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.until import until

pytestmark = pytest.mark.slow  # dask is in the extra `libraries`
dask = pytest.importorskip("dask", reason="in the extra `libraries`")
from dask.diagnostics import ProgressBar  # noqa: E402
from dask.utils_test import GetFunctionTestMixin  # noqa: E402

from zmesh.util._dask_shuffle import StoreLease  # noqa: E402
from zmesh.util.dask import get  # noqa: E402


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2), dask.config.set(scheduler=get):
        yield


class TestGet(GetFunctionTestMixin):  # type: ignore[misc]  # dask has no types
    """dask's own tests for schedulers, which include a chain of 10,000 tasks."""

    get = staticmethod(get)


def make_array() -> Any:
    import dask.array

    numbers = dask.array.ones((100, 100), chunks=(10, 50)).cumsum(axis=0)
    return (numbers - numbers.mean(axis=0)).std(axis=1)


def make_bag() -> Any:
    import dask.bag

    return dask.bag.from_sequence(range(1000), npartitions=7).map(lambda x: x % 10).frequencies(sort=True)


def make_dataframe() -> Any:
    import dask.dataframe
    import pandas

    table = pandas.DataFrame({"kind": [1, 2, 3] * 100, "value": range(300)})
    return dask.dataframe.from_pandas(table, npartitions=5).groupby("kind").value.mean()


def make_delayed() -> Any:
    add = dask.delayed(lambda *values, scale=1: scale * sum(values))
    return add(add(1, 2), [add(3)][0], scale=add(2))


@pytest.mark.parametrize("make", [make_array, make_bag, make_dataframe, make_delayed])
def test_collections_match_the_threaded_scheduler_before_and_after_persist(make: Any) -> None:
    collection = make()
    expected = collection.compute(scheduler="threads")
    persisted = collection.persist()
    for value in (collection.compute(), persisted.compute(), persisted.compute(scheduler="threads")):
        assert type(value) is type(expected)
        assert str(value) == str(expected)


class WorkerOnly:
    """A result that only workers may unpickle."""

    def __init__(self, driver: int) -> None:
        self.driver = driver

    def __setstate__(self, state: dict[str, int]) -> None:
        self.__dict__.update(state)
        assert os.getpid() != self.driver


def test_intermediate_results_do_not_reach_the_driver() -> None:
    part = dask.delayed(WorkerOnly)(os.getpid())
    assert dask.delayed(lambda result: result.driver)(part).compute() == os.getpid()
    persisted = part.persist()
    assert dask.delayed(lambda result: result.driver)(persisted).compute() == os.getpid()
    with pytest.raises(AssertionError):
        persisted.compute()


def record_call(folder: pathlib.Path) -> int:
    (folder / str(len(list(folder.iterdir())))).touch()
    return 1


def test_a_persisted_value_is_computed_once(tmp_path: pathlib.Path) -> None:
    persisted = dask.delayed(record_call)(tmp_path).persist()
    assert [(persisted + number).compute() for number in range(3)] == [1, 2, 3]
    assert len(list(tmp_path.iterdir())) == 1


def block_until_cancelled(folder: pathlib.Path) -> None:
    (folder / "began").touch()
    try:
        until((folder / "never").exists)
    finally:
        (folder / "ended").touch()


def fail(folder: pathlib.Path) -> None:
    until((folder / "began").exists)
    raise LookupError("of a task")


def test_a_task_error_propagates_and_cancels_the_other_tasks(tmp_path: pathlib.Path) -> None:
    with pytest.raises(LookupError, match="of a task"):
        dask.compute(dask.delayed(block_until_cancelled)(tmp_path), dask.delayed(fail)(tmp_path))
    until((tmp_path / "ended").exists)


def test_annotations_set_resources_and_retries(tmp_path: pathlib.Path) -> None:
    def succeed_on_retry(folder: pathlib.Path) -> Any:
        record_call(folder)
        assert len(list(folder.iterdir())) == 2
        return zmesh.get_runtime_context().get_assigned_resources()

    with dask.annotate(resources={"CPU": 2}, retries=1):
        call = dask.delayed(succeed_on_retry)(tmp_path)
    assert call.compute()["CPU"] == 2


def test_the_dask_progress_bar_counts_finished_tasks(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressBar():
        make_array().compute()
    assert "100% Completed" in capsys.readouterr().out


def test_slicing_a_dataframe_by_dates_works_across_partitions():
    import dask.dataframe
    import pandas

    table = pandas.DataFrame({"value": range(100)}, index=pandas.date_range("2020-01-01", periods=100))
    frame = dask.dataframe.from_pandas(table, npartitions=10)
    days = slice("2020-01-15", "2020-03-20")
    assert frame.loc[days].compute().equals(table.loc[days])
    assert frame.loc[days].value.sum().compute() == table.loc[days].value.sum()


def test_a_dask_graph_key_may_differ_from_the_key_of_its_task_object():
    from dask.task_spec import Alias, DataNode, Task, TaskRef

    graph = {"a": DataNode("x", -1), "b": Alias("a"), "c": Task("y", abs, TaskRef("b")), "d": Alias("c")}
    assert get(graph, "d") == 1


def test_dask_array_assertion_helper_works_with_the_zmesh_scheduler():
    from dask.array.utils import assert_eq

    assert assert_eq(make_array(), make_array().compute(scheduler="sync"), scheduler=get)


@pytest.mark.parametrize("seed", range(12))
def test_a_store_gives_the_serial_result(seed, tmp_path):
    import dask.array
    import numpy

    def outcome(scheduler):
        choose = random.Random(seed).choice
        size = choose([6, 300_000])
        first, second = (dask.array.arange(size, chunks=size // choose([1, 2, 3])) for _ in range(2))
        sources = [choose([first, (first + 1) * (second - 2), first - second.mean()]) for _ in range(choose([1, 2]))]
        targets = [
            choose([numpy.zeros(size + 2), numpy.memmap(tmp_path / str(index), float, "w+", shape=size + 2)])
            for index in range(len(sources))
        ]
        options = {"lock": choose([True, False, threading.Lock()]), "regions": (slice(1, size + 1),)}
        options |= {"compute": choose([True, False]), "return_stored": choose([True, False])}
        with dask.config.set(scheduler=scheduler):
            results = dask.compute(dask.array.store(sources, targets, **options), first.sum())
        return [target.copy() for target in targets], results if options["return_stored"] else results[1]

    numpy.testing.assert_equal(outcome(get), outcome("sync"))


@pytest.mark.parametrize("in_workers", [False, True])
def test_workers_compute_the_chunks_of_a_store_and_write_them_on_request(in_workers, tmp_path):
    import dask.array

    source = dask.array.ones(4, chunks=2, dtype=int).map_blocks(lambda chunk: chunk * os.getpid()) + 0
    with dask.config.set({"zmesh.store-in-workers": in_workers}):
        source.store(FileTarget(tmp_path), lock=False)
    written = [path.read_text().split() for path in tmp_path.iterdir()]
    assert len(written) == 2
    assert all(
        int(computer) != os.getpid() and (int(writer) != os.getpid()) == in_workers for computer, writer in written
    )


def test_a_function_of_the_program_is_no_store_whatever_its_name():
    import dask.array

    def load_chunk(number):
        return os.getpid()

    assert dask.delayed(load_chunk)(number=1).compute(scheduler=get) != os.getpid()


class FileTarget:
    def __init__(self, folder):
        self.folder = folder

    def __setitem__(self, index, chunk):
        (self.folder / str(index[0].start)).write_text(f"{chunk[0]} {os.getpid()}")


def test_a_shuffle_neither_loses_nor_duplicates_rows_if_a_worker_dies_while_writing(tmp_path):
    import dask.bag

    def group(number):
        if number == 7 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return number % 3

    groups = dask.bag.range(20, npartitions=2).groupby(group, blocksize=2, shuffle="disk").compute()
    assert (tmp_path / "died").exists()
    assert {key: sorted(rows) for key, rows in groups} == {key: list(range(key, 20, 3)) for key in range(3)}


def test_a_persisted_collection_can_be_pickled():
    import dask.array as da

    saved = pickle.dumps((da.arange(10, chunks=3) * 2).persist())
    assert pickle.loads(saved).compute(scheduler="sync").tolist() == list(range(0, 20, 2))


def test_shuffles_share_one_actor_without_mixing_rows_and_survive_its_death():
    import dask.bag

    def groups(count):
        grouped = dask.bag.range(count, npartitions=2).groupby(lambda number: number % 2, shuffle="disk").compute()
        return sorted(number for _, numbers in grouped for number in numbers), StoreLease._idle[0][1]

    (first, actor), (again, same), (other, _) = groups(6), groups(6), groups(4)
    assert (first, again, other) == (list(range(6)), list(range(6)), list(range(4)))
    assert same is actor
    zmesh.kill(actor)
    assert groups(6)[0] == first


def test_a_task_may_return_a_weak_proxy():
    kept = []

    def wrap():
        kept.append({1})
        return weakref.proxy(kept[0])

    assert dask.delayed(wrap)().compute() == {1}
