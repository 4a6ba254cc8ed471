"""smallpond: Parquet files, a filter, a hash shuffle and SQL on each partition. The serial path is DuckDB."""

import os

import duckdb
from job import HOSTS, PARALLEL, finish, size

QUERY = "select key, count(*) as n, max(value) as top, avg(value) as mean from {0} group by key"

for part in range(8):
    rows = f"select range % 13 as key, range * {part + 1} as value from range({size(10_000, 20_000_000)})"
    duckdb.sql(rows).write_parquet(f"in-{part}.parquet")
if PARALLEL:
    import smallpond

    session = smallpond.init(data_root=os.path.abspath("pond"), ray_address="auto" if HOSTS > 1 else None)
    rows = session.read_parquet(os.path.abspath("in-*.parquet")).repartition(8).filter("value % 5 > 0")
    session.partial_sql(QUERY, rows.repartition(4, hash_by="key")).write_parquet(os.path.abspath("out"))
    result = duckdb.sql("select key, n, top, mean from 'out/*.parquet'")
else:
    result = duckdb.sql(QUERY.format("'in-*.parquet' where value % 5 > 0"))
finish(sorted(result.fetchall()))
