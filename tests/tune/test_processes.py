"""Behaviour that needs real worker processes: crashes, time budgets, resources and isolation between trials."""

import gc
import logging
import multiprocessing
import os
import pathlib
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh import tune
from zmesh.exceptions import ActorDiedError, TaskUnschedulableError
from zmesh.tune import FailureConfig, RunConfig, TuneConfig, Tuner
from zmesh.tune._execution import controller, slots
from zmesh.tune.schedulers import ASHAScheduler, PopulationBasedTraining


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@pytest.mark.expects_warnings("tune.failed_trials")
def test_a_killed_trial_is_retried_up_to_max_failures(tmp_path: pathlib.Path) -> None:
    """In a batch, only the trial that was running is charged with the failure."""

    def train(config: dict[str, Any]) -> dict[str, int]:
        if config["x"] in (300, 301):
            with open(tmp_path / "log", "a") as log:
                log.write(f"{config['x']}\n")
            if config["x"] == 300 or (tmp_path / "log").read_text().count("301") == 1:
                os.kill(os.getpid(), signal.SIGKILL)
        return {"x": config["x"], "pid": os.getpid()}

    space = {"x": tune.grid_search(list(range(400)))}
    results = Tuner(train, param_space=space, tune_config=TuneConfig(reuse_actors=True)).fit()
    assert sorted((tmp_path / "log").read_text().split()) == ["300", "301"]
    assert [result.config["x"] for result in results if result.error is not None] == [300, 301]
    assert len(results) == 400
    assert isinstance(results.errors[0], ActorDiedError)
    assert results.errors[0].signal_name == "SIGKILL"
    (tmp_path / "log").unlink()
    retry_once = RunConfig(failure_config=FailureConfig(max_failures=1))
    results = Tuner(train, param_space=space, run_config=retry_once).fit()
    assert sorted((tmp_path / "log").read_text().split()) == ["300", "300", "301", "301"]
    assert [result.config["x"] for result in results if result.error is not None] == [300]


def test_trials_run_their_finally_blocks_when_the_search_is_aborted(tmp_path: pathlib.Path) -> None:
    """One trial waits for a decision and the other never reports. Ctrl-C takes the same path as this error."""

    class FailingCallback(tune.Callback):
        def on_trial_result(self, **info: Any) -> None:
            if len(list(tmp_path.iterdir())) == 2:
                raise ValueError("enough")

    def train(config: dict[str, Any]) -> None:
        marker = tmp_path / str(config["x"])
        marker.touch()
        try:
            while True:
                if config["x"] == 1:
                    tune.report({"loss": 1})
                time.sleep(0.01)
        finally:
            marker.unlink()

    run = RunConfig(callbacks=[FailingCallback()], stop=lambda trial_id, result: False)
    with pytest.raises(ValueError, match="enough"):
        Tuner(train, param_space={"x": tune.grid_search([1, 2])}, run_config=run).fit()
    assert not list(tmp_path.iterdir())


