"""`read_sql` and `write_sql` give the results of plain SQL on PostgreSQL."""

import contextlib
import functools
import importlib
import subprocess
import sys

import numpy as np
import pyarrow.parquet as pq
import pytest

import zmesh
from tests.laptop import PLACES, Project
from tests.releases.history import extract_release
from tests.services import postgres
from zmesh import data
from zmesh.data.expressions import col

pytestmark = pytest.mark.slow
ITEMS = """
drop table if exists items, copy;
create table items as select i as id, nullif(i % 7, 3) as count, nullif(i % 5, 0) / 4::float8 as price,
    (i * i / 8.0)::numeric(12, 2) as amount, 'n' || i as name, i > 9 as flag, date '2026-01-01' + i as day,
    now() as at, localtimestamp as local, array[i, 1] as list from generate_series(1, 300) i;
create table copy (like items)
"""


@pytest.fixture(scope="module")
def address():
    with postgres.serving() as running, zmesh.testing.mesh(num_cpus=2):
        yield running


@pytest.fixture(params=["psycopg", "psycopg2"])
def connect(request, address):
    factory = functools.partial(importlib.import_module(request.param).connect, address)
    execute(factory, ITEMS)
    return factory


def execute(connect, statement):
    with contextlib.closing(connect()) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchall()


def test_a_table_is_copied_with_its_nulls_and_nans(connect):
    execute(connect, "update items set price = 'NaN' where id = 1")
    data.read_sql("table items", connect).materialize().write_sql(f"insert into copy values (%s{', %s' * 9})", connect)
    assert execute(connect, "(table items except all table copy) union (table copy except all table items)") == []


@pytest.mark.parametrize(
    "then",
    [
        lambda rows: rows.sort("id"),
        lambda rows: rows.materialize().split(1)[0],
        lambda rows: rows.streaming_split(1)[0].materialize(),
    ],
)
def test_computed_nulls_and_arrays_arrive(connect, then):
    def double(batch):
        return {name: 2 * values for name, values in batch.items()} | {"list": np.outer(batch["count"], [1, 2])}

    rows = then(data.read_sql("select id, count, price from items", connect).map_batches(double))
    rows.write_sql("insert into copy (id, count, price) select %s, %s, %s where cardinality(%s::float8[]) = 2", connect)
    expected = execute(connect, "select 2 * id, 2 * count, 2 * price from items order by 1")
    assert execute(connect, "select id, count, price from copy order by 1") == expected


@pytest.mark.parametrize("rows", ["items limit 1", "copy", "items a left join copy on false limit 100"])
def test_the_schema_does_not_depend_on_the_rows(connect, rows):
    query = f"select {'copy.' * ('join' in rows)}* from {rows}"
    expected = data.read_sql("table items", connect).schema()
    assert data.read_sql(query, connect).schema().base_schema == expected.base_schema


@pytest.mark.parametrize(
    "query",
    ["-- all\n SELECT 7 as n;", "with gone as (delete from items where id = 7 returning id) select id as n from gone"],
)
def test_queries_run_whether_or_not_they_can_be_streamed(connect, query):
    assert data.read_sql(query, connect).take_all() == [{"n": 7}]


def test_rows_may_be_mappings(address):
    from psycopg import connect, rows

    factory = functools.partial(connect, address, row_factory=rows.dict_row)
    assert data.read_sql("select 1 as a, 'x' as b", factory).take_all() == [{"a": 1, "b": "x"}]


def test_times_keep_their_offset(connect):
    query = "select '12:00+05:30'::timetz as at"
    assert [tuple(row.values()) for row in data.read_sql(query, connect).take_all()] == execute(connect, query)


def test_all_blocks_are_written_in_one_column_order(connect):
    first, *others = (data.from_items([row]) for row in ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"b": 3}))
    first.union(*others).write_sql("insert into copy (id, count) values (%s, %s)", connect)
    assert execute(connect, "select id, count from copy order by count") == [(1, 2), (1, 2), (None, 3)]


def test_a_join_with_an_empty_result_has_its_columns(connect):
    joined = data.range(1).join(data.read_sql("select id, name from copy", connect), "left_outer", on=("id",))
    assert joined.take_all() == [{"id": 0, "name": None}]


def test_daily_exports_fit_together(connect, tmp_path):
    query = "select amount, amount * 3 as computed, amount / 7 as quotient from items"
    for day in (1, 300, 999):
        rows = data.read_sql(f"{query} where id = {day}", connect)
        rows.write_parquet(tmp_path / "files" / str(day))
        rows.write_delta(tmp_path / "table")
    expected = execute(connect, f"{query} where id in (1, 300) order by 1")
    for rows in pq.read_table(tmp_path / "files").to_pylist(), data.read_delta(tmp_path / "table").take_all():
        assert sorted(tuple(row.values()) for row in rows) == expected
    total = data.read_sql(query, connect).with_column("x", col("computed") * col("computed") + col("amount")).sum("x")
    assert [(total,)] == execute(connect, "select sum(9 * amount * amount + amount) from items")


