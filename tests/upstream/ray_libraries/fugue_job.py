"""Fugue: `transform` by partition, on Ray Data. The serial path is its pandas engine."""

import numpy as np
import pandas as pd
from fugue import transform
from job import PARALLEL, finish, size, start_ray

ROWS = size(1000, 1_000_000)


def summary(rows: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame({"key": [rows["key"].iloc[0]], "rise": [rows["value"].diff().clip(0).sum()]})


start_ray()
rng = np.random.default_rng(0)
rows = pd.DataFrame({"key": rng.integers(0, size(10, 1000), ROWS), "time": range(ROWS), "value": rng.random(ROWS)})
results = []
for _ in range(size(1, 3)):
    partition, engine = {"by": "key", "presort": "time"}, "ray" if PARALLEL else None
    found = transform(rows, summary, schema="key:long,rise:double", partition=partition, engine=engine, as_fugue=True)
    results.append(found.as_pandas().sort_values("key").to_dict("list"))
finish(results)
