"""What only real workers can show: deaths, time limits, CPUs. Few tests, as each takes a second."""

import gc
import io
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


def test_a_trial_whose_process_was_killed_is_tried_as_often_as_the_config_says(tmp_path: pathlib.Path) -> None:
    """Also if it was given to the process in a bunch, with others that then run again."""

    def train(config: dict[str, Any]) -> dict[str, int]:
        if config["x"] in (300, 301):
            with open(tmp_path / "log", "a") as log:
                log.write(f"{config['x']}\n")
            if config["x"] == 300 or (tmp_path / "log").read_text().count("301") == 1:
                os.kill(os.getpid(), signal.SIGKILL)
        return {"x": config["x"], "pid": os.getpid()}

    space = {"x": tune.grid_search(list(range(400)))}
    results = Tuner(train, param_space=space).fit()
    assert sorted((tmp_path / "log").read_text().split()) == ["300", "301"]
    assert [result.config["x"] for result in results if result.error is not None] == [300, 301]
    assert len(results) == 400
    assert isinstance(results.errors[0], ActorDiedError)
    assert results.errors[0].signal_name == "SIGKILL"
    (tmp_path / "log").unlink()
    again = RunConfig(failure_config=FailureConfig(max_failures=1))
    results = Tuner(train, param_space=space, run_config=again).fit()
    assert sorted((tmp_path / "log").read_text().split()) == ["300", "300", "301", "301"]
    assert [result.config["x"] for result in results if result.error is not None] == [300]


def test_trials_clean_up_when_the_search_is_broken_off(tmp_path: pathlib.Path) -> None:
    """By Ctrl-C, or by an error as here; also a trial that waits for a decision, and one that never reports."""

    class Breaks(tune.Callback):
        def on_trial_result(self, **info: Any) -> None:
            if len(list(tmp_path.iterdir())) == 2:
                raise ValueError("enough")

    def train(config: dict[str, Any]) -> None:
        mark = tmp_path / str(config["x"])
        mark.touch()
        try:
            while True:
                if config["x"] == 1:
                    tune.report({"loss": 1})
                time.sleep(0.01)
        finally:
            mark.unlink()

    run = RunConfig(callbacks=[Breaks()], stop=lambda trial_id, result: False)
    with pytest.raises(ValueError, match="enough"):
        Tuner(train, param_space={"x": tune.grid_search([1, 2])}, run_config=run).fit()
    assert not list(tmp_path.iterdir())


