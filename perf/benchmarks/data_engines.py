"""Compares datasets with Ray Data, polars and DuckDB, from ten rows to millions.

The engines take turns in rotated order, each in a fresh interpreter. Each query runs once to warm up and is then timed.
All engines must give the same result. The table has the medians over the rounds. DuckDB runs if it is installed. Ray
can be in a separate environment:

    python -m venv /tmp/ray && /tmp/ray/bin/pip install 'ray[data]' polars
    python -m perf.benchmarks.data_engines --ray /tmp/ray/bin/python
"""

import argparse
import importlib
import importlib.util
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from typing import Any

from perf.support.table import print_table, rotated

WORK = {  # {name of the method: what it does}
    "tiny": "10 rows through a function",
    "small": "100,000 rows, a sum for each of 3 groups",
    "query": "Read, filter, group, 3 aggregates",
    "columns": "A NumPy function on all batches",
    "join": "Join with a quarter as many rows, group",
    "sort": "Sort",
    "shuffle": "Random shuffle",
    "model": "A model, loaded once in each of 2 actors",
    "write": "Write Parquet",
}
TITLES = {"duckdb": "DuckDB", "ray": "Ray Data"}
LIMIT_S = 3600  # of a turn
LEAST_S = 0.2  # what takes less is done several times, and the mean counts


