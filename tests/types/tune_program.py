"""A typed Tune program. It is checked, not run; each `type: ignore` marks misuse that must be caught."""

from typing import Any, assert_type

from zmesh import tune
from zmesh.tune.logger import CSVLoggerCallback
from zmesh.tune.schedulers import ASHAScheduler


def objective(config: dict[str, Any]) -> float:
    return float(config["x"])


space = {"x": tune.uniform(0, 1)}
results = tune.minimize(objective, space, num_samples=10, scheduler="asha", callbacks=[CSVLoggerCallback()])
assert_type(results, tune.ResultGrid)
assert_type(results.get_best_result("loss", "min", scope="avg").checkpoint, tune.Checkpoint | None)
tuner = tune.Tuner(
    tune.with_resources(objective, {"cpu": 2}),
    param_space=space,
    tune_config=tune.TuneConfig(metric="loss", mode="min", scheduler=ASHAScheduler()),
    run_config=tune.RunConfig(stop={"loss": 1}, progress_reporter=tune.CLIReporter()),
)
assert_type(tuner.fit().num_errors, int)
assert_type(tune.run(objective, config=space, name="old").best_config, dict[str, Any])

tune.minimize(objective, space, samples=10)  # type: ignore[call-arg]
tune.minimize(objective, space, num_samples="ten")  # type: ignore[arg-type]
tune.Tuner(3)  # type: ignore[arg-type]
tune.RunConfig(callbacks=[3])  # type: ignore[list-item]
results.get_best_result("loss", "lowest")  # type: ignore[arg-type]
