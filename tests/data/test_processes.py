"""Datasets in real worker processes: actor pools, streaming splits, backpressure and failures."""

import asyncio
import contextlib
import glob
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.data.memory_usage import growth_below
from tests.mesh.nodes import Nodes, nodes  # noqa: F401  # a fixture
from tests.until import until
from zmesh.exceptions import ActorError, OwnerDiedError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow  # pyarrow and polars are in the extra `libraries`, which CI installs for slow tests
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh.data.expressions import col  # noqa: E402


class Model:
    """Counts the batches that its process has seen. From the second batch on, it waits for a second actor."""

    def __init__(self, bias: int, folder: pathlib.Path) -> None:
        self.bias, self.folder, self.calls = bias, folder, 0
        (folder / str(os.getpid())).touch()

    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        self.calls += 1
        until(lambda: self.calls == 1 or len(os.listdir(self.folder)) == 2)
        count = len(batch["id"])
        return {"id": batch["id"] + self.bias, "pid": np.full(count, os.getpid()), "call": np.full(count, self.calls)}


@pytest.fixture
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2, object_store_memory=64 << 20):
        yield


@pytest.mark.usefixtures("mesh")
def test_a_class_is_instantiated_once_per_actor_and_leaves_cpus_for_read_tasks(tmp_path: pathlib.Path) -> None:
    source = zmesh.data.range(400, override_num_blocks=40)
    options = {"fn_constructor_args": (1, tmp_path), "batch_size": 10, "num_cpus": 1, "concurrency": 2}
    rows = source.map_batches(Model, **options).take_all()
    assert [row["id"] for row in rows] == list(range(1, 401))
    calls = {(row["pid"], row["call"]) for row in rows}
    assert len({pid for pid, _ in calls}) == 2
    assert len(calls) == 40


@pytest.mark.usefixtures("mesh")
def test_a_constructor_error_is_raised_unwrapped() -> None:
    class Broken:
        def __init__(self) -> None:
            raise LookupError("no weights")

        def __call__(self, batch: Any) -> Any:
            return batch

    with pytest.raises(LookupError, match="no weights"):
        zmesh.data.range(3).map_batches(Broken, concurrency=1).take_all()


@pytest.mark.usefixtures("mesh")
def test_two_readers_share_the_rows_of_each_epoch() -> None:
    @zmesh.remote(num_cpus=0)
    def read(part: Any) -> list[list[int]]:
        return [[int(n) for batch in part.iter_batches(batch_size=7) for n in batch["id"]] for _ in range(2)]

    parts = zmesh.data.range(101).streaming_split(2, equal=True)
    (first, first_again), (second, second_again) = zmesh.get([read.remote(part) for part in parts])
    for first_ids, second_ids in ((first, second), (first_again, second_again)):
        assert len(first_ids) == len(second_ids) == 50
        assert len({*first_ids, *second_ids}) == 100


@pytest.mark.usefixtures("mesh")
def test_readers_that_hold_all_cpus_get_their_rows() -> None:
    @zmesh.remote(num_cpus=1)
    class Rank:
        def read(self, part: Any) -> int:
            return sum(len(batch["id"]) for batch in part.iter_batches())

    ranks = [Rank.remote() for _ in range(2)]
    zmesh.get([rank.__zmesh_ready__.remote() for rank in ranks])
    parts = zmesh.data.range(100).map(dict).random_shuffle().streaming_split(2, equal=True)
    assert zmesh.get([rank.read.remote(part) for rank, part in zip(ranks, parts, strict=True)]) == [50, 50]


@pytest.mark.usefixtures("mesh")
def test_a_dead_split_reader_makes_the_others_raise_instead_of_hang() -> None:
    @zmesh.remote(num_cpus=0, max_retries=0)
    def read(part: Any, dies: bool) -> None:
        while True:
            for _ in part.iter_batches(batch_size=10):
                if dies:
                    os.kill(os.getpid(), signal.SIGKILL)

    parts = zmesh.data.range(100).streaming_split(2)
    refs = [read.remote(part, dies) for part, dies in zip(parts, (False, True), strict=True)]
    with pytest.raises(OwnerDiedError) as caught:
        zmesh.get(refs[0])
    assert "reader 1 of streaming_split has died" in "".join(traceback.format_exception(caught.value))


