"""Compares Tune's schedulers, stoppers and samplers with the classes of an installed Ray. No cluster is started.

    pytest -m '' tests/upstream/ray_decisions.py

Each difference that a test allows for is noted in docs/reference/ray-api.md.
"""

import collections
import random
import time
from types import SimpleNamespace

import numpy as np
import pytest
from ray import tune as ray_tune
from ray.tune.schedulers import pbt as ray_pbt
from ray.tune.search import variant_generator

from zmesh import tune
from zmesh.tune import schedulers, search, stopper
from zmesh.tune._study import Study, StudyConfig
from zmesh.tune.experiment import Trial

SAMPLES = 20_000
seeds = pytest.mark.parametrize("seed", range(40))


def assert_same_distribution(ours, theirs):
    """A Kolmogorov-Smirnov test, which samples of one distribution fail less than once in a million."""
    ours, theirs = (np.sort(np.round(values, 9)) for values in (ours, theirs))
    points = np.concatenate([ours, theirs])
    distance = np.abs(np.searchsorted(ours, points, "right") - np.searchsorted(theirs, points, "right")).max()
    assert distance < 3.9 * len(ours) ** 0.5


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize(
    "name",
    [
        "uniform",
        "quniform",
        "loguniform",
        "qloguniform",
        "randn",
        "qrandn",
        "randint",
        "qrandint",
        "lograndint",
        "qlograndint",
        "choice",
    ],
)
def test_domains(name, seed):
    rng = random.Random(seed)
    q, lower = rng.choice([1, 2, 3, 5]), rng.randint(1 if "log" in name else -9, 9)
    arguments = [lower, lower + rng.randint(5, 20), q]
    if "uniform" in name:
        arguments = [arguments[0] * q / 4, arguments[1] * q / 4, q / 4]
    elif "randn" in name:
        arguments[1:] = rng.uniform(0.5, 5), q / 4
    arguments = [arguments] if name == "choice" else arguments[: 3 if name.startswith("q") else 2]
    ours, theirs = (getattr(package, name)(*arguments) for package in (tune, ray_tune))
    assert type(ours.sample()) is type(theirs.sample())
    assert_same_distribution(*(domain.sample(size=SAMPLES, random_state=seed) for domain in (ours, theirs)))


@seeds
def test_grids_and_dependent_parameters(seed):
    def space(package):
        rng = random.Random(seed)
        grids = {name: package.grid_search(list(range(rng.randint(1, 3)))) for name in rng.sample("abz", 3)}
        return grids | {"m": {"n": package.grid_search([1, 2])}, "sum": package.sample_from(lambda c: c["a"] + c["z"])}

    ours = search.BasicVariantGenerator()
    ours.set_search_properties(None, None, space(tune))
    theirs = [config for _, config in variant_generator.generate_variants(space(ray_tune))]
    assert list(iter(lambda: ours.suggest(""), "FINISHED")) == theirs


@seeds
def test_concurrency_limiter(seed):
    def history(package):
        rng, events, live = random.Random(seed), [], []

        class Recorder(package.Searcher):
            def suggest(self, trial_id):
                return {"id": trial_id}

            def on_trial_complete(self, trial_id, result=None, error=False):
                events.append(trial_id)

        limiter = package.ConcurrencyLimiter(Recorder(), rng.randint(1, 4), batch=rng.random() < 0.5)
        for number in range(60):
            if limiter.suggest(str(number)):
                live.append(str(number))
            else:
                limiter.on_trial_complete(live.pop(rng.randrange(len(live))), {})
            yield list(live), sorted(events)

    assert list(history(search)) == list(history(ray_tune.search))


def reports(rng, live):
    """Yield (trial, result) in a random order, with ties and uneven times, until `live` is empty."""
    iterations, times = collections.Counter(), collections.Counter()
    while live:
        trial = rng.choice(live)
        iterations[trial] += 1
        times[trial] += rng.choice([0, 1, 1, 2, 7])
        if iterations[trial] == 20:
            live.remove(trial)
        value = trial.number % 5 + rng.randrange(8) / 4
        yield trial, {"training_iteration": iterations[trial], "t": times[trial], "value": value}


def new_trials(count):
    return [Trial(number, f"{number:05d}", "", {}) for number in range(count)]


@seeds
@pytest.mark.parametrize("name", ["FIFOScheduler", "ASHAScheduler", "MedianStoppingRule"])
def test_schedulers_that_only_stop(name, seed):
    rng = random.Random(seed)
    common = {
        "time_attr": rng.choice(["t", "training_iteration"]),
        "metric": "value",
        "mode": rng.choice(["min", "max"]),
        "grace_period": rng.randint(1, 4),
    }
    options = {
        "FIFOScheduler": {},
        "ASHAScheduler": common
        | {"max_t": rng.randint(5, 40), "reduction_factor": rng.choice([2, 4]), "stop_last_trials": seed % 2 == 0},
        "MedianStoppingRule": common | {"min_samples_required": rng.randint(1, 4)},
    }[name]
    both = [getattr(package, name)(**options) for package in (schedulers, ray_tune.schedulers)]
    controller, live = SimpleNamespace(get_live_trials=list), new_trials(25)
    for scheduler in both:
        for trial in live:
            scheduler.on_trial_add(controller, trial)
    for trial, result in reports(rng, live):
        ours, theirs = (scheduler.on_trial_result(controller, trial, result) for scheduler in both)
        assert ours == theirs
        if ours == "STOP" and trial in live:
            live.remove(trial)
        if trial not in live and name != "MedianStoppingRule":  # Ray's counts the last result twice
            for scheduler in both:
                scheduler.on_trial_complete(controller, trial, result)


