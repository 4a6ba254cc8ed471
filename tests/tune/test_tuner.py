"""Tune's public API, from the search space to the results, on an in-process mesh."""

import collections
import functools
import json
import pathlib
import shutil
import signal
import sqlite3
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

import zmesh
import zmesh.testing
from tests.tune.records import Record
from zmesh import tune
from zmesh.exceptions import ConfigError, SerializationError, TuneError
from zmesh.tune import RunConfig, TuneConfig, Tuner
from zmesh.tune.schedulers import (
    ASHAScheduler,
    FIFOScheduler,
    HyperBandScheduler,
    PopulationBasedTraining,
)
from zmesh.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher


@pytest.fixture(autouse=True)
def mesh(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path))
    with zmesh.testing.mesh():
        yield


def squares(config: dict[str, Any]) -> float:
    return float((config["x"] - 2) ** 2)


def curve(config: dict[str, Any]) -> None:
    for step in range(1, config.get("steps", 10) + 1):
        tune.report({"loss": config["x"] + 1 / step, "deep": {"step": np.int64(step)}})


def test_minimize_and_maximize_need_only_a_function_and_a_space() -> None:
    results = tune.minimize(squares, {"x": tune.uniform(-10, 10)})
    assert len(results) == 100
    assert abs(results.best.config["x"] - 2) < 1
    assert results.best.metrics["_metric"] == min(result.metrics["_metric"] for result in results)
    assert tune.maximize(squares, {"x": tune.grid_search([1, 2, 5])}).best.config == {"x": 5}


def test_minimize_stops_poor_trials_early() -> None:
    values = np.random.default_rng(0).random(30).tolist()
    results = tune.minimize(curve, {"x": tune.grid_search(values)}, num_samples=1, metric="loss")
    assert len(results) == 30
    lengths = [len(result.reports) for result in results]
    assert len(results.best.reports) == 10
    assert sum(lengths) < 30 * 10 / 2


def test_a_trial_that_was_stopped_early_is_not_the_best():
    def train(config):
        for accuracy in 0.95, 0.9, 0.88, 0.86, 0.85:
            tune.report({"accuracy": accuracy - config["x"]})

    space = {"x": tune.grid_search([0, 0.02, 0.04, 0.06])}
    results = tune.maximize(train, space, max_concurrent_trials=1, reuse_actors=True)
    assert (results.best.config, results.get_best_result().config) == ({"x": 0}, {"x": 0.02})


def test_results_have_the_attributes_and_metrics_of_ray() -> None:
    results = Tuner(
        curve,
        param_space={"x": tune.grid_search([0.5, 0.25]), "steps": 3},
        tune_config=TuneConfig(metric="loss", mode="min", num_samples=2),
    ).fit()
    assert (len(results), results.num_terminated, results.num_errors) == (4, 4, 0)
    best = results.get_best_result()
    assert best.config == {"x": 0.25, "steps": 3}
    assert best.error is None
    assert best.metrics["training_iteration"] == 3
    assert best.metrics["deep"] == {"step": 3}
    assert type(best.metrics["deep"]["step"]) is int
    assert {"trial_id", "time_total_s", "time_this_iter_s", "date", "done", "pid", "hostname"} <= set(best.metrics)
    assert [report["loss"] for report in best.reports] == [1.25, 0.75, 0.25 + 1 / 3]


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_dataframes_have_columns_for_parameters_and_nested_metrics() -> None:
    pytest.importorskip("pandas", reason="get_dataframe needs pandas")
    results = Tuner(curve, param_space={"x": tune.grid_search([1, 2]), "steps": 2}).fit()
    table = results.get_dataframe()
    assert list(table["config/x"]) == [1, 2]
    assert list(table["deep/step"]) == [2, 2]
    assert list(table["logdir"]) == [result.path for result in results]
    assert list(table["time_since_restore"]) == list(table["time_total_s"])
    assert list(results.get_dataframe("loss", "max")["training_iteration"]) == [1, 1]
    assert list(results[0].metrics_dataframe["loss"]) == [2, 1.5]


