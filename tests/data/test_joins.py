"""Joins with empty sides, unusual keys, clashing column names and skewed partitions."""

from typing import Any

import numpy as np
import pytest

from zmesh.exceptions import SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data._engine.operators import exchange  # noqa: E402


def test_an_outer_join_fills_unmatched_array_cells_with_none() -> None:
    pictures = data.from_items([{"id": 1, "picture": np.ones((2, 2))}])
    unmatched, matched = data.range(2).join(pictures, "left_outer").take_all()
    assert unmatched["picture"] is None
    assert matched["picture"].shape == (2, 2)


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("rows", [3, 500])
def test_a_side_of_a_join_may_have_neither_rows_nor_columns(rows: int) -> None:
    numbers = data.range(rows)
    for empty in (data.from_items([]), numbers.limit(0), numbers.filter(lambda row: False).map(dict)):
        assert numbers.join(empty, "left_anti").count() == empty.join(numbers, "full_outer").count() == rows
        assert numbers.join(empty, "inner").count() == empty.join(empty, "left_outer").count() == 0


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
def test_a_column_named_like_the_other_key_gets_only_the_given_suffixes(how: str, expected: Any) -> None:
    left, right = data.from_items([{"k": 1, "q": "left"}]), data.from_items([{"k": "right", "q": 1}])
    assert left.join(right, how, on="k", right_on="q", left_suffix="_l", right_suffix="_r").take_all() == [expected]


def test_nan_keys_match_nothing() -> None:
    keys = data.from_numpy(np.array([1, np.nan, np.nan]))
    assert keys.join(keys, "inner", on="data").count() == 1


@pytest.mark.parametrize("how", exchange.JOIN_TYPES)
@pytest.mark.parametrize("part_bytes", [1 << 20, 300])
def test_a_skewed_join_gives_the_same_rows_in_small_blocks(
    monkeypatch: pytest.MonkeyPatch, how: str, part_bytes: int
) -> None:
    """Most rows have the key 1 or null, so with a small `part_bytes` those partitions are oversized on both sides."""
    keys = [1] * 40 + [None] * 40
    left = data.from_items([{"k": key, "v": f"l{n}"} for n, key in enumerate([*keys, 2, 3, 3, 4])], parallelism=4)
    right = data.from_items([{"j": key, "v": n} for n, key in enumerate([4, 4, 5, 6, *keys])], parallelism=4)
    joined = left.join(right, how, on="k", right_on="j", right_suffix="_r")
    expected = sorted(map(str, joined.take_all()))
    monkeypatch.setattr("zmesh.data._engine.execution.settings.PART_BYTES", part_bytes)
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 2000)
    materialized = joined.materialize()
    assert sorted(map(str, materialized.take_all())) == expected
    assert max(block.bytes for block in materialized._materialized_blocks()) <= 4000
    assert sorted(map(str, joined.map(dict).take_all())) == expected


def test_join_keys_may_be_string_views() -> None:
    views = data.from_arrow(pa.table({"k": pa.array(["a"], pa.string_view())}))
    assert views.join(data.from_items([{"k": "a"}]), "inner", on="k", partition_size_hint=10).count() == 1
