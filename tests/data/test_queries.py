"""The steps of a task run as one lazy polars query, with the same results and errors as if they ran separately."""

import datetime as dt
import itertools
import operator
import random
from decimal import Decimal

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pl = pytest.importorskip("polars", reason="in the extra `data`")

import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data import aggregate  # noqa: E402
from zmesh.data._engine.computation import grouping, kernels, polars_expressions, queries  # noqa: E402
from zmesh.data._engine.formats import parquet  # noqa: E402
from zmesh.data._engine.optimizer import streamed_joins  # noqa: E402
from zmesh.data.expressions import col, when, with_columns  # noqa: E402

a, b = col("a"), col("b")
NAN, INF = float("nan"), float("inf")
COLUMNS = {
    "int8": pa.array([-128, 0, 7, 127], pa.int8()),
    "int32": pa.array([-3, 0, 7, 46_340], pa.int32()),
    "int64": pa.array([-(2**63), 0, 2**53 + 1, 2**63 - 1]),
    "float": pa.array([NAN, -INF, -0.0, 0.0, 0.1, 7, 1e308]),
    "cents": pa.array([Decimal("-0.05"), 7, Decimal("99.99")], pa.decimal128(4, 2)),
    "wide": pa.array([Decimal("-0.000001"), 7, 10**12], pa.decimal128(38, 6)),
    "huge": pa.array([Decimal(1 - 10**38), 7, Decimal(2**64)], pa.decimal128(38, 0)),
    "text": pa.array(["", "a.c", "é", "abc", "a\nc", "abc\n"]),
    "date": pa.array([dt.date(1, 1, 1), dt.date(1969, 12, 31), dt.date(2026, 1, 1)]),
    "float32": pa.array([NAN, -INF, -0.0, 0.0, 0.1, 7, 3e38], pa.float32()),
    "time": pa.array([dt.datetime(1, 1, 1), dt.datetime(1969, 12, 31, 5, 6, 7, 8), dt.datetime(2026, 1, 1, 5)]),
    "utc": pa.array([-1, 0, 1_767_243_600 * 10**9, 1_767_243_600 * 10**9 + 1], pa.timestamp("ns", "UTC")),
    "bool": pa.array([True, False]),
}
LITERALS = [0, 1, 7, 100, -(2**31), 2**53 + 1, 10**30, 0.1, NAN, None, True, "", ".", "é", "^a.*c$", r"\w"]
LITERALS += [*map(Decimal, ("-0.05", "-0.051", "1E+2")), dt.date(2026, 1, 1), dt.datetime(2026, 1, 1, 5)]
LITERALS += [dt.datetime(2026, 1, 1, 6, tzinfo=dt.timezone(dt.timedelta(hours=1))), dt.datetime.max, 1e-50, 1e300]
OPERATORS = [getattr(operator, name) for name in "lt le eq ne gt ge add sub mul and_ or_".split()]  # noqa: SIM905


def count_translated(table, expressions):
    """Check that each translation fails, or has the type and the values that Arrow computes."""
    lazy, count = kernels.as_frame(table).lazy(), 0
    for expression in expressions:
        try:
            frame = lazy.with_columns(c=polars_expressions.translate(expression, table.schema)).collect()
        except queries.UnsupportedError, pl.exceptions.InvalidOperationError:
            continue
        actual, expected = kernels.as_table(frame)["c"], with_columns({"c": expression}, table, None)["c"]
        assert (actual.type, str(actual.to_pylist())) == (expected.type, str(expected.to_pylist())), expression
        count += 1
    return count


