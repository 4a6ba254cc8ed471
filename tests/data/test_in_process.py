"""Small plans run in the calling process, with the results and errors of the mesh."""

import ctypes
import os
import subprocess
import sys

import pytest

pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data._engine.execution import in_process  # noqa: E402
from zmesh.data._engine.formats import csv_inference, inference, json_inference  # noqa: E402
from zmesh.data.aggregate import AggregateFn  # noqa: E402
from zmesh.data.expressions import col, udf  # noqa: E402
from zmesh.exceptions import TaskError  # noqa: E402

pytestmark = pytest.mark.usefixtures("two_cpus", "small_plans_in_process")

PROGRAM = """
import pathlib, sys, zmesh
from zmesh import data
from zmesh.data.expressions import col

pathlib.Path("a.csv").write_text("shop,price\\na,1\\nb,2\\na,3\\n")
pathlib.Path("a.jsonl").write_text('{"shop": "a", "town": "Ulm"}\\n')
orders = data.read_csv("a.csv")
print(orders.filter(expr=col("price") > 1).max("price"), "pandas" in sys.modules)
orders.union(data.from_items([{"shop": "a", "price": 4}])).write_parquet("out")
totals = data.read_parquet("out").groupby("shop").sum("price").join(data.read_json("a.jsonl"), "inner", on="shop")
print([*totals.sort("shop").iter_rows()], data.range(9).random_shuffle(seed=1).distinct().count())
print(zmesh.is_initialized(), orders.map(dict).count(), zmesh.is_initialized())
"""

FORKING = """
import multiprocessing, polars, zmesh
from zmesh.data.expressions import col

def total():
    sums = zmesh.data.range(20_000).with_column("x", col("id") * 2).filter(expr=col("x") >= 0).groupby("id").count()
    print(len(sums.take_all()), "calling process" in sums.stats(), flush=True)

def own_query():
    try:
        polars.Series(range(200_000)).sort(descending=True)
    except RuntimeError as error:
        print("ZMESH_DATA_ON_MESH" in str(error))

total()
for target in total, own_query:
    child = multiprocessing.get_context("fork").Process(target=target)
    child.start()
    child.join()
"""


def ran_here(dataset):
    return dataset.stats().endswith("in the calling process")


def output_of(program, folder):
    variables = {name: value for name, value in os.environ.items() if name != "TEST_SEPARATE_HOSTS"}
    return subprocess.check_output([sys.executable, "-c", program], cwd=folder, env=variables, text=True, timeout=120)


def test_a_program_starts_no_node_until_it_has_a_function(tmp_path):
    assert output_of(PROGRAM, tmp_path).splitlines() == [
        "3 False",
        "[{'shop': 'a', 'sum(price)': 8, 'town': 'Ulm'}] 9",
        "False 3 True",
    ]


@pytest.mark.slow
def test_a_forked_child_does_not_use_the_threads_of_its_parent(tmp_path):
    assert output_of(FORKING, tmp_path) == "20000 True\n20000 False\nTrue\n"


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.filter(bool),
        lambda rows: rows.with_column("b", udf()(lambda values: values)(col("a"))),
        lambda rows: rows.groupby("a").aggregate(AggregateFn(int, name="n", accumulate_row=lambda n, row: n + 1)),
        lambda rows: rows.groupby("a", num_partitions=2).count(),
        lambda rows: rows.randomize_block_order(),
        lambda rows: rows.random_shuffle(seed=data.RandomSeedConfig(1)),
        lambda rows: rows.materialize().sort("a"),
    ],
)
def test_user_code_and_what_depends_on_tasks_runs_on_the_mesh(step, save):
    rows = step(data.read_csv(save("a\n1\n2\n")))
    assert (len(rows.take_all()), ran_here(rows)) == (2, False)


def test_a_task_option_or_the_variable_selects_the_mesh(save, tmp_path, monkeypatch):
    limited, plain = data.read_csv(save("a\n1\n"), concurrency=1), data.read_csv(tmp_path / "a.csv")
    assert (limited.count(), ran_here(limited), plain.count(), ran_here(plain)) == (1, False, 1, True)
    plain.write_csv(tmp_path / "here")
    assert ran_here(plain)
    plain.write_csv(tmp_path / "there", concurrency=1)
    assert not ran_here(plain)
    monkeypatch.setenv("ZMESH_DATA_ON_MESH", "1")
    assert (plain.count(), ran_here(plain)) == (1, False)


def test_a_plan_that_grows_too_much_is_left_to_the_mesh(tmp_path, monkeypatch):
    monkeypatch.setattr(in_process, "MEMORY_BYTES_MAX", 50_000)
    keys = data.from_items([{"key": 0, "n": n} for n in range(200)])
    pairs = keys.join(keys, "inner", on="key", right_suffix="_2")
    assert (len(pairs.take_all()), ran_here(pairs)) == (40_000, False)
    assert pairs.stats().count("join(inner)") == 1
    pairs.write_parquet(tmp_path)
    assert data.read_parquet(tmp_path).count() == 40_000


