"""sktime: a grid search of forecasters with `backend="ray"`. The serial path is its loop."""

from job import PARALLEL, finish, size, start_ray
from sktime.datasets import load_airline
from sktime.forecasting.model_selection import ForecastingGridSearchCV
from sktime.forecasting.naive import NaiveForecaster
from sktime.split import ExpandingWindowSplitter

start_ray()
search = ForecastingGridSearchCV(
    NaiveForecaster(),
    ExpandingWindowSplitter(fh=[1, 2, 3], initial_window=72, step_length=size(24, 2)),
    {"strategy": ["last", "mean"], "sp": list(range(1, size(3, 25)))},
    backend="ray" if PARALLEL else None,
    backend_params={} if PARALLEL else None,
    error_score="raise",
)
search.fit(load_airline())
scores = search.cv_results_.filter(like="mean_test").to_numpy()
finish([search.best_params_, scores, search.predict([1, 2, 3]).to_numpy()])
