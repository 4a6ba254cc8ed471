"""Queries in the manner of ClickBench and the H2O db-benchmark, on a generated web log. `analytics.py` runs them.

Each takes a namespace with the tables and what differs between engines, as in `tpch_queries.py`. Its docstring has the
same query in DuckDB's SQL. Large results are stored and then summarized, so that printing rows is not measured.
"""

from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from zmesh.data import Dataset

ROWS_PER_FILE, ROWS_PER_GROUP = 500_000, 125_000


def generate(folder: Path, rows: int) -> None:
    """Write the tables `hits` and `users`. The numbers of users, sessions and URLs grow with the rows."""
    rng, users = np.random.default_rng(0), rows // 10

    def texts(pattern: str, numbers: Any) -> Any:
        before, after = pattern.split("{}")
        return pc.binary_join_element_wise(before, pa.array(numbers).cast(pa.string()), after, "")

    def categories(prefix: str, kinds: int, count: int) -> Any:
        codes = (rng.random(count) ** 2 * kinds).astype("int32")
        return pa.DictionaryArray.from_arrays(codes, texts(prefix + "{}", np.arange(kinds)))

    (folder / "hits").mkdir(parents=True)
    for first in range(0, rows, ROWS_PER_FILE):
        count = min(ROWS_PER_FILE, rows - first)
        ids, user = np.arange(first, first + count), rng.integers(0, users, count)
        site = texts("https://site{}.example.org", rng.zipf(1.5, count) % 1000)
        path = texts("/catalog/articles/{}?source=newsletter&campaign=spring", rng.integers(0, rows // 5, count))
        columns = {
            "id": ids,
            "time": np.datetime64("2026-01-01", "us") + ids * (30 * 86_400 * 10**6 // rows),
            "user": user,
            "login": texts("user-{}", user),
            "session": rng.integers(0, rows // 100, count, "int32"),
            "country": categories("country", 100, count),
            "browser": categories("browser", 8, count),
            "url": pc.binary_join_element_wise(site, path, ""),
            "phrase": pc.if_else(rng.random(count) < 0.2, texts("how to {}", rng.zipf(1.2, count) % users), ""),
            "width": rng.integers(300, 2000, count, "int16"),
            "clicks": rng.integers(0, 6, count, "int32"),
            "seconds": rng.exponential(30, count).astype("float32"),
            "price": rng.random(count) * 100,
        }
        pq.write_table(pa.table(columns), folder / f"hits/{first:09}.parquet", ROWS_PER_GROUP)
    (folder / "users").mkdir()
    known = np.flatnonzero(rng.random(users) < 0.9)
    columns = {"user": known, "name": texts("user-{}", known), "age": rng.integers(18, 90, len(known), "int32")}
    pq.write_table(pa.table(columns | {"plan": categories("plan", 4, len(known))}), folder / "users/0.parquet")


def total(t: SimpleNamespace, rows: Dataset, *names: str) -> Dataset:
    """Store all rows, and return their number and the sums of some columns."""
    return rows.materialize().groupby(None).aggregate(t.Count(None, "rows"), *(t.Sum(name, name) for name in names))


def most(t: SimpleNamespace, rows: Dataset, *keys: str) -> Dataset:
    """Return the ten most frequent keys."""
    counts = rows.groupby([*keys]).aggregate(t.Count(None, "n"))
    return counts.sort(["n", *keys], [True, *(False for _ in keys)]).limit(10)


def totals(t: SimpleNamespace) -> Dataset:
    """SELECT sum(clicks), avg(width), avg(seconds), min(time) FROM hits"""
    aggregates = t.Sum("clicks", "a"), t.Mean("width", "b"), t.Mean("seconds", "c"), t.Min("time", "d")
    return t.hits.groupby(None).aggregate(*aggregates)


def distinct_users(t: SimpleNamespace) -> Dataset:
    """SELECT count(DISTINCT user) FROM hits"""
    return t.hits.groupby(None).aggregate(t.CountDistinct("user", "n"))


def by_category(t: SimpleNamespace) -> Dataset:
    """SELECT country, sum(clicks), avg(price) FROM hits GROUP BY 1 ORDER BY 2 DESC, 3"""
    groups = t.hits.groupby("country").aggregate(t.Sum("clicks", "a"), t.Mean("price", "b"))
    return groups.sort(["a", "b"], [True, False])


def by_two_categories(t: SimpleNamespace) -> Dataset:
    """SELECT country, browser, avg(seconds) FROM hits GROUP BY ALL ORDER BY 3 LIMIT 10"""
    return t.hits.groupby(["country", "browser"]).aggregate(t.Mean("seconds", "a")).sort("a").limit(10)


def users_by_country(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(n) FROM (SELECT count(DISTINCT user) n FROM hits GROUP BY country)"""
    return total(t, t.hits.groupby("country").aggregate(t.CountDistinct("user", "n")), "n")


def by_many_integers(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(a), sum(b) FROM (SELECT sum(clicks) a, avg(price) b FROM hits GROUP BY user)"""
    return total(t, t.hits.groupby("user").aggregate(t.Sum("clicks", "a"), t.Mean("price", "b")), "a", "b")


def by_many_strings(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(a), sum(b) FROM (SELECT sum(clicks) a, avg(price) b FROM hits GROUP BY login)"""
    return total(t, t.hits.groupby("login").aggregate(t.Sum("clicks", "a"), t.Mean("price", "b")), "a", "b")


def by_six_keys(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(a), sum(n) FROM
    (SELECT sum(price) a, count(*) n FROM hits GROUP BY country, browser, login, session, width, clicks)
    """
    groups = t.hits.groupby(["country", "browser", "login", "session", "width", "clicks"])
    return total(t, groups.aggregate(t.Sum("price", "a"), t.Count(None, "n")), "a", "n")


def median_and_deviation(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(a), sum(b) FROM (SELECT median(price) a, stddev(price) b FROM hits GROUP BY session)"""
    return total(t, t.hits.groupby("session").aggregate(t.Median("price", "a"), t.Std("price", "b")), "a", "b")


def top_phrases(t: SimpleNamespace) -> Dataset:
    """SELECT phrase, count(*) FROM hits WHERE phrase <> '' GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10"""
    return most(t, t.hits.filter(t.col("phrase") != ""), "phrase")


def top_urls(t: SimpleNamespace) -> Dataset:
    """SELECT url, count(*) FROM hits GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10"""
    return most(t, t.hits, "url")


def matching_urls(t: SimpleNamespace) -> Dataset:
    """SELECT count(*) FROM hits WHERE url LIKE '%articles/12%'"""
    return t.hits.filter(t.col("url").str.contains("articles/12")).groupby(None).aggregate(t.Count(None, "n"))


def url_lengths(t: SimpleNamespace) -> Dataset:
    """SELECT width, avg(length(url)) FROM hits GROUP BY 1 ORDER BY 1"""
    return t.hits.groupby("width").aggregate(t.Mean(t.length("url"), "a")).sort("width")


def by_regex(t: SimpleNamespace) -> Dataset:
    """SELECT regexp_replace(url, '^https://([^/]+)/.*$', '\\1'), count(*) FROM hits
    GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10
    """
    return most(t, t.hits.with_column("site", t.first_group("url", "^https://([^/]+)/.*$")), "site")


def time_range(t: SimpleNamespace) -> Dataset:
    """SELECT session, count(*) FROM hits WHERE time >= '2026-01-08' AND time < '2026-01-22' AND browser = 'browser0'
    GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10
    """
    during = (t.col("time") >= datetime(2026, 1, 8)) & (t.col("time") < datetime(2026, 1, 22))
    return most(t, t.hits.filter(during & (t.col("browser") == "browser0")), "session")


def per_hour(t: SimpleNamespace) -> Dataset:
    """SELECT date_trunc('hour', time), count(*), avg(seconds) FROM hits WHERE seconds > 2.5 GROUP BY 1 ORDER BY 1"""
    rows = t.hits.filter(t.col("seconds") > 2.5).with_column("hour", t.whole_hour("time"))
    return rows.groupby("hour").aggregate(t.Count(None, "n"), t.Mean("seconds", "a")).sort("hour")


def by_user_and_minute(t: SimpleNamespace) -> Dataset:
    """SELECT user, minute(time), count(*) FROM hits GROUP BY ALL ORDER BY 3 DESC, 1, 2 LIMIT 10"""
    return most(t, t.hits.with_column("minute", t.col("time").dt.minute()), "user", "minute")


def top_rows(t: SimpleNamespace) -> Dataset:
    """FROM hits ORDER BY price DESC LIMIT 100"""
    return t.hits.sort("price", True).limit(100)


def sorted_rows(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(clicks) FROM hits"""
    return total(t, t.hits.select_columns(["login", "time", "clicks"]).sort(["login", "time"]), "clicks")


def join_on_integers(t: SimpleNamespace) -> Dataset:
    """SELECT plan, sum(price), avg(age) FROM hits JOIN users USING (user) GROUP BY 1 ORDER BY 2"""
    rows = t.hits.join(t.users, "inner", on="user", right_on=None)
    return rows.groupby("plan").aggregate(t.Sum("price", "a"), t.Mean("age", "b")).sort("a")


def left_join_on_strings(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(age), sum(price) FROM hits LEFT JOIN users ON login = name"""
    rows, users = t.hits.select_columns(["login", "time", "price"]), t.users.select_columns(["name", "age"])
    return total(t, rows.join(users, "left_outer", on="login", right_on="name"), "age", "price")


def _two_dearest(group: dict[str, Any]) -> dict[str, Any]:
    rows = np.argsort(group["price"])[-2:]
    return {name: values[rows] for name, values in group.items()}


def top_of_each_group(t: SimpleNamespace) -> Dataset:
    """SELECT count(*), sum(price) FROM
    (FROM hits QUALIFY row_number() OVER (PARTITION BY session ORDER BY price DESC) <= 2)
    """
    rows = t.hits.select_columns(["session", "id", "time", "price"])
    return total(t, t.map_groups(rows, "session", _two_dearest), "price")


def features(t: SimpleNamespace) -> Dataset:
    """SELECT sum(((price - (SELECT avg(price) FROM hits)) / (SELECT stddev_pop(price) FROM hits)) ** 2) + count(*)
    + sum(((clicks - (SELECT avg(clicks) FROM hits)) / (SELECT stddev_pop(clicks) FROM hits)) ** 2) FROM hits
    """
    return t.sum_of_squares(t.hits.select_columns(["price", "clicks", "browser"]), ["price", "clicks"], "browser")


QUERIES = [query for query in list(globals().values()) if str(query.__doc__).startswith(("SELECT", "FROM"))]
