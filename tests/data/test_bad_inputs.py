"""Datasets in the process of the test, with inputs that are wrong or uneven: what is said, and when."""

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
from zmesh.data._engine import kernels  # noqa: E402
from zmesh.data._write import write_files  # noqa: E402
from zmesh.data.expressions import col, lit, udf  # noqa: E402

NEAREST = "no column 'prize'.*did you mean 'price'"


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
def test_a_column_that_is_known_to_be_missing_is_an_error_of_the_call(call: Callable[[Any], Any]) -> None:
    items = data.from_items([{"price": 1}])
    derived = data.range(2).with_column("cost", col("id")).rename_columns({"cost": "price"}).drop_columns("id")
    for source in (items, items.map(dict).materialize(), derived.sort("price").limit(1).union(items)):
        with pytest.raises(KeyError, match=NEAREST):
            call(source)


def test_columns_that_a_function_may_make_are_not_missed_at_the_call() -> None:
    made = data.range(1).map(lambda row: {"price": 1})
    assert made.sort("price").take_all() == [{"price": 1}]
    data.range(1).union(made).select_columns("price")


def test_parquet_suggests_a_column_and_knows_its_own_once_its_footers_were_read(tmp_path: pathlib.Path) -> None:
    data.from_items([{"price": 1, "n": 2}]).write_parquet(tmp_path)
    with pytest.raises(KeyError, match=NEAREST):
        data.read_parquet(tmp_path, columns=["prize"]).take_all()
    source = data.read_parquet(tmp_path)
    assert source.select_columns("n").take_all() == [{"n": 2}]
    assert source.sort("price").columns() == ["price", "n"]
    with pytest.raises(KeyError, match=NEAREST):
        source.sort("prize")


@pytest.mark.parametrize("wanted", [1, 2, 3, 4, 5, 7, 9, 20])
def test_there_are_as_many_blocks_as_asked_for_but_not_more_than_rows(wanted: int) -> None:
    items = [{name: 1} for name in "aaabbbccc"]
    uneven = data.from_items(items, override_num_blocks=wanted)
    assert uneven.num_blocks() == data.range(9, override_num_blocks=wanted).num_blocks() == min(wanted, 9)
    assert wanted < 3 or uneven.take_all() == items


@pytest.mark.parametrize("blocks", [1, 4])
def test_the_schema_has_the_type_that_later_rows_give_a_column_of_nulls(blocks: int) -> None:
    made = data.range(40, override_num_blocks=blocks).map(lambda row: {"a": "x" if row["id"] > 35 else None, "b": None})
    assert made.schema().types == [pa.string(), pa.null()]


def test_the_schema_does_not_run_all_rows_for_a_column_without_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.data._engine.columns.TYPED_ROWS_MAX", 5)
    made = data.range(40, override_num_blocks=8).map(lambda row: {"a": "x" if row["id"] > 35 else None})
    assert made.schema().types == [pa.null()]


def test_whole_numbers_of_a_union_with_fractions_are_taken_as_floats() -> None:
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
def test_types_that_do_not_fit_name_a_file_each(tmp_path: pathlib.Path, blocks: int, use: Callable[..., Any]) -> None:
    np.save(tmp_path / "one.npy", np.array([1]))
    np.save(tmp_path / "two.npy", np.array(["x"]))
    with pytest.raises(SchemaError, match=r"'data' is int64 in \S+one.npy and string in \S+two.npy"):
        use(data.read_numpy(tmp_path, override_num_blocks=blocks), tmp_path / "out")


def test_stats_name_the_partition_of_a_key_that_half_of_all_rows_share() -> None:
    source = data.range(100).map(lambda row: {"key": max(row["id"], 49)}).repartition(4, keys="key").materialize()
    sizes = [len(batch["key"]) for batch in source.iter_batches(batch_size=None)]
    assert max(sizes) >= 50
    again = source.repartition(4, keys="key").materialize()
    which = f"number {sizes.index(max(sizes))} of 4 (counted from 0)"
    assert f"largest partition: {which}, with {max(sizes)} of 100 rows" in again.stats()


