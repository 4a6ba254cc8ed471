"""Parameter searches through `Tuner` and `tune.run`, checked against closed-form results."""

import itertools
import math
import os
import pathlib
import tempfile

import pytest

import zmesh as ray
from zmesh import tune
from zmesh.tune import Checkpoint
from zmesh.tune.schedulers import ASHAScheduler
from zmesh.tune.search import ConcurrencyLimiter
from zmesh.tune.search.basic_variant import BasicVariantGenerator

pytestmark = pytest.mark.usefixtures("ray_start")


@pytest.fixture(autouse=True)
def storage(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path))
    return str(tmp_path)


def pack(config):
    """Put parcels into crates in turn, and start a new crate when one does not fit."""
    crates = [0]
    for weight in config["parcels"]:
        if crates[-1] + int(weight) > config["capacity"]:
            crates.append(0)
        crates[-1] += int(weight)
        tune.report({"utilisation": sum(crates) / (len(crates) * config["capacity"])})


def test_a_grid_is_repeated_for_each_sample_and_ranked_by_the_last_report():
    orders = ["734655", "556437"]  # each is the other reversed, so they need equally many crates
    space = {"capacity": tune.grid_search([10, 14, 29]), "parcels": tune.choice(orders)}
    settings = tune.TuneConfig(num_samples=2, metric="utilisation", mode="max")
    results = ray.tune.Tuner(pack, param_space=space, tune_config=settings).fit()
    assert len(results) == 6
    scores = sorted((result.config["capacity"], result.metrics["utilisation"]) for result in results)
    assert scores == sorted(2 * [(10, 1.0), (14, 30 / 42), (29, 30 / 58)])
    assert all(result.config["parcels"] in orders for result in results)
    assert results.get_best_result().config["capacity"] == 10
    assert results.get_best_result(metric="utilisation", mode="min").config["capacity"] == 29


def report_charge(charge):
    with tempfile.TemporaryDirectory() as directory:
        pathlib.Path(directory, "charge").write_text(repr(float(charge)))
        tune.report({"charge": charge}, checkpoint=Checkpoint.from_directory(directory))


def charge_battery(config):
    assert tune.get_checkpoint() is None
    missing = 1.0
    for _ in range(40):
        missing *= 1 - config["rate"]
        report_charge(1 - missing)


def test_asha_runs_the_best_trial_to_the_limit_and_its_best_checkpoints_remain(storage):
    hours = 12
    retention = tune.CheckpointConfig(num_to_keep=3, checkpoint_score_attribute="charge")
    run = tune.RunConfig(
        name="battery", storage_path=storage, checkpoint_config=retention, stop={"training_iteration": hours}
    )
    search = tune.TuneConfig(
        scheduler=ASHAScheduler(grace_period=2, max_t=hours), num_samples=7, metric="charge", mode="max"
    )
    charger, space = tune.with_resources(charge_battery, {"cpu": 1}), {"rate": tune.uniform(0.03, 0.25)}
    results = tune.Tuner(charger, param_space=space, tune_config=search, run_config=run).fit()

    fastest = max(result.config["rate"] for result in results)
    best = results.get_best_result("charge", "max")
    assert (best.config["rate"], best.metrics["training_iteration"]) == (fastest, hours)
    assert len(best.best_checkpoints) == 3
    assert os.path.dirname(best.checkpoint.path) == best.path
    with best.checkpoint.as_directory() as directory:
        assert os.listdir(directory) == ["charge"]
        assert float(pathlib.Path(directory, "charge").read_text()) == pytest.approx(1 - (1 - fastest) ** hours)


def test_run_returns_an_analysis():
    farms = [(0, 3), (8, 1), (5, 9)]

    def lay_pipes(config):
        well = config["east"], config["north"]
        for length in itertools.accumulate(math.dist(well, farm) for farm in farms):
            tune.report({"cost": config["price"] * length})

    sites = {"east": tune.uniform(0, 8), "north": tune.uniform(1, 9), "price": 35}
    two_at_once = ConcurrencyLimiter(BasicVariantGenerator(random_state=1), max_concurrent=2)
    analysis = tune.run(lay_pipes, config=sites, num_samples=6, search_alg=two_at_once, metric="cost", mode="min")
    costs = [result["cost"] for result in analysis.results.values()]
    well = analysis.best_config["east"], analysis.best_config["north"]
    assert (len(costs), analysis.best_config["price"]) == (6, 35)
    assert analysis.best_result["cost"] == min(costs)
    assert min(costs) == pytest.approx(35 * sum(math.dist(well, farm) for farm in farms))
