"""neuralforecast: `AutoMLP`, saved and loaded. The serial path is its Optuna backend on the same grid."""

import numpy as np
import optuna
import pandas as pd
from job import PARALLEL, finish, size, start_ray
from neuralforecast import NeuralForecast
from neuralforecast.auto import AutoMLP
from ray import tune

RATES = size([1e-5, 1e-2], [1e-6, 1e-5, 1e-4, 1e-2])
steps = np.arange(200)
series = pd.DataFrame({"unique_id": "a", "ds": steps, "y": np.sin(steps / 4)})
fixed = {"input_size": 12, "hidden_size": 16, "max_steps": size(20, 300), "val_check_steps": 20, "random_seed": 1}
start_ray()
if PARALLEL:
    model = AutoMLP(h=6, config=fixed | {"learning_rate": tune.grid_search(RATES)}, num_samples=1)
else:
    model = AutoMLP(
        h=6,
        config=lambda trial: fixed | {"learning_rate": trial.suggest_categorical("learning_rate", RATES)},
        backend="optuna",
        search_alg=optuna.samplers.GridSampler({"learning_rate": RATES}),
        num_samples=len(RATES),
    )
forecaster = NeuralForecast([model], freq=1)
forecaster.fit(series)
forecaster.save("saved")
# It translates its default spaces for Optuna by inspecting Tune's samplers.
trial = optuna.create_study().ask()
AutoMLP.get_default_config(h=6, backend="optuna")(trial)
assert trial.distributions["learning_rate"].log
assert "hidden_size" in trial.distributions
finish(NeuralForecast.load("saved").predict()["AutoMLP"].to_numpy())
