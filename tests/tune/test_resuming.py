"""A search that is interrupted at random points must end in a state that an uninterrupted search could reach.

A trial's model is the list of configs that it was trained with, which reveals any mix-up between two trials.
"""

import contextlib
import itertools
import random
import shutil

import pytest

import zmesh.testing
from zmesh import tune
from zmesh.tune import schedulers, stopper
from zmesh.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher
from zmesh.tune.search.optuna import OptunaSearch

optuna = pytest.importorskip("optuna")

LENGTH = 8
ROUNDS_MAX = 1500


def population(rng, synch):
    return schedulers.PopulationBasedTraining(
        "training_iteration",
        perturbation_interval=rng.choice([2, 4]),
        hyperparam_mutations={"rate": tune.uniform(0, 1)},
        quantile_fraction=rng.choice([0.25, 0.5]),
        synch=synch,
    )


SCHEDULERS = {
    "fifo": lambda rng: schedulers.FIFOScheduler(),
    "asha": lambda rng: schedulers.ASHAScheduler(
        max_t=rng.choice([6, 20]), reduction_factor=2, brackets=rng.choice([1, 2])
    ),
    "median": lambda rng: schedulers.MedianStoppingRule(
        "training_iteration", grace_period=rng.choice([1, 3]), min_samples_required=1
    ),
    "hyperband": lambda rng: schedulers.HyperBandScheduler(max_t=rng.choice([4, 6]), reduction_factor=2),
    "pbt": lambda rng: population(rng, synch=False),
    "synchronous-pbt": lambda rng: population(rng, synch=True),
}


class Counting(Searcher):
    count = 0

    def suggest(self, trial_id):
        self.count += 1
        return {"x": self.count * 0.37 % 1}


def define_by_run(trial):
    x = trial.suggest_float("x", 0, 1)
    return {"width": 2 ** trial.suggest_int("width", 4, 6)} if x < 0.7 else None


SPACE = {"x": tune.uniform(0, 1)}
# {name: function of a seed and an Optuna storage that returns the searcher and the space}
SEARCHERS = {
    "random": lambda seed, _: (BasicVariantGenerator(random_state=seed), SPACE),
    "limited": lambda seed, _: (ConcurrencyLimiter(BasicVariantGenerator(random_state=seed), 1), SPACE),
    "custom": lambda *_: (Counting(), {}),
    "optuna": lambda seed, _: (OptunaSearch(seed=seed), SPACE),
    "optuna-function": lambda seed, _: (OptunaSearch(define_by_run, seed=seed), {}),
    "optuna-storage": lambda seed, storage: (OptunaSearch(seed=seed, study_name="s", storage=storage), SPACE),
    "optuna-grid": lambda *_: (OptunaSearch(sampler=optuna.samplers.GridSampler({"x": [0.2, 0.4, 0.6, 0.8]})), SPACE),
}


def train(config):
    checkpoint = tune.get_checkpoint()
    model = checkpoint.to_dict()["model"] if checkpoint else []
    while len(model) < LENGTH:
        if config["x"] < config["fails_below"] and len(model) == 1:
            raise ValueError("this config always fails")
        model = [*model, [config["x"], config.get("rate")]]
        saved = tune.Checkpoint.from_dict({"model": model}) if len(model) % config["period"] == 0 else None
        tune.report({"score": model[0][0] * min(len(model), 4), "model": model}, checkpoint=saved)


class Interrupt(tune.Callback):
    """Interrupts the search at its n-th event. With `snapshot`, first copies what a killed program would leave."""

    def __init__(self, events, snapshot=None):
        self.events, self.snapshot, self.rounds = events, snapshot, 0

    def count(self, **info):
        self.events -= 1
        if self.events == 0:
            if self.snapshot:
                shutil.copytree(*self.snapshot)
            raise KeyboardInterrupt

    on_trial_start = on_trial_result = on_trial_complete = on_trial_error = on_step_end = count

    def on_step_begin(self, **info):
        self.rounds += 1
        assert self.rounds < ROUNDS_MAX, "the search makes no progress"


