"""Edge cases in which datasets must behave as Ray Data documents, on an in-process mesh."""

import datetime
import itertools
import pathlib
import types
from typing import Any

import pytest

from zmesh.exceptions import SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import parquet  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


def values(source: Any, name: str) -> list[Any]:
    return [row[name] for row in source.take_all()]


def test_floor_division_rounds_down() -> None:
    assert values(data.from_items([-7, 7, 2**60 + 2]).with_column("n", col("item") // 2), "n") == [-4, 3, 2**59 + 1]


def test_a_row_equal_to_a_sort_boundary_goes_with_the_greater_values() -> None:
    batches = data.range(8).sort("id", descending=True, boundaries=[2, 5]).iter_batches(batch_size=None)
    assert [list(batch["id"]) for batch in batches] == [[7, 6, 5], [4, 3, 2], [1, 0]]


def test_split_proportionately_returns_no_empty_part() -> None:
    assert [part.count() for part in data.range(10).split_proportionately([0.7, 0.1])] == [7, 1, 2]
    assert [part.count() for part in data.range(10).split_proportionately([0.5, 0.01])] == [4, 1, 5]
    with pytest.raises(ValueError, match="would leave one part empty; the dataset has 10 rows"):
        data.range(10).split_proportionately([0.01, 0.01])


def test_repartition_by_keys_returns_the_requested_number_of_blocks() -> None:
    parts = data.range(2).repartition(5, keys="id").materialize()
    assert (parts.num_blocks(), sorted(values(parts, "id"))) == (5, [0, 1])


@pytest.mark.parametrize(("blocks", "max_rows", "rows"), [(1, None, [10]), (5, None, [4, 6]), (10, 5, [5, 5])])
def test_files_have_at_least_min_rows_per_file(
    tmp_path: pathlib.Path, blocks: int, max_rows: Any, rows: list[int]
) -> None:
    source = data.range(10, override_num_blocks=blocks).materialize()
    source.write_parquet(tmp_path, min_rows_per_file=3, max_rows_per_file=max_rows)
    assert [parquet.read_metadata(path).num_rows for path in sorted(tmp_path.iterdir())] == rows


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda frame: frame["n"] + 1, [2**60 + 1, None, 2]),
        (lambda frame: frame["text"].str.upper(), ["B", None, "A"]),
        (lambda frame: [[1], [2, 3], []], [[1], [2, 3], []]),
    ],
)
def test_an_added_column_keeps_nulls_and_lists(function: Any, expected: list[Any]) -> None:
    pytest.importorskip("pandas")
    rows = [{"n": 2**60, "text": "b"}, {"n": None, "text": None}, {"n": 1, "text": "a"}]
    assert values(data.from_items(rows, override_num_blocks=1).add_column("new", function), "new") == expected


def test_rows_without_columns_are_counted() -> None:
    assert data.range(100).map(lambda row: {}).count() == 100


@pytest.mark.expects_warnings("data.skipped_rows")
def test_a_corrupt_row_group_is_named_in_the_error_or_skipped_alone(tmp_path: pathlib.Path) -> None:
    path = tmp_path / "a.parquet"
    parquet.write_table(data.range(4).take_batch(batch_format="pyarrow"), path, row_group_size=2)
    offset = parquet.read_metadata(path).row_group(1).column(0).dictionary_page_offset
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"\xff" * 30)
    with pytest.raises(OSError, match="row group 1"):
        data.read_parquet(path).take_all()
    assert values(data.read_parquet(path, on_error="skip"), "id") == [0, 1]


def test_mixing_dates_and_datetimes_raises() -> None:
    with pytest.raises(SchemaError, match="date and datetime"):
        data.from_items([datetime.date(2026, 1, 1), datetime.datetime(2026, 1, 1, 5)])


def test_date_like_strings_in_json_lines_stay_strings(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"day": "2026-01-01", "in": [{"at": "2026-01-01T05:00:00Z"}]}\n')
    expected = {"day": "2026-01-01", "in": [{"at": "2026-01-01T05:00:00Z"}]}
    assert data.read_json(tmp_path, lines=True).take_all() == [expected]


def test_a_key_that_first_appears_late_in_a_block_becomes_a_column() -> None:
    mapped = data.range(40, override_num_blocks=1).map(lambda row: row | {"late": 1} if row["id"] > 30 else row)
    assert mapped.sum("late") == 9


def test_read_sql_runs_its_query_once_because_the_row_order_may_change(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    def connect() -> Any:
        is_rerun = (tmp_path / "ran").exists()
        (tmp_path / "ran").touch()
        rows = ((number,) for number in sorted(range(30_000), reverse=is_rerun))
        cursor = types.SimpleNamespace(
            execute=len, description=[("n",)], fetchmany=lambda count: list(itertools.islice(rows, count))
        )
        return types.SimpleNamespace(cursor=lambda: cursor, close=dict)

    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 50_000)
    assert values(data.read_sql("select", connect), "n") == list(range(30_000))
