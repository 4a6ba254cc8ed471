"""The effects of Data's options that the tests of its features leave out."""

import datetime
import functools
import itertools
import sqlite3
from unittest.mock import Mock

import pandas as pd
import pyarrow as pa
import pyarrow.json
import pyarrow.parquet as pq
import pytest

import zmesh.testing
from tests.options.effects import each_matters
from zmesh import data
from zmesh._options import actors, tasks
from zmesh.data import aggregate, preprocessors
from zmesh.data.datasource import BlockMetadata
from zmesh.data.expressions import col


@pytest.fixture(autouse=True)
def mesh():
    with zmesh.testing.mesh():
        yield


def rows():
    columns = {
        "key": [0] * 4,
        "x": [1.0, 2, 4, 9],
        "gaps": [1.0, None, 3, 8],
        "text": ["a,b c"] * 4,
        "lists": [[1, 2]] * 4,
    }
    return data.from_arrow(pa.table(columns))


def blocks(dataset):
    return dataset.materialize().num_blocks()


def test_aggregations():
    compute = rows().aggregate
    each_matters(lambda **o: compute(aggregate.Count(**o)), alias_name="a")
    each_matters(lambda **o: compute(aggregate.Sum("gaps", **o)), alias_name="a", ignore_nulls=False)
    each_matters(lambda **o: compute(aggregate.Std("gaps", **o)), alias_name="a", ignore_nulls=False, ddof=0)
    each_matters(lambda **o: compute(aggregate.Quantile("gaps", **o)), alias_name="a", ignore_nulls=False)
    each_matters(lambda **o: compute(aggregate.AsList("gaps", **o)), alias_name="a", ignore_nulls=True)
    each_matters(lambda **o: compute(aggregate.Unique("x", **o)), alias_name="a")
    each_matters(lambda **o: compute(aggregate.ValueCounter("x", **o)), alias_name="a")
    each_matters(lambda **o: compute(aggregate.MissingValuePercentage("x", **o)), alias_name="a")
    each_matters(lambda **o: compute(aggregate.ApproximateQuantile("x", [0.5], **o)), alias_name="a")
    each_matters(lambda **o: compute(aggregate.TopKUnique("x", 1, **o)), alias_name="a")
    (top,) = compute(aggregate.ApproximateTopK("lists", 1, alias_name="a", encode_lists=True))["a"]
    assert top["lists"] in (1, 2)
    assert compute(aggregate.AggregateFn(lambda _: 0, name="n", accumulate_row=lambda n, _: n + 1, finalize=str)) == {
        "n": "4"
    }
    each_matters(lambda **o: rows().mean("gaps", **o), ignore_nulls=False)
    each_matters(lambda **o: rows().std("gaps", **o), ignore_nulls=False)
    each_matters(lambda **o: rows().groupby("key").mean("gaps", **o).take_all(), ignore_nulls=False)
    each_matters(lambda **o: rows().groupby("key").std("gaps", **o).take_all(), ignore_nulls=False)


def test_preprocessors():
    def apply(preprocessor):
        return preprocessor.fit_transform(rows()).take_all()

    p, out = preprocessors, ["out"]
    each_matters(
        lambda **o: apply(p.Categorizer(["x"], **o)), output_columns=out, dtypes={"x": pd.CategoricalDtype([1.0])}
    )
    each_matters(lambda **o: apply(p.Tokenizer(["text"], **o)), output_columns=out, tokenization_fn=list)
    each_matters(lambda **o: apply(p.CountVectorizer(["text"], **o)), output_columns=out, tokenization_fn=list)
    each_matters(lambda **o: apply(p.HashingVectorizer(["text"], 4, **o)), output_columns=out, tokenization_fn=list)
    each_matters(
        lambda **o: apply(p.CustomKBinsDiscretizer(["x"], [1, 4, 9], **o)),
        output_columns=out,
        right=False,
        include_lowest=True,
        dtypes={"x": pd.CategoricalDtype(["low", "high"])},
    )
    assert [row["x"] for row in apply(p.CustomKBinsDiscretizer(["x"], [0, 3, 3, 9], duplicates="drop"))] == [0, 0, 1, 1]
    each_matters(lambda **o: apply(p.LabelEncoder("x", **o)), output_column="out")
    each_matters(lambda **o: apply(p.MinMaxScaler(["x"], **o)), output_columns=out)
    each_matters(lambda **o: apply(p.Normalizer(["x"], **o)), output_columns=out)
    each_matters(lambda **o: apply(p.SimpleImputer(["gaps"], **o)), output_columns=out)
    each_matters(lambda **o: apply(p.OrdinalEncoder(["lists"], **o)), output_columns=out, encode_lists=False)
    each_matters(lambda **o: apply(p.RobustScaler(["x"], **o)), output_columns=out, quantile_range=(0, 1))