def test_ten_times_the_store_is_mapped_sorted_joined_and_written_in_little_memory(tmp_path: pathlib.Path) -> None:
    # In a new interpreter: this one has the memory and the child processes of earlier tests, which would be counted.
    code = f"import pathlib, {__name__} as tests; tests.map_sort_join_and_write(pathlib.Path({str(tmp_path)!r}))"
    subprocess.run([sys.executable, "-c", code], cwd=pathlib.Path(__file__).parents[2], check=True)


def map_sort_join_and_write(tmp_path: pathlib.Path) -> None:
    """Process 640 MiB with a store of 64 MiB.

    The budget for blocks in flight and the maximum block size are both 16 MiB. Each worker may hold three blocks.
    """

    def filled(batch: dict[str, Any]) -> dict[str, Any]:
        return {"id": batch["id"] * 7919 % 4001, "cells": np.ones((len(batch["id"]), 20_000))}

    def warm_up_both_workers(batch):  # the later steps of a small dataset may all run in one worker
        for name in ("polars", "pyarrow.parquet", "pandas"):  # pyarrow imports pandas if it is installed
            with contextlib.suppress(ModuleNotFoundError):
                __import__(name)
        (tmp_path / f"{os.getpid()}.worker").touch()
        if batch["id"][0] >= 30:  # the first tasks run one at a time
            until(lambda: len(list(tmp_path.glob("*.worker"))) >= 2)
        return filled(batch)

    with zmesh.init("local", num_cpus=2, object_store_memory=64 << 20):
        names = zmesh.data.range(4001).with_column("name", col("id") * 2)
        few = zmesh.data.range(60, override_num_blocks=12).map_batches(warm_up_both_workers)  # warm up the imports
        few.join(names, "inner", on="id").sort("id").write_parquet(tmp_path / "few")
        with growth_below((16 + 2 * 3 * 16) << 20):
            large = zmesh.data.range(4001).map_batches(filled, batch_size=20)
            large.join(names, "inner", on="id").sort("id").write_parquet(tmp_path / "out")
        restored = zmesh.data.read_parquet(tmp_path / "out").select_columns(["id", "name"])
        assert [(row["id"], row["name"]) for row in restored.iter_rows()] == [
            (number, 2 * number) for number in range(4001)
        ]


@pytest.mark.usefixtures("mesh")
def test_a_slow_consumer_applies_backpressure_to_the_tasks(tmp_path: pathlib.Path) -> None:
    """The budget for blocks in flight is 16 MiB, and each row has 1 MB."""
    log = tmp_path / "log"

    def log_call(row: dict[str, Any]) -> dict[str, Any]:
        with log.open("a") as file:
            file.write("x")
        return {"cells": np.zeros(125_000)}

    rows = zmesh.data.range(200, override_num_blocks=50).map(log_call).iter_batches(batch_size=1)
    ahead = [log.stat().st_size - taken for taken, _ in enumerate(rows)]
    assert len(ahead) == 200
    assert max(ahead) < 60


@pytest.mark.usefixtures("mesh")
def test_a_worker_killed_during_a_write_leaves_no_partial_file(tmp_path: pathlib.Path) -> None:
    killed: list[int] = []

    def kill() -> None:
        while len(killed) < 2:
            is_writing = glob.glob(f"{tmp_path}/out/.*") or threading.Event().wait(0.002)
            for path in map(pathlib.Path, glob.glob("/proc/[0-9]*/fd/*")) if is_writing else ():  # a process may exit
                with contextlib.suppress(OSError):
                    file = os.readlink(path)
                    if file.startswith(f"{tmp_path}/out/.") and int(path.parts[2]) not in killed:
                        os.kill(int(path.parts[2]), signal.SIGKILL)
                        killed.append(int(path.parts[2]))
                        break

    thread = threading.Thread(target=kill, daemon=True)
    thread.start()
    while thread.is_alive():  # until it has killed two workers
        source = zmesh.data.range(400_000, override_num_blocks=8).map_batches(lambda batch: {"id": -batch["id"]})
        source.write_json(tmp_path / "out", mode="overwrite")
    assert len([*(tmp_path / "out").iterdir()]) == 8
    assert zmesh.data.read_json(tmp_path / "out", lines=True).sum("id") == -sum(range(400_000))


