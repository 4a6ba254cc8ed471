"""Searches in the thread of the test: the face, from the space to the results."""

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


def test_minimize_needs_a_function_and_a_space() -> None:
    results = tune.minimize(squares, {"x": tune.uniform(-10, 10)})
    assert len(results) == 100
    assert abs(results.best.config["x"] - 2) < 1
    assert results.best.metrics["_metric"] == min(result.metrics["_metric"] for result in results)
    assert tune.maximize(squares, {"x": tune.grid_search([1, 2, 5])}).best.config == {"x": 5}


def test_trials_that_report_are_compared_and_the_bad_ones_end_early() -> None:
    values = np.random.default_rng(0).random(30).tolist()
    results = tune.minimize(curve, {"x": tune.grid_search(values)}, num_samples=1, metric="loss")
    assert len(results) == 30
    lengths = [len(result.reports) for result in results]
    assert len(results.best.reports) == 10
    assert sum(lengths) < 30 * 10 / 2


def test_a_result_has_what_programs_for_ray_read() -> None:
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


@pytest.mark.slow  # CI installs the extras for slow tests
def test_tables_have_a_column_for_each_parameter() -> None:
    pytest.importorskip("pandas", reason="get_dataframe needs pandas")
    results = Tuner(curve, param_space={"x": tune.grid_search([1, 2]), "steps": 2}).fit()
    table = results.get_dataframe()
    assert list(table["config/x"]) == [1, 2]
    assert list(table["deep/step"]) == [2, 2]
    assert list(table["logdir"]) == [result.path for result in results]
    assert list(table["time_since_restore"]) == list(table["time_total_s"])
    assert list(results.get_dataframe("loss", "max")["training_iteration"]) == [1, 1]
    assert list(results[0].metrics_dataframe["loss"]) == [2, 1.5]


def test_scopes_say_which_reports_count() -> None:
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


def test_the_code_after_a_report_does_not_run_in_a_stopped_trial_but_finally_does() -> None:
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


def test_trials_end_by_a_function_a_stopper_or_their_own_word() -> None:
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


def test_a_trial_that_fails_has_its_error_and_the_others_go_on() -> None:
    def picky(config: dict[str, Any]) -> dict[str, float]:
        if config["x"] == 2:
            raise ValueError("not two")
        return {"loss": config["x"]}

    space = {"x": tune.grid_search([1, 2, 3])}
    results = Tuner(picky, param_space=space, tune_config=TuneConfig(metric="loss", mode="max")).fit()
    assert [result.error is None for result in results] == [True, False, True]
    assert isinstance(results.errors[0], ValueError)
    assert results.best.config == {"x": 3}
    with pytest.raises(ValueError, match="not two"):
        Tuner(
            picky, param_space=space, run_config=RunConfig(failure_config=tune.FailureConfig(fail_fast="raise"))
        ).fit()
    with pytest.raises(TuneError, match="1 of 3 trials"):
        tune.run(picky, config=space)
    assert tune.run(picky, config=space, raise_on_failed_trial=False).get_best_config("loss", "min") == {"x": 1}


def test_a_failed_trial_goes_on_from_its_checkpoint(tmp_path: pathlib.Path) -> None:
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
                raise OSError("a cable")

    monitor = tmp_path / "elsewhere"
    failures = tune.FailureConfig(max_failures=1)
    (result,) = Tuner(train, run_config=RunConfig(storage_path=monitor, failure_config=failures)).fit()
    assert [report["step"] for report in result.reports] == [1, 2, 3, 4, 5]
    assert result.metrics["training_iteration"] == 5
    assert result.metrics["iterations_since_restore"] == 2
    assert result.checkpoint is not None
    assert pathlib.Path(result.checkpoint.path, "state").read_text() == "5"
    assert str(monitor) in result.checkpoint.path, "it stays when the program ends"
    best = result.get_best_checkpoint("step", "min")
    assert best is not None
    assert pathlib.Path(best.path, "state").read_text() == "1"