def generate(folder: pathlib.Path, rows: int) -> None:
    """Write tables: `sales`, of some 70 bytes a row in 16 files, and `orders`, with a quarter as many rows."""
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    rng = np.random.default_rng(0)
    words = np.array(["north", "south", "east", "west", "a longer text that tells more"])
    for name in ("sales", "orders"):
        (folder / name).mkdir()
    for part in range(16):
        count = rows // 16
        sales = {
            "order": rng.integers(0, rows // 4, count),
            "count": rng.integers(1, 50, count),
            "price": rng.uniform(1, 1e5, count).round(2),
            "tax": rng.integers(0, 9, count) / 100,
            "region": words[rng.integers(0, 5, count)],
            "note": words[rng.integers(0, 5, count)],
        }
        pq.write_table(pa.table(sales), folder / "sales" / f"{part:02}.parquet")
    orders = {"order": np.arange(rows // 4), "customer": rng.integers(0, 1000, rows // 4)}
    pq.write_table(pa.table(orders), folder / "orders" / "0.parquet")


def charge(batch: Any) -> dict[str, Any]:
    """Return what a batch of sales costs."""
    return {"charge": batch["price"] * (1 + batch["tax"])}


class Model:
    """A net with random weights."""

    def __init__(self) -> None:
        import numpy as np

        rng = np.random.default_rng(0)
        self.first, self.second = rng.normal(size=(2, 256)), rng.normal(size=256)

    def __call__(self, batch: Any) -> dict[str, Any]:
        """Return what the net says of sales: 0 or 1."""
        import numpy as np

        rows = np.stack([batch["price"] / 1e5, batch["tax"]], axis=1)
        return {"is_good": (np.maximum(rows @ self.first, 0) @ self.second > 0).astype("int64")}


class Datasets:
    """zmesh and Ray: the same lines."""

    def __init__(self, module: str, folder: str) -> None:
        self.api = importlib.import_module(module)
        self.folder = folder
        if module == "ray":
            self.api.init(num_cpus=2, include_dashboard=False, log_to_driver=False, logging_level="ERROR")
        else:
            self.api.init("local", num_cpus=2)
        self.data = self.api.data
        self.data.DataContext.get_current().enable_progress_bars = False
        self.aggregate = importlib.import_module(f"{module}.data.aggregate")
        self.col = importlib.import_module(f"{module}.data.expressions").col

    def read(self, table: str, *columns: str) -> Any:
        """Return a table, or some of its columns."""
        return self.data.read_parquet(f"{self.folder}/{table}", columns=list(columns) or None)

    def tiny(self) -> float:
        """See WORK."""
        return sum(row["x"] for row in self.data.range(10).map(lambda row: {"x": 2 * row["id"]}).take_all())

    def small(self) -> float:
        """See WORK."""
        source = self.data.range(100_000).map_batches(lambda batch: {"g": batch["id"] % 3, "x": batch["id"]})
        return sum(row["sum(x)"] for row in source.groupby("g").sum("x").take_all())

    def query(self) -> float:
        """See WORK."""
        some = self.read("sales", "region", "count", "price", "tax").filter(expr=self.col("price") > 5000)
        of = self.aggregate
        groups = some.groupby("region").aggregate(of.Sum("count"), of.Mean("price"), of.Max("tax"))
        return sum(row["sum(count)"] for row in groups.take_all())

    def columns(self) -> float:
        """See WORK."""
        return self.read("sales", "price", "tax").map_batches(charge).sum("charge")

    def join(self) -> float:
        """See WORK."""
        joined = self.read("sales", "order", "price").join(self.read("orders"), "inner", 8, on=("order",))
        return sum(row["sum(price)"] for row in joined.groupby("customer").sum("price").take_all())

    def sort(self) -> float:
        """See WORK."""
        return self.read("sales").sort("price").materialize().take(1)[0]["price"]

    def shuffle(self) -> float:
        """See WORK."""
        return self.read("sales").random_shuffle(seed=0).materialize().count()

    def model(self) -> float:
        """See WORK."""
        source = self.read("sales", "price", "tax")
        return source.map_batches(Model, batch_size=10_000, concurrency=2, num_cpus=0.5).sum("is_good")

    def write(self) -> float:
        """See WORK."""
        self.read("sales").write_parquet(f"{self.folder}/out")
        return 0

    def end(self) -> None:
        """Stop the engine."""
        self.api.shutdown()


class Polars:
    """polars, in one process."""

    def __init__(self, module: str, folder: str) -> None:
        os.environ["POLARS_MAX_THREADS"] = "2"
        self.polars = importlib.import_module(module)
        self.folder = folder

    def read(self, table: str) -> Any:
        """Return a table."""
        return self.polars.scan_parquet(f"{self.folder}/{table}/*.parquet")

    def tiny(self) -> float:
        """See WORK."""
        return sum({"x": 2 * row["id"]}["x"] for row in self.polars.DataFrame({"id": range(10)}).iter_rows(named=True))

    def small(self) -> float:
        """See WORK."""
        frame = self.polars.DataFrame({"x": range(100_000)}).with_columns(g=self.polars.col("x") % 3)
        return frame.group_by("g").agg(self.polars.col("x").sum())["x"].sum()

    def query(self) -> float:
        """See WORK."""
        col = self.polars.col
        groups = self.read("sales").filter(col("price") > 5000).group_by("region")
        return (
            groups.agg(col("count").sum(), col("price").mean(), col("tax").max())
            .collect(engine="streaming")["count"]
            .sum()
        )

    def columns(self) -> float:
        """See WORK."""
        batches = self.read("sales").select("price", "tax").collect_batches(chunk_size=1 << 18)
        return sum(float(charge(batch)["charge"].sum()) for batch in batches)

    def join(self) -> float:
        """See WORK."""
        joined = self.read("sales").select("order", "price").join(self.read("orders"), on="order")
        return (
            joined.group_by("customer").agg(self.polars.col("price").sum()).collect(engine="streaming")["price"].sum()
        )

    def sort(self) -> float:
        """See WORK."""
        return self.read("sales").sort("price").collect(engine="streaming")["price"][0]

    def shuffle(self) -> float:
        """See WORK."""
        return len(self.read("sales").collect(engine="streaming").sample(fraction=1, shuffle=True, seed=0))

    def model(self) -> float:
        """See WORK."""
        model = Model()
        batches = self.read("sales").select("price", "tax").collect_batches(chunk_size=10_000)
        return sum(int(model(batch)["is_good"].sum()) for batch in batches)

    def write(self) -> float:
        """See WORK."""
        self.read("sales").sink_parquet(f"{self.folder}/out/0.parquet", mkdir=True, compression="snappy")
        return 0

    def end(self) -> None:
        """Do nothing."""


class DuckDB:
    """DuckDB, in one process."""

    def __init__(self, module: str, folder: str) -> None:
        self.base = importlib.import_module(module).connect(config={"threads": 2})
        self.folder = folder
        for table in ("sales", "orders"):
            self.base.execute(f"create view {table} as from '{folder}/{table}/*.parquet'")

    def total(self, query: str) -> float:
        """Return the sum of the first column of what a query finds."""
        return sum(row[0] for row in self.base.execute(query).fetchall())

    def batches(self, rows: int) -> Any:
        """Yield prices and taxes, as dicts of arrays."""
        for batch in self.base.sql("select price, tax from sales").to_arrow_reader(rows):
            yield {name: batch[name].to_numpy() for name in batch.column_names}

    def tiny(self) -> float:
        """See WORK."""
        return sum({"x": 2 * number}["x"] for (number,) in self.base.execute("from range(10)").fetchall())

    def small(self) -> float:
        """See WORK."""
        return self.total("select sum(x) from range(100000) t(x) group by x % 3")

    def query(self) -> float:
        """See WORK."""
        return self.total("select sum(count), avg(price), max(tax) from sales where price > 5000 group by region")

    def columns(self) -> float:
        """See WORK."""
        return sum(float(charge(batch)["charge"].sum()) for batch in self.batches(1 << 18))

    def join(self) -> float:
        """See WORK."""
        return self.total('select sum(price) from sales join orders using ("order") group by customer')

    def sort(self) -> float:
        """See WORK."""
        self.base.execute("create or replace table made as from sales order by price")
        return self.total("select price from made limit 1")

    def shuffle(self) -> float:
        """See WORK."""
        self.base.execute("create or replace table made as from sales order by random()")
        return self.total("select count(*) from made")

    def model(self) -> float:
        """See WORK."""
        model = Model()
        return sum(int(model(batch)["is_good"].sum()) for batch in self.batches(10_000))

    def write(self) -> float:
        """See WORK."""
        self.base.execute(f"copy sales to '{self.folder}/out' (format parquet, per_thread_output, overwrite)")
        return 0

    def end(self) -> None:
        """Do nothing."""


def take_turn(engine: str, folder: str, works: list[str]) -> None:
    """Do all work, and print a line of JSON for each piece."""
    one: Any = {"polars": Polars, "duckdb": DuckDB}.get(engine, Datasets)(engine, folder)
    for work in works:
        getattr(one, work)()
        shutil.rmtree(f"{folder}/out", ignore_errors=True)
        began, count = time.perf_counter(), 0
        while not count or time.perf_counter() - began < LEAST_S:
            found = getattr(one, work)()
            count += 1
        took = time.perf_counter() - began
        print(json.dumps([work, took / count, float(found)]), flush=True)
        shutil.rmtree(f"{folder}/out", ignore_errors=True)
    one.end()


def measure(python: str, engine: str, folder: str, works: list[str]) -> dict[str, list[float]]:
    """Return {work: [seconds, result]} of a turn."""
    command = [python, "-m", __spec__.name, "--turn", engine, "--folder", folder, "--only", ",".join(works)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=LIMIT_S)
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith('["')]
    if len(lines) < len(works):
        sys.exit(f"{engine} failed: {done.stderr[-2000:]}")
    return {work: figures for work, *figures in lines}


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rows", type=int, default=4_000_000)
    parser.add_argument("--ray", help="the Python of an environment with Ray; without it, it is left out")
    parser.add_argument("--only", default=",".join(WORK), help="of %(default)s")
    parser.add_argument("--turn", help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    given = parser.parse_args()
    works = given.only.split(",")
    if given.turn:
        take_turn(given.turn, given.folder, works)
        return
    pythons = {name: sys.executable for name in ("zmesh", "polars", "duckdb") if importlib.util.find_spec(name)}
    pythons |= {"ray": given.ray} if given.ray else {}
    with tempfile.TemporaryDirectory(prefix="zp") as folder:
        os.environ["XDG_RUNTIME_DIR"] = folder
        generate(pathlib.Path(folder), given.rows)
        rounds = [
            {name: measure(pythons[name], name, folder, works) for name in rotated(pythons, number)}
            for number in range(given.rounds)
        ]
    for work in works:
        found = {round(turn[name][work][1], 1) for turn in rounds for name in pythons}
        assert max(found) - min(found) <= 1e-6 * max(found), f"{work}: unlike results {found}"
    print_table(
        [
            {
                TITLES.get(name, name): {f"{WORK[work]}, ms": 1e3 * turn[name][work][0] for work in works}
                for name in pythons
            }
            for turn in rounds
        ]
    )


if __name__ == "__main__":
    main()
