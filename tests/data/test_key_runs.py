"""Grouping by sorted codes gives the same groups as a hash table."""

import pytest

np = pytest.importorskip("numpy", reason="in the extra `data`")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pl = pytest.importorskip("polars", reason="in the extra `data`")

from zmesh.data import aggregate  # noqa: E402
from zmesh.data._engine.computation import grouping, kernels, key_runs  # noqa: E402


@pytest.mark.parametrize("dtype", ["int8", "int32", "int64", "uint64"])
@pytest.mark.parametrize("rows", [1, 2, 255, 256, 5000])
def test_stable_order_agrees_with_a_stable_argsort(dtype, rows):
    rng, limits = np.random.default_rng(rows), np.iinfo(dtype)
    extremes = np.array([limits.min, limits.min + 1, 0, 1, 2, limits.max - 1, limits.max], dtype)
    for codes in (
        rng.choice(extremes, rows),
        rng.choice(extremes[-2:], rows),
        rng.integers(0, limits.max, rows, dtype),
    ):
        assert key_runs.stable_order(codes).tolist() == np.argsort(codes, kind="stable").tolist()


@pytest.mark.parametrize("sorts", [False, True])
@pytest.mark.parametrize("hashes", [2, 2**63])
@pytest.mark.parametrize("groups", [5, 100, 1000])
def test_keys_stay_distinct_when_their_hashes_collide(groups, hashes, sorts, monkeypatch):
    monkeypatch.setattr(grouping, "CODED_ROWS_MIN", 1)
    monkeypatch.setattr(key_runs, "hashes", lambda keys: keys.hash_rows() % hashes)
    keys = [None if key == 1 else "x" * 20 + str(key) for key in np.random.default_rng(0).integers(0, groups, 300)]
    table, aggs = pa.table({"a": keys, "b": range(300)}), [aggregate.Sum("b")]
    totals = pa.concat_tables(grouping.aggregate_block(table.slice(row, 20), ["a"], aggs) for row in range(0, 300, 20))
    rows = kernels.as_table(grouping.merge_groups(totals, ["a"], aggs, sorts=sorts))
    expected = table.group_by("a").aggregate([("b", "sum")]).sort_by("a").rename_columns(["a", "sum(b)"])
    assert (rows if sorts else rows.sort_by("a")) == expected
