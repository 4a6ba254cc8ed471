"""The effects of Tune's and Train's options that the tests of their features leave out."""

import contextlib
import math
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import zmesh.testing
from tests.options.effects import each_matters
from zmesh import train, tune
from zmesh.tune import schedulers
from zmesh.tune._study import Study
from zmesh.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher
from zmesh.tune.search.optuna import OptunaSearch

GRID = {"x": tune.grid_search([3, 2, 1])}


@pytest.fixture(autouse=True)
def mesh(tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path))
    with zmesh.testing.mesh():
        yield


class Curve(tune.Trainable):
    def step(self):
        x, step = self.config["x"], self.iteration + 1
        return {"a": x * (3 - step), "b": x, "c": math.inf if x == 1 else x, "time": 2 * step, "done": step == 4}

    def save_checkpoint(self, folder):
        return {"at": (self.config["x"], self.iteration)}

    def load_checkpoint(self, state):
        pass


def lengths(scheduler, **settings):
    analysis = tune.run(Curve, config=GRID, scheduler=scheduler, max_concurrent_trials=1, **settings)
    return [len(trial.rows) for trial in analysis.trials]


def test_schedulers():
    goal = {"metric": "b", "mode": "max"}
    each_matters(lambda **o: lengths(schedulers.ASHAScheduler(max_t=2, **goal, **o)), stop_last_trials=False)
    each_matters(
        lambda **o: lengths(schedulers.HyperBandScheduler(max_t=2, **goal, **o)),
        time_attr="time",
        stop_last_trials=False,
    )
    each_matters(
        lambda **o: lengths(schedulers.MedianStoppingRule("time", grace_period=0, min_samples_required=1, **goal | o)),
        metric="time",
        mode="min",
    )


def test_a_mutation_rounds_integers_and_leaves_the_donor_alone():
    def explore(config):
        config["layers"][0]["width"] += 1
        return config

    donor = {"layers": [{"width": 1}], "count": 1, "module": math}
    scheduler = schedulers.PopulationBasedTraining(
        hyperparam_mutations={"count": tune.randint(1, 9)},
        resample_probability=0,
        perturbation_factors=(2.6, 2.9),
        custom_explore_fn=explore,
    )
    assert scheduler.explore(donor) == {"layers": [{"width": 2}], "count": 3, "module": math}
    assert donor["layers"] == [{"width": 1}]


def test_quantized_integers_are_equally_likely():
    values = tune.qrandint(-4, 9, 4).sample(size=4000, random_state=0)
    assert all(900 < values.count(value) < 1100 for value in (-4, 0, 4, 8))


def test_searchers():
    class Counting(Searcher):
        def suggest(self, trial_id):
            return {"x": int(trial_id[-1])}

    each_matters(
        lambda **o: (
            tune.run(Curve, search_alg=Counting(**{"metric": "a", "mode": "max"} | o), num_samples=2).best_config
        ),
        metric="b",
        mode="min",
    )
    assert len(tune.run(Curve, config=GRID, search_alg=ConcurrencyLimiter(BasicVariantGenerator(), 1)).trials) == 3
    assert Searcher(metric="a", mode="min").metric == "a"


def define_by_run(trial):
    trial.suggest_float("x", 0, 9)


@pytest.mark.parametrize("space", [{"x": tune.uniform(0, 9)}, define_by_run])
def test_optuna_receives_evaluated_points(space):
    searcher = OptunaSearch(space, "a", "min", points_to_evaluate=[{"x": 1}], evaluated_rewards=[5])
    searcher.suggest("")
    searcher.add_evaluated_point({"x": 2}, 6)
    searcher.add_evaluated_point({"x": 3}, 7, error=True)
    searcher.add_evaluated_point({"x": 4}, 8, pruned=True)
    assert [trial.value for trial in searcher.study.trials] == [5, None, 6]


@pytest.mark.expects_warnings("tune.unusable_result")
def test_optuna_warns_of_a_point_that_its_function_cannot_produce(caplog):
    OptunaSearch(define_by_run, "a", "min", points_to_evaluate=[{"y": 1}], evaluated_rewards=[5]).suggest("")
    assert "does not fit the space" in caplog.text


def test_a_stored_optuna_study_continues_with_new_configs():
    storage = pytest.importorskip("optuna").storages.InMemoryStorage()
    first, second = (
        OptunaSearch(define_by_run, "a", "min", study_name="s", storage=storage, seed=1).suggest("") for _ in range(2)
    )
    assert first != second


