"""A column whose type differs between rows or blocks is widened without loss, or raises an error."""

import datetime
import pathlib

import numpy as np
import pytest

from zmesh.exceptions import SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402

NOON = datetime.datetime(2026, 1, 1, 12)


def mapped(values, blocks):
    return data.range(len(values), override_num_blocks=blocks).map(lambda row: {"a": values[row["id"]]})


def halves(source):
    return [row["half"] for row in source.with_column("half", col("a") / 2).take_all()]


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize("length", [2, 3])
def test_integer_arrays_widen_to_float_arrays(blocks: int, length: int) -> None:
    cells = [np.array([1, 2]), np.full(length, 0.5)]
    source = data.range(2, override_num_blocks=blocks).map(lambda row: {"a": cells[row["id"]]})
    column = source.repartition(1).take_batch()["a"]
    assert [list(cell) for cell in column] == [[1, 2], [0.5] * length]
    assert column.ndim == (2 if length == 2 else 1)


def test_an_integer_that_cannot_widen_to_float_raises_an_error_that_names_its_column() -> None:
    source = data.from_items([{"v": 2**60 + 1}]).union(data.from_items([{"v": 0.5}]))
    with pytest.raises(SchemaError, match="the column 'v' is double in other rows"):
        source.take_batch()


@pytest.mark.parametrize("blocks", [1, 2])
def test_mixing_numbers_and_strings_raises_an_error_that_names_both_files(tmp_path: pathlib.Path, blocks: int) -> None:
    np.save(tmp_path / "one.npy", np.array([1]))
    np.save(tmp_path / "two.npy", np.array(["x"]))
    with pytest.raises(SchemaError, match=r"'data' is int64 in \S+one.npy and string in \S+two.npy"):
        data.read_numpy(tmp_path, override_num_blocks=blocks).take_all()
    with pytest.raises(SchemaError, match="'item' is int64 in one block of from_items and string in another"):
        data.from_items([1]).union(data.from_items(["a"])).take_all()


def test_the_types_of_an_empty_batch_are_ignored() -> None:
    source = data.range(2).map_batches(lambda batch: {"s": np.array(["a"] * batch["id"][0])}, batch_size=1)
    assert source.take_all() == [{"s": "a"}]
    assert list(source.take_batch()["s"]) == ["a"]
    assert len(source.repartition(3).sort("s").take_all()) == 1


def test_expressions_work_on_a_column_that_is_all_null_in_one_block() -> None:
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


def test_timestamps_of_two_time_zones_share_a_column() -> None:
    times = [datetime.datetime.fromisoformat(f"2026-03-29T12:00+0{hours}:00") for hours in (1, 2)]
    source = data.range(2, override_num_blocks=2).map(lambda row: {"at": times[row["id"]]})
    assert [row["at"] for row in source.sort("at").take_all()] == times[::-1]


def test_nan_among_strings_is_null_and_categories_unify_with_strings() -> None:
    strings = data.from_items([{"s": "b"}, {"s": float("nan")}], override_num_blocks=1)
    categories = data.from_arrow(pa.table({"s": pa.array(["a"]).dictionary_encode()}))
    assert [row["s"] for row in strings.union(categories).sort("s").take_all()] == ["a", "b", None]


def test_division_does_not_depend_on_blocks(save):
    assert halves(data.read_csv(save("a\n3\n")).union(data.read_csv(save("a\n2.5\n", "b.csv")))) == [1.5, 1.25]
    assert halves(mapped([1, 2.5], 1)) == halves(mapped([1, 2.5], 2).materialize()) == [0.5, 1.25]
    assert halves(mapped([4, 2.5], 2)) == [2, 1.25]
    assert halves(mapped([1, 5], 2)) == [0, 2]
    with pytest.raises(SchemaError, match="divides integers in some blocks"):
        halves(mapped([1, 2.5], 2))
    with pytest.raises(SchemaError, match="divides integers in some blocks"):
        mapped([1, 2.5], 2).filter(expr=col("a") / 2 > 0).count()


def test_one_expression_may_divide_integers_in_one_step_and_floats_in_another():
    assert halves(mapped([1, 5], 2).with_column("a", col("a") / 2).with_column("a", col("a") + 0.5)) == [0.25, 1.25]


@pytest.mark.parametrize("values", [[2.5, True], ["a", b"b"], [NOON, NOON.replace(tzinfo=datetime.UTC)], [NOON, 5]])
def test_mixed_values_are_not_coerced(values):
    with pytest.raises(SchemaError, match="'a' cannot hold"):
        mapped(values, 1).take_all()