def test_asha_brackets():
    def stop_times(package):
        scheduler = package.ASHAScheduler(metric="value", mode="min", max_t=8, reduction_factor=2, brackets=3)
        for trial in new_trials(2000):
            scheduler.on_trial_add(None, trial)
            results = ({"training_iteration": t, "value": trial.number} for t in range(1, 9))
            yield next(
                at for at, result in enumerate(results) if scheduler.on_trial_result(None, trial, result) == "STOP"
            )

    assert_same_distribution(list(stop_times(schedulers)), list(stop_times(ray_tune.schedulers)))


class RayTrial:
    is_saving, status, iteration = False, "PENDING", 0

    def __init__(self, number):
        self.number = self.trial_id = number


@seeds
def test_hyperband(seed):
    rng = random.Random(seed)
    factor, count = rng.choice([2, 3, 4]), rng.randint(1, 70)
    max_t = rng.choice([factor**2, factor**3, factor**4, rng.randint(2, 100)])
    options = {"metric": "value", "mode": rng.choice(["min", "max"]), "max_t": max_t, "reduction_factor": factor}
    values = [[rng.randrange(20) for _ in range(max_t + 1)] for _ in range(count)]

    searcher = search.BasicVariantGenerator()
    searcher.set_search_properties(None, None, {}, num_samples=count)
    study = Study(StudyConfig(searcher, schedulers.HyperBandScheduler(**options)), "")
    while not study.is_finished:
        if trial := study.next_trial():
            decision = "CONTINUE"
            while decision == "CONTINUE":
                t = len(trial.rows) + 1
                decision = study.on_reports(
                    trial, [(t, 0, 0, {"value": values[trial.number][t]}, tune.Checkpoint("/"))]
                )
            (study.on_paused if decision == "PAUSE" else study.on_finished)(trial)

    def stop_trial(trial):
        trial.status = "TERMINATED"
        theirs.on_trial_remove(controller, trial)

    # With stop_last_trials, Ray stops survivors at a rounded time that can be less than max_t.
    theirs = ray_tune.schedulers.HyperBandScheduler(**options, stop_last_trials=False)
    controller, trials = SimpleNamespace(stop_trial=stop_trial), [RayTrial(number) for number in range(count)]
    for trial in trials:
        theirs.on_trial_add(controller, trial)
    while trial := theirs.choose_trial_to_run(controller):
        trial.status, decision = "RUNNING", "CONTINUE"
        while decision == "CONTINUE" and trial.iteration < max_t:
            trial.iteration += 1
            result = {"training_iteration": trial.iteration, "value": values[trial.number][trial.iteration]}
            decision = theirs.on_trial_result(controller, trial, result)
        trial.status = "PAUSED" if decision == "PAUSE" else "TERMINATED"
    assert [len(trial.rows) for trial in study.trials] == [trial.iteration for trial in trials]


@pytest.mark.parametrize("resample", [0, 0.25, 1])
def test_pbt_mutations(resample):
    def mutations(package):
        return {"float": package.uniform(0, 1), "int": package.randint(1, 9), "listed": [1, 2, 4], "other": [1, 2, 4]}

    config, factors = {"float": 0.5, "int": 2, "listed": 4, "other": 3}, (0.8, 1.4)
    scheduler = schedulers.PopulationBasedTraining(
        hyperparam_mutations=mutations(tune), resample_probability=resample, perturbation_factors=factors
    )
    ours = [scheduler.explore(config) for _ in range(3000)]
    theirs = [ray_pbt._explore(config, mutations(ray_tune), resample, factors, None)[0] for _ in ours]
    for key in config:
        assert_same_distribution([explored[key] for explored in ours], [explored[key] for explored in theirs])


@seeds
@pytest.mark.parametrize("kind", range(7))
def test_stoppers(kind, seed, monkeypatch):
    def decisions(package):
        rng = random.Random(seed)
        mode, std = rng.choice(["min", "max"]), rng.uniform(0.01, 0.6)
        stoppers = [
            package.TrialPlateauStopper(
                "value", std, rng.randint(2, 5), rng.randint(1, 8), rng.choice([None, 2]), mode
            ),
            package.MaximumIterationStopper(rng.randint(1, 20)),
            package.FunctionStopper(lambda trial_id, result: result["value"] > 5),
            package.NoopStopper(),
            package.TimeoutStopper(rng.randint(1, 50)),
            package.ExperimentPlateauStopper("value", std, rng.randint(2, 9), mode, rng.randint(0, 5)),
        ]
        chosen, live = [*stoppers, package.CombinedStopper(*stoppers[:5])][kind], new_trials(8)
        with monkeypatch.context() as patch:
            for now, (trial, result) in enumerate(reports(rng, live), 1):
                for clock in ("time", "monotonic"):
                    patch.setattr(time, clock, lambda now=now: now)
                stops = bool(chosen(trial.trial_id, result))
                if stops and trial in live:
                    live.remove(trial)
                yield stops, bool(chosen.stop_all())

    assert list(decisions(stopper)) == list(decisions(ray_tune.stopper))