class Echo:
    def __init__(self, *args, **kwargs):
        self.given = args, kwargs

    def __call__(self, batch, *args, **kwargs):
        return {"given": [repr((self.given, args, kwargs))]}


def test_functions_and_their_arguments():
    def describe(batch):
        return [repr((type(batch), len(batch["x"])))] * len(batch["x"])

    one = data.range(1)
    each_matters(
        lambda **o: one.map(Echo, **o).take_all(),
        fn_args=[1],
        fn_kwargs={"a": 1},
        fn_constructor_args=[1],
        fn_constructor_kwargs={"a": 1},
    )
    each_matters(
        lambda **o: one.map_batches(Echo, **o).take_all(),
        fn_args=[1],
        fn_kwargs={"a": 1},
        fn_constructor_kwargs={"a": 1},
    )
    each_matters(lambda **o: rows().add_column("y", describe, **o).take_all(), batch_format="numpy", batch_size=1)
    each_matters(
        lambda **o: rows().groupby("key").map_groups(lambda group: {"y": describe(group)}, **o).take_all(),
        batch_format="pandas",
    )


def test_remote_options_reach_the_tasks_and_actors(monkeypatch):
    class SubmittedError(Exception):
        pass

    def submitted(dataset):
        def parse(given, base=None, *, original):
            options = original(given, base)
            if options.resources == marker:
                raise SubmittedError(options)
            return options

        with monkeypatch.context() as patch:
            for module in (tasks, actors):
                patch.setattr(module, "parse", functools.partial(parse, original=module.parse))
            patch.setattr(actors, "as_task", lambda options: tasks.TaskOptions())
            with pytest.raises(SubmittedError) as caught:
                dataset.take_all()
        return caught.value.args[0]

    marker, one = {"marker": 0}, data.range(1)
    each_matters(
        lambda **o: submitted(one.map(dict, resources=marker, **o)),
        num_gpus=1,
        memory=1,
        accelerator_type="A100",
        label_selector={"a": "b"},
        fallback_strategy=[{"label_selector": {"a": "c"}}],
        priority=7,
        max_retries=7,
        oom_retries=7,
        retry_exceptions=True,
        max_calls=7,
    )
    each_matters(
        lambda **o: submitted(one.map_batches(Echo, resources=marker, max_concurrency=7, **o)),
        memory=1,
        max_restarts=7,
        max_task_retries=7,
        max_pending_calls=7,
        enable_true_multi_threading=True,
    )


def test_order_and_sizes():
    numbers = data.range(40, override_num_blocks=20)
    assert numbers.randomize_block_order(seed=1).take_all() == numbers.randomize_block_order(seed=1).take_all()
    each_matters(
        lambda **o: numbers.train_test_split(0.5, **{"shuffle": True, "seed": 1} | o)[0].take_all(),
        shuffle=False,
        seed=2,
    )
    each_matters(lambda **o: numbers.sort("id", descending=True).repartition(1, keys="id", **o).take_all(), sort=True)
    fixed = numbers.random_shuffle(seed=data.RandomSeedConfig(1, reseed_after_execution=False))
    assert fixed.take_all() == fixed.take_all()
    each_matters(lambda **o: numbers.map(dict).columns(**o), fetch_if_missing=False)
    each_matters(lambda **o: blocks(data.from_pandas(numbers.to_pandas(), **o)), override_num_blocks=7)
    each_matters(lambda **o: blocks(data.range_tensor(40, **o)), override_num_blocks=7)
    with pytest.raises(ValueError, match="limit=3"):
        numbers.to_pandas(limit=3)
    assert rows().with_column("y", (col("x") / 2).cast(pa.int64(), safe=False)).sum("y") == 7


