"""AutoGluon: bagging with folds in parallel, then dynamic stacking. The serial path fits the folds in turn."""

import numpy as np
import pandas as pd
from autogluon.tabular import TabularPredictor
from job import CPUS, PARALLEL, finish, size

rng = np.random.default_rng(0)
rows = pd.DataFrame(rng.normal(size=(size(300, 20_000), 6)), columns=list("abcdef"))
rows["y"] = rows["a"] * rows["b"] + rows["c"] + rng.normal(0, 0.1, len(rows))
settings = {
    "hyperparameters": {"GBM": {"num_boost_round": size(20, 500), "deterministic": True}},
    "num_bag_folds": size(2, 4),
    "num_cpus": CPUS,
    "ag_args_ensemble": {"fold_fitting_strategy": "parallel_local" if PARALLEL else "sequential_local"},
}
stacking = {"num_stack_levels": 1, "dynamic_stacking": True, "ds_args": {"memory_safe_fits": PARALLEL}}
results = []
for extra in ({}, stacking):
    predictor = TabularPredictor("y", verbosity=2).fit(rows, **settings, **extra)
    results.append([sorted(predictor.model_names()), predictor.predict(rows.head(100)).to_numpy()])
if PARALLEL:
    import ray

    assert ray.is_initialized()  # AutoGluon falls back to its serial path if it cannot use Ray
finish(results)