@pytest.mark.usefixtures("mesh")
def test_a_worker_that_is_killed_changes_no_result(tmp_path: pathlib.Path) -> None:
    def fragile(row: dict[str, Any]) -> dict[str, Any]:
        if row["id"] == 50 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return {"id": 2 * row["id"]}

    rows = zmesh.data.range(100).map(fragile).random_shuffle(seed=1).sort("id").take_all()
    assert [row["id"] for row in rows] == list(range(0, 200, 2))


@pytest.mark.usefixtures("mesh")
def test_a_batch_that_kills_every_actor_raises_after_four_attempts(tmp_path: pathlib.Path) -> None:
    class Fragile:
        def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
            if batch["id"][0] == 2:
                with (tmp_path / "log").open("a") as log:
                    log.write("x")
                os._exit(4)
            return batch

    with pytest.raises(ActorError, match="exited with code 4") as caught:
        zmesh.data.range(5, override_num_blocks=5).map_batches(Fragile, concurrency=1).take_all()
    assert caught.value.__notes__ == ["zmesh.data: while running map_batches(Fragile)"]
    assert (tmp_path / "log").read_text() == "xxxx"


@pytest.mark.usefixtures("mesh")
def test_leaving_a_loop_cancels_the_tasks(tmp_path: pathlib.Path) -> None:
    log = tmp_path / "log"
    log.touch()

    def log_call(row: dict[str, Any]) -> dict[str, Any]:
        with log.open("a") as file:
            file.write("x")
        return {"cells": np.zeros(1_000_000)}

    for _ in zmesh.data.range(500, override_num_blocks=500).map(log_call).iter_batches(batch_size=1):
        break
    until(lambda: zmesh.status()["store"]["used"] < 20 << 20)
    assert len(log.read_text()) < 100


@pytest.mark.usefixtures("mesh")
def test_interrupting_a_loop_cancels_a_task_before_its_first_batch(tmp_path: pathlib.Path) -> None:
    def endless(row: dict[str, Any]) -> dict[str, Any]:
        (tmp_path / "began").touch()
        threading.Event().wait()
        return row

    def interrupt() -> None:
        until((tmp_path / "began").exists)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    threading.Thread(target=interrupt).start()
    with pytest.raises(KeyboardInterrupt):
        next(iter(zmesh.data.range(1).map(endless).iter_batches()))
    until(lambda: zmesh.available_resources().get("CPU") == 2)


def test_the_blocks_of_one_call_survive_the_death_of_its_host(
    nodes: Nodes,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: pathlib.Path,
) -> None:
    def many_batches(_: Any) -> Iterator[dict[str, Any]]:
        with (tmp_path / "hosts").open("a") as log:
            print(zmesh.get_runtime_context().get_node_id(), file=log)
        return ({"id": np.arange(start, start + 20_000)} for start in range(0, 200_000, 20_000))

    for _ in range(3):
        nodes.start()
    nodes.await_members(nodes.all[0], 3)
    zmesh.init(nodes.all[0].name)
    monkeypatch.setattr(zmesh.data.DataContext.get_current(), "target_max_block_size", 200_000)
    on_third_node = NodeAffinitySchedulingStrategy(nodes.all[2].id, soft=True)
    materialized = zmesh.data.range(1).map_batches(many_batches, scheduling_strategy=on_third_node).materialize()
    assert materialized.num_blocks() > 5
    assert (tmp_path / "hosts").read_text().split() == [nodes.all[2].id]
    os.kill(nodes.all[2].pid, signal.SIGKILL)
    assert materialized.to_pandas()["id"].tolist() == list(range(200_000))


def test_a_host_that_dies_in_a_sort_and_a_write_changes_no_result(nodes: Nodes, tmp_path: pathlib.Path) -> None:  # noqa: F811
    for _ in range(3):
        nodes.start()
    nodes.await_members(nodes.all[0], 3)
    zmesh.init(nodes.all[0].name)
    victim = nodes.all[2]

    def scramble(batch: dict[str, Any]) -> dict[str, Any]:
        return {"id": batch["id"] * 7919 % 100_003, "pad": np.zeros((len(batch["id"]), 20))}

    def kill_host_once(batch: dict[str, Any]) -> dict[str, Any]:
        if not (tmp_path / "killed").exists():
            (tmp_path / "killed").touch()
            os.kill(victim.pid, signal.SIGKILL)
        return {"id": batch["id"]}

    source = zmesh.data.range(100_003, override_num_blocks=12).map_batches(scramble)
    source.map_batches(Shifted, concurrency=2).sort("id").map_batches(kill_host_once).write_parquet(tmp_path / "out")
    frame = zmesh.data.read_parquet(tmp_path / "out").to_pandas()
    assert frame["id"].tolist() == list(range(1, 100_004))
    assert not [*(tmp_path / "out").glob(".*")]  # the partial files of the lost tasks