@pytest.mark.expects_warnings("tune.non_finite_metric")
def test_scope_selects_the_reports_that_are_compared() -> None:
    def up_and_down(config: dict[str, Any]) -> None:
        for value in config["values"]:
            tune.report({"value": value})

    space = {"values": tune.grid_search([[9, 1], [4, 4], [5, float("nan")]])}
    results = Tuner(up_and_down, param_space=space, tune_config=TuneConfig(metric="value", mode="max")).fit()
    assert results.get_best_result().config["values"] == [4, 4]
    assert results.get_best_result(scope="all").config["values"] == [9, 1]
    assert results.get_best_result(scope="avg", mode="min").config["values"] == [4, 4]
    with pytest.raises(ConfigError, match="last-5-avg"):
        results.get_best_result(scope="best")


def test_stopping_a_trial_bypasses_except_exception_but_runs_finally() -> None:
    seen = []

    def train(config: dict[str, Any]) -> None:
        try:
            while True:
                tune.report({"n": 1})
                seen.append("after")
        except Exception:
            seen.append("caught")
        finally:
            seen.append("finally")

    (result,) = Tuner(train, run_config=RunConfig(stop={"training_iteration": 2})).fit()
    assert seen == ["after", "finally"]
    assert result.metrics["training_iteration"] == 2
    assert result.error is None