def test_large_values_are_given_once_and_resources_are_checked() -> None:
    def train(config: dict[str, Any], data: Any) -> float:
        return float(data.sum()) + config["x"]

    trainable = tune.with_resources(tune.with_parameters(train, data=np.ones(1000)), {"cpu": 2, "special": 0})
    assert tune.minimize(trainable, {"x": 1}).best.metrics["_metric"] == 1001
    with pytest.raises(ConfigError, match="cpu must be a non-negative number"):
        tune.with_resources(train, {"cpu": -1})


class Halves(Searcher):
    """Proposes the middle of what is left."""

    def __init__(self) -> None:
        super().__init__("loss", "min")
        self.low, self.high = 0.0, 8.0

    def suggest(self, trial_id: str) -> Any:
        return self.FINISHED if self.high - self.low < 0.1 else {"x": (self.low + self.high) / 2}

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        assert result is not None
        middle = (self.low + self.high) / 2
        self.low, self.high = (middle, self.high) if result["side"] > 0 else (self.low, middle)


def test_a_searcher_of_ones_own_learns_from_each_trial() -> None:
    def train(config: dict[str, Any]) -> dict[str, float]:
        return {"loss": abs(config["x"] - 3), "side": config["goal"] - config["x"]}

    searcher = ConcurrencyLimiter(Halves(), max_concurrent=1)
    results = Tuner(train, param_space={"goal": 3}, tune_config=TuneConfig(search_alg=searcher, num_samples=-1)).fit()
    assert len(results) == 7
    assert abs(results.best.config["x"] - 3) < 0.1
    with pytest.raises(ConfigError, match="has its own search space"):
        Tuner(train, param_space={"x": tune.uniform(0, 1)}, tune_config=TuneConfig(search_alg=Halves()))