class Shifted:
    """Runs in actors, so that the lost blocks include actor output."""

    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        return {"id": batch["id"] + 1, "pad": batch["pad"]}


@pytest.mark.usefixtures("mesh")
def test_a_split_reader_may_leave_its_loop_early_without_failing_the_others() -> None:
    @zmesh.remote
    def read(part: Any, max_batches: int) -> list[int]:
        return [len([*zip(range(max_batches), part.iter_batches(batch_size=10), strict=False)]) for _ in range(3)]

    for _ in range(3):
        parts = zmesh.data.range(1000, override_num_blocks=50).streaming_split(2, equal=True)
        assert zmesh.get([read.remote(parts[0], 100), read.remote(parts[1], 1)]) == [[50] * 3, [1] * 3]


@pytest.mark.usefixtures("mesh")
def test_a_row_larger_than_the_store_raises_an_error_that_names_the_operator() -> None:
    def large(row: Any) -> dict[str, Any]:
        return {"a": np.zeros(70 << 20, "uint8")}

    with pytest.raises(zmesh.exceptions.StoreFullError) as caught:
        zmesh.data.range(1).map(large).materialize()
    assert "while running map(large)" in "".join(traceback.format_exception(caught.value))


class Identity:
    def __call__(self, batch: Any) -> Any:
        return batch


@pytest.mark.usefixtures("mesh")
def test_actor_pools_of_all_steps_and_runs_leave_enough_cpus_for_the_largest_task() -> None:
    source, options = zmesh.data.range(100, override_num_blocks=20), {"num_cpus": 1, "concurrency": 1}
    assert source.map_batches(Identity, **options).map_batches(Identity, **options).sum("id") == 4950
    assert source.map_batches(dict, num_cpus=2).sort("id").map_batches(Identity, **options).sum("id") == 4950
    mapped = source.map_batches(Identity, **options)
    assert all(first == second for first, second in zip(mapped.iter_rows(), mapped.iter_rows(), strict=True))


@pytest.mark.usefixtures("mesh")
def test_an_async_class_may_have_several_threads() -> None:
    class Ask:
        async def __call__(self, batch: Any) -> Any:
            await asyncio.sleep(0.01)
            return batch

    source = zmesh.data.range(100, override_num_blocks=10)
    assert source.map_batches(Ask, concurrency=1, batch_size=2, max_concurrency=4).sum("id") == 4950


class NotThreadSafe:
    """Keeps its argument in an attribute while it works."""

    def __init__(self, method):
        self.method, self.thread = method, threading.get_ident()

    def __call__(self, item):
        self.id = item["id"]
        time.sleep(0.02)
        assert threading.get_ident() == self.thread
        assert self.id is item["id"]
        return {"map_batches": item, "map": item, "flat_map": [item], "filter": True}[self.method]


class NeedsThreeThreads:
    def __init__(self):
        self.barrier = threading.Barrier(3)

    def __call__(self, row):
        if row["id"] in (1, 2, 3):  # the first block may run alone, as its size is unknown
            self.barrier.wait(60)
        return row


@pytest.mark.usefixtures("mesh")
def test_a_class_is_called_by_several_threads_only_on_request():
    source = zmesh.data.range(6, override_num_blocks=6)
    for method in ("map_batches", "map", "flat_map", "filter"):
        mapped = getattr(source, method)(NotThreadSafe, fn_constructor_args=[method], concurrency=1, max_concurrency=3)
        assert mapped.take_all() == [{"id": number} for number in range(6)]
    threads = zmesh.data.ActorPoolStrategy(size=1, enable_true_multi_threading=True)
    assert len(source.map(NeedsThreeThreads, compute=threads, max_concurrency=3).take_all()) == 6


