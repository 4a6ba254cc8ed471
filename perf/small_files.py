"""Groups the rows of many small files with zmesh and polars: `python -m perf.small_files`."""

import argparse
import tempfile
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import polars as pl

import zmesh
from perf.tpch import measure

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
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    zmesh.init("local")
    print("format  zmesh: CPU s  wall s   polars: CPU s  wall s   ratio: CPU   wall")
    for kind in FORMATS:
        with tempfile.TemporaryDirectory() as folder:
            write_files(folder, kind, args.files, args.rows)
            rows, cpu, wall = measure(partial(with_zmesh, kind), partial(str, folder), args.runs)
            expected, other_cpu, other_wall = measure(partial(with_polars, kind), partial(str, folder), args.runs)
        if rows != expected:
            raise SystemExit(f"{kind}: got {rows}, but polars has {expected}")
        ratios = f"{cpu / other_cpu:13.1f}{wall / other_wall:7.1f}"
        print(f"{kind:8}{cpu:12.2f}{wall:8.2f}{other_cpu:16.2f}{other_wall:8.2f}{ratios}", flush=True)


if __name__ == "__main__":
    main()