@pytest.mark.parametrize("name", COLUMNS)
def test_polars_agrees_with_arrow_on_a_column_and_a_literal(name):
    table = pa.table({"a": pa.concat_arrays([COLUMNS[name], pa.nulls(1, COLUMNS[name].type)])})
    expressions = [~a, a.is_null(), a.is_not_null(), a.is_in([]), a.dt.year(), a.dt.month(), a.dt.day()]
    expressions += [a.dt.quarter(), a.dt.hour(), a.dt.minute(), a.dt.second(), a.str.len(), a.str.byte_len()]
    expressions += [a.cast("float64"), *map(a.dt.floor, ("second", "minute", "hour", "day", "week", "month"))]
    methods = (a.str.contains, a.str.starts_with, a.str.ends_with, a.str.match_regex, a.fill_null)
    for value in LITERALS:
        expressions += [sign(a, value) for sign in OPERATORS] + [method(value) for method in methods]
        expressions += [value - a, a.is_in([value]), when(a > value).then(a).otherwise(value)]
    assert count_translated(table, expressions) > 10


@pytest.mark.parametrize("name", COLUMNS)
def test_polars_agrees_with_arrow_on_two_columns(name):
    expressions = [*(sign(a, b) for sign in OPERATORS), a * (1 - b) * (1 + a), a * b - a, when(a < b).then(b)]
    count = 0
    for other in COLUMNS.values():
        left, right = zip(
            *itertools.product(*([*range(len(column)), None] for column in (COLUMNS[name], other))), strict=True
        )
        table = pa.table({"a": COLUMNS[name].take([*left]), "b": other.take([*right])})
        count += count_translated(table, expressions)
    assert count >= 6


def test_polars_agrees_with_arrow_on_random_patterns():
    rng = random.Random(0)
    strings = ["".join(rng.choices("aab/.é\n-1A", k=rng.randrange(7))) * rng.choice((1, 1, 9)) for _ in range(200)]
    atoms = ["a", "b", "/", ".", "-", r"\.", "[^/]", "[a-z]", "[^a-z0-9.]", "[:A]", r"\w", "[a-]", "|", "^", "$"]

    def part(depth):
        if depth and rng.random() < 0.4:
            inner = "".join(part(depth - 1) for _ in range(rng.randint(1, 2)))
            return f"({rng.choice(['', '', '?:'])}{inner}){rng.choice(['', '', '?', '*'])}"
        return rng.choices(atoms, [4] * 10 + [1] * 5)[0] + rng.choice(["", "", "*", "+", "?"])

    expressions = []
    for _ in range(400):
        pattern = rng.choice(["", "^", "^"]) + "".join(part(1) for _ in range(rng.randrange(4))) + rng.choice(["", "$"])
        replacement = "".join(rng.choices([r"\0", r"\1", r"\1", r"\2", "x", "1", "$1"], k=rng.randrange(3)))
        expressions += [a.str.match_regex(pattern), a.str.replace_regex(pattern, replacement)]
    table = pa.table({"a": [*strings, None]})
    assert count_translated(table, expressions[::2]) > 200
    assert count_translated(table, expressions[1::2]) > 60


@pytest.mark.parametrize("name", COLUMNS)
def test_lazy_aggregates_agree_with_eager_ones(name):
    values = COLUMNS[name][1:] if name == "huge" else COLUMNS[name][:-1]
    values = pa.concat_arrays([values, values[-1:], pa.nulls(2, values.type)])
    table = pa.table({"a": values, "key": [*(row % 2 for row in range(len(values) - 1)), None]})
    kinds = [aggregate.Count, aggregate.Min, aggregate.Max]
    kinds += {"text": [], "date": [aggregate.Mean], "int64": [aggregate.Sum], "time": [], "utc": []}.get(
        name, [aggregate.Sum, aggregate.Mean, aggregate.AbsMax]
    )
    aggs = [
        kind("a", ignore_nulls=ignore_nulls, alias_name=f"{kind} {ignore_nulls}")
        for kind in kinds
        for ignore_nulls in (False, True)
    ]
    for rows, keys in itertools.product((table, table[:0]), ([], ["key"])):
        lazy = grouping.aggregate_query(keys, aggs, queries.Query.of(kernels.as_frame(rows)))
        actual, expected = (
            grouping.merge_aggregates(partials, keys, aggs)
            for partials in (lazy, grouping.aggregate_block(rows, keys, aggs))
        )
        assert (actual.schema, str(actual.to_pylist())) == (expected.schema, str(expected.to_pylist()))


