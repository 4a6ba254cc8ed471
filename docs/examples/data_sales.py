"""Which shops sold how much in a quarter? Join sales with shops, group them, and write a directory for each month.

Shows: expressions that reach the files, a join, aggregates, directories such as `month=2`. polars answers the same
question in one process, and must find the same. Makes its data itself; needs the `data` extra. `--rows
1000000` is the number of sales.
"""

import argparse
import tempfile
from typing import Any

import numpy as np
import polars as pl

import zmesh
from zmesh.data.aggregate import Count, Mean, Sum
from zmesh.data.expressions import col

SHOPS = 200


def sales(batch: dict[str, Any]) -> dict[str, Any]:
    """Return as many sales as the batch has rows, the same each time."""
    rng, count = np.random.default_rng(int(batch["id"][0])), len(batch["id"])
    return {
        "shop": rng.integers(0, SHOPS, count),
        "month": rng.integers(1, 13, count),
        "pieces": rng.integers(1, 10, count),
        "price": rng.integers(100, 10_000, count) / 100,
    }


def main() -> None:
    """Make the files, ask both, and compare."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="how many sales (default: %(default)s)")
    rows = parser.parse_args().rows

    with tempfile.TemporaryDirectory() as folder:
        zmesh.data.range(rows).map_batches(sales, batch_size=50_000).write_parquet(f"{folder}/sales")
        shops = zmesh.data.from_items([{"shop": shop, "town": f"town {shop % 7}"} for shop in range(SHOPS)])

        quarter = zmesh.data.read_parquet(f"{folder}/sales").filter(expr=col("month") <= 3)
        worth = quarter.with_column("worth", col("price") * col("pieces")).join(shops, "inner", on="shop")
        by_town = worth.groupby(["month", "town"]).aggregate(Sum("worth"), Mean("price"), Count())
        by_town.write_parquet(f"{folder}/quarter", partition_cols=["month"])
        found = zmesh.data.read_parquet(f"{folder}/quarter").sort(["month", "town"]).take_batch(100)
        for month, town, total in list(zip(found["month"], found["town"], found["sum(worth)"], strict=True))[:3]:
            print(f"month {month}, {town}: {total:,.2f}")

        towns = pl.DataFrame({"shop": range(SHOPS), "town": [f"town {shop % 7}" for shop in range(SHOPS)]})
        same = pl.read_parquet(f"{folder}/sales/*.parquet").filter(pl.col("month") <= 3).join(towns, on="shop")
        wanted = same.group_by("month", "town").agg((pl.col("price") * pl.col("pieces")).sum()).sort("month", "town")
        assert np.allclose(found["sum(worth)"], wanted["price"])
        print(f"{found['count()'].sum():,} of {rows:,} sales in {len(wanted)} groups: polars finds the same")


if __name__ == "__main__":
    main()