def test_callbacks_hear_what_happens_and_keep_what_they_note() -> None:
    class Notes(tune.Callback):
        def __init__(self) -> None:
            self.heard: list[str] = []

        def on_trial_start(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.heard.append(f"start {trial.experiment_tag} {trial.evaluated_params}")

        def on_trial_result(self, iteration: int, trials: Any, trial: Any, result: Any, **info: Any) -> None:
            self.heard.append(f"loss {result['loss']}")

        def on_trial_complete(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.heard.append("end")

    notes = Notes()
    space = {"x": tune.choice([1]), "steps": 2}
    Tuner(curve, param_space=space, run_config=RunConfig(callbacks=[notes])).fit()
    assert notes.heard == ["start 0_x=1 {'x': 1}", "loss 2.0", "loss 1.5", "end"]


def test_callbacks_hear_of_rounds_and_checkpoints() -> None:
    class Notes(tune.Callback):
        def __init__(self) -> None:
            self.heard: list[str] = []

        def on_step_begin(self, iteration: int, trials: Any, **info: Any) -> None:
            self.heard.append("begin")

        def on_step_end(self, iteration: int, trials: Any, **info: Any) -> None:
            self.heard.append("end")

        def on_trial_save(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.heard.append(f"save {trial.checkpoint.to_dict()}")

        def on_trial_restore(self, iteration: int, trials: Any, trial: Any, **info: Any) -> None:
            self.heard.append("restore")

    def train(config: dict[str, Any]) -> None:
        if tune.get_checkpoint() is None:
            tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_dict({"step": 1}))
            raise ValueError

    notes = Notes()
    again = tune.FailureConfig(max_failures=1)
    Tuner(train, param_space={}, run_config=RunConfig(callbacks=[notes], failure_config=again)).fit()
    assert [one for one in notes.heard if one not in ("begin", "end")] == ["save {'step': 1}", "restore"]
    rounds = [one for one in notes.heard if one in ("begin", "end")]
    assert rounds == ["begin", "end"] * (len(rounds) // 2)


def test_searches_that_begin_in_the_same_second_have_folders_of_their_own() -> None:
    assert len({RunConfig().folder("train") for _ in range(3)}) == 3


def test_a_scheduler_of_ones_own_decides_at_each_report() -> None:
    class Impatient(FIFOScheduler):  # as in programs for Ray
        def on_trial_result(self, study: Any, trial: Any, result: dict[str, Any]) -> str:
            return self.STOP if result["loss"] < 1.5 else self.CONTINUE

    (result,) = Tuner(curve, param_space={"x": 1}, tune_config=TuneConfig(scheduler=Impatient())).fit()
    assert result.metrics["training_iteration"] == 3


@pytest.mark.parametrize(
    ("settings", "says"),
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
        ({"search_alg": ConcurrencyLimiter(Halves(), 2), "max_concurrent_trials": 3}, "Specify only one"),
        ({"search_alg": BasicVariantGenerator(max_concurrent=2), "max_concurrent_trials": 3}, "Specify only one"),
    ],
)
def test_settings_that_cannot_be_are_refused_before_the_first_trial(settings: Any, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        Tuner(curve, tune_config=TuneConfig(**settings))


def test_mistakes_in_the_trainable_are_told_before_the_first_trial() -> None:
    lock = sys._getframe()
    with pytest.raises(TypeError, match="must take one argument"):
        Tuner(lambda: 1)
    with pytest.raises(ConfigError, match="must be a RunConfig"):
        Tuner(curve, run_config={"name": "a"})  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="unknown setting 'samples'"):
        tune.minimize(curve, {}, samples=3)
    with pytest.raises(SerializationError):
        tune.minimize(tune.with_parameters(curve, data=lock), {})


def test_a_report_that_cannot_be_sent_is_an_error_of_its_trial() -> None:
    def train(config: dict[str, Any]) -> dict[str, Any]:
        return {"x": config["x"], "frame": sys._getframe() if config["x"] == 1 else None}

    results = Tuner(train, param_space={"x": tune.grid_search([0, 1, 2])}).fit()
    assert [result.error is None for result in results] == [True, False, True]
    assert isinstance(results.errors[0], SerializationError)


def test_a_stop_that_ends_good_trials_at_once_is_mentioned(caplog: pytest.LogCaptureFixture) -> None:
    Tuner(curve, tune_config=TuneConfig(metric="loss", mode="min"), run_config=RunConfig(stop={"loss": 0.1}))
    assert "at least 0.1" in caplog.text


def test_a_stop_may_name_what_only_some_reports_have() -> None:
    def train(config: dict[str, Any]) -> None:
        for step in range(10):
            tune.report({"step": step} | ({"accuracy": step / 10} if step % 2 else {}))

    with pytest.warns(UserWarning, match="missing from the report, which contains 'step'"):
        (result,) = Tuner(train, run_config=RunConfig(stop={"accuracy": 0.4})).fit()
    assert result.metrics["accuracy"] == 0.5


def test_metric_and_mode_may_be_named_in_different_places() -> None:
    tuner = Tuner(curve, param_space={"x": tune.grid_search([1, 2])}, tune_config=TuneConfig(mode="min"))
    with pytest.raises(ConfigError, match="no results yet"):
        tuner.get_results()
    results = tuner.fit()
    assert results.get_best_result("loss").config == {"x": 1}
    assert results.get_best_result("loss", "max").config == {"x": 2}
    assert len(tuner.get_results()) == 2
    with pytest.raises(ConfigError, match="got 'maximum'"):
        results.get_best_result("loss", "maximum")


def test_the_best_checkpoints_are_listed_without_the_latest_and_the_best_is_last() -> None:
    def train(config: dict[str, Any]) -> None:
        for loss in (3, 1, 2, 4):
            tune.report({"loss": loss}, checkpoint=tune.Checkpoint.from_dict({"loss": loss}))

    kept = tune.CheckpointConfig(num_to_keep=2, checkpoint_score_attribute="loss", checkpoint_score_order="min")
    tuner = Tuner(train, run_config=RunConfig(checkpoint_config=kept))
    for results in tuner.fit(), tuner.get_results():
        assert [metrics["loss"] for _, metrics in results[0].best_checkpoints] == [2, 1]
        assert results[0].checkpoint is not None
        assert results[0].checkpoint.to_dict() == {"loss": 4}


def test_trials_of_a_partial_and_of_a_lambda_have_names_that_suit_a_folder() -> None:
    for trainable, name in ((functools.partial(squares), "squares"), (lambda config: 1, "lambda")):
        assert tune.minimize(trainable, {"x": 1}).trials[0].name.startswith(f"{name}_")


def test_searches_of_one_name_that_end_in_the_same_second_are_all_kept(tmp_path: pathlib.Path) -> None:
    for _ in range(4):
        tune.minimize(squares, {"x": 1}, name="again")
    assert len(list(tmp_path.glob("again*"))) == 4


def test_report_outside_a_trial_does_nothing() -> None:
    curve({"x": 1})
    assert tune.get_context().get_trial_resources() is None
    assert tune.get_checkpoint() is None
    assert tune.get_context().get_trial_id() is None


def test_an_interrupted_search_goes_on_by_its_name_and_no_ended_trial_runs_again() -> None:
    ran = []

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
    assert len(ran) == 9, "the one that was interrupted ran twice"
    assert len(set(ran)) == 8
    assert [result.config["x"] for result in results] == list(dict.fromkeys(ran))
    # It has ended: the same name begins a new one, and the old one stays.
    again = Tuner(train, param_space=space, run_config=RunConfig(name="night"), **settings).fit()
    assert len(ran) == 17
    assert again.experiment_path == results.experiment_path


@pytest.mark.parametrize("is_drawn", [False, True])
def test_configs_may_hold_refs_and_a_search_goes_on_if_its_space_has_them(is_drawn: bool) -> None:
    interrupts = [KeyboardInterrupt()]

    def train(config: dict[str, Any]) -> int:
        if config["x"] == 2 and interrupts:
            raise interrupts.pop()
        return config["x"] + zmesh.get(config["data"]["ref"])

    ref = zmesh.put(40)
    space = {"x": tune.grid_search([1, 2]), "data": {"ref": tune.choice([ref]) if is_drawn else ref}}
    settings: Any = {"tune_config": TuneConfig(max_concurrent_trials=1), "run_config": RunConfig(name="refs")}
    with pytest.raises(KeyboardInterrupt):
        Tuner(train, param_space=space, **settings).fit()
    again = Tuner(train, param_space=space, **settings)
    if is_drawn:
        with pytest.raises(ConfigError, match="data/ref could not be saved"):
            again.fit()
    else:
        results = again.fit()
        assert [result.metrics["_metric"] for result in results] == [41, 42]
        with pytest.raises(ConfigError, match="param_space is required"):
            Tuner.restore(results.experiment_path, train)
        assert len(Tuner.restore(results.experiment_path, train, param_space=space).fit()) == 2


def test_what_a_function_returns_after_reports_is_added_to_the_last_one() -> None:
    def train(config: dict[str, Any]) -> Any:
        tune.report({"loss": config["x"]})
        return [{"size": 7}, 5, "a model"][config["x"]]

    results = tune.minimize(train, {"x": tune.grid_search([0, 1, 2])}, metric="loss", scheduler=None)
    assert not results.errors
    found = [[result.metrics.get(key) for key in ("loss", "size", "_metric")] for result in results]
    assert found == [[0, 7, None], [1, None, 5], [2, None, None]]


def test_a_search_is_restored_from_its_folder_and_failed_trials_run_again() -> None:
    broken = [True]

    def train(config: dict[str, Any]) -> dict[str, float]:
        if broken[0] and config["x"] == 2:
            raise ValueError("not today")
        return {"loss": config["x"]}

    first = tune.minimize(train, {"x": tune.grid_search([1, 2, 3])}, metric="loss")
    assert first.num_errors == 1
    assert Tuner.can_restore(first.experiment_path)
    seen = Tuner.restore(first.experiment_path, train).get_results()
    assert [result.metrics.get("loss") for result in seen] == [1, None, 3]
    assert isinstance(seen.errors[0], ValueError)
    broken[0] = False
    results = Tuner.restore(first.experiment_path, train, resume_errored=True).fit()
    assert [result.metrics["loss"] for result in results] == [1, 2, 3]
    more = Tuner.restore(first.experiment_path, train, num_samples=2).fit()
    assert [result.metrics["loss"] for result in more] == [1, 2, 3, 1, 2, 3]
    with pytest.raises(ConfigError, match=r"study\.db"):
        Tuner.restore("/nowhere", train)


def test_other_programs_can_read_the_record() -> None:
    results = Tuner(curve, param_space={"x": 1, "steps": 2}).fit()
    base = sqlite3.connect(f"{results.experiment_path}/study.db")
    assert base.execute("select status, json_extract(config, '$.x') from trial").fetchall() == [("TERMINATED", 1)]
    assert base.execute("select iteration, json_extract(metrics, '$.loss') from report").fetchall() == [
        (1, 2),
        (2, 1.5),
    ]
    base.close()


def test_a_population_finds_what_no_member_had() -> None:
    """The state grows fastest at a rate of 0.5; each member begins far from it."""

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
    assert 20 * 0.65 < results.best.metrics["state"] <= 20, "alone, a rate of 0.12 reaches 12.4"


def test_errors_of_zmesh_and_exits_are_errors_of_their_trial() -> None:
    def train(config: dict[str, Any]) -> None:
        if config["exits"]:
            sys.exit(3)
        tune.report({"other": 1})

    space = {"exits": tune.grid_search([True, False])}
    results = Tuner(train, param_space=space, run_config=RunConfig(stop={"loss": 1})).fit()
    assert str(results.errors[0]) == "the trial called sys.exit(3)"
    assert "'loss'" in str(results.errors[1])


class Steps(tune.Trainable):
    """Counts, and can be saved both ways."""

    def setup(self, config: dict[str, Any]) -> None:
        self.count = 0

    def step(self) -> dict[str, Any]:
        self.count += 1
        if self.count == 4 and not self.config["log"].exists():
            self.config["log"].touch()
            raise OSError("a cable")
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
def test_a_class_is_stepped_and_goes_on_from_its_checkpoint(as_dict: bool, tmp_path: pathlib.Path) -> None:
    run = RunConfig(
        failure_config=tune.FailureConfig(max_failures=1),
        checkpoint_config=tune.CheckpointConfig(checkpoint_frequency=2, checkpoint_at_end=True),
    )
    (result,) = Tuner(Steps, param_space={"as_dict": as_dict, "log": tmp_path / "log"}, run_config=run).fit()
    assert result.error is None
    assert [report["count"] for report in result.reports] == [1, 2, 3, 4, 5, 6, 7]
    assert [metrics["count"] for _, metrics in result.best_checkpoints] == [2, 4, 6, 7]
    with pytest.raises(ConfigError, match=r"tune\.Trainable"):
        Tuner(dict)


def test_a_class_is_saved_when_hyperband_pauses_it(tmp_path: pathlib.Path) -> None:
    (tmp_path / "log").touch()
    results = Tuner(
        Steps,
        param_space={"as_dict": True, "log": tmp_path / "log", "x": tune.grid_search(range(10))},
        tune_config=TuneConfig(metric="count", mode="max", scheduler=HyperBandScheduler(max_t=4, reduction_factor=2)),
    ).fit()
    assert results.num_errors == 0
    assert sorted(len(result.reports) for result in results) == [1, 1, 2, 2] + [4] * 6
    assert [report["count"] for report in results[9].reports] == [1, 2, 3, 4], "it went on from its state"


def test_a_report_keeps_what_its_lists_and_arrays_held_at_the_time() -> None:
    def train(config: dict[str, Any]) -> None:
        losses, counts = [], np.zeros(2)
        for step in range(2):
            losses.append(step)
            counts += 1
            tune.report({"losses": losses, "counts": counts})

    reports = Tuner(train).fit()[0].reports
    assert [(one["losses"], list(one["counts"])) for one in reports] == [([0], [1, 1]), ([0, 1], [2, 2])]


def test_a_search_does_not_go_on_with_other_ranges_or_grids() -> None:
    space = {"x": tune.grid_search([1, 2]), "y": tune.uniform(0, 1), "z": tune.choice([object(), {"a": 1}])}
    path = Tuner(squares, param_space=space).fit().experiment_path
    changes = {"x": tune.grid_search([3, 1, 2]), "y": tune.loguniform(0.1, 1), "z": 1, "new": tune.randn()}
    for name, part in changes.items():
        with pytest.raises(ConfigError, match=f"a search space that differs in {name}\\."):
            Tuner.restore(path, squares, param_space=space | {name: part}).fit()
    same = space | {"y": tune.uniform(0.0, 1.0), "z": tune.choice([object(), {"a": 1}])}
    assert len(Tuner.restore(path, squares, param_space=same).fit()) == 2


def test_an_exit_with_code_0_ends_a_trial_well() -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": 1})
        sys.exit(0)

    results = Tuner(train).fit()
    assert (results.errors, results[0].metrics["loss"]) == ([], 1)


def test_a_search_whose_folder_is_removed_returns_its_results(tmp_path: pathlib.Path) -> None:
    class Remover(tune.Callback):
        def on_trial_complete(self, *arguments: Any, **info: Any) -> None:
            shutil.rmtree(tmp_path / "gone", ignore_errors=True)

    results = tune.minimize(squares, {"x": tune.grid_search([1, 2])}, name="gone", callbacks=[Remover()])
    assert results.best.config == {"x": 2}


def test_domains_are_drawn_in_other_kinds_of_dicts_and_tuples() -> None:
    Pair = collections.namedtuple("Pair", ["low", "high"])
    space = {"opt": collections.OrderedDict(rate=tune.choice([1])), "pair": Pair(0, tune.choice([2]))}
    config = Tuner(lambda config: 0, param_space=space).fit()[0].config
    assert (type(config["opt"]), config["opt"]["rate"], config["pair"].high) == (collections.OrderedDict, 1, 2)
    with pytest.raises(ConfigError, match="x/k: grid_search cannot be nested in a sampled value"):
        Tuner(lambda config: 0, param_space={"x": tune.choice([{"k": tune.grid_search([1, 2])}])}).fit()


def test_a_limit_may_be_of_a_nested_metric() -> None:
    def train(config: dict[str, Any]) -> None:
        for step in range(9):
            tune.report({"val": {"step": step}})

    config = TuneConfig(max_concurrent_trials=0)
    results = Tuner(train, tune_config=config, run_config=RunConfig(stop={"val": {"step": 3}})).fit()
    assert results[0].metrics["val/step"] == 3


def test_a_trial_that_ignores_its_checkpoint_is_warned() -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"x": 1}, checkpoint=tune.Checkpoint.from_dict({}))
        raise ValueError("again")

    with pytest.warns(UserWarning, match="without calling tune.get_checkpoint"):
        Tuner(train, run_config=RunConfig(failure_config=tune.FailureConfig(max_failures=1))).fit()


