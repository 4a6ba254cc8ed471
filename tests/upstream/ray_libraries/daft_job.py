"""Daft: filter, join, a Python function, groupby and sort. The serial path is its native runner."""

import os

os.environ |= {"DAFT_ANALYTICS_ENABLED": "0", "DO_NOT_TRACK": "1", "DAFT_PROGRESS_BAR": "0"}

import daft
import numpy as np
from job import PARALLEL, finish, size, start_ray

start_ray()
if PARALLEL:
    daft.set_runner_ray()


@daft.func
def square(value: int) -> int:
    return value * value % 1009


values = np.arange(size(1000, 1_000_000))
names = daft.from_pydict({"key": list(range(7)), "name": list("abcdefg")})
results = []
for least in range(100, 100 + size(1, 10)):
    rows = daft.from_pydict({"key": values % 7, "value": values}).into_partitions(4).where(daft.col("value") >= least)
    joined = rows.join(names, on="key").with_column("square", square(daft.col("value")))
    results.append(joined.groupby("name").agg(daft.col("square").sum()).sort("name").to_pydict())
finish(results)
