"""FLAML: `tune.run` and `AutoML`. The serial path is `use_ray=False`.

The configs that it tries depend on how long each took, so the results are those that any order must give.
"""

from flaml import AutoML, tune
from job import CPUS, PARALLEL, finish, start_ray
from sklearn.datasets import load_iris

start_ray()


def loss(config):
    return {"loss": (config["x"] - 3) ** 2 + config["n"] + len(config["kind"])}


space = {"x": tune.uniform(0, 10), "n": tune.lograndint(1, 100), "kind": tune.choice(["a", "bb"])}
analysis = tune.run(loss, space, metric="loss", mode="min", num_samples=20, use_ray=PARALLEL, verbose=0)
losses = [loss(trial.config)["loss"] for trial in analysis.trials]
assert analysis.best_result["loss"] == loss(analysis.best_config)["loss"] == min(losses)

features, labels = load_iris(return_X_y=True)
settings = {"use_ray": True, "n_concurrent_trials": CPUS} if PARALLEL else {}
automl = AutoML()
automl.fit(features, labels, max_iter=16, estimator_list=["rf", "lgbm", "lrl2"], n_jobs=1, verbose=0, **settings)
finish({"trials": len(losses), "accurate": (automl.predict(features) == labels).mean() > 0.9})
