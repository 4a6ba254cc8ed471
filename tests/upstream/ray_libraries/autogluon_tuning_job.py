"""AutoGluon: tuning of a network, which it does with Tune. All candidates are alike, and the serial path fits one."""

import numpy as np
import pandas as pd
from autogluon.common import space
from autogluon.tabular import TabularPredictor
from autogluon.tabular.models.tabular_nn.hyperparameters.searchspaces import get_default_searchspace
from job import CPUS, PARALLEL, finish, size

rng = np.random.default_rng(0)
rows = pd.DataFrame(rng.normal(size=(size(300, 5000), 4)), columns=list("abcd"))
rows["y"] = rows["a"] + 2 * rows["b"]
tuning = {"num_trials": size(2, 6), "scheduler": "local", "searcher": "random"}


def fit(rate, **settings):
    searched = get_default_searchspace("regression", "pytorch")  # it would search all that is not given
    network = {name: domain.default for name, domain in searched.items()} | {"num_epochs": 5, "learning_rate": rate}
    return TabularPredictor("y").fit(
        rows, hyperparameters={"NN_TORCH": network}, num_cpus=CPUS, fit_weighted_ensemble=False, **settings
    )


predictor = fit(space.Categorical(0.01), hyperparameter_tune_kwargs=tuning) if PARALLEL else fit(0.01)
assert len(predictor.model_names()) == (tuning["num_trials"] if PARALLEL else 1)
finish(predictor.predict(rows.head(20)).to_numpy(float).round(3))