def test_analysis_and_reporting():
    analysis = tune.run(Curve, config=GRID, metric="a", mode="max", checkpoint_freq=1)
    trials, grid = analysis.trials, tune.Tuner.restore(analysis.experiment_path, Curve).get_results()
    each_matters(lambda **o: tune.ExperimentAnalysis(grid, **o).best_config, default_metric="b", default_mode="min")
    each_matters(lambda **o: analysis.get_best_trial(**o).number, metric="b", mode="min", scope="all")
    each_matters(analysis.get_best_config, scope="all")
    each_matters(lambda **o: analysis.get_best_checkpoint(trials[0], **o), mode="min")
    each_matters(analysis.get_last_checkpoint, trial=trials[0])
    assert list(analysis.dataframe(metric="a", mode="max")["a"]) == [6, 4, 2]
    each_matters(lambda **o: grid.get_best_result("c", **o).config, filter_nan_and_inf=False)
    each_matters(lambda **o: grid.get_best_trial("c", **o).config, filter_nan_and_inf=False)
    each_matters(lambda **o: tune.CLIReporter(**o).table(trials), parameter_columns={"x": "width"})
    reporter = tune.CLIReporter(max_report_frequency=0)
    reporter.add_metric_column("a", representation="accuracy")
    assert reporter.should_report(trials)
    assert "accuracy" in reporter.table(trials)


@pytest.mark.expects_warnings("tune.failed_trials", "tune.ignored_option")
def test_run(tmp_path):
    def first(analysis):
        return analysis.trials[0]

    one = {"x": 1}
    each_matters(lambda **o: first(tune.run(Curve, config=one, **o)).kept, checkpoint_freq=2, checkpoint_at_end=True)
    assert first(
        tune.run(Curve, config=one, checkpoint_freq=1, keep_checkpoints_num=1, checkpoint_score_attr="a")
    ).kept == [0, 3]
    named = tune.run(Curve, config=one, name="n", local_dir=tmp_path / "d", trial_dirname_creator=lambda trial: "t")
    assert first(named).path == str(tmp_path / "d/n/t")
    failing = {"num_samples": 2, "max_concurrent_trials": 1, "raise_on_failed_trial": False}
    each_matters(
        lambda **o: [trial.failures for trial in tune.run(Curve, **failing, **o).trials], max_failures=1, fail_fast=True
    )
    with pytest.raises(ValueError, match="checkpoint_config conflicts"):
        tune.run(Curve, config=one, checkpoint_freq=1, checkpoint_config=tune.CheckpointConfig())
    with pytest.raises(ValueError, match="failure_config conflicts"):
        tune.run(Curve, config=one, max_failures=1, failure_config=tune.FailureConfig())


@pytest.mark.parametrize(
    ("resume", "expected"),
    [
        (lambda f: tune.run(f, name="n", config=GRID, resume="AUTO+ERRORED"), {3: True, 1: False}),
        (lambda f: tune.run(f, name="n", config=GRID, resume="AUTO+RESTART_ERRORED"), {3: False, 1: False}),
        (lambda f: tune.run(f, name="n", config=GRID, resume="AUTO+ERRORED_ONLY"), {3: True}),
        (lambda f: tune.run(f, name="n", config=GRID, resume="AUTO+RESTART_ERRORED_ONLY"), {3: False}),
        (
            lambda f: tune.run(
                f, name="n", config=GRID, resume_config=tune.ResumeConfig(unfinished="skip", errored="resume")
            ),
            {3: True},
        ),
        (lambda f: tune.Tuner.restore("n", f, restart_errored=True).fit(), {3: False, 1: False}),
    ],
)
@pytest.mark.expects_warnings("tune.interrupted")
def test_which_trials_resume_and_from_where(resume, expected, tmp_path):
    class Interrupt(tune.Callback):
        def on_trial_start(self, trial, **info):
            if trial.config["x"] == 1 and not (tmp_path / "resumed").exists():
                raise KeyboardInterrupt

    def function(config):
        if (tmp_path / "resumed").exists():
            return {"had_checkpoint": tune.get_checkpoint() is not None}
        tune.report({}, tune.Checkpoint.from_dict({}))
        return 1 / (config["x"] - 3)

    with contextlib.suppress(KeyboardInterrupt):
        tune.run(function, name="n", config=GRID, callbacks=[Interrupt()], max_concurrent_trials=1)
    (tmp_path / "resumed").touch()
    results = [trial.last_result for trial in resume(function).trials]
    assert {last["config"]["x"]: last["had_checkpoint"] for last in results if "had_checkpoint" in last} == expected


def test_a_checkpoint_in_another_filesystem():
    memory = pytest.importorskip("fsspec").filesystem("memory")
    memory.pipe("/options/checkpoint/weights", b"1")
    checkpoint = tune.Checkpoint("/options/checkpoint", filesystem=memory)
    assert os.listdir(checkpoint.path) == ["weights"]
    memory.rm("/options", recursive=True)


