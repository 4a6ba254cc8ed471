"""sktime: a grid search of forecasters with `backend="ray"`. The serial path is its loop."""

import numpy as np
import pandas as pd
from job import PARALLEL, finish, size, start_ray
from sktime.forecasting.model_selection import ForecastingGridSearchCV
from sktime.forecasting.naive import NaiveForecaster
from sktime.split import SlidingWindowSplitter

ROTA = [40, 55, 90, 70, 25]  # a factory's output repeats with its shifts; the search must find the period
DAYS_AHEAD = [1, 2, 3, 4]

output = pd.Series(np.tile(ROTA, 30) + np.random.default_rng(0).normal(0, 1, 30 * len(ROTA)))
periods = {"sp": list(range(3, size(7, 51)))}
folds = SlidingWindowSplitter(fh=DAYS_AHEAD, window_length=75, step_length=size(24, 2))
backend = {"backend": "ray", "backend_params": {}} if PARALLEL else {"backend": None}
start_ray()
search = ForecastingGridSearchCV(NaiveForecaster(), folds, periods, error_score="raise", **backend).fit(output)
assert search.best_params_["sp"] % len(ROTA) == 0
scores = search.cv_results_.filter(like="mean_test").to_numpy()
finish([search.best_params_, scores, search.predict(DAYS_AHEAD).to_numpy()])