@pytest.fixture
def scan(tmp_path, monkeypatch):
    """Return a function that reads columns from a Parquet file as if it were large."""
    monkeypatch.setattr(parquet, "POLARS_ROWS_MIN", 1)
    monkeypatch.setattr(streamed_joins, "STREAMED_ROWS_MIN", 4)

    def scan(**columns):
        (tmp_path / "year=2026").mkdir(exist_ok=True)
        pq.write_table(pa.table(columns), tmp_path / "year=2026/a.parquet")
        return data.read_parquet(tmp_path)

    return scan


def test_a_scan_a_filter_a_join_and_an_aggregate_are_one_query(scan, monkeypatch):
    plans, collect = [], pl.LazyFrame.collect

    def recording(self, **options):
        plans.append(self.explain(optimized=False))
        return collect(self, **options)

    monkeypatch.setattr(pl.LazyFrame, "collect", recording)
    sales = scan(id=["x", "y", "x", "z"], a=[Decimal("0.15")] * 4, b=[1.0, 2.0, NAN, 4.0])
    rows = sales.join(data.from_items([{"id": "x", "town": "Ulm"}, {"id": "y", "town": "Ulm"}]), "inner").filter(
        expr=b > 0
    )
    totals = rows.groupby(["year", "town"]).aggregate(aggregate.Sum(a * a, alias_name="total"))
    assert totals.take_all() == [{"year": "2026", "town": "Ulm", "total": Decimal("0.045")}]
    (plan,) = (text for text in plans if "Parquet" in text)
    assert all(word in plan for word in ("FILTER", "JOIN", "AGGREGATE"))


def test_a_query_that_fails_is_run_step_by_step(scan):
    source = scan(a=[1, 2**62], b=pa.array([1, 10**30], pa.decimal128(38, 0)))
    assert source.sum(b * 2) == 2 * 10**30 + 2
    assert source.with_column("c", b + 1).take_all()[1]["c"] == 10**30 + 1
    assert source.sum(when(a < 5).then(a * 4).otherwise(0)) == 4
    for consume in (lambda: source.sum(a * 4), source.with_column("c", a * 4).take_all):
        with pytest.raises(OverflowError, match="cast to a wider type"):
            consume()


@pytest.mark.parametrize("name", COLUMNS)
def test_top_k_in_a_scan_agrees_with_a_full_sort(name, scan, monkeypatch):
    monkeypatch.setattr("zmesh.data._engine.computation.sorting.SCAN_ROWS_PER_TOP_ROW", 1)
    values = pa.concat_arrays([pa.nulls(2, COLUMNS[name].type), COLUMNS[name], COLUMNS[name]])
    source = scan(a=values, b=range(len(values)))
    for descending in (False, True):
        rows = source.sort("a", descending).materialize().select_columns("b").take_all()
        for count in (1, 3, len(values) - 3, len(values)):
            (table,) = source.sort("a", descending).limit(count).iter_batches(batch_size=count, batch_format="pyarrow")
            assert table.select(["b"]).to_pylist() == rows[:count]


@pytest.mark.parametrize(("cycle", "partial_rows"), [(19_000, 20_000), (1000, 1000), (10, 10)])
def test_nearly_unique_keys_are_grouped_only_by_the_merge(cycle, partial_rows, scan, monkeypatch):
    monkeypatch.setattr(grouping, "SAMPLED_ROWS_MIN", 1)
    monkeypatch.setattr(grouping, "SAMPLE_ROWS", 1000)
    groups = scan(a=[f"key{row % cycle}" for row in range(20_000)], b=range(20_000)).groupby("a").sum("b")
    expected = {f"key{key}": sum(range(key, 20_000, cycle)) for key in range(cycle)}
    assert [tuple(row.values()) for row in groups.take_all()] == sorted(expected.items())
    assert f"aggregate: 1 task, {partial_rows:,} rows" in groups.stats()


