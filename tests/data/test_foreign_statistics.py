"""Pruning by the statistics of other writers never changes a result, even if they are absent, truncated or NaN."""

import datetime as dt
import math
import operator
import random
import struct

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pl = pytest.importorskip("polars", reason="in the extra `data`")

import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402

MARKERS = (-123456.789, 123456.789)  # replaced by NaN in the file's bytes, including the statistics
COMPARISONS = (operator.lt, operator.le, operator.eq, operator.ne, operator.gt, operator.ge)
VALUES = {
    "x": [-1.5, -0.0, 0.0, 2.0, 7.25, math.inf],
    "n": [-(2**40), -1, 0, 3, 2**40],
    "text": ["", "a", "a" * 300 + "b", "a" * 300 + "c", "z" * 5000, "ä", "\U0010ffff" * 70],
    "day": [dt.date(1969, 12, 31), dt.date(2026, 1, 1), dt.date(2026, 1, 2)],
    "at": [dt.datetime(1969, 1, 1), dt.datetime(2026, 1, 1, 0, 0, 0, 1), dt.datetime(2026, 1, 1, 0, 0, 0, 999)],
    "part": [1, 2, 3],
}


def write_with_nan(table, folder, rng):
    for number, rows in enumerate(table.to_batches(len(table) // 2)):
        path, marker = folder / f"{number}.parquet", rng.choice(MARKERS)
        x = pa.array([marker if value != value else value for value in rows["x"].to_pylist()], pa.float64())
        rows = pa.table(rows).set_column(1, "x", x)
        pq.write_table(rows, path, compression="none", use_dictionary=False, row_group_size=len(table) // 8)
        path.write_bytes(path.read_bytes().replace(struct.pack("<d", marker), struct.pack("<d", math.nan)))
    return data.read_parquet(folder)


def write_without_statistics(table, folder, rng):
    pq.write_table(table, folder / "a.parquet", len(table) // 8, write_statistics=rng.sample([*VALUES], 2))
    return data.read_parquet(folder)


def write_with_polars(table, folder, rng):
    pl.from_arrow(table).write_parquet(folder / "a.parquet", row_group_size=len(table) // 8)
    return data.read_parquet(folder)


def write_with_duckdb(table, folder, rng):
    with pytest.importorskip("duckdb").connect() as database:
        database.from_arrow(table).write_parquet(str(folder / "a.parquet"), row_group_size=2048)
    return data.read_parquet(folder)


def write_delta(table, folder, rng):
    pytest.importorskip("deltalake").write_deltalake(folder, table, partition_by=rng.choice(["part", "day", "n"]))
    return data.read_delta(folder)


def write_iceberg(table, folder, rng):
    options = {"name": "test", "type": "sql", "uri": f"sqlite:///{folder}/catalog.db", "warehouse": folder.as_uri()}
    with pytest.importorskip("pyiceberg.catalog").load_catalog(**options) as catalog:
        catalog.create_namespace("shop")
        stored = catalog.create_table("shop.rows", table.schema)
        for rows in table.to_batches(len(table) // 4):
            stored.append(pa.table(rows))
    return data.read_iceberg(table_identifier="shop.rows", catalog_kwargs=options)


WRITERS = write_with_nan, write_without_statistics, write_with_polars, write_with_duckdb, write_delta, write_iceberg


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 24))])
def test_filter_and_sort_are_correct_with_the_statistics_of_any_writer(seed, tmp_path):
    rng = random.Random(seed)
    count = (64, 24_000)[seed // len(WRITERS) % 2]  # polars reads only large files
    columns = {"id": range(count)}
    for name, values in VALUES.items():
        drawn = sorted(rng.choices(values, k=count), reverse=rng.random() < 0.5)
        missing = [None, math.nan] if name == "x" else [None]
        columns[name] = [rng.choice(missing) if rng.random() < 0.2 else value for value in drawn]
    source = WRITERS[seed % len(WRITERS)](pa.table(columns), tmp_path, rng)
    assert source.count() == count
    for name in ("x", "x", *VALUES):
        compare, value = rng.choice(COMPARISONS), rng.choice(VALUES[name])
        expected = [row for row, cell in enumerate(columns[name]) if cell is not None and compare(cell, value)]
        kept = source.filter(expr=compare(col(name), value))
        assert sorted(row["id"] for row in kept.select_columns("id").take_all()) == expected, (name, compare)
        assert kept.count() == len(expected)
    for name, is_descending in (("x", False), ("x", True), ("at", True)):
        ids = [row for row in reversed(range(count)) if columns[name][row] in VALUES[name]]
        ids.sort(key=columns[name].__getitem__, reverse=is_descending)
        assert [row["id"] for row in source.sort([name, "id"], [is_descending, True]).take(5)] == ids[:5]