EXPORT = """
import importlib, sys, zmesh
assert zmesh.__version__ == "0.4.0"
zmesh.init("local", num_cpus=1)
driver, address, folder = sys.argv[1:]
rows = zmesh.data.read_sql("select * from items where id < 9", lambda: importlib.import_module(driver).connect(address))
rows.write_parquet(folder + "/parquet")
rows.write_delta(folder + "/delta")
"""


def test_rows_are_appended_to_an_export_whose_precision_was_inferred(connect, address, tmp_path):
    command = [sys.executable, "-c", EXPORT, connect.func.__module__.partition(".")[0], address, tmp_path]
    subprocess.run(command, cwd=extract_release("0682cdef", tmp_path / "release"), check=True)
    expected = execute(connect, "select * from items where id < 9 union all select * from items where id = 4")
    for kind in "parquet", "delta":
        getattr(data.read_sql("select * from items where id = 4", connect), f"write_{kind}")(tmp_path / kind)
        rows = getattr(data, f"read_{kind}")(tmp_path / kind).take_all()
        assert sorted(tuple(row.values()) for row in rows) == sorted(expected)


def test_decimals_of_varying_scale_fit_into_delta(connect, tmp_path):
    query = "select round(amount, id / 101) as x, 1.0 / id / id / id as y from items order by id"
    data.read_sql(query, connect).write_delta(tmp_path)
    assert {tuple(row.values()) for row in data.read_delta(tmp_path).take_all()} == {*execute(connect, query)}


def test_an_added_column_has_nulls(connect):
    rows = data.read_sql("select price from items", connect).add_column("x", lambda frame: frame.price.to_numpy() * 2)
    rows.select_columns("x").write_sql("insert into copy (price) values (%s)", connect)
    assert execute(connect, "select sum(price) from copy") == execute(connect, "select 2 * sum(price) from items")


@pytest.mark.parametrize("kind", ["float8", "float4"])
@pytest.mark.parametrize("how", ["union", "join", "zip"])
@pytest.mark.parametrize(
    "then", [lambda rows: rows, lambda rows: rows.sort("id").map(dict), lambda rows: rows.split(1)[0].random_shuffle()]
)
def test_the_untouched_side_keeps_its_nans(connect, kind, how, then):
    execute(connect, "update items set price = 'NaN' where id % 9 = 0")
    untouched = f"select id, price::{kind}, array[coalesce(price, 0)] as list from items order by id"
    names = ("id", "price", "list") if how == "union" else ("id", "count", "other")
    mapped = "select id {}, count::float8 as {}, array[1::float8] {} from items order by id".format(*names)
    left, right = data.read_sql(untouched, connect), data.read_sql(mapped, connect)
    right = right.map_batches(lambda batch: batch | {names[1]: batch[names[1]] + 1})
    mapped = mapped.replace("count::float8", "count::float8 + 1")
    if how == "union":
        rows, expected = left.union(right), f"({untouched}) union all ({mapped})"
        assert rows.materialize().groupby("price").count().count() == rows.groupby("price").count().count()
        assert len(rows.materialize().unique("price")) == len(rows.unique("price"))
    else:
        rows = left.join(right, "inner", on=("id",)) if how == "join" else left.zip(right.drop_columns("id"))
        expected = f"select * from ({untouched}) a join ({mapped}) b using (id)"
    execute(connect, f"drop table copy; create table copy as {expected} with no data")
    then(rows).write_sql(f"insert into copy values (%s{', %s' * (2 if how == 'union' else 4)})", connect)
    assert execute(connect, f"({expected}) except all table copy") == []


PROGRAM = """
import sys, psycopg, zmesh
zmesh.init(num_cpus=2)
connect = lambda: psycopg.connect(sys.argv[1])
rows = zmesh.data.read_sql("select count, price from items", connect).repartition(4)
rows = rows.map_batches(lambda batch: {"price": batch["count"] * batch["price"]})
rows.write_sql("insert into copy (price) values (%s)", connect)
"""


@pytest.mark.parametrize("connect", ["psycopg"], indirect=True)
@pytest.mark.parametrize("place", PLACES)
def test_a_program_appends_in_each_run(connect, address, tmp_path, place):
    project = Project(tmp_path, place)
    for run in (1, 2):
        project.run(PROGRAM, address)
        expected = execute(connect, f"select {run} * count(count * price), {run} * sum(count * price) from items")
        assert execute(connect, "select count(price), sum(price) from copy") == expected