def test_an_error_has_the_number_of_the_row_though_it_is_from_no_file() -> None:
    def fails(row: dict[str, Any]) -> dict[str, Any]:
        return {"id": 1 // (row["id"] - 17)}

    class Fails:
        def __call__(self, row: dict[str, Any]) -> dict[str, Any]:
            return fails(row)

    numbers = data.range(20, override_num_blocks=4)
    items = data.from_items(numbers.take_all())
    for made in (numbers.map(fails), items.map(fails), numbers.materialize().map(fails), numbers.map(Fails)):
        with pytest.raises(ZeroDivisionError) as raised:
            made.take_all()
        assert "at row 17 of its input" in "".join(traceback.format_exception(raised.value))
    skipping = numbers.map(fails, on_error="skip")
    assert (skipping.count(), [(one["file"], one["row"]) for one in skipping.errors()]) == (19, [("", 17)])


@pytest.mark.skipif(not os.path.isdir("/proc/sys/vm"), reason="needs a directory in which not even root may make files")
def test_a_directory_that_takes_no_files_is_an_error_before_the_first_task(tmp_path: pathlib.Path) -> None:
    source = data.range(1).map(lambda row: (tmp_path / "ran").touch() or row)
    with pytest.raises(OSError, match="/proc/sys/vm"):
        source.write_csv("/proc/sys/vm")
    assert not (tmp_path / "ran").exists()


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs a device that is always full")
def test_a_full_disk_is_an_os_error_also_if_polars_writes(tmp_path: pathlib.Path) -> None:
    def write(table: Any, stream: Any) -> None:
        with pa.OSFile("/dev/full", "w") as full:
            kernels.write_parquet(kernels.as_frame(table), full)

    with pytest.raises(OSError, match="No space left") as raised:
        write_files(data.range(1), tmp_path / "out", "full", write, {})
    assert raised.value.errno == errno.ENOSPC
    assert f"no file of this write is left in {tmp_path}/out" in raised.value.__notes__[-1]
    assert not (tmp_path / "out").exists()


def test_a_udf_takes_arguments_by_name_and_types_of_python() -> None:
    @udf(float)
    def plus(values: Any, *, more: Any) -> Any:
        return pa.compute.add(values, more)

    made = data.range(1).with_columns({"a": plus(col("id"), more=col("id") + 2), "b": plus(lit(1), more=2)})
    assert str(made.take_all()) == "[{'id': 0, 'a': 2.0, 'b': 3.0}]"


@pytest.mark.parametrize("result", [None, "x", [1, 2]])
def test_a_udf_that_returns_no_value_for_each_row_is_named(result: Any) -> None:
    def wrong(values: Any) -> Any:
        return result

    with pytest.raises(ValueError, match=r"udf\(wrong\) returned"):
        data.range(1).with_column("a", udf()(wrong)(col("id"))).take_all()
    with pytest.raises(TypeError, match="including the parentheses"):
        udf(wrong)


class Streamed:
    """As an IterableDataset of Hugging Face in the format "arrow"."""

    table = pa.table({"n": range(250)})

    def with_format(self, kind: str) -> "Streamed":
        assert kind == "arrow"
        return self

    def iter(self, batch_size: int) -> Iterator[Any]:
        return (self.table.slice(start, batch_size) for start in range(0, len(self.table), batch_size))


class Loaded(Streamed):
    """As a Dataset of Hugging Face."""

    def __len__(self) -> int:
        return len(self.table)

    def __getitem__(self, rows: slice) -> Any:
        return self.table[rows]


def test_datasets_of_hugging_face_may_be_loaded_or_streamed_but_are_one_split() -> None:
    for given in (Loaded(), Streamed()):
        assert data.from_huggingface(given, concurrency=1).take_all() == given.table.to_pylist()
    assert data.from_huggingface(Loaded(), override_num_blocks=3).num_blocks() == 3
    with pytest.raises(TypeError, match=r"splits 'train', 'test'; pass dataset\['train'\]"):
        data.from_huggingface({"train": Loaded(), "test": Loaded()})


def test_values_are_not_asked_whether_they_are_tensors_without_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    class Number(int):
        def __getattr__(self, name: str) -> Any:
            asked.append(name)
            raise AttributeError(name)

    monkeypatch.delitem(sys.modules, "torch", raising=False)
    assert data.from_items([Number(1)]).count() == 1
    assert "detach" not in asked


def test_a_key_that_only_some_rows_have_is_explained() -> None:
    rows = [{"a": 1}, {"a": 1, "b": 2}]
    mapped = data.range(2, override_num_blocks=2).map(lambda row: rows[row["id"]])
    flat = data.range(2, override_num_blocks=2).flat_map(lambda row: [rows[row["id"]]])
    for source in (mapped, flat, mapped.materialize(), data.from_items(rows)):
        with pytest.raises(KeyError, match=r"only some rows have this key.*select_columns"):
            source.map(lambda row: {"c": row["b"]}).take_all()
        assert source.select_columns("b").map(lambda row: {"c": row["b"]}).take_all() == [{"c": None}, {"c": 2}]


def test_flat_map_says_that_it_got_a_single_row():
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


def test_add_column_says_how_to_do_without_pandas(monkeypatch):
    source = data.range(1)
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match="add_column needs pandas: pip install pandas, or"):
        source.add_column("a", len)
