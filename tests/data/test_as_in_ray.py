"""Datasets in the process of the test: small programs for Ray Data, at the edges of what their methods promise."""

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


def test_a_row_at_a_boundary_is_with_the_greater_ones() -> None:
    falling = data.range(8).sort("id", descending=True, boundaries=[2, 5]).iter_batches(batch_size=None)
    assert [list(batch["id"]) for batch in falling] == [[7, 6, 5], [4, 3, 2], [1, 0]]


def test_no_proportion_is_empty() -> None:
    assert [part.count() for part in data.range(10).split_proportionately([0.7, 0.1])] == [7, 1, 2]
    assert [part.count() for part in data.range(10).split_proportionately([0.5, 0.01])] == [4, 1, 5]
    with pytest.raises(ValueError, match="would leave one part empty; the dataset has 10 rows"):
        data.range(10).split_proportionately([0.01, 0.01])


def test_repartition_by_keys_gives_as_many_blocks_as_asked_for() -> None:
    parts = data.range(2).repartition(5, keys="id").materialize()
    assert (parts.num_blocks(), sorted(values(parts, "id"))) == (5, [0, 1])


@pytest.mark.parametrize(("blocks", "most", "rows"), [(1, None, [10]), (5, None, [4, 6]), (10, 5, [5, 5])])
def test_files_have_the_least_rows_or_more(tmp_path: pathlib.Path, blocks: int, most: Any, rows: list[int]) -> None:
    source = data.range(10, override_num_blocks=blocks).materialize()
    source.write_parquet(tmp_path, min_rows_per_file=3, max_rows_per_file=most)
    assert [parquet.read_metadata(path).num_rows for path in sorted(tmp_path.iterdir())] == rows


@pytest.mark.parametrize(
    ("function", "wanted"),
    [
        (lambda frame: frame["n"] + 1, [2**60 + 1, None, 2]),
        (lambda frame: frame["text"].str.upper(), ["B", None, "A"]),
        (lambda frame: [[1], [2, 3], []], [[1], [2, 3], []]),
    ],
)
def test_an_added_column_keeps_nulls_and_lists(function: Any, wanted: list[Any]) -> None:
    pytest.importorskip("pandas")
    rows = [{"n": 2**60, "text": "b"}, {"n": None, "text": None}, {"n": 1, "text": "a"}]
    assert values(data.from_items(rows, override_num_blocks=1).add_column("new", function), "new") == wanted


def test_rows_without_keys_are_counted() -> None:
    assert data.range(100).map(lambda row: {}).count() == 100


def test_a_broken_row_group_is_named_or_left_out_alone(tmp_path: pathlib.Path) -> None:
    path = tmp_path / "a.parquet"
    parquet.write_table(data.range(4).take_batch(batch_format="pyarrow"), path, row_group_size=2)
    place = parquet.read_metadata(path).row_group(1).column(0).dictionary_page_offset
    with path.open("r+b") as file:
        file.seek(place)
        file.write(b"\xff" * 30)
    with pytest.raises(OSError, match="row group 1"):
        data.read_parquet(path).take_all()
    assert values(data.read_parquet(path, on_error="skip"), "id") == [0, 1]


def test_a_time_does_not_become_a_date() -> None:
    with pytest.raises(SchemaError, match="date and datetime"):
        data.from_items([datetime.date(2026, 1, 1), datetime.datetime(2026, 1, 1, 5)])


def test_texts_in_lines_of_json_stay_texts(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"day": "2026-01-01", "in": [{"at": "2026-01-01T05:00:00Z"}]}\n')
    wanted = {"day": "2026-01-01", "in": [{"at": "2026-01-01T05:00:00Z"}]}
    assert data.read_json(tmp_path, lines=True).take_all() == [wanted]


def test_a_key_that_only_late_rows_of_a_function_have_is_a_column_of_their_block() -> None:
    made = data.range(40, override_num_blocks=1).map(lambda row: row | {"late": 1} if row["id"] > 30 else row)
    assert made.sum("late") == 9


def test_a_query_runs_once_as_its_rows_may_come_in_another_order(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    def connect() -> Any:
        is_again = (tmp_path / "ran").exists()
        (tmp_path / "ran").touch()
        rows = ((number,) for number in sorted(range(30_000), reverse=is_again))
        cursor = types.SimpleNamespace(
            execute=len, description=[("n",)], fetchmany=lambda count: list(itertools.islice(rows, count))
        )
        return types.SimpleNamespace(cursor=lambda: cursor, close=dict)

    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 50_000)
    assert values(data.read_sql("select", connect), "n") == list(range(30_000))