def polars_threads(row=None):
    import polars

    return {"threads": polars.thread_pool_size()}


def test_a_dataset_limits_the_threads_of_polars_only_in_its_own_tasks(monkeypatch):
    monkeypatch.delenv("POLARS_MAX_THREADS", raising=False)
    code = "import polars; print(polars.thread_pool_size())"
    default = {"threads": int(subprocess.check_output([sys.executable, "-c", code]))}
    with zmesh.init("local", num_cpus=2):
        source = zmesh.data.range(4, override_num_blocks=4)
        assert source.sort("id").map(polars_threads).take_all() == [{"threads": 1}] * 4
        assert source.map(polars_threads, num_cpus=2).take_all() == [{"threads": 2}] * 4
        assert zmesh.get([zmesh.remote(polars_threads).remote() for _ in range(4)]) == [default] * 4


@pytest.mark.usefixtures("mesh")
@pytest.mark.expects_warnings("data.skipped_rows")
def test_errors_that_cannot_be_subclassed_count_as_errored_blocks(monkeypatch):
    class FinalError(Exception):
        def __init_subclass__(cls):
            raise TypeError("final")

    def fail_once(row):
        if row["id"] == 1:
            raise FinalError
        return row

    monkeypatch.setattr(zmesh.data.DataContext.get_current(), "max_errored_blocks", 1)
    assert zmesh.data.range(3, override_num_blocks=3).map(fail_once).take_all() == [{"id": 0}, {"id": 2}]


@pytest.mark.usefixtures("mesh")
def test_the_variables_of_a_function_are_captured_once_for_each_execution():
    weights = {"scale": 1}
    rows = zmesh.data.range(100, override_num_blocks=100).map(lambda row: {"scale": weights["scale"]})
    for expected in (1, 101):
        for row in rows.iter_rows():
            assert row == {"scale": expected}
            weights["scale"] += 1


def test_a_block_that_has_used_the_calls_of_an_earlier_task_is_recomputed(nodes, monkeypatch, tmp_path):  # noqa: F811
    def grow(row):
        time.sleep(0.01)
        host = zmesh.get_runtime_context().get_node_id()
        return row | {"data": bytes(300_000 * (int(row["text"]) % 40 == 39)), "host": host}

    for _ in range(2):
        nodes.start()
    nodes.await_members(nodes.all[0], 2)
    zmesh.init(nodes.all[0].name)
    (tmp_path / "rows").mkdir()
    for number in range(120):
        (tmp_path / "rows" / f"{number:03}.txt").write_text(str(number))
    monkeypatch.setattr(zmesh.data.DataContext.get_current(), "target_max_block_size", 200_000)
    on_second_node = NodeAffinitySchedulingStrategy(nodes.all[1].id, soft=True)
    files = zmesh.data.read_text(tmp_path / "rows", override_num_blocks=1)
    refs = files.map(grow, scheduling_strategy=on_second_node).to_arrow_refs()
    os.kill(nodes.all[1].pid, signal.SIGKILL)
    tables = zmesh.get(refs)
    assert [int(text) for table in tables for text in table["text"].to_pylist()] == [*range(120)]
    assert [set(table["host"].to_pylist()) for table in tables] == [{nodes.all[0].id}] * 3


def test_a_lost_block_is_recomputed_although_its_calls_first_run_out_of_turn(nodes, tmp_path):  # noqa: F811
    def slow(batch):
        time.sleep(0.01 * (tmp_path / "is lost").exists())
        return batch | {"known": [len(known)], "data": [bytes(2000)]}

    def learn(batch):
        known.extend(batch["id"][batch["id"] == 100])
        return batch

    for _ in range(2):
        nodes.start()
    nodes.await_members(nodes.all[0], 2)
    zmesh.init(nodes.all[0].name)
    known, options = [], {"scheduling_strategy": NodeAffinitySchedulingStrategy(nodes.all[1].id, soft=True)}
    rows = zmesh.data.range(200, override_num_blocks=1).map_batches(slow, batch_size=1, **options)
    (ref,) = rows.map_batches(learn, batch_size=1, **options).to_arrow_refs()
    (tmp_path / "is lost").touch()
    os.kill(nodes.all[1].pid, signal.SIGKILL)
    assert zmesh.get(ref)["known"].to_pylist() == [0] * 101 + [1] * 99
