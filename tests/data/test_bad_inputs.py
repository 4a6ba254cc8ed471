"""Invalid and heterogeneous inputs in an in-process mesh: which error is raised, and when."""

import errno
import os
import pathlib
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from zmesh.exceptions import ConfigError, SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
np = pytest.importorskip("numpy", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data._engine.computation import kernels  # noqa: E402
from zmesh.data._write import write_files  # noqa: E402
from zmesh.data.expressions import col, lit, udf  # noqa: E402

SUGGESTION = "no column 'prize'.*did you mean 'price'"


@pytest.mark.parametrize(
    "call",
    [
        lambda source: source.select_columns("prize"),
        lambda source: source.drop_columns("prize"),
        lambda source: source.rename_columns({"prize": "cost"}),
        lambda source: source.filter(expr="prize > 1"),
        lambda source: source.with_column("twice", col("prize") * 2),
        lambda source: source.sort("prize"),
        lambda source: source.groupby("prize"),
        lambda source: source.groupby("price").sum("prize"),
        lambda source: source.repartition(2, keys="prize"),
        lambda source: source.join(source, "inner", on="price", right_on="prize"),
    ],
)
def test_a_missing_column_raises_at_the_call_if_the_schema_is_known(call: Callable[[Any], Any]) -> None:
    items = data.from_items([{"price": 1}])
    derived = data.range(2).with_column("cost", col("id")).rename_columns({"cost": "price"}).drop_columns("id")
    for source in (items, items.map(dict).materialize(), derived.sort("price").limit(1).union(items)):
        with pytest.raises(KeyError, match=SUGGESTION):
            call(source)


def test_columns_after_a_udf_are_not_checked_at_the_call() -> None:
    mapped = data.range(1).map(lambda row: {"price": 1})
    assert mapped.sort("price").take_all() == [{"price": 1}]
    data.range(1).union(mapped).select_columns("price")


def test_parquet_columns_are_checked_once_the_footers_are_read(tmp_path: pathlib.Path) -> None:
    data.from_items([{"price": 1, "n": 2}]).write_parquet(tmp_path)
    with pytest.raises(KeyError, match=SUGGESTION):
        data.read_parquet(tmp_path, columns=["prize"]).take_all()
    source = data.read_parquet(tmp_path)
    assert source.select_columns("n").take_all() == [{"n": 2}]
    assert source.sort("price").columns() == ["price", "n"]
    with pytest.raises(KeyError, match=SUGGESTION):
        source.sort("prize")


@pytest.mark.parametrize("wanted", [1, 2, 3, 4, 5, 7, 9, 20])
def test_override_num_blocks_is_capped_by_the_row_count(wanted: int) -> None:
    items = [{name: 1} for name in "aaabbbccc"]
    uneven = data.from_items(items, override_num_blocks=wanted)
    assert uneven.num_blocks() == data.range(9, override_num_blocks=wanted).num_blocks() == min(wanted, 9)
    assert wanted < 3 or uneven.take_all() == items


@pytest.mark.parametrize("blocks", [1, 4])
def test_schema_takes_the_type_of_a_null_column_from_later_rows(blocks: int) -> None:
    mapped = data.range(40, override_num_blocks=blocks).map(
        lambda row: {"a": "x" if row["id"] > 35 else None, "b": None}
    )
    assert mapped.schema().types == [pa.string(), pa.null()]


def test_schema_reads_a_limited_number_of_rows_for_a_null_column(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.data._engine.operators.columns.TYPED_ROWS_MAX", 5)
    mapped = data.range(40, override_num_blocks=8).map(lambda row: {"a": "x" if row["id"] > 35 else None})
    assert mapped.schema().types == [pa.null()]


def test_a_union_of_integers_and_floats_gives_floats() -> None:
    both = data.from_items([{"a": 1, "n": 1}, {"a": None, "n": 2}]).union(data.from_items([{"a": 2.5}]))
    assert (
        str(both.take_all()) == str(both.take()) == "[{'a': 1.0, 'n': 1}, {'a': None, 'n': 2}, {'a': 2.5, 'n': None}]"
    )


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize(
    "use",
    [
        lambda source, path: source.write_parquet(path),
        lambda source, path: source.write_parquet(path, min_rows_per_file=2),
        lambda source, path: source.materialize().write_parquet(path),
        lambda source, path: source.sort("data").take_all(),
        lambda source, path: source.map(dict).random_shuffle().take_all(),
        lambda source, path: source.map_batches(dict).take_all(),
    ],
)
def test_a_type_conflict_names_both_files(tmp_path: pathlib.Path, blocks: int, use: Callable[..., Any]) -> None:
    np.save(tmp_path / "one.npy", np.array([1]))
    np.save(tmp_path / "two.npy", np.array(["x"]))
    with pytest.raises(SchemaError, match=r"'data' is int64 in \S+one.npy and string in \S+two.npy"):
        use(data.read_numpy(tmp_path, override_num_blocks=blocks), tmp_path / "out")


def test_stats_report_the_largest_partition_of_a_skewed_key() -> None:
    source = data.range(100).map(lambda row: {"key": max(row["id"], 49)}).repartition(4, keys="key").materialize()
    sizes = [len(batch["key"]) for batch in source.iter_batches(batch_size=None)]
    assert max(sizes) >= 50
    again = source.repartition(4, keys="key").materialize()
    partition = f"number {sizes.index(max(sizes))} of 4 (counted from 0)"
    assert f"largest partition: {partition}, with {max(sizes)} of 100 rows" in again.stats()


@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_udf_error_names_the_row_of_an_in_memory_source() -> None:
    def fails(row: dict[str, Any]) -> dict[str, Any]:
        return {"id": 1 // (row["id"] - 17)}

    class Fails:
        def __call__(self, row: dict[str, Any]) -> dict[str, Any]:
            return fails(row)

    numbers = data.range(20, override_num_blocks=4)
    items = data.from_items(numbers.take_all())
    for mapped in (numbers.map(fails), items.map(fails), numbers.materialize().map(fails), numbers.map(Fails)):
        with pytest.raises(ZeroDivisionError) as raised:
            mapped.take_all()
        assert "at row 17 of its input" in "".join(traceback.format_exception(raised.value))
    skipping = numbers.map(fails, on_error="skip")
    assert (skipping.count(), [(error["file"], error["row"]) for error in skipping.errors()]) == (19, [("", 17)])


@pytest.mark.skipif(
    not os.path.isdir("/proc/sys/vm"), reason="needs a directory in which even root cannot create files"
)
def test_an_unwritable_directory_raises_before_the_first_task(tmp_path: pathlib.Path) -> None:
    source = data.range(1).map(lambda row: (tmp_path / "ran").touch() or row)
    with pytest.raises(OSError, match="/proc/sys/vm"):
        source.write_csv("/proc/sys/vm")
    assert not (tmp_path / "ran").exists()


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs a device that is always full")
def test_a_full_disk_raises_os_error_when_polars_writes(tmp_path: pathlib.Path) -> None:
    def write(table: Any, stream: Any) -> None:
        with pa.OSFile("/dev/full", "w") as full:
            kernels.write_parquet(kernels.as_frame(table), full)

    with pytest.raises(OSError, match="No space left") as raised:
        write_files(data.range(1), tmp_path / "out", "full", write, {})
    assert raised.value.errno == errno.ENOSPC
    assert f"no file of this write is left in {tmp_path}/out" in raised.value.__notes__[-1]
    assert not (tmp_path / "out").exists()


def test_a_udf_accepts_keyword_arguments_and_a_python_return_type() -> None:
    @udf(float)
    def plus(values: Any, *, more: Any) -> Any:
        return pa.compute.add(values, more)

    computed = data.range(1).with_columns({"a": plus(col("id"), more=col("id") + 2), "b": plus(lit(1), more=2)})
    assert str(computed.take_all()) == "[{'id': 0, 'a': 2.0, 'b': 3.0}]"


@pytest.mark.parametrize("result", [None, "x", [1, 2]])
def test_a_udf_that_returns_the_wrong_number_of_values_is_named(result: Any) -> None:
    def wrong(values: Any) -> Any:
        return result

    with pytest.raises(ValueError, match=r"udf\(wrong\) returned"):
        data.range(1).with_column("a", udf()(wrong)(col("id"))).take_all()
    with pytest.raises(TypeError, match="including the parentheses"):
        udf(wrong)


class FakeIterableDataset:
    """A fake Hugging Face IterableDataset in the format "arrow"."""

    table = pa.table({"n": range(250)})

    def with_format(self, kind: str) -> "FakeIterableDataset":
        assert kind == "arrow"
        return self

    def iter(self, batch_size: int) -> Iterator[Any]:
        return (self.table.slice(start, batch_size) for start in range(0, len(self.table), batch_size))


class FakeDataset(FakeIterableDataset):
    """A fake Hugging Face Dataset."""

    def __len__(self) -> int:
        return len(self.table)

    def __getitem__(self, rows: slice) -> Any:
        return self.table[rows]


def test_from_huggingface_accepts_loaded_and_streaming_datasets_but_not_a_dict_of_splits() -> None:
    for given in (FakeDataset(), FakeIterableDataset()):
        assert data.from_huggingface(given, concurrency=1).take_all() == given.table.to_pylist()
    assert data.from_huggingface(FakeDataset(), override_num_blocks=3).num_blocks() == 3
    with pytest.raises(TypeError, match=r"splits 'train', 'test'; pass dataset\['train'\]"):
        data.from_huggingface({"train": FakeDataset(), "test": FakeDataset()})


def test_values_are_not_probed_for_tensor_methods_unless_torch_is_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    accessed = []

    class Number(int):
        def __getattr__(self, name: str) -> Any:
            accessed.append(name)
            raise AttributeError(name)

    monkeypatch.delitem(sys.modules, "torch", raising=False)
    assert data.from_items([Number(1)]).count() == 1
    assert "detach" not in accessed


def test_a_key_error_explains_that_only_some_rows_have_the_key() -> None:
    rows = [{"a": 1}, {"a": 1, "b": 2}]
    mapped = data.range(2, override_num_blocks=2).map(lambda row: rows[row["id"]])
    flat = data.range(2, override_num_blocks=2).flat_map(lambda row: [rows[row["id"]]])
    for source in (mapped, flat, mapped.materialize(), data.from_items(rows)):
        with pytest.raises(KeyError, match=r"only some rows have this key.*select_columns"):
            source.map(lambda row: {"c": row["b"]}).take_all()
        assert source.select_columns("b").map(lambda row: {"c": row["b"]}).take_all() == [{"c": None}, {"c": 2}]


def test_flat_map_rejects_a_function_that_returns_a_dict():
    with pytest.raises(TypeError, match="returned a dict"):
        data.range(1).flat_map(lambda row: row).take_all()


@pytest.mark.parametrize("content", [b"", b"text"])
@pytest.mark.parametrize(("reader", "name"), [("read_numpy", "a.npy"), ("read_images", "a.png")])
def test_the_message_names_an_unreadable_file(reader, name, content, save):
    with pytest.raises((ValueError, OSError)) as error:
        getattr(data, reader)(save(content, name)).take_all()
    assert name in str(error.value)


def test_a_misspelled_parquet_option_gets_a_suggestion(tmp_path):
    with pytest.raises(TypeError, match="did you mean 'compression'"):
        data.range(1).write_parquet(tmp_path, compresion="zstd")


def test_add_column_without_pandas_suggests_an_alternative(monkeypatch):
    source = data.range(1)
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match="add_column needs pandas: pip install pandas, or"):
        source.add_column("a", len)