def test_a_trial_may_submit_tasks_though_trials_have_all_cpus(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> int:
        pathlib.Path("notes").write_text(str(config["x"]))
        return sum(zmesh.get([zmesh.remote(abs).remote(-config["x"]) for _ in range(3)]))

    results = tune.minimize(train, {"x": tune.grid_search([1, 2, 3, 4])}, storage_path=tmp_path)
    assert [result.metrics["_metric"] for result in results] == [3, 6, 9, 12]
    for result in results:
        assert pathlib.Path(result.path, "notes").read_text() == str(result.config["x"]), "a folder of its own"
    assert not list(tmp_path.glob("*/.work*"))


@pytest.mark.slow
@pytest.mark.parametrize(("how", "step"), [("reports", 2), ("waits", 1), ("sleeps", 1)])
def test_what_has_run_when_the_time_is_over_is_a_result(
    how: str, step: int, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trial that does not report is interrupted, and killed if that does not help."""
    if how == "sleeps":
        monkeypatch.setattr(controller, "GRACE_S", 0.1)

    def train(config: dict[str, Any]) -> None:
        tune.report({"step": 1})
        try:
            while True:
                time.sleep(600 if how == "sleeps" else 0.01)
                if how == "reports":
                    tune.report({"step": 2})
        finally:
            (tmp_path / "end").touch()

    (result,) = Tuner(train, tune_config=TuneConfig(time_budget_s=1.0)).fit()
    assert (result.metrics["step"], result.error) == (step, None)
    assert (tmp_path / "end").exists() == (how != "sleeps")


def test_no_trial_is_forgotten_when_reports_and_decisions_cross() -> None:
    def train(config: dict[str, Any]) -> None:
        slots.DELIVER_S = 0.0005  # in the worker: deliveries fall between reports that need a decision
        for step in range(1, 17):
            time.sleep(config["x"] * 0.0005)
            tune.report({"loss": config["x"] + 1 / step})

    scheduler = ASHAScheduler(metric="loss", mode="min", max_t=16)
    config = TuneConfig(num_samples=60, scheduler=scheduler)
    results = Tuner(train, param_space={"x": tune.uniform(0, 1)}, tune_config=config).fit()
    assert results.num_terminated == 60
    assert {result.metrics["training_iteration"] for result in results} <= {1, 4, 16}


def test_members_of_a_population_stop_where_they_are_told_to_and_not_before() -> None:
    """A report may cross with the decision to pause."""

    def train(config: dict[str, Any]) -> None:
        slots.DELIVER_S = 0.0
        begun = tune.get_checkpoint()
        for step in range(1 if begun is None else begun.to_dict()["step"] + 1, 50):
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
    assert all(report["step"] == report["training_iteration"] for report in reports), "also with the state of another"
    assert [result.metrics["step"] for result in results] == [40] * 6


def test_resources_may_be_of_several_bundles_or_depend_on_the_config() -> None:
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
def test_resources_that_no_host_has_are_an_error(needs: Any) -> None:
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
def test_no_ended_trial_runs_again_after_the_program_was_killed(tmp_path: pathlib.Path) -> None:
    log = tmp_path / "log"
    log.touch()
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, str(tmp_path / "program.py"), str(log)]
    program = subprocess.Popen(command)
    until(lambda: len(log.read_text().splitlines()) >= 10)
    program.kill()
    program.wait()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == "40 40\n", done.stderr
    ran = log.read_text().splitlines()
    assert set(ran) == {str(x) for x in range(40)}
    assert len(ran) <= 40 + 4, "at most those that ran, or had just ended, in the two workers"


def test_what_a_trial_prints_is_in_its_folder(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> int:
        print("x is", config["x"])
        sys.stderr.writelines(["careful", "\n"])
        logger = logging.getLogger("of-the-test")
        if not logger.handlers:  # the next trial may find the handler of the one before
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


def test_paths_in_the_working_directory_of_a_trial_stay_valid() -> None:
    def train(config: dict[str, Any]) -> dict[str, str]:
        here = os.getcwd()
        if config["x"] % 2:
            pathlib.Path(here, "model").write_text(str(config["x"]))
        return {"here": here}

    results = Tuner(train, param_space={"x": tune.grid_search(list(range(20)))}).fit()
    for result in results:
        assert result.metrics["here"] == result.path
        if result.config["x"] % 2:
            assert pathlib.Path(result.path, "model").read_text() == str(result.config["x"])
        else:
            assert not os.path.exists(result.path)


def test_a_process_that_dies_just_after_a_report_does_not_lose_its_checkpoint() -> None:
    def train(config: dict[str, Any]) -> dict[str, int]:
        checkpoint = tune.get_checkpoint()
        if checkpoint is None:
            time.sleep(0.15)  # work that is worth keeping
            tune.report({"epoch": 1}, checkpoint=tune.Checkpoint.from_dict({"epoch": 1}))
            os._exit(1)
        return {"from": checkpoint.to_dict()["epoch"]}

    results = Tuner(train, run_config=RunConfig(failure_config=FailureConfig(max_failures=1))).fit()
    assert results.errors == []
    assert results[0].metrics["from"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "together"), [(None, 2), (3, 3)])
def test_trials_that_need_nothing_run_side_by_side(tmp_path: pathlib.Path, limit: int | None, together: int) -> None:
    """As many as there are CPUs, unless `max_concurrent_trials` names a number."""
    begun = tmp_path / "begun"
    begun.mkdir()

    def train(config: dict[str, Any]) -> None:
        (begun / str(os.getpid())).touch()
        until(lambda: len(os.listdir(begun)) == together)

    config = TuneConfig(num_samples=together, max_concurrent_trials=limit)
    assert Tuner(tune.with_resources(train, {"cpu": 0}), tune_config=config).fit().errors == []


@pytest.mark.slow
def test_a_trial_that_needs_nothing_may_ask_for_its_resources() -> None:
    train = tune.with_resources(lambda config: {"has": tune.get_context().get_trial_resources()}, {"cpu": 0})
    assert Tuner(train).fit()[0].metrics["has"] is None


@pytest.mark.parametrize(("reuse", "counts"), [(None, [1, 1, 1]), (True, [1, 2, 3])])
def test_a_trial_does_not_see_what_the_one_before_has_changed(reuse: bool | None, counts: list[int]) -> None:
    """But for the variables of its function, if the config asks for processes to be used again."""
    calls = []

    def train(config: dict[str, Any], model: dict[str, int], weights: Any) -> dict[str, float]:
        calls.append(config)
        model["bias"] += 1
        weights += 1
        return {"calls": len(calls), "sum": model["bias"] + weights[0]}

    trainable = tune.with_parameters(train, model={"bias": 0}, weights=np.zeros(100_000))
    config = TuneConfig(num_samples=3, max_concurrent_trials=1, reuse_actors=reuse)
    results = Tuner(trainable, tune_config=config).fit()
    assert [(one.metrics["calls"], one.metrics["sum"]) for one in results] == [(count, 2) for count in counts]


def test_a_trial_for_whose_config_no_host_has_room_fails_alone() -> None:
    trainable = tune.with_resources(lambda config: 1, lambda config: {"cpu": config["x"]})
    results = Tuner(trainable, param_space={"x": tune.grid_search([1, 64, 2])}).fit()
    assert [type(one.error) for one in results] == [type(None), TaskUnschedulableError, type(None)]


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


def test_threads_that_libraries_leave_cost_no_process() -> None:
    def train(config: dict[str, Any]) -> dict[str, int]:
        import tqdm

        list(tqdm.trange(2, file=io.StringIO()))  # its monitor stays
        pool = vars(tqdm).setdefault("pool_of_the_test", ThreadPoolExecutor(1))
        pool.submit(tune.report, {"pid": os.getpid()}).result()
        return {"threads": sum(one.name.startswith(("tqdm", "ThreadPool")) for one in threading.enumerate())}

    results = Tuner(train, tune_config=TuneConfig(num_samples=3, max_concurrent_trials=1)).fit()
    assert {(one.metrics["pid"], one.metrics["threads"]) for one in results} == {(results[0].metrics["pid"], 2)}


def test_trials_that_fail_fast_has_cut_off_go_on_after_restore(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        if config["x"] == 1:
            until((tmp_path / "heard").exists)
            raise ValueError("first")
        if tune.get_checkpoint() is None:
            tune.report({"step": 1}, tune.Checkpoint.from_dict({}))
            until((tmp_path / "mended").exists)
        tune.report({"step": 2})

    class Hears(tune.Callback):
        def on_trial_result(self, **info: Any) -> None:
            (tmp_path / "heard").touch()

    run = RunConfig(storage_path=tmp_path, failure_config=FailureConfig(fail_fast=True), callbacks=[Hears()])
    results = Tuner(train, param_space={"x": tune.grid_search([1, 2, 3])}, run_config=run).fit()
    assert (len(results), results.num_errors, results.num_terminated) == (2, 1, 0)
    (tmp_path / "mended").touch()
    again = Tuner.restore(results.experiment_path, train).fit()
    assert [[report["step"] for report in one.reports] for one in again] == [[], [1, 2], [1, 2]]
    assert (again.num_errors, again.num_terminated) == (1, 2)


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
keeps = tune.CheckpointConfig(num_to_keep=2)
run = tune.RunConfig(name="study", storage_path=sys.argv[1], stop=stop, checkpoint_config=keeps)
tune.Tuner(train, run_config=run).fit()
"""


@pytest.mark.slow
@pytest.mark.parametrize("written_s", [0, 600])
@pytest.mark.parametrize("resumes", [True, False])
def test_num_to_keep_holds_after_the_program_was_killed(resumes: bool, written_s: int, tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        """It has nothing left to report."""

    done = subprocess.run([sys.executable, "-c", KEEPS_TWO, str(tmp_path), str(written_s)], check=False)
    assert done.returncode == -signal.SIGKILL
    assert len(list(tmp_path.glob("study/*/checkpoint_*"))) <= 2
    (result,) = Tuner.restore(tmp_path / "study", train, resume_unfinished=resumes).fit()
    kept = sorted(tmp_path.glob("study/*/checkpoint_*"))
    assert [str(path) for path in kept] == [checkpoint.path for checkpoint, _ in result.best_checkpoints]
    steps = [tune.Checkpoint(path).to_dict()["step"] for path in kept]
    assert steps == [result.metrics["step"] - 1, result.metrics["step"]]


def test_a_trial_whose_process_was_killed_for_good_keeps_its_checkpoint() -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_dict({"step": 1}))
        os.kill(os.getpid(), signal.SIGKILL)

    asks_each_time = RunConfig(stop=lambda trial_id, result: False)
    results = Tuner(train, run_config=asks_each_time).fit()
    assert results.num_errors == 1
    for found in (results, Tuner.restore(results.experiment_path, train).get_results()):
        assert found[0].checkpoint is not None
        assert found[0].checkpoint.to_dict() == {"step": 1}


DIES_AFTER_A_COMPARISON = """
import os, signal, sys
import zmesh
from zmesh import tune
from zmesh.tune._storage.study_db import StudyDB

def train(config):
    saved = tune.get_checkpoint()
    for step in range(saved.to_dict()["step"] + 1 if saved else 1, 4):
        tune.report({"step": step}, tune.Checkpoint.from_dict({"step": step}))

def save(record, trials, goals, real=StudyDB.save):
    trials = list(trials)
    real(record, trials, goals)
    if any(trial.pruned for trial in trials):
        os.kill(os.getpid(), signal.SIGKILL)

StudyDB.save = save
zmesh.init("local", num_cpus=1)
scheduler = tune.schedulers.HyperBandScheduler(max_t=3)
config = tune.TuneConfig(metric="step", mode="max", num_samples=5, scheduler=scheduler)
tune.Tuner(train, tune_config=config, run_config=tune.RunConfig(name="study", storage_path=sys.argv[1])).fit()
"""


@pytest.mark.slow
def test_trials_that_were_ended_in_a_pause_have_their_checkpoints_after_a_kill(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        """It has nothing left to report."""

    done = subprocess.run([sys.executable, "-c", DIES_AFTER_A_COMPARISON, str(tmp_path)], check=False)
    assert done.returncode == -signal.SIGKILL
    results = Tuner.restore(tmp_path / "study", train).fit()
    saved = [one.checkpoint and one.checkpoint.to_dict() for one in results]
    assert saved == [{"step": one.metrics["step"]} for one in results]
    assert len(saved) == 5


def test_trials_know_the_directory_of_the_program_and_may_stay_there(monkeypatch: pytest.MonkeyPatch) -> None:
    def train(config: dict[str, Any]) -> dict[str, str]:
        return {"here": os.getcwd(), "before": os.environ["TUNE_ORIG_WORKING_DIR"]}

    (result,) = Tuner(train).fit()
    assert (result.metrics["here"], result.metrics["before"]) == (result.path, os.getcwd())
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")
    assert Tuner(train).fit()[0].metrics["here"] == os.getcwd()


def test_a_callback_sees_a_trial_as_it_was_at_the_report() -> None:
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
def test_actors_in_the_garbage_of_a_trial_leave_their_cpus_to_the_next() -> None:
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
def test_a_trial_ends_well_whatever_it_does_with_the_stop(kind: str) -> None:
    def train(config: dict[str, Any]) -> None:
        while True:
            try:
                tune.report({"loss": 1})
            except BaseException as error:
                if kind != "catches":
                    raise (RuntimeError() if kind == "wraps" else BaseExceptionGroup("", [error])) from error

    results = tune.run(train, stop={"training_iteration": 2}, num_samples=3)
    assert [len(trial.rows) for trial in results.trials] == [2, 2, 2]


def test_a_trial_has_neither_the_seeds_nor_the_start_method_of_the_one_before() -> None:
    def draws(config: dict[str, Any]) -> dict[str, float]:
        drawn = {"python": random.random(), "numpy": np.random.random()}
        random.seed(0)
        np.random.seed(0)
        return drawn

    def starts(config: dict[str, Any]) -> None:
        multiprocessing.set_start_method("spawn")

    one_by_one = TuneConfig(num_samples=3, max_concurrent_trials=1)
    results = Tuner(draws, tune_config=one_by_one).fit()
    assert len({one.metrics[name] for one in results for name in ("python", "numpy")}) == 6
    assert Tuner(starts, tune_config=one_by_one).fit().num_terminated == 3


def test_ctrl_c_waits_for_the_end_of_a_step_unless_it_comes_again() -> None:
    class Presses(tune.Callback):
        def __init__(self, times: int) -> None:
            self.times, self.done = times, 0

        def on_trial_start(self, **info: Any) -> None:
            for _ in range(self.times):
                signal.raise_signal(signal.SIGINT)
                self.done += 1

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        for presses in (Presses(1), Presses(2)):
            with pytest.raises(KeyboardInterrupt):
                tune.run(lambda config: 1, callbacks=[presses])
            assert presses.done == 1
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.slow
def test_the_ranks_of_a_trial_that_is_killed_leave_their_cpus() -> None:
    class Kills(zmesh.train.UserCallback):
        def after_report(self, run_context: Any, metrics: Any, checkpoint: Any) -> None:
            os.kill(os.getpid(), signal.SIGKILL)

    trainer = zmesh.train.DataParallelTrainer(lambda: zmesh.train.report({}), run_config=RunConfig(callbacks=[Kills()]))
    assert Tuner(trainer).fit().num_errors == 1
    until(lambda: zmesh.available_resources().get("CPU") == 2)