def test_the_files_of_a_task_are_aggregated_together(scan, tmp_path):
    for name in "bc":
        pq.write_table(pa.table({"a": [1, 2] * 100_000}), tmp_path / f"{name}.parquet")
    groups = data.read_parquet(tmp_path).groupby("a").count()
    assert [row["count()"] for row in groups.take_all()] == [200_000] * 2
    assert "aggregate: 1 task, 2 rows" in groups.stats()


def test_parquet_statistics_do_not_prune_rows_with_nan(scan):
    source = scan(a=[1.0, NAN, None])
    assert [source.filter(expr=condition).count() for condition in (a != 1, ~(a < 5), a > 0, a == NAN)] == [1, 1, 1, 0]


def test_plans_and_expressions_may_exceed_the_limits_of_one_query(scan):
    source = scan(a=[1, 2])
    for _ in range(2 * queries.STEPS_MAX):
        source = source.with_column("a", a + 1)
    assert (
        source.sum(sum([a] * polars_expressions.TERMS_MAX))
        == (3 + 4 * queries.STEPS_MAX) * polars_expressions.TERMS_MAX
    )


def test_a_task_resumes_at_the_same_row_if_its_scan_fails(scan, monkeypatch):
    runs, run = itertools.count(), queries.Query.run
    monkeypatch.setattr(queries.Query, "run", lambda self: self.fallback() if next(runs) % 2 else run(self))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 500)
    assert [row["a"] for row in scan(a=range(200)).filter(expr=a >= 50).map(dict).take_all()] == [*range(50, 200)]
    assert next(runs) > 1


def test_timestamps_and_categories_are_scanned_by_polars_and_keep_their_types(scan):
    times = pa.array([dt.datetime(2026, 1, 1, hour) for hour in range(3)], pa.timestamp("ms", "UTC"))
    source = scan(at=times, kind=pa.array(["x", None, "x"]).dictionary_encode())
    counts = source.filter(expr=col("at").dt.hour() > 0).groupby("kind").count()
    assert counts.take_all() == [{"kind": "x", "count()": 1}, {"kind": None, "count()": 1}]
    assert "not in polars" not in counts.stats()
    for rows in (source, source.filter(expr=col("at") >= times[0].as_py())):
        assert rows.take_batch(batch_format="pyarrow").schema.types[:2] == [
            times.type,
            pa.dictionary("int32", "string"),
        ]


@pytest.mark.parametrize("zone", ["+05:30", "Nowhere/Town"])
def test_categories_are_read_from_a_file_with_a_column_that_polars_cannot_read(scan, zone):
    source = scan(at=pa.array([0], pa.timestamp("ms", zone)), kind=pa.array(["x"]).dictionary_encode())
    assert source.groupby("kind").count().take_all() == [{"kind": "x", "count()": 1}]


def test_stats_say_what_did_not_run_in_polars(scan):
    rows = scan(a=["x"], b=[1]).with_column("c", a.str.upper()).materialize()
    assert "not in polars: with_column(c), because col('a').str.upper() has no exact translation" in rows.stats()
    assert "not in polars: map(dict), because it calls a Python function" in rows.map(dict).materialize().stats()
    assert "read_parquet, because the column 'a' is list" in scan(a=[[1]]).materialize().stats()


def test_groups_of_several_partitions_have_a_reproducible_order(scan, monkeypatch):
    monkeypatch.setattr("zmesh.data._engine.execution.settings.PART_BYTES", 1000)
    groups = scan(a=[f"key{row % 300}" for row in range(900)]).groupby("a").count()
    first = groups.take_all()
    assert sorted(row["a"] for row in first if row["count()"] == 3) == sorted(f"key{row}" for row in range(300))
    assert groups.take_all() == first


@pytest.mark.parametrize(("piece_rows", "is_streamed"), [(100, True), (1, False)])
def test_a_join_is_not_streamed_if_each_task_would_index_too_many_rows(scan, monkeypatch, piece_rows, is_streamed):
    monkeypatch.setattr(streamed_joins, "PIECE_ROWS", piece_rows)
    joined = scan(id=range(100)).filter(expr="id >= 10").join(data.range(20), "inner").materialize()
    assert joined.count() == 10
    assert ("filter(" in joined.stats()) != is_streamed