def test_resuming_with_another_constant_warns(caplog):
    space = {"x": tune.grid_search([1, 2]), "model": {"scale": 1, "layers": (2, 3)}}
    path = Tuner(squares, param_space=space).fit().experiment_path
    Tuner.restore(path, squares, param_space=space).fit()
    assert "differs" not in caplog.text
    Tuner.restore(path, squares, param_space=space | {"model": {"scale": 100, "layers": (2, 3)}}).fit()
    assert "param_space differs in model/scale from" in caplog.text


def test_a_trial_that_resumes_at_its_last_iteration_does_not_pass_it():
    def train(config):
        tune.get_checkpoint()
        while True:
            tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_dict({}))

    settings = {"name": "last", "stop": {"training_iteration": 3}}
    tune.run(train, **settings)
    (trial,) = tune.run(train, resume_config=tune.ResumeConfig(finished="resume"), **settings).trials
    assert trial.last_result["training_iteration"] == 3


def test_trials_that_outlast_the_heartbeat_keep_their_own_reports(monkeypatch):
    monkeypatch.setattr("zmesh.tune._execution.slots.HEARTBEAT_S", 0.01)

    def trial(config):
        for _ in range(3):
            time.sleep(0.1)
            tune.report({"x": config["x"]})

    space = {"x": tune.grid_search([1, 2])}
    results = tune.maximize(tune.with_resources(trial, {"cpu": 0.5}), space, metric="x")
    assert [[report["x"] for report in result.reports] for result in results] == [[1, 1, 1], [2, 2, 2]]


def test_one_ctrl_c_stops_a_trial_in_this_process(tmp_path):
    def trial(config):
        signal.raise_signal(signal.SIGINT)
        for _ in range(3000):
            time.sleep(0.01)
        (tmp_path / "finished").touch()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        with pytest.raises(KeyboardInterrupt):
            Tuner(trial).fit()
    finally:
        signal.signal(signal.SIGINT, previous)
    assert not (tmp_path / "finished").exists()
