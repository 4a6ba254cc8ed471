"""modin: CSV, merge, groupby, sort, pivot table and Parquet. The serial path is pandas."""

import os

import numpy as np
import pandas
from job import CPUS, PARALLEL, finish, size, start_ray

os.environ |= {"MODIN_ENGINE": "ray", "MODIN_CPUS": str(CPUS), "MODIN_NPARTITIONS": "4"}
start_ray()
if PARALLEL:
    import modin.pandas as pd
else:
    pd = pandas

ROWS = size(4000, 1_000_000)
rng = np.random.default_rng(0)
columns = {"key": rng.integers(0, 20, ROWS), "kind": rng.choice(list("abc"), ROWS), "value": rng.random(ROWS)}
pandas.DataFrame(columns).to_csv("rows.csv", index=False)
results = []
for number in range(size(1, 8)):
    rows = pd.read_csv("rows.csv").merge(pd.DataFrame({"key": range(20), "weight": range(20)}), on="key")
    rows["score"] = rows["value"] * rows["weight"] + number
    rows.to_parquet(f"{number}.parquet")
    frames = (
        rows.groupby("kind")[["score"]].sum(),
        rows.sort_values("value").reset_index(drop=True).head(4000),
        rows.pivot_table(index="key", columns="kind", values="score"),
        pd.read_parquet(f"{number}.parquet").reset_index(drop=True).tail(4000),
    )
    results += [(frame.modin.to_pandas() if PARALLEL else frame).to_dict("split") for frame in frames]
finish(results)