def reported(function):
    (trial,) = tune.run(lambda config: function() and None).trials
    return [(row[3], row[4] is not None) for row in trial.rows]


@pytest.mark.slow
def test_callbacks_of_frameworks():
    xgboost = pytest.importorskip("xgboost")
    from zmesh.tune.integration import pytorch_lightning as for_lightning
    from zmesh.tune.integration import xgboost as for_xgboost

    def boost(callback):
        return reported(
            lambda: xgboost.train({"nthread": 1}, xgboost.DMatrix([[0], [1]], [0, 1]), 1, callbacks=[callback])
        )

    def validate(callback):
        trainer = SimpleNamespace(
            sanity_checking=False,
            callback_metrics={"a": 1, "b": 2},
            save_checkpoint=lambda path: open(path, "w").close(),
        )
        return reported(lambda: callback.on_validation_end(trainer, None))

    each_matters(
        lambda **o: boost(for_xgboost.TuneReportCheckpointCallback(**o)),
        checkpoint_at_end=False,
        results_postprocessing_fn=lambda metrics: {"a": 1},
    )
    each_matters(
        lambda **o: validate(for_lightning.TuneReportCheckpointCallback(**o)), save_checkpoints=False, on="fit_end"
    )
    each_matters(lambda **o: validate(for_lightning.TuneReportCallback(**o)), metrics="a", on="fit_end")


@pytest.mark.slow
def test_torch(monkeypatch):
    torch = pytest.importorskip("torch")
    from zmesh.train import torch as for_torch

    def loop(config):
        return config, train.get_dataset_shard("rows"), train.get_checkpoint().to_dict()

    join, start = Mock(), train.Checkpoint.from_dict({"b": 2})
    monkeypatch.setattr(torch.distributed, "init_process_group", join)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "0")
    inline = train.ScalingConfig(num_workers=0)
    result = for_torch.TorchTrainer(
        loop,
        train_loop_config={"a": 1},
        torch_config=for_torch.TorchConfig(backend="mpi", timeout_s=7),
        scaling_config=inline,
        run_config=train.RunConfig(name="named"),
        datasets={"rows": [1, 2]},
        dataset_config=train.DataConfig([]),
        resume_from_checkpoint=start,
    ).fit()
    assert (os.path.basename(result.path), result.return_value) == ("named", ({"a": 1}, [1, 2], {"b": 2}))
    assert (join.call_args.args, join.call_args.kwargs["timeout"].seconds) == (("mpi",), 7)
    plain = train.DataParallelTrainer(
        loop, scaling_config=inline, datasets={"rows": [1, 2]}, resume_from_checkpoint=start
    )
    assert plain.fit().return_value == ({}, [1], {"b": 2})

    monkeypatch.setattr(for_torch, "get_device", lambda: torch.device("meta"))
    monkeypatch.setattr(torch.nn.parallel, "DistributedDataParallel", lambda model, **o: (model.weight.device, o))
    each_matters(
        lambda **o: for_torch.prepare_model(torch.nn.Linear(1, 1), **o),
        move_to_device=False,
        parallel_strategy=None,
        parallel_strategy_kwargs={"static_graph": True},
    )
    loader = torch.utils.data.DataLoader(
        range(4), collate_fn=lambda rows: SimpleNamespace(to=lambda device, **o: (rows, o))
    )
    each_matters(
        lambda **o: list(for_torch.prepare_data_loader(loader, **o)),
        add_dist_sampler=False,
        move_to_device=False,
        auto_transfer=False,
    )
    monkeypatch.setattr(torch, "use_deterministic_algorithms", Mock())
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "")
    each_matters(lambda **o: (for_torch.enable_reproducibility(**o), torch.rand(1)), seed=1)


def test_which_trials_of_a_population_are_perturbed():
    def configs(**options):
        scheduler = schedulers.PopulationBasedTraining(
            "training_iteration", "b", "max", 2, custom_explore_fn=lambda config: {"x": 0}, synch=True, **options
        )
        analysis = tune.run(Curve, config=GRID, scheduler=scheduler, max_concurrent_trials=1)
        return [trial.config for trial in analysis.trials]

    each_matters(configs, burn_in_period=9, quantile_fraction=0)


def test_trial_names():
    (trial,) = tune.run(Curve, config={"x": 7}, trial_name_creator=lambda trial: f"x{trial.config['x']}").trials
    assert str(trial) == "x7"


def test_a_searcher_limits_concurrency():
    def running(searcher):
        study = Study(
            tune.Tuner(Curve, param_space=GRID, tune_config=tune.TuneConfig(search_alg=searcher))._rules, "s", "f"
        )
        return sum(study.next_trial() is not None for _ in range(3))

    assert (running(BasicVariantGenerator()), running(BasicVariantGenerator(max_concurrent=2))) == (3, 2)