def test_a_stop_function_a_stopper_or_done_stops_a_trial() -> None:
    def forever(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
        step = 0
        while True:
            step += 1
            yield {"step": step, "done": step == config.get("last")}

    def lengths(**settings: Any) -> list[int]:
        space = {"last": settings.pop("last", None)}
        return [len(result.reports) for result in Tuner(forever, param_space=space, **settings).fit()]

    assert lengths(run_config=RunConfig(stop=lambda trial_id, result: result["step"] > 2)) == [3]
    assert lengths(run_config=RunConfig(stop=tune.stopper.MaximumIterationStopper(4))) == [4]
    assert lengths(last=5) == [5]


@pytest.mark.expects_warnings("tune.failed_trials")
def test_a_failed_trial_records_its_error_and_the_others_continue() -> None:
    def fails_for_two(config: dict[str, Any]) -> dict[str, float]:
        if config["x"] == 2:
            raise ValueError("not two")
        return {"loss": config["x"]}

    space = {"x": tune.grid_search([1, 2, 3])}
    results = Tuner(fails_for_two, param_space=space, tune_config=TuneConfig(metric="loss", mode="max")).fit()
    assert [result.error is None for result in results] == [True, False, True]
    assert isinstance(results.errors[0], ValueError)
    assert results.best.config == {"x": 3}
    with pytest.raises(ValueError, match="not two"):
        Tuner(
            fails_for_two, param_space=space, run_config=RunConfig(failure_config=tune.FailureConfig(fail_fast="raise"))
        ).fit()
    with pytest.raises(TuneError, match="1 of 3 trials"):
        tune.run(fails_for_two, config=space)
    assert tune.run(fails_for_two, config=space, raise_on_failed_trial=False).get_best_config("loss", "min") == {"x": 1}


def test_a_failed_trial_resumes_from_its_checkpoint(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        checkpoint = tune.get_checkpoint()
        first = 1
        if checkpoint is not None:
            with checkpoint.as_directory() as path:
                first = int(pathlib.Path(path, "state").read_text()) + 1
        for step in range(first, 6):
            (tmp_path / "state").write_text(str(step))
            tune.report({"step": step}, checkpoint=tune.Checkpoint.from_directory(tmp_path / "."))
            if step == 3 and checkpoint is None:
                raise OSError("transient failure")

    storage = tmp_path / "elsewhere"
    failures = tune.FailureConfig(max_failures=1)
    (result,) = Tuner(train, run_config=RunConfig(storage_path=storage, failure_config=failures)).fit()
    assert [report["step"] for report in result.reports] == [1, 2, 3, 4, 5]
    assert result.metrics["training_iteration"] == 5
    assert result.metrics["iterations_since_restore"] == 2
    assert result.checkpoint is not None
    assert pathlib.Path(result.checkpoint.path, "state").read_text() == "5"
    assert str(storage) in result.checkpoint.path, "the checkpoint must outlive the program"
    best = result.get_best_checkpoint("step", "min")
    assert best is not None
    assert pathlib.Path(best.path, "state").read_text() == "1"


def test_with_parameters_passes_values_and_with_resources_validates_amounts() -> None:
    def train(config: dict[str, Any], data: Any) -> float:
        return float(data.sum()) + config["x"]

    trainable = tune.with_resources(tune.with_parameters(train, data=np.ones(1000)), {"cpu": 2, "special": 0})
    assert tune.minimize(trainable, {"x": 1}).best.metrics["_metric"] == 1001
    with pytest.raises(ConfigError, match="cpu must be a non-negative number"):
        tune.with_resources(train, {"cpu": -1})


def test_a_parameter_of_a_class_can_be_named_values() -> None:
    class Total(tune.Trainable):
        def setup(self, config: dict[str, Any], values: list[int]) -> None:
            self.values = values

        def step(self) -> dict[str, Any]:
            return {"loss": sum(self.values), "done": True}

    assert tune.minimize(tune.with_parameters(Total, values=[1, 2]), {"x": 1}).best.metrics["loss"] == 3


class Bisection(Searcher):
    """A bisection search: proposes the midpoint of the remaining interval."""

    def __init__(self) -> None:
        super().__init__("loss", "min")
        self.low, self.high = 0.0, 8.0

    def suggest(self, trial_id: str) -> Any:
        return self.FINISHED if self.high - self.low < 0.1 else {"x": (self.low + self.high) / 2}

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        assert result is not None
        middle = (self.low + self.high) / 2
        self.low, self.high = (middle, self.high) if result["side"] > 0 else (self.low, middle)


def test_a_custom_searcher_receives_the_result_of_each_trial() -> None:
    def train(config: dict[str, Any]) -> dict[str, float]:
        return {"loss": abs(config["x"] - 3), "side": config["goal"] - config["x"]}

    searcher = ConcurrencyLimiter(Bisection(), max_concurrent=1)
    results = Tuner(train, param_space={"goal": 3}, tune_config=TuneConfig(search_alg=searcher, num_samples=-1)).fit()
    assert len(results) == 7
    assert abs(results.best.config["x"] - 3) < 0.1
    with pytest.raises(ConfigError, match="has its own search space"):
        Tuner(train, param_space={"x": tune.uniform(0, 1)}, tune_config=TuneConfig(search_alg=Bisection()))


def test_callbacks_receive_trial_start_result_and_completion() -> None:
    class Recorder(tune.Callback):
        def __init__(self) -> None:
            self.events: list[str] = []

        def on_trial_start(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.events.append(f"start {trial.experiment_tag} {trial.evaluated_params}")

        def on_trial_result(self, iteration: int, trials: Any, trial: Any, result: Any, **info: Any) -> None:
            self.events.append(f"loss {result['loss']}")

        def on_trial_complete(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.events.append("end")

    recorder = Recorder()
    space = {"x": tune.choice([1]), "steps": 2}
    Tuner(curve, param_space=space, run_config=RunConfig(callbacks=[recorder])).fit()
    assert recorder.events == ["start 0_x=1 {'x': 1}", "loss 2.0", "loss 1.5", "end"]


def test_callbacks_receive_step_save_and_restore_events() -> None:
    class Recorder(tune.Callback):
        def __init__(self) -> None:
            self.events: list[str] = []

        def on_step_begin(self, iteration: int, trials: Any, **info: Any) -> None:
            self.events.append("begin")

        def on_step_end(self, iteration: int, trials: Any, **info: Any) -> None:
            self.events.append("end")

        def on_trial_save(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.events.append(f"save {trial.checkpoint.to_dict()}")

        def on_trial_restore(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.events.append("restore")

    def train(config: dict[str, Any]) -> None:
        if tune.get_checkpoint() is None:
            tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_dict({"step": 1}))
            raise ValueError

    recorder = Recorder()
    retry_once = tune.FailureConfig(max_failures=1)
    Tuner(train, param_space={}, run_config=RunConfig(callbacks=[recorder], failure_config=retry_once)).fit()
    assert [event for event in recorder.events if event not in ("begin", "end")] == ["save {'step': 1}", "restore"]
    steps = [event for event in recorder.events if event in ("begin", "end")]
    assert steps == ["begin", "end"] * (len(steps) // 2)


def test_runs_started_in_the_same_second_get_distinct_directories() -> None:
    assert len({RunConfig().folder("train") for _ in range(3)}) == 3


def test_a_custom_scheduler_is_consulted_at_every_report() -> None:
    class Impatient(FIFOScheduler):  # Ray programs derive custom schedulers from this class
        def on_trial_result(self, study: Any, trial: Any, result: dict[str, Any]) -> str:
            return self.STOP if result["loss"] < 1.5 else self.CONTINUE

    (result,) = Tuner(curve, param_space={"x": 1}, tune_config=TuneConfig(scheduler=Impatient())).fit()
    assert result.metrics["training_iteration"] == 3


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"mode": "maximize"}, '"min" or "max"'),
        ({"num_samples": 0}, "num_samples"),
        ({"num_samples": 1.5}, "num_samples"),
        ({"max_concurrent_trials": -1}, "max_concurrent_trials"),
        ({"time_budget_s": timedelta(0)}, "time_budget_s"),
        ({"search_alg": "fast"}, "random, variant_generator"),
        ({"search_alg": Searcher}, "Searcher"),
        ({"time_budget_s": "10"}, "a positive number of seconds"),
        ({"scheduler": ASHAScheduler()}, "ASHA|AsyncHyperBand"),
        ({"scheduler": ASHAScheduler(metric="a", mode="min"), "metric": "b"}, "conflicting values for metric"),
        ({"search_alg": ConcurrencyLimiter(Bisection(), 2), "max_concurrent_trials": 3}, "Specify only one"),
        ({"search_alg": BasicVariantGenerator(max_concurrent=2), "max_concurrent_trials": 3}, "Specify only one"),
    ],
)
def test_invalid_settings_are_rejected_before_the_first_trial(settings: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Tuner(curve, tune_config=TuneConfig(**settings))


def test_invalid_tuner_arguments_are_rejected_before_the_first_trial() -> None:
    unpicklable = sys._getframe()
    with pytest.raises(TypeError, match="must take one argument"):
        Tuner(lambda: 1)
    with pytest.raises(ConfigError, match="must be a RunConfig"):
        Tuner(curve, run_config={"name": "a"})  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="unknown setting 'samples'"):
        tune.minimize(curve, {}, samples=3)
    with pytest.raises(SerializationError):
        tune.minimize(tune.with_parameters(curve, data=unpicklable), {})


@pytest.mark.expects_warnings("tune.failed_trials")
def test_an_unpicklable_report_fails_only_its_trial() -> None:
    def train(config: dict[str, Any]) -> dict[str, Any]:
        return {"x": config["x"], "frame": sys._getframe() if config["x"] == 1 else None}

    results = Tuner(train, param_space={"x": tune.grid_search([0, 1, 2])}).fit()
    assert [result.error is None for result in results] == [True, False, True]
    assert isinstance(results.errors[0], SerializationError)


@pytest.mark.parametrize(
    ("stop", "warnings"),
    [({"loss": 0.1}, []), ({"loss": 100}, []), ({"los": 1}, ["missing_stop_metric"])],
)
@pytest.mark.expects_warnings("tune.missing_stop_metric")
def test_a_stop_condition_warns_if_it_never_applies(stop, warnings, caplog) -> None:
    def train(config: dict[str, Any]) -> None:
        for loss in (2, 1):
            tune.report({"loss": loss})

    Tuner(train, tune_config=TuneConfig(metric="loss", mode="min"), run_config=RunConfig(stop=stop)).fit()
    assert [record.name.removeprefix("zmesh.tune.") for record in caplog.records] == warnings


def test_a_stop_condition_may_use_a_metric_that_some_reports_lack() -> None:
    def train(config: dict[str, Any]) -> None:
        for step in range(10):
            tune.report({"step": step} | ({"accuracy": step / 10} if step % 2 else {}))

    (result,) = Tuner(train, run_config=RunConfig(stop={"accuracy": 0.4})).fit()
    assert result.metrics["accuracy"] == 0.5


def test_get_best_result_combines_its_metric_with_the_mode_of_the_tuner() -> None:
    tuner = Tuner(curve, param_space={"x": tune.grid_search([1, 2])}, tune_config=TuneConfig(mode="min"))
    with pytest.raises(ConfigError, match="no results yet"):
        tuner.get_results()
    results = tuner.fit()
    assert results.get_best_result("loss").config == {"x": 1}
    assert results.get_best_result("loss", "max").config == {"x": 2}
    assert len(tuner.get_results()) == 2
    with pytest.raises(ConfigError, match="got 'maximum'"):
        results.get_best_result("loss", "maximum")


def test_best_checkpoints_are_sorted_by_score_and_omit_a_worse_latest_one() -> None:
    def train(config: dict[str, Any]) -> None:
        for loss in (3, 1, 2, 4):
            tune.report({"loss": loss}, checkpoint=tune.Checkpoint.from_dict({"loss": loss}))

    retention = tune.CheckpointConfig(num_to_keep=2, checkpoint_score_attribute="loss", checkpoint_score_order="min")
    tuner = Tuner(train, run_config=RunConfig(checkpoint_config=retention))
    for results in tuner.fit(), tuner.get_results():
        assert [metrics["loss"] for _, metrics in results[0].best_checkpoints] == [2, 1]
        assert results[0].checkpoint is not None
        assert results[0].checkpoint.to_dict() == {"loss": 4}


def test_trials_of_partials_and_lambdas_get_valid_directory_names() -> None:
    for trainable, name in ((functools.partial(squares), "squares"), (lambda config: 1, "lambda")):
        assert tune.minimize(trainable, {"x": 1}).trials[0].name.startswith(f"{name}_")


def test_runs_with_one_name_that_finish_in_the_same_second_are_all_archived(tmp_path: pathlib.Path) -> None:
    for _ in range(4):
        tune.minimize(squares, {"x": 1}, name="again")
    assert len(list(tmp_path.glob("again*"))) == 4


def test_report_outside_a_trial_does_nothing() -> None:
    curve({"x": 1})
    assert tune.get_context().get_trial_resources() is None
    assert tune.get_checkpoint() is None
    assert tune.get_context().get_trial_id() is None


@pytest.mark.expects_warnings("tune.interrupted")
def test_an_interrupted_search_resumes_by_name_without_repeating_finished_trials() -> None:
    ran = Record()

    def train(config: dict[str, Any]) -> dict[str, float]:
        ran.append(config["x"])
        if len(ran) == 5:
            raise KeyboardInterrupt
        return {"loss": config["x"]}

    space = {"x": tune.uniform(0, 1)}
    settings: Any = {"tune_config": TuneConfig(num_samples=8, metric="loss", mode="min", max_concurrent_trials=1)}
    with pytest.raises(KeyboardInterrupt):
        Tuner(train, param_space=space, run_config=RunConfig(name="night"), **settings).fit()
    assert len(ran) == 5
    with pytest.raises(ConfigError, match="differs in x"):
        Tuner(train, param_space={"y": 1}, run_config=RunConfig(name="night")).fit()
    results = Tuner(train, param_space=space, run_config=RunConfig(name="night"), **settings).fit()
    assert len(results) == 8
    assert len(ran) == 9, "only the interrupted trial runs twice"
    assert len(set(ran)) == 8
    assert [result.config["x"] for result in results] == list(dict.fromkeys(ran))
    # The experiment has finished, so the same name now starts a new one.
    rerun = Tuner(train, param_space=space, run_config=RunConfig(name="night"), **settings).fit()
    assert len(ran) == 17
    assert rerun.experiment_path == results.experiment_path


@pytest.mark.parametrize("is_sampled", [False, True])
@pytest.mark.expects_warnings("tune.interrupted")
def test_a_search_resumes_with_constant_refs_but_not_with_sampled_refs(is_sampled: bool) -> None:
    interrupts = Record([KeyboardInterrupt()])

    def train(config: dict[str, Any]) -> int:
        if config["x"] == 2 and interrupts:
            raise interrupts.pop()
        return config["x"] + zmesh.get(config["data"]["ref"])

    ref = zmesh.put(40)
    space = {"x": tune.grid_search([1, 2]), "data": {"ref": tune.choice([ref]) if is_sampled else ref}}
    settings: Any = {"tune_config": TuneConfig(max_concurrent_trials=1), "run_config": RunConfig(name="refs")}
    with pytest.raises(KeyboardInterrupt):
        Tuner(train, param_space=space, **settings).fit()
    resumed = Tuner(train, param_space=space, **settings)
    if is_sampled:
        with pytest.raises(ConfigError, match="data/ref could not be saved"):
            resumed.fit()
    else:
        results = resumed.fit()
        assert [result.metrics["_metric"] for result in results] == [41, 42]
        with pytest.raises(ConfigError, match="param_space is required"):
            Tuner.restore(results.experiment_path, train)
        assert len(Tuner.restore(results.experiment_path, train, param_space=space).fit()) == 2


def test_a_return_value_is_merged_into_the_last_report() -> None:
    def train(config: dict[str, Any]) -> Any:
        tune.report({"loss": config["x"]})
        return [{"size": 7}, 5, "a model"][config["x"]]

    results = tune.minimize(train, {"x": tune.grid_search([0, 1, 2])}, metric="loss", scheduler=None)
    assert not results.errors
    metrics = [[result.metrics.get(key) for key in ("loss", "size", "_metric")] for result in results]
    assert metrics == [[0, 7, None], [1, None, 5], [2, None, None]]


@pytest.mark.expects_warnings("tune.failed_trials")
def test_restore_reads_results_retries_failed_trials_and_adds_samples() -> None:
    broken = [True]

    def train(config: dict[str, Any]) -> dict[str, float]:
        if broken[0] and config["x"] == 2:
            raise ValueError("not today")
        return {"loss": config["x"]}

    first = tune.minimize(train, {"x": tune.grid_search([1, 2, 3])}, metric="loss")
    assert first.num_errors == 1
    assert Tuner.can_restore(first.experiment_path)
    stored = Tuner.restore(first.experiment_path, train).get_results()
    assert [result.metrics.get("loss") for result in stored] == [1, None, 3]
    assert isinstance(stored.errors[0], ValueError)
    broken[0] = False
    results = Tuner.restore(first.experiment_path, train, resume_errored=True).fit()
    assert [result.metrics["loss"] for result in results] == [1, 2, 3]
    extended = Tuner.restore(first.experiment_path, train, num_samples=2).fit()
    assert [result.metrics["loss"] for result in extended] == [1, 2, 3, 1, 2, 3]
    with pytest.raises(ConfigError, match=r"study\.db"):
        Tuner.restore("/nowhere", train)


def test_study_db_can_be_queried_with_plain_sql() -> None:
    results = Tuner(curve, param_space={"x": 1, "steps": 2}).fit()
    connection = sqlite3.connect(f"{results.experiment_path}/study.db")
    assert connection.execute("select status, json_extract(config, '$.x') from trial").fetchall() == [("TERMINATED", 1)]
    assert connection.execute("select iteration, json_extract(metrics, '$.loss') from report").fetchall() == [
        (1, 2),
        (2, 1.5),
    ]
    connection.close()


def test_pbt_outperforms_every_initial_config() -> None:
    """The state grows fastest at a rate of 0.5, and every trial starts far from that rate."""

    def train(config: dict[str, Any]) -> None:
        checkpoint = tune.get_checkpoint()
        state = 0.0 if checkpoint is None else json.loads(pathlib.Path(checkpoint.path, "state").read_text())
        while True:
            state += 1 - abs(config["rate"] - 0.5)
            with tempfile.TemporaryDirectory() as path:
                pathlib.Path(path, "state").write_text(json.dumps(state))
                tune.report({"state": state}, checkpoint=tune.Checkpoint.from_directory(path))

    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=2, hyperparam_mutations={"rate": tune.uniform(0, 1)}
    )
    results = Tuner(
        train,
        param_space={"rate": tune.grid_search([0.12, 0.1, 0.9, 0.97])},
        tune_config=TuneConfig(metric="state", mode="max", num_samples=2, scheduler=population),
        run_config=RunConfig(stop={"training_iteration": 20}, checkpoint_config=tune.CheckpointConfig(num_to_keep=1)),
    ).fit()
    assert results.num_errors == 0
    assert [result.metrics["training_iteration"] for result in results] == [20] * 8
    assert 20 * 0.65 < results.best.metrics["state"] <= 20, "without PBT, the best trial would reach 12.4"


@pytest.mark.expects_warnings("tune.failed_trials", "tune.missing_stop_metric")
def test_sys_exit_fails_its_trial_but_a_warning_does_not() -> None:
    def train(config: dict[str, Any]) -> None:
        if config["exits"]:
            sys.exit(3)
        tune.report({"other": 1})

    space = {"exits": tune.grid_search([True, False])}
    results = Tuner(train, param_space=space, run_config=RunConfig(stop={"loss": 1})).fit()
    assert str(results.errors[0]) == "the trial called sys.exit(3)"
    assert results.num_errors == 1


class StepCounter(tune.Trainable):
    """Counts its steps and fails once at step 4. It saves checkpoints as a dict or as files."""

    def setup(self, config: dict[str, Any]) -> None:
        self.count = 0

    def step(self) -> dict[str, Any]:
        self.count += 1
        if self.count == 4 and not self.config["log"].exists():
            self.config["log"].touch()
            raise OSError("transient failure")
        return {"count": self.count, "done": self.count == 7}

    def save_checkpoint(self, checkpoint_dir: str) -> dict[str, Any] | None:
        if self.config["as_dict"]:
            return {"count": self.count}
        pathlib.Path(checkpoint_dir, "count").write_text(str(self.count))
        return None

    def load_checkpoint(self, checkpoint: Any) -> None:
        saved = checkpoint["count"] if isinstance(checkpoint, dict) else pathlib.Path(checkpoint, "count").read_text()
        self.count = int(saved)


@pytest.mark.parametrize("as_dict", [True, False])
def test_a_trainable_class_resumes_from_its_checkpoint(as_dict: bool, tmp_path: pathlib.Path) -> None:
    run = RunConfig(
        failure_config=tune.FailureConfig(max_failures=1),
        checkpoint_config=tune.CheckpointConfig(checkpoint_frequency=2, checkpoint_at_end=True),
    )
    (result,) = Tuner(StepCounter, param_space={"as_dict": as_dict, "log": tmp_path / "log"}, run_config=run).fit()
    assert result.error is None
    assert [report["count"] for report in result.reports] == [1, 2, 3, 4, 5, 6, 7]
    assert [metrics["count"] for _, metrics in result.best_checkpoints] == [2, 4, 6, 7]
    with pytest.raises(ConfigError, match=r"tune\.Trainable"):
        Tuner(dict)


def test_a_trainable_class_is_checkpointed_when_hyperband_pauses_it(tmp_path: pathlib.Path) -> None:
    (tmp_path / "log").touch()
    results = Tuner(
        StepCounter,
        param_space={"as_dict": True, "log": tmp_path / "log", "x": tune.grid_search(range(10))},
        tune_config=TuneConfig(metric="count", mode="max", scheduler=HyperBandScheduler(max_t=4, reduction_factor=2)),
    ).fit()
    assert results.num_errors == 0
    assert sorted(len(result.reports) for result in results) == [1, 1, 2, 2] + [4] * 6
    assert [report["count"] for report in results[9].reports] == [1, 2, 3, 4], (
        "the trial must resume from its checkpoint"
    )


def test_report_copies_lists_and_arrays() -> None:
    def train(config: dict[str, Any]) -> None:
        losses, counts = [], np.zeros(2)
        for step in range(2):
            losses.append(step)
            counts += 1
            tune.report({"losses": losses, "counts": counts})

    reports = Tuner(train).fit()[0].reports
    assert [(report["losses"], list(report["counts"])) for report in reports] == [([0], [1, 1]), ([0, 1], [2, 2])]


def test_resuming_with_different_domains_is_rejected() -> None:
    space = {"x": tune.grid_search([1, 2]), "y": tune.uniform(0, 1), "z": tune.choice([object(), {"a": 1}])}
    path = Tuner(squares, param_space=space).fit().experiment_path
    changes = {"x": tune.grid_search([3, 1, 2]), "y": tune.loguniform(0.1, 1), "z": 1, "new": tune.randn()}
    for name, part in changes.items():
        with pytest.raises(ConfigError, match=f"a search space that differs in {name}\\."):
            Tuner.restore(path, squares, param_space=space | {name: part}).fit()
    same = space | {"y": tune.uniform(0.0, 1.0), "z": tune.choice([object(), {"a": 1}])}
    assert len(Tuner.restore(path, squares, param_space=same).fit()) == 2


def test_sys_exit_0_finishes_a_trial_successfully() -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": 1})
        sys.exit(0)

    results = Tuner(train).fit()
    assert (results.errors, results[0].metrics["loss"]) == ([], 1)


def test_fit_returns_results_after_the_experiment_directory_is_deleted(tmp_path: pathlib.Path) -> None:
    class Remover(tune.Callback):
        def on_trial_complete(self, *arguments: Any, **info: Any) -> None:
            shutil.rmtree(tmp_path / "gone", ignore_errors=True)

    results = tune.minimize(squares, {"x": tune.grid_search([1, 2])}, name="gone", callbacks=[Remover()])
    assert results.best.config == {"x": 2}


def test_domains_are_sampled_inside_ordered_dicts_and_named_tuples() -> None:
    Pair = collections.namedtuple("Pair", ["low", "high"])
    space = {"opt": collections.OrderedDict(rate=tune.choice([1])), "pair": Pair(0, tune.choice([2]))}
    config = Tuner(lambda config: 0, param_space=space).fit()[0].config
    assert (type(config["opt"]), config["opt"]["rate"], config["pair"].high) == (collections.OrderedDict, 1, 2)
    with pytest.raises(ConfigError, match="x/k: grid_search cannot be nested in a sampled value"):
        Tuner(lambda config: 0, param_space={"x": tune.choice([{"k": tune.grid_search([1, 2])}])}).fit()


def test_a_stop_condition_may_use_a_nested_metric() -> None:
    def train(config: dict[str, Any]) -> None:
        for step in range(9):
            tune.report({"val": {"step": step}})

    config = TuneConfig(max_concurrent_trials=0)
    results = Tuner(train, tune_config=config, run_config=RunConfig(stop={"val": {"step": 3}})).fit()
    assert results[0].metrics["val/step"] == 3


@pytest.mark.expects_warnings("tune.failed_trials", "tune.unused_checkpoint")
def test_a_trial_that_ignores_its_checkpoint_causes_a_warning(caplog) -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"x": 1}, checkpoint=tune.Checkpoint.from_dict({}))
        raise ValueError("again")

    Tuner(train, run_config=RunConfig(failure_config=tune.FailureConfig(max_failures=1))).fit()
    assert "without calling tune.get_checkpoint" in caplog.text