def test_iteration(monkeypatch):
    torch = pytest.importorskip("torch")
    numbers, prefetched = data.range(9), []
    each_matters(
        lambda **o: list(numbers.iter_torch_batches(**o)),
        batch_size=2,
        dtypes=torch.float32,
        device="meta",
        drop_last=True,
    )
    each_matters(
        lambda **o: list(numbers.iter_torch_batches(**{"local_shuffle_buffer_size": 9, "local_shuffle_seed": 1} | o)),
        local_shuffle_buffer_size=None,
        local_shuffle_seed=2,
    )
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: tensor[:1])  # the real one needs a GPU
    each_matters(lambda **o: list(numbers.iter_torch_batches(device="meta", **o)), pin_memory=True)
    monkeypatch.setattr("zmesh.data.iterator._prefetch", lambda items, count, stop: prefetched.append(count) or items)
    list(numbers.iter_rows(prefetch_batches=3))
    list(numbers.iter_torch_batches(prefetch_batches=4))
    assert prefetched == [3, 4]


def test_parquet_writing(tmp_path):
    times = [datetime.datetime(2020, 1, 1)] * 3000
    table, numbers = pa.table({"a b": [number / 7 for number in range(3000)], "time": times}), itertools.count()

    def content(write):
        folder = tmp_path / str(next(numbers))
        write(folder)
        return [file.read_bytes() for file in sorted(folder.iterdir())]

    dataset, base = data.from_arrow(table), {"compression": "gzip", "use_dictionary": False, "data_page_version": "1.0"}
    each_matters(
        lambda **o: content(lambda path: dataset.write_parquet(path, **base | o)),
        arrow_parquet_args_fn=lambda: {"compression": "zstd"},
        compression="zstd",
        compression_level=1,
        data_page_size=100,
        data_page_version="2.0",
        flavor="spark",
        use_dictionary=True,
        use_byte_stream_split=["a b"],
        column_encoding={"time": "DELTA_BINARY_PACKED"},
        write_statistics=False,
        write_page_index=True,
        write_page_checksum=True,
        coerce_timestamps="ms",
        use_deprecated_int96_timestamps=True,
        store_schema=False,
    )
    fine = data.from_items([{"time": times[0].replace(microsecond=1)}])
    fine.write_parquet(tmp_path / "cut", coerce_timestamps="ms", allow_truncated_timestamps=True)
    assert pq.read_table(tmp_path / "cut")["time"].to_pylist() == times[:1]


def test_file_readers(tmp_path):
    def file(name, text):
        (tmp_path / name).write_bytes(text.encode())
        return tmp_path / name

    each_matters(
        lambda **o: data.read_csv(file("a.csv", "a,b\n,\né,2\n"), **o).take_all(),
        encoding="latin-1",
        skip_empty_rows=False,
    )
    each_matters(lambda **o: data.read_json(file("a.json", '{"a": "é"}\n'), **o).take_all(), encoding="latin-1")
    texts = [file(f"{number}.txt", f"{number}\n\nend\n") for number in range(9)]
    each_matters(
        lambda **o: data.read_text(texts, **o).take_all(), drop_empty_lines=False, shuffle=data.RandomSeedConfig(1)
    )
    assert blocks(data.read_text(texts, parallelism=9)) != blocks(data.read_text(texts, parallelism=1))
    for name in ("a.parquet", "b.other"):
        pq.write_table(pa.table({"name": [name]}), tmp_path / name)
    assert data.read_parquet(tmp_path, file_extensions=["other"]).take_all() == [{"name": "b.other"}]
    assert data.read_sql("select ? as a", lambda: sqlite3.connect(":memory:"), sql_params=[7]).take_all() == [{"a": 7}]
    pd.DataFrame({"a": ["b", "c"]}).to_excel(tmp_path / "a.xlsx", index=False)
    assert data.read_excel(tmp_path / "a.xlsx", skip_rows=1).take_all() == [{"b": "c"}]