def test_a_trial_can_run_tasks_while_trials_reserve_all_cpus(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> int:
        pathlib.Path("notes").write_text(str(config["x"]))
        return sum(zmesh.get([zmesh.remote(abs).remote(-config["x"]) for _ in range(3)]))

    results = tune.minimize(train, {"x": tune.grid_search([1, 2, 3, 4])}, storage_path=tmp_path)
    assert [result.metrics["_metric"] for result in results] == [3, 6, 9, 12]
    for result in results:
        assert pathlib.Path(result.path, "notes").read_text() == str(result.config["x"]), (
            "each trial has its own directory"
        )
    assert not list(tmp_path.glob("*/.work*"))


@pytest.mark.slow
@pytest.mark.parametrize(("behavior", "step"), [("reports", 2), ("waits", 1), ("sleeps", 1)])
def test_a_trial_keeps_its_reports_when_the_time_budget_expires(
    behavior: str, step: int, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trial that does not report is interrupted, and killed if that does not help."""
    if behavior == "sleeps":
        monkeypatch.setattr(controller, "GRACE_S", 0.1)

    def train(config: dict[str, Any]) -> None:
        tune.report({"step": 1})
        try:
            while True:
                time.sleep(600 if behavior == "sleeps" else 0.01)
                if behavior == "reports":
                    tune.report({"step": 2})
        finally:
            (tmp_path / "end").touch()

    (result,) = Tuner(train, tune_config=TuneConfig(time_budget_s=1.0)).fit()
    assert (result.metrics["step"], result.error) == (step, None)
    assert (tmp_path / "end").exists() == (behavior != "sleeps")


def test_every_trial_finishes_when_reports_race_with_decisions() -> None:
    def train(config: dict[str, Any]) -> None:
        slots.DELIVER_S = 0.0005  # makes the slot deliver reports while the trial runs between decisions
        for step in range(1, 17):
            time.sleep(config["x"] * 0.0005)
            tune.report({"loss": config["x"] + 1 / step})

    scheduler = ASHAScheduler(metric="loss", mode="min", max_t=16)
    config = TuneConfig(num_samples=60, scheduler=scheduler)
    results = Tuner(train, param_space={"x": tune.uniform(0, 1)}, tune_config=config).fit()
    assert results.num_terminated == 60
    assert {result.metrics["training_iteration"] for result in results} <= {1, 4, 16}


def test_pbt_trials_run_exactly_to_the_stop_condition() -> None:
    """A trial may report again before the decision to pause it arrives."""

    def train(config: dict[str, Any]) -> None:
        slots.DELIVER_S = 0.0
        checkpoint = tune.get_checkpoint()
        for step in range(1 if checkpoint is None else checkpoint.to_dict()["step"] + 1, 50):
            tune.report({"loss": config["x"], "step": step}, checkpoint=tune.Checkpoint.from_dict({"step": step}))

    population = PopulationBasedTraining(
        "training_iteration", perturbation_interval=2, hyperparam_mutations={"x": tune.uniform(0, 1)}
    )
    results = Tuner(
        train,
        param_space={"x": tune.uniform(0, 1)},
        tune_config=TuneConfig(metric="loss", mode="min", num_samples=6, scheduler=population),
        run_config=RunConfig(stop={"training_iteration": 40}, checkpoint_config=tune.CheckpointConfig(num_to_keep=1)),
    ).fit()
    assert results.num_errors == 0
    reports = [report for result in results for report in result.reports]
    assert all(report["step"] == report["training_iteration"] for report in reports), "even after copying a donor"
    assert [result.metrics["step"] for result in results] == [40] * 6


def test_resources_can_be_a_placement_group_or_a_function_of_the_config() -> None:
    def train(config: dict[str, Any]) -> dict[str, float]:
        reserved = tune.get_context().get_trial_resources()
        assert reserved is not None
        results = zmesh.get([zmesh.remote(abs).remote(-config["x"]) for _ in range(3)])
        return {"cpus": reserved.head_cpus, "bundles": len(reserved.bundles), "sum": sum(results)}

    space = {"x": tune.grid_search([1, 2, 1])}
    group = tune.PlacementGroupFactory([{"CPU": 1}, {"CPU": 1}])
    for needs, cpus, bundles in ((group, [1, 1, 1], 2), (lambda config: {"cpu": config["x"]}, [1, 2, 1], 1)):
        results = Tuner(tune.with_resources(train, needs), param_space=space).fit()
        assert [result.metrics["cpus"] for result in results] == cpus
        assert {result.metrics["bundles"] for result in results} == {bundles}
        assert [result.metrics["sum"] for result in results] == [3, 6, 3]


@pytest.mark.parametrize("needs", [{"cpu": 1, "gpu": 3}, tune.PlacementGroupFactory([{"CPU": 1}, {"GPU": 3}])])
def test_infeasible_resources_raise_an_error(needs: Any) -> None:
    trainable = tune.with_resources(lambda config: 1, needs)
    with pytest.raises(TaskUnschedulableError, match="GPU"):
        tune.minimize(trainable, {})


PROGRAM = """
import pathlib, sys, time
import zmesh
from zmesh import tune

def train(config):
    time.sleep(0.02)
    with open(sys.argv[1], "a") as log:
        log.write(f"{config['x']}\\n")
    return {"loss": config["x"]}

zmesh.init("local", num_cpus=2)
results = tune.minimize(train, {"x": tune.grid_search(list(range(40)))}, name="study", num_samples=1)
print(len(results), results.num_terminated)
"""


@pytest.mark.slow
def test_saved_trials_are_not_repeated_after_the_driver_is_killed(tmp_path: pathlib.Path) -> None:
    log = tmp_path / "log"
    log.touch()
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, str(tmp_path / "program.py"), str(log)]
    program = subprocess.Popen(command)
    until(lambda: len(log.read_text().splitlines()) >= 10)
    program.kill()
    program.wait()
    completed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert completed.stdout == "40 40\n", completed.stderr
    ran = log.read_text().splitlines()
    assert set(ran) == {str(x) for x in range(40)}
    assert len(ran) <= 40 + 4, "each of the two workers repeats at most its running trial and the previous one"


def test_log_to_file_writes_output_to_the_trial_directory(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> int:
        print("x is", config["x"])
        sys.stderr.writelines(["careful", "\n"])
        logger = logging.getLogger("of-the-test")
        if not logger.handlers:  # a reused process still has the previous trial's handler
            logger.addHandler(logging.StreamHandler())
        logger.warning("x was %s", config["x"])
        return int(config["x"])

    def read(result: tune.Result, name: str) -> str:
        return pathlib.Path(result.path, name).read_text()

    settings = {"storage_path": tmp_path, "max_concurrent_trials": 1}
    space = {"x": tune.grid_search([1, 2])}
    for result in tune.minimize(train, space, log_to_file=True, **settings):
        x = result.config["x"]
        assert read(result, "stdout") == f"x is {x}\n"
        assert read(result, "stderr") == f"careful\nx was {x}\n"
    results = tune.minimize(train, space, log_to_file="log/all.txt", **settings)
    assert read(results[1], "log/all.txt") == "x is 2\ncareful\nx was 2\n"


def has_run_in_its_directory(result: Any) -> bool:
    if result.metrics["hostname"] == os.uname().nodename:
        return result.metrics["here"] == result.path
    return os.path.basename(result.metrics["here"]) == os.path.basename(result.path)  # a private one


def test_a_trial_runs_in_its_own_directory_which_is_kept_unless_empty() -> None:
    def train(config: dict[str, Any]) -> dict[str, str]:
        here = os.getcwd()
        if config["x"] % 2:
            pathlib.Path(here, "model").write_text(str(config["x"]))
        return {"here": here}

    results = Tuner(train, param_space={"x": tune.grid_search(list(range(20)))}).fit()
    for result in results:
        assert has_run_in_its_directory(result)
        if result.config["x"] % 2:
            assert pathlib.Path(result.path, "model").read_text() == str(result.config["x"])
        else:
            assert not os.path.exists(result.path)


def test_a_checkpoint_survives_a_crash_right_after_its_report() -> None:
    def train(config: dict[str, Any]) -> dict[str, int]:
        checkpoint = tune.get_checkpoint()
        if checkpoint is None:
            time.sleep(0.15)  # simulates training
            tune.report({"epoch": 1}, checkpoint=tune.Checkpoint.from_dict({"epoch": 1}))
            os._exit(1)
        return {"from": checkpoint.to_dict()["epoch"]}

    results = Tuner(train, run_config=RunConfig(failure_config=FailureConfig(max_failures=1))).fit()
    assert results.errors == []
    assert results[0].metrics["from"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "concurrency"), [(None, 2), (3, 3)])
def test_trials_without_resources_run_concurrently(tmp_path: pathlib.Path, limit: int | None, concurrency: int) -> None:
    """One trial runs per CPU, unless `max_concurrent_trials` is set."""
    started = tmp_path / "begun"
    started.mkdir()

    def train(config: dict[str, Any]) -> None:
        (started / str(os.getpid())).touch()
        until(lambda: len(os.listdir(started)) == concurrency)

    config = TuneConfig(num_samples=concurrency, max_concurrent_trials=limit)
    assert Tuner(tune.with_resources(train, {"cpu": 0}), tune_config=config).fit().errors == []


@pytest.mark.slow
def test_get_trial_resources_returns_none_without_resources() -> None:
    train = tune.with_resources(lambda config: {"has": tune.get_context().get_trial_resources()}, {"cpu": 0})
    assert Tuner(train).fit()[0].metrics["has"] is None


@pytest.mark.parametrize(("reuse", "counts"), [(None, [1, 1, 1]), (True, [1, 2, 3])])
def test_a_trial_does_not_see_changes_made_by_the_previous_trial(reuse: bool | None, counts: list[int]) -> None:
    """With `reuse_actors=True`, the function's captured variables persist, but its parameters still do not."""
    calls = []

    def train(config: dict[str, Any], model: dict[str, int], weights: Any) -> dict[str, float]:
        calls.append(config)
        os.environ["CALLS"] = os.environ.get("CALLS", "") + "x"
        assert len(os.environ["CALLS"]) == len(calls)
        model["bias"] += 1
        weights += 1
        return {"calls": len(calls), "sum": model["bias"] + weights[0]}

    trainable = tune.with_parameters(train, model={"bias": 0}, weights=np.zeros(100_000))
    config = TuneConfig(num_samples=3, max_concurrent_trials=1, reuse_actors=reuse)
    results = Tuner(trainable, tune_config=config).fit()
    assert [(result.metrics["calls"], result.metrics["sum"]) for result in results] == [(count, 2) for count in counts]


@pytest.mark.expects_warnings("tune.failed_trials")
def test_an_unschedulable_config_fails_only_its_trial() -> None:
    trainable = tune.with_resources(lambda config: 1, lambda config: {"cpu": config["x"]})
    results = Tuner(trainable, param_space={"x": tune.grid_search([1, 64, 2])}).fit()
    assert [type(result.error) for result in results] == [type(None), TaskUnschedulableError, type(None)]


@pytest.mark.parametrize("kind", ["loop", "timer", "pool"])
def test_a_thread_that_outlives_its_trial_does_not_report_for_the_next(kind: str, tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> dict[str, int]:
        def late() -> None:
            until((tmp_path / "second").exists)
            tune.report({"x": 1, "pid": os.getpid()})
            (tmp_path / "reported").touch()

        if config["x"] == 2:
            (tmp_path / "second").touch()
            if int((tmp_path / "first").read_text()) == os.getpid() and kind != "timer":
                until((tmp_path / "reported").exists)
            return {"x": 2, "pid": os.getpid()}
        (tmp_path / "first").write_text(str(os.getpid()))
        if kind == "pool":
            job = ThreadPoolExecutor(1).submit(late)
            until(job.running)
        else:
            (threading.Timer(600, late) if kind == "timer" else threading.Thread(target=late)).start()
        return {"x": 1, "pid": os.getpid()}

    config = TuneConfig(max_concurrent_trials=1)
    first, second = Tuner(train, param_space={"x": tune.grid_search([1, 2])}, tune_config=config).fit()
    assert [report["x"] for report in second.reports] == [2]
    assert first.metrics["pid"] != second.metrics["pid"]


@pytest.mark.expects_warnings("tune.failed_trials")
def test_trials_stopped_by_fail_fast_resume_after_restore(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        if config["x"] == 1:
            until((tmp_path / "reported").exists)
            raise ValueError("first")
        if tune.get_checkpoint() is None:
            tune.report({"step": 1}, tune.Checkpoint.from_dict({}))
            until((tmp_path / "fixed").exists)
        tune.report({"step": 2})

    class ReportMarker(tune.Callback):
        def on_trial_result(self, **info: Any) -> None:
            (tmp_path / "reported").touch()

    run = RunConfig(storage_path=tmp_path, failure_config=FailureConfig(fail_fast=True), callbacks=[ReportMarker()])
    results = Tuner(train, param_space={"x": tune.grid_search([1, 2, 3])}, run_config=run).fit()
    assert (len(results), results.num_errors, results.num_terminated) == (2, 1, 0)
    (tmp_path / "fixed").touch()
    resumed = Tuner.restore(results.experiment_path, train).fit()
    assert [[report["step"] for report in result.reports] for result in resumed] == [[], [1, 2], [1, 2]]
    assert (resumed.num_errors, resumed.num_terminated) == (1, 2)


KEEPS_TWO = """
import os, signal, sys
import zmesh
from zmesh import tune
from zmesh.tune._execution import controller
from zmesh.tune._storage import study_db

controller.SAVE_INTERVAL_S = 0.0
study_db.CHECKPOINT_INTERVAL_S = float(sys.argv[2])

def train(config):
    for step in range(1, 10):
        tune.report({"step": step}, tune.Checkpoint.from_dict({"step": step}))

def stop(trial_id, result):
    if result["step"] == 8 and os.getpid() == program:
        os.kill(program, signal.SIGKILL)

program = os.getpid()
zmesh.init("local", num_cpus=1)
retention = tune.CheckpointConfig(num_to_keep=2)
run = tune.RunConfig(name="study", storage_path=sys.argv[1], stop=stop, checkpoint_config=retention)
tune.Tuner(train, run_config=run).fit()
"""


@pytest.mark.slow
@pytest.mark.parametrize("interval_s", [0, 600])
@pytest.mark.parametrize("resumes", [True, False])
def test_num_to_keep_is_enforced_after_the_driver_is_killed(
    resumes: bool, interval_s: int, tmp_path: pathlib.Path
) -> None:
    def train(config: dict[str, Any]) -> None:
        """Report nothing, so that the results come only from the killed program."""

    completed = subprocess.run([sys.executable, "-c", KEEPS_TWO, str(tmp_path), str(interval_s)], check=False)
    assert completed.returncode == -signal.SIGKILL
    assert len(list(tmp_path.glob("study/*/checkpoint_*"))) <= 2
    (result,) = Tuner.restore(tmp_path / "study", train, resume_unfinished=resumes).fit()
    kept = sorted(tmp_path.glob("study/*/checkpoint_*"))
    assert [str(path) for path in kept] == [checkpoint.path for checkpoint, _ in result.best_checkpoints]
    steps = [tune.Checkpoint(path).to_dict()["step"] for path in kept]
    assert steps == [result.metrics["step"] - 1, result.metrics["step"]]


@pytest.mark.expects_warnings("tune.failed_trials")
def test_a_killed_trial_without_retries_keeps_its_checkpoint() -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_dict({"step": 1}))
        os.kill(os.getpid(), signal.SIGKILL)

    decide_at_every_report = RunConfig(stop=lambda trial_id, result: False)
    results = Tuner(train, run_config=decide_at_every_report).fit()
    assert results.num_errors == 1
    for grid in (results, Tuner.restore(results.experiment_path, train).get_results()):
        assert grid[0].checkpoint is not None
        assert grid[0].checkpoint.to_dict() == {"step": 1}


DIES_AFTER_A_COMPARISON = """
import os, signal, sys
import zmesh
from zmesh import tune
from zmesh.tune._storage.study_db import StudyDB

def train(config):
    saved = tune.get_checkpoint()
    for step in range(saved.to_dict()["step"] + 1 if saved else 1, 4):
        tune.report({"step": step}, tune.Checkpoint.from_dict({"step": step}))

def save(db, trials, goals, original_save=StudyDB.save):
    trials = list(trials)
    original_save(db, trials, goals)
    if any(trial.pruned for trial in trials):
        os.kill(os.getpid(), signal.SIGKILL)

StudyDB.save = save
zmesh.init("local", num_cpus=1)
scheduler = tune.schedulers.HyperBandScheduler(max_t=3)
config = tune.TuneConfig(metric="step", mode="max", num_samples=5, scheduler=scheduler)
tune.Tuner(train, tune_config=config, run_config=tune.RunConfig(name="study", storage_path=sys.argv[1])).fit()
"""


@pytest.mark.slow
def test_trials_pruned_while_paused_keep_their_checkpoints_after_the_driver_is_killed(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        """Report nothing, so that the results come only from the killed program."""

    completed = subprocess.run([sys.executable, "-c", DIES_AFTER_A_COMPARISON, str(tmp_path)], check=False)
    assert completed.returncode == -signal.SIGKILL
    results = Tuner.restore(tmp_path / "study", train).fit()
    saved = [result.checkpoint and result.checkpoint.to_dict() for result in results]
    assert saved == [{"step": result.metrics["step"]} for result in results]
    assert len(saved) == 5


def test_tune_orig_working_dir_and_ray_chdir_to_trial_dir_are_supported(monkeypatch: pytest.MonkeyPatch) -> None:
    def train(config: dict[str, Any]) -> dict[str, str]:
        return {"here": os.getcwd(), "before": os.environ["TUNE_ORIG_WORKING_DIR"]}

    (result,) = Tuner(train).fit()
    assert (has_run_in_its_directory(result), result.metrics["before"]) == (True, os.getcwd())
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")
    assert Tuner(train).fit()[0].metrics["here"] == os.getcwd()


def test_a_callback_sees_the_trial_state_as_of_each_report() -> None:
    seen = []

    class Watcher(tune.Callback):
        def on_trial_result(self, iteration: int, trials: Any, trial: Any, result: Any, **info: Any) -> None:
            seen.append((result["step"], trial.last_result["step"], trial.is_finished()))

    def train(config: dict[str, Any]) -> None:
        for step in (3, 1, 2):
            tune.report({"step": step})

    analysis = tune.run(train, callbacks=[Watcher()], metric="step", mode="max")
    assert seen == [(3, 3, False), (1, 1, False), (2, 2, False)]
    trial = analysis.best_trial
    assert (trial.status, trial.path) == (trial.TERMINATED, analysis.best_path)
    assert trial.metric_analysis == {"step": {"min": 1, "max": 3, "avg": 2, "last": 2}}


@pytest.mark.slow
def test_actors_in_reference_cycles_release_their_cpus_for_the_next_trial() -> None:
    @zmesh.remote(num_cpus=1)
    class Helper:
        def answer(self) -> int:
            return 1

    def train(config: dict[str, Any]) -> int:
        gc.disable()
        cycle: list[Any] = [Helper.remote()]
        cycle.append(cycle)
        return int(zmesh.get(cycle[0].answer.remote(), timeout=60))

    assert Tuner(train, tune_config=TuneConfig(num_samples=2, max_concurrent_trials=1)).fit().num_terminated == 2


@pytest.mark.parametrize("kind", ["catches", "wraps", "group"])
@pytest.mark.expects_warnings("tune.unstoppable_trial")
def test_a_trial_that_catches_or_wraps_trial_stopped_still_terminates(kind: str) -> None:
    def train(config: dict[str, Any]) -> None:
        while True:
            try:
                tune.report({"loss": 1})
            except BaseException as error:
                if kind != "catches":
                    raise (RuntimeError() if kind == "wraps" else BaseExceptionGroup("", [error])) from error

    results = tune.run(train, stop={"training_iteration": 2}, num_samples=3)
    assert [len(trial.rows) for trial in results.trials] == [2, 2, 2]


def test_random_seeds_and_the_start_method_are_reset_between_trials() -> None:
    def draw_and_seed(config: dict[str, Any]) -> dict[str, float]:
        drawn = {"python": random.random(), "numpy": np.random.random()}
        random.seed(0)
        np.random.seed(0)
        return drawn

    def set_start_method(config: dict[str, Any]) -> None:
        multiprocessing.set_start_method("spawn")

    sequential = TuneConfig(num_samples=3, max_concurrent_trials=1)
    results = Tuner(draw_and_seed, tune_config=sequential).fit()
    assert len({result.metrics[name] for result in results for name in ("python", "numpy")}) == 6
    assert Tuner(set_start_method, tune_config=sequential).fit().num_terminated == 3


@pytest.mark.expects_warnings("tune.interrupted")
def test_the_first_ctrl_c_is_deferred_and_the_second_is_immediate() -> None:
    class PressCtrlC(tune.Callback):
        def __init__(self, times: int) -> None:
            self.times, self.done = times, 0

        def on_trial_start(self, **info: Any) -> None:
            for _ in range(self.times):
                signal.raise_signal(signal.SIGINT)
                self.done += 1

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        for callback in (PressCtrlC(1), PressCtrlC(2)):
            with pytest.raises(KeyboardInterrupt):
                tune.run(lambda config: 1, callbacks=[callback])
            assert callback.done == 1
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, previous)


@pytest.mark.slow
@pytest.mark.expects_warnings("tune.failed_trials")
def test_the_train_workers_of_a_killed_trial_release_their_cpus() -> None:
    class KillProcess(zmesh.train.UserCallback):
        def after_report(self, run_context: Any, metrics: Any, checkpoint: Any) -> None:
            os.kill(os.getpid(), signal.SIGKILL)

    trainer = zmesh.train.DataParallelTrainer(
        lambda: zmesh.train.report({}), run_config=RunConfig(callbacks=[KillProcess()])
    )
    assert Tuner(trainer).fit().num_errors == 1
    until(lambda: zmesh.available_resources().get("CPU") == 2)


@pytest.mark.parametrize("syncs", [False, True])
def test_a_trials_files_leave_another_host_only_if_they_are_synced(syncs: bool) -> None:
    def train(config: dict[str, Any]) -> int:
        return pathlib.Path("notes").write_text("kept")

    (result,) = Tuner(train, run_config=RunConfig(sync_config=tune.SyncConfig(sync_artifacts=syncs))).fit()
    assert pathlib.Path(result.path, "notes").exists() == (syncs or result.metrics["hostname"] == os.uname().nodename)