def test_resuming_with_a_changed_constant_is_refused():
    space = {"x": tune.grid_search([1, 2]), "model": {"scale": 1, "layers": (2, 3)}}
    path = Tuner(squares, param_space=space).fit().experiment_path
    Tuner.restore(path, squares, param_space=space).fit()
    with pytest.raises(ConfigError, match="differs in model/scale"):
        Tuner.restore(path, squares, param_space=space | {"model": {"scale": 100, "layers": (2, 3)}}).fit()


def test_a_trial_resumed_at_its_iteration_limit_does_not_exceed_it():
    def train(config):
        tune.get_checkpoint()
        while True:
            tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_dict({}))

    settings = {"name": "last", "stop": {"training_iteration": 3}}
    tune.run(train, **settings)
    (trial,) = tune.run(train, resume_config=tune.ResumeConfig(finished="resume"), **settings).trials
    assert trial.last_result["training_iteration"] == 3


def test_slow_in_process_trials_do_not_mix_up_their_reports(monkeypatch):
    monkeypatch.setattr("zmesh.tune._execution.slots.HEARTBEAT_S", 0.01)

    def trial(config):
        for _ in range(3):
            time.sleep(0.1)
            tune.report({"x": config["x"]})

    space = {"x": tune.grid_search([1, 2])}
    results = tune.maximize(tune.with_resources(trial, {"cpu": 0.5}), space, metric="x")
    assert [[report["x"] for report in result.reports] for result in results] == [[1, 1, 1], [2, 2, 2]]


@pytest.mark.expects_warnings("tune.interrupted")
def test_a_single_ctrl_c_stops_an_in_process_trial(tmp_path):
    def trial(config):
        signal.raise_signal(signal.SIGINT)
        for _ in range(3000):
            time.sleep(0.01)
        (tmp_path / "finished").touch()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # SIGINT is ignored in background jobs
    try:
        with pytest.raises(KeyboardInterrupt):
            Tuner(trial).fit()
    finally:
        signal.signal(signal.SIGINT, previous)
    assert not (tmp_path / "finished").exists()


@pytest.mark.parametrize(("order", "steps"), [("max", [3, 4]), ("min", [1, 2, 4])])
def test_checkpoints_can_be_ranked_by_an_automatic_metric(order, steps):
    def train(config):
        for step in range(1, 5):
            tune.report({"step": step}, tune.Checkpoint.from_dict({}))

    retention = tune.CheckpointConfig(2, "training_iteration", order)
    (result,) = Tuner(train, run_config=RunConfig(checkpoint_config=retention)).fit()
    assert {metrics["step"] for _, metrics in result.best_checkpoints} <= set(steps)
    assert result.best_checkpoints[-1][1]["step"] == (4 if order == "max" else 1)
