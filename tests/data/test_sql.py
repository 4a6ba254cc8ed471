"""`read_sql` with the row types and cursors of different drivers."""

import contextlib
import datetime
import functools
import pathlib
import sqlite3
from unittest import mock

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data._engine.formats import sql  # noqa: E402


def connect_with_dicts():
    connection = sqlite3.connect(":memory:")
    connection.row_factory = lambda cursor, row: {name: row[n] for n, (name, *_) in enumerate(cursor.description)}
    return connection


def test_rows_may_be_mappings():
    assert data.read_sql("select 1 as a, 'x' as b", connect_with_dicts).take_all() == [{"a": 1, "b": "x"}]
    with pytest.raises(ValueError, match="its own name"):
        data.read_sql("select 1 as a, 2 as a", connect_with_dicts).take_all()


def test_times_keep_their_offset():
    noon = datetime.time.fromisoformat("12:00+05:30")

    def connect():
        connection = sqlite3.connect(":memory:")
        connection.row_factory = lambda cursor, row: (noon, [noon], {"at": noon})
        return connection

    assert data.read_sql("select 1 a, 2 b, 3 c", connect).take_all() == [{"a": noon, "b": [noon], "c": {"at": noon}}]


def test_wide_rows_are_fetched_in_small_batches(monkeypatch):
    monkeypatch.setattr(sql, "FETCH_BYTES", 10_000)
    query = "with n(i) as (select 1 union all select i + 1 from n where i < 300) select zeroblob(1000) from n"
    lengths = [len(table) for table in sql.read_query(query, None, lambda: sqlite3.connect(":memory:"))]
    assert sum(lengths) == 300
    assert max(lengths[1:]) <= 10


class Psycopg:
    """Returns the name of the cursor as the only row, and refuses to modify data in a named one."""

    __module__ = "psycopg"
    DatabaseError = ProgrammingError = NotSupportedError = sqlite3.NotSupportedError
    autocommit = False

    def cursor(self, name=None, withhold=False):
        def execute(query):
            if name and "delete" in query:
                raise self.NotSupportedError

        return mock.Mock(execute=execute, description=[("name", 25)], fetchmany=mock.Mock(side_effect=[[(name,)], []]))

    def close(self):
        pass


@pytest.mark.parametrize(
    ("query", "is_streamed"),
    [
        ("-- all\n SELECT * from t;", True),
        ("select 1; select 2", False),
        ("show all", False),
        ("with gone as (delete from t returning *) select * from gone", False),
    ],
)
def test_psycopg_streams_single_queries(query, is_streamed):
    (table,) = sql.read_query(query, None, Psycopg)
    assert table["name"][0].is_valid == is_streamed


def test_a_url_in_place_of_the_factory_is_rejected():
    with pytest.raises(TypeError, match=r"connection_factory must be a function .* got str$"):
        data.read_sql("SELECT 1", "sqlite:///data.db")


@pytest.mark.slow
def test_write_sql_passes_values_in_one_column_order_for_all_blocks(tmp_path: pathlib.Path) -> None:
    connect = functools.partial(sqlite3.connect, tmp_path / "a.db")
    with contextlib.closing(connect()) as database:
        database.execute("create table t (a int, b int)")
        first, *others = (data.from_items([row]) for row in ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"b": 3}))
        first.union(*others).write_sql("insert into t values (?, ?)", connect)
        assert database.execute("select * from t order by b").fetchall() == [(1, 2), (1, 2), (None, 3)]


def test_an_empty_result_has_its_columns():
    empty = data.read_sql("select 1 as id, 2 as b where 0", lambda: sqlite3.connect(":memory:"))
    assert empty.columns() == ["id", "b"]
    assert data.range(1).join(empty, "left_outer", on=("id",)).take_all() == [{"id": 0, "b": None}]
