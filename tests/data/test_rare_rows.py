"""Datasets in the process of the test, with rows that are rare: none at all, without values, with odd arrays."""

import contextlib
import datetime
import decimal
import functools
import gzip
import pathlib
import sqlite3
import types
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from zmesh.exceptions import SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import parquet  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data import aggregate as agg  # noqa: E402
from zmesh.data._engine import exchange  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have sorts, groups and joins of some hundred rows cut their input."""
    options = data.DataContext.get_current().execution_options
    monkeypatch.setattr(options, "resource_limits", options.resource_limits.copy(object_store_memory=2000))


def test_boundaries_rise_and_are_of_the_first_key() -> None:
    source = data.range(10).with_column("other", col("id"))
    falling = source.sort("id", descending=True, boundaries=[2.5, 6.5]).iter_batches(batch_size=None)
    assert [list(batch["id"]) for batch in falling] == [[9, 8, 7], [6, 5, 4, 3], [2, 1, 0]]
    by_two = source.sort(["id", "other"], boundaries=[3]).iter_batches(batch_size=None)
    assert [len(batch["id"]) for batch in by_two] == [3, 7]


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize("length", [2, 3])
def test_arrays_of_whole_numbers_widen_to_those_of_fractions(blocks: int, length: int) -> None:
    cells = [np.array([1, 2]), np.full(length, 0.5)]
    source = data.range(2, override_num_blocks=blocks).map(lambda row: {"a": cells[row["id"]]})
    found = source.repartition(1).take_batch()["a"]
    assert [list(one) for one in found] == [[1, 2], [0.5] * length]
    assert found.ndim == (2 if length == 2 else 1)


@pytest.mark.parametrize("cell", [np.eye(2, dtype=bool), np.array(["a", "b"]), np.zeros((0, 4), "float32")], ids=str)
def test_a_cell_may_be_a_mask_or_have_texts_or_nothing(cell: np.ndarray) -> None:
    for source in (data.range(2).map(lambda row: {"a": cell}), data.from_numpy(np.stack([cell, cell]))):
        (cells,) = source.take_batch().values()
        for one in cells:
            np.testing.assert_array_equal(one, cell, strict=cell.dtype.kind != "U")


def test_an_array_that_an_outer_join_lacks_is_none() -> None:
    pictures = data.from_items([{"id": 1, "picture": np.ones((2, 2))}])
    lacking, whole = data.range(2).join(pictures, "left_outer").take_all()
    assert lacking["picture"] is None
    assert whole["picture"].shape == (2, 2)


def test_a_block_of_which_a_function_got_no_row_goes_through_steps_that_name_columns() -> None:
    source = data.range(4, override_num_blocks=4).filter(lambda row: row["id"] > 2).map(dict).materialize()
    assert source.with_column("id", col("id") + 1).select_columns("id").groupby("id").count().count() == 1
    nothing = source.filter(lambda row: False).map(dict)
    assert nothing.rename_columns({"id": "n"}).filter(expr=col("n") > 0).take_all() == []
    assert nothing.sum("id") is None
    assert nothing.repartition(2, keys="id").take_all() == []


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("rows", [3, 500])
def test_a_side_of_a_join_may_have_neither_rows_nor_columns(rows: int) -> None:
    some = data.range(rows)
    for nothing in (data.from_items([]), some.limit(0), some.filter(lambda row: False).map(dict)):
        assert some.join(nothing, "left_anti").count() == nothing.join(some, "full_outer").count() == rows
        assert some.join(nothing, "inner").count() == nothing.join(nothing, "left_outer").count() == 0


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_what_a_dataset_without_rows_and_columns_writes_can_be_read(tmp_path: pathlib.Path, kind: str) -> None:
    getattr(data.range(0).map(dict), f"write_{kind}")(tmp_path)
    assert getattr(data, f"read_{kind}")(tmp_path).take_all() == []


@pytest.mark.parametrize("key", ["row", "place"])
def test_a_key_may_have_any_name(key: str) -> None:
    groups = data.from_items([{key: "b", "n": 1}, {key: "a", "n": 2}]).groupby(key)
    assert [row["n"] for row in groups.map_groups(dict).take_all()] == [2, 1]
    assert [row["sum(n)"] for row in groups.aggregate(agg.Sum("n"), agg.AsList("n")).take_all()] == [2, 1]


def test_a_column_with_a_suffix_keeps_its_arrays_and_objects() -> None:
    side = data.from_items([{"id": 1, "a": np.eye(2), "o": range(3)}])
    (row,) = side.join(side, "inner", left_suffix="_l", right_suffix="_r").take_all()
    assert row["a_l"].shape == row["a_r"].shape == (2, 2)
    assert row["o_l"] == row["o_r"] == range(3)
    with pytest.raises(SchemaError, match="int64 in the left side of the join and string in the right"):
        side.join(data.from_items([{"id": "1"}]), "inner").count()


@pytest.mark.parametrize(
    ("how", "expected"),
    [("right_outer", {"q_l": "left", "k_r": "right", "q": 1}), ("left_outer", {"k": 1, "q": "left", "k_r": "right"})],
)
def test_a_column_with_the_name_of_the_other_side_s_key_gets_no_suffix_but_those_given(how: str, expected: Any) -> None:
    left, right = data.from_items([{"k": 1, "q": "left"}]), data.from_items([{"k": "right", "q": 1}])
    assert left.join(right, how, on="k", right_on="q", left_suffix="_l", right_suffix="_r").take_all() == [expected]


@pytest.mark.parametrize(("late", "expected"), [("007", "007"), ("0.5", 0.5), ("70", 70)])
def test_codes_keep_their_zeros_in_a_column_of_csv_that_begins_empty(
    tmp_path: pathlib.Path, late: str, expected: Any
) -> None:
    (tmp_path / "a.csv").write_text("id,code\n" + "1,\n" * 200_000 + f"2,{late}\n3\n")
    read = data.read_csv(tmp_path, override_num_blocks=2, on_error="skip")
    assert read.unique("code") == (["", expected] if late == "007" else [expected, None])
    assert read.count() == 200_001
    assert len(read.errors()) == 1


@pytest.mark.parametrize(("batch_format", "name"), [("pandas", "dict"), ("pandas", "list"), ("numpy", "dict")])
def test_large_numbers_beside_nulls_in_dicts_and_lists_keep_their_digits(batch_format: str, name: str) -> None:
    large = 2**60 + 1
    rows = [{name: cell} for cell in ([{"a": large}, {"a": None}] if name == "dict" else [[large, None], [1]])]
    source = data.from_items(rows, override_num_blocks=1)
    assert source.map_batches(lambda batch: batch, batch_format=batch_format).take_all() == rows


def test_decimals_of_unlike_scales_are_summed() -> None:
    source = data.range(2, override_num_blocks=2).map(lambda row: {"v": decimal.Decimal(["1.5", "2.25"][row["id"]])})
    assert source.sum("v") == decimal.Decimal("3.75")


def test_a_number_that_no_float_holds_is_an_error_that_names_its_column() -> None:
    source = data.from_items([{"v": 2**60 + 1}]).union(data.from_items([{"v": 0.5}]))
    with pytest.raises(SchemaError, match="the column 'v' is double in other rows"):
        source.take_batch()


def test_concurrency_is_least_most_and_first_number_of_actors(capsys: pytest.CaptureFixture[str]) -> None:
    class Same:
        def __call__(self, row: object) -> object:
            return row

    data.range(1).map(Same, concurrency=(1, 8, 2)).explain()
    assert "in 2 to 8 actors" in capsys.readouterr().out
    with pytest.raises(ValueError, match="min_size <= max_size; got 3 and 1"):
        data.range(1).map(Same, concurrency=(3, 1))


@pytest.mark.parametrize("blocks", [1, 2])
def test_numbers_and_texts_in_one_column_are_an_error_that_names_both_files(
    tmp_path: pathlib.Path, blocks: int
) -> None:
    np.save(tmp_path / "one.npy", np.array([1]))
    np.save(tmp_path / "two.npy", np.array(["x"]))
    with pytest.raises(SchemaError, match=r"'data' is int64 in \S+one.npy and string in \S+two.npy"):
        data.read_numpy(tmp_path, override_num_blocks=blocks).take_all()
    with pytest.raises(SchemaError, match="'item' is int64 in one block of from_items and string in another"):
        data.from_items([1]).union(data.from_items(["a"])).take_all()


def test_the_types_of_a_batch_without_rows_need_not_fit() -> None:
    source = data.range(2).map_batches(lambda batch: {"s": np.array(["a"] * batch["id"][0])}, batch_size=1)
    assert source.take_all() == [{"s": "a"}]
    assert list(source.take_batch()["s"]) == ["a"]
    assert len(source.repartition(3).sort("s").take_all()) == 1


def test_a_column_without_values_in_the_first_block_is_written_with_its_later_type(tmp_path: pathlib.Path) -> None:
    source = data.range(3, override_num_blocks=3)
    source.map(lambda row: {"a": "x" if row["id"] else None}).write_parquet(tmp_path / "out")
    assert parquet.read_table(tmp_path / "out")["a"].to_pylist() == [None, "x", "x"]
    with pytest.raises(SchemaError, match="'a' is int64 in one block of range and string in another"):
        source.map(lambda row: {"a": "x" if row["id"] else 1}).write_parquet(tmp_path / "mixed")
    assert not (tmp_path / "mixed").exists()


def test_what_a_reader_leaves_out_or_fails_at_is_named(
    tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "a.json").write_text('{"a": 1}\n{"a":\n{"a": 3}\n')
    (tmp_path / "b.parquet").write_text("no parquet")
    source = data.read_json(tmp_path)
    assert caplog.messages == [f"{tmp_path}: 1 of 2 files have other extensions and were skipped: .parquet"]
    with pytest.raises(pa.ArrowInvalid, match=r"""a\.json, line 2: invalid JSON: .*'{"a":'"""):
        source.take_all()
    source = data.read_parquet(tmp_path, on_error="skip")
    assert (source.count(), len(source.errors())) == (0, 1)


def test_objects_are_not_sorted_or_aggregated_by_their_pickles() -> None:
    source = data.from_items([{"n": 1, "o": range(2)}, {"n": 1, "o": range(3)}])
    for wrong in (source.sort("o"), source.groupby("o").count(), source.groupby("n").aggregate(agg.AsList("o"))):
        with pytest.raises(TypeError, match="the column 'o' holds Python objects"):
            wrong.take_all()
    assert source.sort("n").aggregate(agg.Count("o")) == {"count(o)": 2}


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("descending", [False, True])
def test_a_sort_in_parts_puts_nan_last(descending: bool) -> None:
    rng = np.random.default_rng(0)
    values = rng.random(600)
    values[:100] = np.nan  # most of one block
    source = data.from_numpy(values).repartition(4)
    found = [row["data"] for row in source.sort("data", descending).take_all()]
    np.testing.assert_array_equal(found, -np.sort(-values) if descending else np.sort(values))


def test_a_column_without_values_in_one_block_is_like_any_other() -> None:
    tables = [
        pa.table({"s": [None], "x": [None], "b": [None]}),
        pa.table({"s": ["a", "b"], "x": [1, 3], "b": [True, False]}),
    ]
    source = data.from_arrow(tables)
    assert source.std("x") == pytest.approx(2**0.5)
    for expression, values in (
        (col("s").str.upper(), [None, "A", "B"]),
        (col("s").fill_null("none"), ["none", "a", "b"]),
        (col("s").is_in(["a"]), [False, True, False]),
        (col("s").str.contains("a") | col("s").is_null(), [True, True, False]),
        (~col("b"), [None, False, True]),
        (col("x") // 2 + col("x") % 2, [None, 1, 2]),
        (col("s") + "!", [None, "a!", "b!"]),
    ):
        assert [row["new"] for row in source.with_column("new", expression).take_all()] == values, expression
    assert source.filter(expr=col("b")).count() == 1


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("descending", [False, True])
def test_nan_comes_after_all_numbers_and_before_nulls(descending: bool) -> None:
    values = [None if n % 10 == 0 else float("nan") if n % 3 == 0 else n - 200.0 for n in range(400)]
    found = data.from_items([{"x": x} for x in values], override_num_blocks=4).sort("x", descending=descending)
    numbers = sorted((x for x in values if x is not None and x == x), reverse=descending)
    assert [str(row["x"]) for row in found.take_all()] == [*map(str, numbers), *["nan"] * 120, *["None"] * 40]


def test_whole_numbers_beside_nulls_stay_as_they_are_in_pandas() -> None:
    pytest.importorskip("pandas", reason="needs pandas")
    rows = [{"id": 2**53 + 1}, {"id": None}]
    same = data.from_items(rows, override_num_blocks=1).map_batches(lambda frame: frame, batch_format="pandas")
    assert same.take_all() == rows


@pytest.mark.parametrize("aggregate", [agg.Sum("x"), agg.Std("x"), agg.Quantile("x"), agg.AsList("x")], ids=repr)
def test_groups_of_no_rows_have_their_columns(aggregate: agg.Aggregate) -> None:
    sales = data.from_items([{"id": 1, "x": 1.0}])
    for none in sales.filter(expr=col("x") > 5), sales.limit(0):
        joined = sales.select_columns("id").join(none.groupby("id").aggregate(aggregate), "left_outer", on="id")
        assert joined.take_all() == [{"id": 1, aggregate.name: None}]
        assert none.aggregate(aggregate) == {aggregate.name: None}


def test_lists_have_the_nulls_and_the_only_column_needs_no_name() -> None:
    rows = data.from_items([{"x": 1}, {"x": None}])
    assert rows.aggregate(agg.AsList("x"), agg.Unique("x")) == {"list(x)": [1, None], "unique(x)": [1, None]}
    assert rows.sum() == 1


def test_null_and_the_text_for_it_share_a_directory(tmp_path: pathlib.Path) -> None:
    table = pa.table({"key": ["__HIVE_DEFAULT_PARTITION__", None], "x": [1, 2]})
    data.from_arrow(table).repartition(1).write_parquet(tmp_path, partition_cols=["key"])
    assert data.read_parquet(tmp_path).sum("x") == 3


def test_a_line_that_is_no_text_is_skipped_alone(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.txt").write_bytes(b"a\n\xff\nb\n")
    lines = data.read_text(tmp_path, encoding="utf-8", on_error="skip")
    assert lines.take_all() == [{"text": "a"}, {"text": "b"}]
    assert [one["row"] for one in lines.errors()] == [2]


def test_functions_of_texts_times_and_lists() -> None:
    row = {"text": "AbA", "time": datetime.datetime(2020, 1, 2, 3), "numbers": [1, None, 2]}
    text = col("text").str
    wanted = [
        *((text.strip("A"), "b"), (text.lstrip(), "AbA"), (text.lpad(4, "0"), "0AbA"), (text.repeat(2), "AbAAbA")),
        *((text.pad(5, "-", side="both"), "-AbA-"), (text.contains("B", ignore_case=True), True)),
        *((text.replace_regex("^A", "x"), "xbA"), (text.extract("(?P<low>[a-z])").struct["low"], "b")),
        (col("time").dt.floor("day"), datetime.datetime(2020, 1, 2)),
        (col("numbers").list.sort(order="descending"), [2, 1, None]),
    ]
    (found,) = data.from_items([row]).with_columns({repr(one): one for one, _ in wanted}).take_all()
    assert [found[repr(one)] for one, _ in wanted] == [value for _, value in wanted]


def test_the_parts_of_a_file_of_csv_have_the_same_types(tmp_path: pathlib.Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("\nzip,note\nAB1,\n" + "007,\n" * 99 + "007,t\n")
    source = data.read_csv(path, override_num_blocks=4)
    assert source.filter(lambda row: row["zip"] == "007").count() == 100
    assert source.groupby("note").count().take_all() == [{"note": "", "count()": 100}, {"note": "t", "count()": 1}]
    path.write_text("zip\n" + "700\n" * 99 + "AB1\n")
    assert data.read_csv(path, override_num_blocks=4).filter(lambda row: row["zip"] == "700").count() == 99
    path.write_text("zip\n" + "007\n" * 99 + "a,b\n")
    with pytest.raises(pa.ArrowInvalid, match="line 101: Expected 1 columns"):
        data.read_csv(path, override_num_blocks=4).count()


@pytest.mark.parametrize("before", [0, 50_000])
def test_a_key_of_any_line_of_json_is_a_column_in_all_parts(tmp_path: pathlib.Path, before: int) -> None:
    usual = '{"id": 1, "in": {"a": 1}}\n'
    (tmp_path / "a.jsonl").write_text(usual * before + '{"id": 1.5, "in": {"b": 3}, "rare": 2}\n' + usual * 99)
    source = data.read_json(tmp_path, lines=True, override_num_blocks=4)
    assert source.columns() == ["id", "in", "rare"]
    assert source.sum("rare") == 2
    assert source.sort("rare").take(2)[1] == {"id": 1, "in": {"a": 1, "b": None}, "rare": None}


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize("kind", ["csv", "json"])
def test_a_column_that_a_file_lacks_is_null(tmp_path: pathlib.Path, kind: str, blocks: int) -> None:
    texts = {"csv": ["a\n1\n", "b,a\nx,2\n"], "json": ['{"a": 1}', '{"b": "x", "a": 2}']}[kind]
    for number, text in enumerate(texts):
        (tmp_path / f"{number}.{kind}").write_text(text)
    source = getattr(data, f"read_{kind}")(tmp_path, override_num_blocks=blocks)
    assert str(source.map(dict).take_all()) == "[{'a': 1, 'b': None}, {'a': 2, 'b': 'x'}]"
    assert source.select_columns("b").take_all() == [{"b": None}, {"b": "x"}]
    assert source.filter(expr=col("b") == "x").sum("a") == 2
    assert source.groupby("b").count().take_all() == [{"b": "x", "count()": 1}, {"b": None, "count()": 1}]


def test_an_empty_file_hides_no_column_of_later_ones(tmp_path: pathlib.Path) -> None:
    for number, text in enumerate(["a\n1\n", "", "b\n2\n"]):
        (tmp_path / f"{number}.csv").write_text(text)
    assert data.read_csv(tmp_path).sum("b") == 2


def test_a_key_of_json_with_numbers_and_texts_may_be_converted(tmp_path: pathlib.Path) -> None:
    (tmp_path / "0.json").write_text('{"a": 1}')
    (tmp_path / "1.json").write_text('{"a": "x"}')
    assert data.read_json(tmp_path).map(lambda row: {"a": str(row["a"])}).unique("a") == ["1", "x"]


def test_a_text_whose_line_ends_have_two_bytes_is_not_cut(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.txt").write_text("line\n" * 100, "utf-16")
    assert data.read_text(tmp_path, encoding="utf-16", override_num_blocks=4).unique("text") == ["line"]


def test_nan_joins_nothing() -> None:
    keys = data.from_numpy(np.array([1, np.nan, np.nan]))
    assert keys.join(keys, "inner", on="data").count() == 1


def test_nanoseconds_and_columns_of_one_name_come_through_from_pandas() -> None:
    pandas = pytest.importorskip("pandas", reason="needs pandas")
    rows = [{"at": pandas.Timestamp(1), "long": pandas.Timedelta(1)}]
    assert data.from_items(rows).map(lambda row: row).take_all() == rows
    assert data.from_pandas(pandas.DataFrame([[1, 2]], columns=["a", "a"])).take_all() == [{"a": 1, "a_1": 2}]


@pytest.mark.parametrize(("rows", "share", "last"), [(100, 0.29, 29), (6, 0.25, 2)])
def test_the_share_for_a_test_is_rounded_up(rows: int, share: float, last: int) -> None:
    assert data.range(rows).train_test_split(share)[1].count() == last


def test_an_error_in_a_write_by_partitions_is_told_and_leaves_nothing(tmp_path: pathlib.Path) -> None:
    rows = data.range(40, override_num_blocks=4).map(lambda row: {"key": row["id"] // 10, "x": 1 / (39 - row["id"])})
    with pytest.raises(ZeroDivisionError):
        rows.write_parquet(tmp_path / "out", partition_cols=["key"])
    assert not (tmp_path / "out").exists()


def test_two_files_of_one_name_are_an_error(tmp_path: pathlib.Path) -> None:
    names = types.SimpleNamespace(get_filename_for_task=lambda run, number: "all.csv")
    with pytest.raises(ValueError, match="returned a duplicate name"):
        data.range(4, override_num_blocks=2).write_csv(tmp_path, filename_provider=names)


def test_narrow_numbers_do_not_overflow_in_aggregates() -> None:
    table = pa.table(
        {"a": np.full(2, 2**31, "uint32"), "b": np.full(2, 60_000, "float16"), "c": np.full(2, -128, "int8")}
    )
    found = data.from_arrow(table).repartition(1).aggregate(agg.Sum("a"), agg.Sum("b"), agg.AbsMax("c"))
    assert [*found.values()] == [2**32, 120_000, 128]


def test_sorts_and_joins_keep_names_and_types_that_polars_would_not() -> None:
    kinds = {"": pa.int64(), "zone": pa.timestamp("s", "+05:30"), "day": pa.date64()}
    table = pa.table({"key": [2, 1], **{name: pa.array([0, 86_400_000], kind) for name, kind in kinds.items()}})
    source = data.from_arrow(table)
    for made in source.sort("key"), source.join(data.from_items([{"key": 1}]), "inner", on="key"):
        assert made.take_batch(1, batch_format="pyarrow") == table.slice(1)


def test_hashes_of_64_bits_stay_numbers_in_rows() -> None:
    source = data.from_numpy(np.array([2**63 + 1, 5], "uint64")).repartition(2).map(lambda row: row)
    assert source.sort("data").take_all() == [{"data": 5}, {"data": 2**63 + 1}]


def test_a_function_may_change_the_row_that_it_has_given() -> None:
    def thrice(row: dict[str, int]) -> Iterator[dict[str, int]]:
        for row["id"] in range(3):  # on purpose
            yield row

    assert data.range(1).flat_map(thrice).take_all() == [{"id": 0}, {"id": 1}, {"id": 2}]


def test_a_dataset_keeps_the_values_that_its_array_or_frame_had() -> None:
    frame, array = pytest.importorskip("pandas", reason="needs pandas").DataFrame({"data": [0]}), np.zeros(1, int)
    both = data.from_numpy(array).union(data.from_pandas(frame))
    array[0] = frame.loc[0, "data"] = 1
    assert both.sum() == 0


@pytest.mark.parametrize("how", exchange.JOIN_TYPES)
@pytest.mark.parametrize("part_bytes", [1 << 20, 300])
def test_a_join_in_small_blocks_gives_what_one_gives(
    monkeypatch: pytest.MonkeyPatch, how: str, part_bytes: int
) -> None:
    """Most rows have one key, or none. With small parts, the partitions of those are too large on both sides."""
    keys = [1] * 40 + [None] * 40
    left = data.from_items([{"k": key, "v": f"l{n}"} for n, key in enumerate([*keys, 2, 3, 3, 4])], parallelism=4)
    right = data.from_items([{"j": key, "v": n} for n, key in enumerate([4, 4, 5, 6, *keys])], parallelism=4)
    joined = left.join(right, how, on="k", right_on="j", right_suffix="_r")
    whole = sorted(map(str, joined.take_all()))
    monkeypatch.setattr("zmesh.data._engine.settings.PART_BYTES", part_bytes)
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 2000)
    done = joined.materialize()
    assert sorted(map(str, done.take_all())) == whole
    assert max(block.bytes for block in done._materialized_blocks()) <= 4000
    assert sorted(map(str, joined.map(dict).take_all())) == whole


def test_a_function_gets_all_of_a_partition_that_is_larger_than_a_block(monkeypatch: pytest.MonkeyPatch) -> None:
    source = data.range(4000, override_num_blocks=8).with_column("key", col("id") % 2).materialize()
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 2000)
    for parts in (source.repartition(1), source.repartition(1, keys="key")):
        assert parts.map_batches(lambda batch: {"rows": [len(batch["id"])]}).take_all() == [{"rows": 4000}]


def test_many_files_of_one_block_are_read_in_their_order(tmp_path: pathlib.Path) -> None:
    data.range(12, override_num_blocks=1).write_csv(tmp_path, max_rows_per_file=1)
    assert [row["id"] for row in data.read_csv(tmp_path).take_all()] == list(range(12))


@pytest.mark.parametrize("parts", [1, 4])
def test_a_value_of_the_wrong_type_costs_its_line_of_csv(tmp_path: pathlib.Path, parts: int) -> None:
    from pyarrow.csv import ConvertOptions

    lines = [{3: "oops,a", 50: "1,2,3", 98: "x,a"}.get(number, f"{number},a") for number in range(100)]
    (tmp_path / "a.csv").write_text("\n".join(["id,text", *lines]))
    types_ = ConvertOptions(column_types={"id": pa.int64()})
    source = data.read_csv(tmp_path, on_error="skip", convert_options=types_, override_num_blocks=parts)
    assert [row["id"] for row in source.take_all()] == [number for number in range(100) if number not in (3, 50, 98)]
    assert len(source.errors()) == 3
    assert [one["row"] for one in source.errors() if "oops" in one["text"]] == [5]


def test_csv_without_a_header_is_read_in_parts(tmp_path: pathlib.Path) -> None:
    from pyarrow.csv import ReadOptions

    (tmp_path / "a.csv").write_text("1,x\n" * 100)
    without = ReadOptions(autogenerate_column_names=True)
    assert data.read_csv(tmp_path, read_options=without, override_num_blocks=3).sum("f0") == 100


def test_lines_of_json_that_are_no_objects_are_left_out(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"a":1}\n{bad\nnull\n7\n{"a":2}\n')
    assert data.read_json(tmp_path, lines=True, on_error="skip").take_all() == [{"a": 1}, {"a": 2}]


def test_a_table_is_one_batch_unless_it_is_said_otherwise() -> None:
    def sums(**options: int) -> list[int]:
        source = data.from_arrow([pa.table({"v": range(6)})] * 2)
        return [row["v"] for row in source.map_batches(lambda batch: {"v": [batch["v"].sum()]}, **options).take_all()]

    assert sums() == [15, 15]
    assert sums(batch_size=3) == [3, 12, 3, 12]


def test_all_files_of_a_write_have_the_same_types(tmp_path: pathlib.Path) -> None:
    data.range(3, override_num_blocks=3).map(lambda row: {"v": row["id"] and 1.25}).write_parquet(tmp_path)
    assert [parquet.read_schema(file).types for file in tmp_path.iterdir()] == [[pa.float64()]] * 3


def test_odd_names_and_values_of_partitions_are_read_back(tmp_path: pathlib.Path) -> None:
    rows = [{"_day": 1.5, "v": 1}, {"_day": float("nan"), "v": 2}]
    data.from_items(rows).write_parquet(tmp_path, partition_cols=["_day"], try_create_dir=False)
    assert data.read_parquet(tmp_path).take_all() == [{"v": 1, "_day": "1.5"}, {"v": 2, "_day": None}]


def test_keys_may_be_views_of_texts() -> None:
    views = data.from_arrow(pa.table({"k": pa.array(["a"], pa.string_view())}))
    assert views.join(data.from_items([{"k": "a"}]), "inner", on="k", partition_size_hint=10).count() == 1


def test_a_line_of_json_with_a_rare_type_costs_only_itself(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"a": "n/a"}\n{"a": 1}\n{"a": null}\n{"a": 2.5}\n{"a": [1]}\n')
    rows = data.read_json(tmp_path, lines=True, on_error="skip")
    assert [row["a"] for row in rows.take_all()] == [1, None, 2.5]
    assert len(rows.errors()) == 2


def test_nulls_of_the_only_column_come_back_from_csv(tmp_path: pathlib.Path) -> None:
    rows = [{"a": None}, {"a": 1}, {"a": None}]
    data.from_items(rows, override_num_blocks=1).write_csv(tmp_path)
    assert data.read_csv(tmp_path).take_all() == rows


@pytest.mark.parametrize("values", [np.array([b"a\0b", b"\0c"]), np.array([1, 256], ">i4"), np.array([[1, 2]], ">f8")])
def test_bytes_with_zeros_and_numbers_of_the_other_byte_order_stay_as_they_are(values: np.ndarray) -> None:
    assert [np.asarray(row["data"]).tolist() for row in data.from_numpy(values).take_all()] == values.tolist()


def test_aggregates_of_one_name_are_numbered() -> None:
    low, high = agg.Quantile("id", q=0.1), agg.Quantile("id", q=0.9)
    assert data.range(11).aggregate(low, high) == {"quantile(id)": 1, "quantile(id)_2": 9}
    assert high.name == "quantile(id)"


def test_whole_numbers_of_numpy_are_whole_numbers() -> None:
    two: Any = np.int64(2)
    source = data.range(5, override_num_blocks=1)
    assert len(source.take(two)) == 2
    sizes = source.map_batches(lambda batch: {"size": [len(batch["id"])]}, batch_size=two, name="mine")
    assert [row["size"] for row in sizes.take_all()] == [2, 2, 1]
    assert [part.count() for part in source.train_test_split(two)] == [3, 2]
    assert [part.count() for part in source.split_at_indices(np.array([1, 3]))] == [1, 2, 2]


def test_views_of_texts_are_texts() -> None:
    source = data.from_arrow(pa.table({"s": pa.array(["a", "b"], pa.string_view())}))
    assert source.random_shuffle().filter(expr=col("s") == "a").take_all() == [{"s": "a"}]


def test_times_of_two_zones_fit_into_one_column() -> None:
    times = [datetime.datetime.fromisoformat(f"2026-03-29T12:00+0{hours}:00") for hours in (1, 2)]
    source = data.range(2, override_num_blocks=2).map(lambda row: {"at": times[row["id"]]})
    assert [row["at"] for row in source.sort("at").take_all()] == times[::-1]


def test_errors_of_expressions_and_of_iterators_say_where_they_are_from() -> None:
    with pytest.raises(pa.ArrowException, match=r"while computing .*year"):
        data.from_items([{"year": "2026"}]).filter(expr=col("year") == 1).take_all()
    with pytest.raises(RuntimeError, match=r"(?s)StopIteration.*at row 0"):
        data.range(1).map(lambda row: next(iter(()))).take_all()


def test_a_statement_gets_values_in_one_order_whatever_that_of_the_keys(tmp_path: pathlib.Path) -> None:
    connect = functools.partial(sqlite3.connect, tmp_path / "a.db")
    with contextlib.closing(connect()) as base:
        base.execute("create table t (a int, b int)")
        first, *others = (data.from_items([row]) for row in ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"b": 3}))
        first.union(*others).write_sql("insert into t values (?, ?)", connect)
        assert base.execute("select * from t order by b").fetchall() == [(1, 2), (1, 2), (None, 3)]


def test_a_loop_may_unite_many_datasets() -> None:
    assert functools.reduce(data.Dataset.union, 1100 * [data.range(1).materialize()]).count() == 1100


def test_a_union_has_its_columns_in_one_order() -> None:
    both = data.from_items([{"a": 1, "b": 2}]).union(data.from_items([{"b": 20, "a": 10}]))
    assert both.rename_columns(["x", "y"]).take_all() == [{"x": 1, "y": 2}, {"x": 10, "y": 20}]


def test_ends_of_lines_in_quotes_are_not_skipped_over(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.csv").write_text("a,b\n" + 100_000 * "1,x\n" + '2,"' + 100_000 * "3,y\n" + '"\n')
    assert data.read_csv(tmp_path, on_error="skip", override_num_blocks=3).count() == 100_001


def test_a_value_has_one_directory_and_an_empty_path_none(tmp_path: pathlib.Path) -> None:
    one, other = (data.from_items([{"k": k, "b": True, "v": 0}]) for k in (1, 1.0))
    one.union(other).write_parquet(tmp_path, partition_cols=["k", "b"])
    assert list(tmp_path.glob("k=*/*")) == [tmp_path / "k=1" / "b=true"]
    with contextlib.chdir(tmp_path), pytest.raises(ValueError, match="is empty"):
        one.write_parquet("", mode="overwrite")


def test_packed_bytes_are_unpacked(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"abc"))
    assert data.read_binary_files(tmp_path).take_all() == [{"bytes": b"abc"}]


def test_nan_among_texts_is_null_and_categories_fit_to_texts() -> None:
    texts = data.from_items([{"s": "b"}, {"s": float("nan")}], override_num_blocks=1)
    categories = data.from_arrow(pa.table({"s": pa.array(["a"]).dictionary_encode()}))
    assert [row["s"] for row in texts.union(categories).sort("s").take_all()] == ["a", "b", None]


@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: [value], lambda value: {"in": {"id": value}}])
def test_large_integers_beside_a_null_pass_through_batches(wrap: Any) -> None:
    rows = [{"id": wrap(2**53 + 1)}, {"id": wrap(None)}]
    assert data.from_items(rows, override_num_blocks=1).map_batches(lambda batch: batch).take_all() == rows