def read(task):
    source = data.Datasource()
    source.get_read_tasks = lambda parallelism: [task]
    return data.read_datasource(source)


def test_the_row_limit_of_a_read_task():
    assert len(read(data.ReadTask(lambda: [{"a": [1, 2, 3]}], per_task_row_limit=2)).take_all()) == 2


def test_the_metadata_of_a_read_task():
    failing = read(data.ReadTask(lambda: [{"a": [0]}], metadata=BlockMetadata(input_files=["origin.bin"])))
    with pytest.raises(ZeroDivisionError, match=r"origin\.bin"):
        failing.map(lambda row: 1 / 0).take_all()


@pytest.mark.slow
def test_table_formats(tmp_path, monkeypatch):
    settings = {"name": "test", "type": "sql", "uri": f"sqlite:///{tmp_path}/db", "warehouse": tmp_path.as_uri()}
    part = pa.table({"a": [1, 2], "b": [3, 4]})
    with pytest.importorskip("pyiceberg.catalog").load_catalog(**settings) as catalog:
        catalog.create_namespace("n")
        table = catalog.create_table("n.t", part.schema)
        for _ in range(3):
            table.append(part)
            data.from_arrow(part).write_delta(tmp_path / "delta")
    where = {"table_identifier": "n.t", "catalog_kwargs": settings}
    each_matters(
        lambda **o: data.read_iceberg(**where, **o).take_all(),
        row_filter="a = 1",
        selected_fields=["a"],
        snapshot_id=table.snapshots()[0].snapshot_id,
    )
    for count in (1, 3):
        assert blocks(data.read_iceberg(**where, override_num_blocks=count)) == count
        assert blocks(data.read_delta(tmp_path / "delta", override_num_blocks=count)) == count
    with pytest.raises(Exception, match=r"(?i)schema"):
        data.range(1).write_delta(tmp_path / "delta", schema_mode="error")
    deltalake, options = pytest.importorskip("deltalake"), {"timeout": "9s"}
    for name in ("write_deltalake", "DeltaTable"):
        monkeypatch.setattr(deltalake, name, Mock(wraps=getattr(deltalake, name)))
    data.range(1).write_delta(tmp_path / "other", storage_options=options)
    assert deltalake.write_deltalake.call_args.kwargs["storage_options"] == options
    data.read_delta(tmp_path / "other", storage_options=options).take_all()
    assert options in deltalake.DeltaTable.call_args.args


def test_numbers_of_blocks(monkeypatch):
    monkeypatch.setattr("zmesh.data._engine.execution.settings.PART_BYTES", 8000)  # a smaller join is not partitioned
    numbers = data.range(1000, override_num_blocks=2)
    each_matters(lambda **o: numbers.random_shuffle(seed=0, **o).materialize().num_blocks(), num_blocks=7)
    each_matters(lambda **o: numbers.groupby("id", **o).map_groups(dict).materialize().num_blocks(), num_partitions=17)
    each_matters(
        lambda **o: numbers.join(numbers, "full_outer", on=("id",), **o).materialize().num_blocks(), num_partitions=17
    )


def test_an_empty_write_creates_its_directory_unless_told_not_to(tmp_path):
    data.range(0).write_csv(tmp_path / "created")
    with pytest.raises(FileNotFoundError):
        data.range(0).write_csv(tmp_path / "absent", try_create_dir=False)
    assert [path.name for path in tmp_path.iterdir()] == ["created"]
