"""Groups the rows of many small files with zmesh and polars: `python -m perf.benchmarks.small_files`."""

import argparse
import tempfile
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import polars as pl

import zmesh
from perf.benchmarks.tpch import measure
from perf.support.table import OURS, Round, print_table, rotated

FORMATS = {"parquet": "parquet", "csv": "csv", "json": "ndjson"}  # the names in zmesh and in polars


def write_files(folder: str, kind: str, count: int, rows: int) -> None:
    """Write files with different rows."""
    rng = np.random.default_rng(0)
    for number in range(count):
        columns = {
            "id": np.arange(rows) + number * rows,
            "town": rng.choice(["Ulm", "Rome", "Oslo", "Porto"], rows),
            "amount": rng.integers(0, 1000, rows),
            "price": rng.random(rows).round(2),
        }
        getattr(pl.DataFrame(columns), f"write_{FORMATS[kind]}")(f"{folder}/{number}.{kind}")


def with_zmesh(kind: str, folder: str) -> Any:
    """Return the query for zmesh."""
    return getattr(zmesh.data, f"read_{kind}")(folder).groupby("town").sum("amount")


def with_polars(kind: str, folder: str) -> Any:
    """Return the query for polars."""
    groups = getattr(pl, f"scan_{FORMATS[kind]}")(f"{folder}/*").group_by("town")
    return SimpleNamespace(take_all=groups.agg(pl.sum("amount").alias("sum(amount)")).sort("town").collect().to_dicts)


def main() -> None:
    """Print a line for each format."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=5000)
    parser.add_argument("--rows", type=int, default=200, help="of each file")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    zmesh.init("local")
    engines = {OURS: with_zmesh, "polars": with_polars}
    rounds: list[Round] = [{name: {} for name in engines} for _ in range(args.rounds)]
    for kind in FORMATS:
        with tempfile.TemporaryDirectory() as folder:
            write_files(folder, kind, args.files, args.rows)
            rows, expected = (query(kind, folder).take_all() for query in engines.values())  # also the warm-up
            if rows != expected:
                raise SystemExit(f"{kind}: got {rows}, but polars has {expected}")
            for number, results in enumerate(rounds):
                for name in rotated(engines, number):
                    _, _, wall = measure(partial(engines[name], kind), partial(str, folder), 1)
                    results[name][f"{args.files:,} .{kind} files, s"] = wall
    print_table(rounds)


if __name__ == "__main__":
    main()