def search(folder, scheduler_name, searcher_name, seed, interruptions):
    """Run a generated search to completion, and return its last searcher and its results."""
    storage, interrupt_rng = (
        optuna.storages.InMemoryStorage(),
        random.Random(f"{seed} {scheduler_name} {searcher_name}"),
    )
    scheduler = None
    for attempt in itertools.count():
        rng = random.Random(f"{scheduler_name} {searcher_name} {seed}")
        fresh = SCHEDULERS[scheduler_name](rng)
        scheduler = interrupt_rng.choice([fresh, scheduler or fresh])  # a notebook would reuse the scheduler object
        searcher, space = SEARCHERS[searcher_name](seed, storage)
        periods = [1] if scheduler_name == "hyperband" else [1, 2] if scheduler.pauses else [1, 3, 100]
        stops = [
            None,
            None,
            {"score": 3.0},
            stopper.MaximumIterationStopper(6),
            stopper.TrialPlateauStopper("score", num_results=3),
        ]
        # The state of these searchers is outside the database, or saved less often than the trials.
        is_killed = interrupt_rng.random() < 0.3 and searcher_name not in ("optuna-storage", "custom")
        snapshot = (folder / "search", folder / "snapshot") if is_killed else None
        with contextlib.suppress(KeyboardInterrupt):
            return searcher, tune.maximize(
                train,
                space | {"period": rng.choice(periods), "fails_below": rng.choice([0, 0.3])},
                metric="score",
                num_samples=rng.randint(5, 8),
                scheduler=scheduler,
                search_alg=searcher,
                stop=rng.choice(stops),
                checkpoint_config=tune.CheckpointConfig(num_to_keep=rng.choice([None, 1])),
                max_concurrent_trials=1,
                callbacks=[Interrupt(interrupt_rng.randint(1, 20) if attempt < interruptions else -1, snapshot)],
                name="search",
                storage_path=folder,
                verbose=0,
            )
        if snapshot:
            scheduler = None
            shutil.rmtree(snapshot[0])
            snapshot[1].rename(snapshot[0])


def summary(results):
    return [
        (trial.config, trial.status, [row[3] for row in trial.rows], trial.checkpoint and trial.checkpoint.to_dict())
        for trial in results.trials
    ]


def check(tmp_path, scheduler, searcher, seed):
    with zmesh.testing.mesh():
        _, uninterrupted = search(tmp_path / "whole", scheduler, searcher, seed, interruptions=0)
        last_searcher, resumed = search(tmp_path / "resumed", scheduler, searcher, seed, interruptions=10)
    assert len(resumed) == len(uninterrupted)
    for trial in resumed.trials:
        assert trial.is_finished()
        for result in map(trial.result, range(len(trial.rows))):
            model, config = result["model"], result["config"]
            assert {x for x, _ in model} == {config["x"]}, "the config belongs to another model"
            assert model[-1][1] == config.get("rate")
            assert len(model) == result["training_iteration"]
        for checkpoint, index in trial.checkpoints():
            assert checkpoint.to_dict()["model"] == trial.rows[index][3]["model"]
    for values in zip(*(trial.rows[0][3]["model"][0] for trial in resumed.trials), strict=True):
        assert None in values or len(set(values)) == len(values), "a value was drawn twice"
    if searcher.startswith("optuna"):
        values_in_study = [trial.value for trial in last_searcher.study.trials if trial.value is not None]
        assert sorted(values_in_study) == sorted(result.metrics["score"] for result in resumed if not result.error)
    elif "pbt" not in scheduler and (scheduler, searcher) != ("hyperband", "limited"):  # their results depend on timing
        assert summary(resumed) == summary(uninterrupted)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("scheduler", SCHEDULERS)
@pytest.mark.expects_warnings("tune.interrupted")
def test_each_scheduler_resumes(tmp_path, scheduler, seed):
    check(tmp_path, scheduler, "random", seed)


@pytest.mark.parametrize("seed", range(1, 7))
@pytest.mark.parametrize("searcher", list(SEARCHERS)[1:])
@pytest.mark.expects_warnings("tune.interrupted")
def test_each_searcher_resumes(tmp_path, searcher, seed):
    check(tmp_path, list(SCHEDULERS)[seed % len(SCHEDULERS)], searcher, seed)


def test_a_search_ended_by_its_stopper_can_be_extended(tmp_path):
    with zmesh.testing.mesh():
        plateau = stopper.ExperimentPlateauStopper("x", top=2)
        first = tune.run(
            dict.copy, config={"x": 1}, num_samples=9, max_concurrent_trials=1, stop=plateau, storage_path=tmp_path
        )
        assert (len(first.trials), len(tune.Tuner.restore(first.experiment_path, dict.copy).fit())) == (2, 4)