def test_a_write_that_has_begun_is_finished_whatever_the_block_size(tmp_path, monkeypatch):
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 64)
    rows = data.range(2)
    rows.write_parquet(tmp_path)
    assert (ran_here(rows), data.read_parquet(tmp_path).sum("id")) == (True, 1)


@pytest.mark.parametrize("source", ["range", "items", "file"])
def test_writing_to_the_memory_of_a_batch_does_not_change_the_dataset(source, save):
    rows = {"range": data.range(1), "items": data.from_items([{"id": 0}]), "file": data.read_csv(save("id\n0\n"))}[
        source
    ]
    for batch in rows.iter_batches():
        ctypes.memset(batch["id"].ctypes.data, 1, 1)  # as a tensor from `torch.from_numpy` can
    assert (rows.take_all(), ran_here(rows)) == ([{"id": 0}], True)


def test_an_error_has_the_form_of_the_mesh(save):
    with pytest.raises(pa.ArrowInvalid, match="line 3") as caught:
        data.read_csv(save("a,b\n1,2\n3\n4,5\n")).take_all()
    assert isinstance(caught.value, TaskError)


@pytest.mark.expects_warnings("data.skipped_rows")
def test_skipped_rows_are_listed_once(save):
    rows = data.read_csv(save("a,b\n1,2\n3\n4,5\n"), on_error="skip")
    assert (len(rows.take_all()), [error["row"] for error in rows.errors()], ran_here(rows)) == (2, [3], True)


def test_a_failed_write_leaves_no_file(tmp_path):
    rows = data.from_items([{"a": 1}]).union(data.from_items([{"a": object()}]))
    with pytest.raises(Exception, match="'a'"):
        rows.write_parquet(tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("resolution_s", [2.0, -1.0], ids=["recent", "settled"])
@pytest.mark.parametrize(
    ("module", "name", "texts"),
    [(csv_inference, "a.csv", ("a\n100\n", "a\n1.5\n")), (json_inference, "a.json", ('{"a":100}\n', '{"a":1.5}\n'))],
)
def test_a_schema_is_inferred_once_for_each_version(module, name, texts, resolution_s, save, monkeypatch):
    scan, scans = module.scan, []
    monkeypatch.setattr(module, "scan", lambda *args, **options: scans.append(1) or scan(*args, **options))
    monkeypatch.setattr(inference, "MTIME_RESOLUTION_S", resolution_s)
    read = data.read_csv if module is csv_inference else data.read_json
    path = save(texts[0], name)
    assert [read(path).take_all() for _ in range(3)] == [[{"a": 100}]] * 3
    assert len(scans) == 1
    before = path.stat()
    save(texts[1], "new").replace(path)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (read(path).take_all(), len(scans)) == ([{"a": 1.5}], 2)


def test_a_recent_file_is_identified_by_its_contents_if_its_times_stand_still(save, monkeypatch):
    path = save("a\n100\n")
    status = path.stat()
    monkeypatch.setattr(inference, "MTIME_RESOLUTION_S", 1e6)
    monkeypatch.setattr(inference, "os", type("Frozen", (), {"fstat": lambda descriptor: status}))
    assert data.read_csv(path).take_all() == [{"a": 100}]
    os.utime(save("a\n1.5\n"), ns=(status.st_atime_ns, status.st_mtime_ns))
    assert data.read_csv(path).take_all() == [{"a": 1.5}]


def test_a_small_file_is_parsed_once_until_it_changes(save, monkeypatch):
    read, reads = csv_inference.read, []
    monkeypatch.setattr(csv_inference, "read", lambda *args, **options: reads.append(1) or read(*args, **options))
    path = save("a,b\n1,2\n3,4\n")
    rows = data.read_csv(path)
    assert (rows.sum("a"), rows.max("a"), data.read_csv(path).min("a"), len(reads)) == (4, 3, 1, 1)
    frame = rows.to_pandas()
    frame.loc[0, "a"] = 9
    assert (rows.sum("b"), rows.take(1)) == (6, [{"a": 1, "b": 2}])
    assert data.read_csv(path, include_paths=True).take(1) == [{"a": 1, "b": 2, "path": str(path)}]
    save("a,b\n5,2\n3,4\n")
    assert rows.sum("a") == 8


def test_other_options_get_another_schema(save):
    path = save("a;b\n1;2\n")
    assert data.read_csv(path).take_all() == [{"a": 1, "b": 2}]
    assert data.read_csv(path, column_types={"a": str}).take_all() == [{"a": "1", "b": 2}]
    assert data.read_csv(path, delimiter=",").take_all() == [{"a;b": "1;2"}]
