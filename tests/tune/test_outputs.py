"""The outputs of a search: results, logger files, progress tables, plots, checkpoints and remote storage."""

import contextlib
import csv
import json
import logging
import os
import pathlib
import pickle
import shutil
import sqlite3
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
import zmesh.testing
from tests.tune.records import Record
from zmesh import tune
from zmesh._runs import scratch
from zmesh.exceptions import ConfigError, TuneError
from zmesh.tune import RunConfig, TuneConfig, Tuner
from zmesh.tune._storage import study_db
from zmesh.tune.experiment import Trial
from zmesh.tune.logger import CSVLoggerCallback, JsonLoggerCallback, LoggerCallback
from zmesh.tune.schedulers import ASHAScheduler


@pytest.fixture(autouse=True)
def mesh(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path / "results"))
    with zmesh.testing.mesh():
        yield


def curve(config: dict[str, Any]) -> None:
    for step in range(1, 4):
        tune.report({"loss": config["x"] + 1 / step, "seconds": -config["x"]})


def search(space: dict[str, Any], **run: Any) -> tune.ResultGrid:
    return Tuner(
        curve, param_space=space, tune_config=TuneConfig(metric="loss", mode="min"), run_config=RunConfig(**run)
    ).fit()


GRID = {"x": tune.grid_search([3, 1, 2])}


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_multiple_objectives_have_a_pareto_front_but_no_single_best() -> None:
    def train(config: dict[str, Any]) -> dict[str, float]:
        x = config["x"]
        return {"cost": x, "gain": min(x, 3), "rest": float("nan") if x == 0 else 1}

    space = {"x": tune.grid_search([5, 3, 1, 0, 2, 3])}
    settings = TuneConfig(metric=["cost", "gain"], mode=["min", "max"])
    results = Tuner(train, param_space=space, tune_config=settings).fit()
    assert [result.config["x"] for result in results.pareto()] == [3, 1, 0, 2, 3], (
        "5 costs more and gains no more than 3"
    )
    assert [result.config["x"] for result in results.pareto(["cost", "rest"], ["min", "min"])] == [1]
    assert results.get_best_result("gain", "max").config["x"] == 5
    with pytest.raises(ConfigError, match="pareto"):
        results.best  # noqa: B018
    pytest.importorskip("matplotlib")
    assert results.plot().get_suptitle() == "5 of 6 trials are Pareto-optimal"
    with pytest.raises(ConfigError, match="supports only one metric"):
        Tuner(train, tune_config=TuneConfig(metric=["a", "b"], mode="min", scheduler=ASHAScheduler()))
    with pytest.raises(ConfigError, match="each metric needs a mode"):
        TuneConfig(metric=["a", "b"], mode=["min"])


@pytest.mark.expects_warnings("tune.logger_failed")
def test_loggers_write_their_files_and_a_failing_logger_is_disabled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Broken(LoggerCallback):
        def log_trial_result(self, iteration: int, trial: Any, result: dict[str, Any]) -> None:
            raise OSError("no route")

    results = search(GRID, callbacks=[Broken(), CSVLoggerCallback(), JsonLoggerCallback()])
    for result in results:
        folder = pathlib.Path(result.path)
        rows = list(csv.DictReader((folder / "progress.csv").read_text().splitlines()))
        assert [float(row["loss"]) for row in rows] == [report["loss"] for report in result.reports]
        assert rows[0]["config/x"] == str(result.config["x"])
        lines = [json.loads(line) for line in (folder / "result.json").read_text().splitlines()]
        assert [line["training_iteration"] for line in lines] == [1, 2, 3]
        assert json.loads((folder / "params.json").read_text()) == result.config
    (message,) = caplog.messages
    assert "Broken failed and has been disabled: OSError('no route')" in message


def test_a_custom_logger_can_write_to_the_trial_directory() -> None:
    class NotesLogger(LoggerCallback):
        def log_trial_start(self, trial: Any) -> None:
            pathlib.Path(trial.local_path, "notes").write_text(f"{trial.trainable_name} {trial.config['x']}")

    for result in search(GRID, callbacks=[NotesLogger()]):
        assert pathlib.Path(result.path, "notes").read_text() == f"curve {result.config['x']}"


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_results_load_from_an_experiment_directory_that_has_moved(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("pandas", reason="tables need pandas")

    def train(config: dict[str, Any]) -> None:
        for step in (1, 2):
            state = tune.Checkpoint.from_dict({"step": step})
            tune.report({"loss": config["x"] / step}, checkpoint=state)

    results = tune.minimize(train, GRID, metric="loss", scheduler=tune.schedulers.FIFOScheduler())
    path = shutil.move(results.experiment_path, tmp_path / "moved")
    analysis = tune.ExperimentAnalysis(path)
    assert analysis.best_config == {"x": 1}
    assert [trial.last_result["loss"] for trial in analysis.trials] == [1.5, 0.5, 1]
    assert analysis.best_checkpoint is not None
    assert analysis.best_checkpoint.to_dict() == {"step": 2}
    assert list(analysis.results_df["config/x"]) == [3, 1, 2]
    assert [len(table) for table in analysis.trial_dataframes.values()] == [2, 2, 2]
    result = tune.Result.from_path(path / analysis.best_trial.folder)
    assert (result.metrics["loss"], result.metrics["checkpoint_dir_name"]) == (0.5, "checkpoint_000002")
    assert result.checkpoint is not None
    assert result.checkpoint.path == f"{path}/{analysis.best_trial.folder}/checkpoint_000002"
    with pytest.raises(ConfigError, match="no trial"):
        tune.Result.from_path(path / "nothing")


@pytest.mark.expects_warnings("tune.not_saved")
def test_a_full_disk_logs_one_warning_and_fit_still_returns_all_results(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def connect_with_size_limit(path: str) -> Any:
        connection = connect(path)
        connection.execute("pragma max_page_count=40")  # makes SQLite raise the same error as on a full disk
        return connection

    connect = study_db.connect
    monkeypatch.setattr(study_db, "connect", connect_with_size_limit)
    results = tune.minimize(
        lambda config: {"loss": config["x"], "text": "x" * 9000}, {"x": tune.uniform(0, 1)}, metric="loss"
    )
    assert (len(results), results.num_errors) == (100, 0)
    (record,) = caplog.records
    assert "cannot save the run to" in record.message
    assert "continuing anyway" in record.message
    assert "full" in record.message


def test_a_callback_error_aborts_the_search_which_can_then_resume() -> None:
    broken = [True]

    class FailingCallback(tune.Callback):
        def on_trial_complete(self, trial: Any, **info: Any) -> None:
            if broken[0] and trial.config["x"] == 1:
                raise ValueError("not one")

    settings: dict[str, Any] = {"callbacks": [FailingCallback()], "name": "picky"}
    with pytest.raises(ValueError, match="not one"):
        search(GRID, **settings)
    broken[0] = False
    assert [result.metrics["loss"] for result in search(GRID, **settings)] == [3 + 1 / 3, 1 + 1 / 3, 2 + 1 / 3]


def test_cli_reporter_prints_the_best_trials(capsys: pytest.CaptureFixture[str]) -> None:
    reporter = tune.CLIReporter(metric_columns={"loss": "height"}, max_progress_rows=2, metric="loss", mode="min")
    search(GRID, progress_reporter=reporter)
    assert [line.split() for line in capsys.readouterr().out.splitlines()[:2]] == [
        ["3", "TERMINATED"],
        ["trial", "status", "x", "height"],
    ]
    text = reporter.table(search(GRID, verbose=0).trials)
    assert [line.split()[2:] for line in text.splitlines()[1:]] == [["1", "1.33333"], ["2", "2.33333"], ["more"]]


@pytest.mark.expects_warnings("tune.non_finite_metric")
def test_non_finite_metrics_cause_a_single_warning(caplog: pytest.LogCaptureFixture) -> None:
    results = tune.minimize(lambda config: config["x"], {"x": tune.grid_search([float("nan"), 1.0, float("inf")])})
    assert results.best.config == {"x": 1.0}
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert "_metric=nan" in caplog.text


@pytest.mark.expects_warnings("tune.interrupted")
def test_an_interrupted_search_can_resume_with_more_samples(caplog: pytest.LogCaptureFixture) -> None:
    ran = Record()

    def train(config: dict[str, Any]) -> float:
        ran.append(config["x"])
        if len(ran) == 3:
            raise KeyboardInterrupt
        return float(config["x"])

    space = {"x": tune.uniform(0, 1)}
    with pytest.raises(KeyboardInterrupt):
        tune.minimize(train, space, num_samples=3, max_concurrent_trials=1, name="more")
    assert len(tune.minimize(train, space, num_samples=6, max_concurrent_trials=1, name="more")) == 6
    assert len(ran) == 7


@pytest.mark.expects_warnings("tune.interrupted")
def test_an_interrupted_trial_resumes_from_its_latest_checkpoint() -> None:
    start_steps = Record()

    def train(config: dict[str, Any]) -> None:
        checkpoint = tune.get_checkpoint()
        start_steps.append(0 if checkpoint is None else checkpoint.to_dict()["step"])
        for step in range(start_steps[-1] + 1, 5):
            tune.report({"loss": step}, checkpoint=tune.Checkpoint.from_dict({"step": step}))
            if start_steps == [0] and step == 3:
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        tune.minimize(train, {}, num_samples=1, metric="loss", name="steps")
    (result,) = tune.minimize(train, {}, num_samples=1, metric="loss", name="steps")
    assert start_steps == [0, 3]
    assert [report["training_iteration"] for report in result.reports] == [1, 2, 3, 4]


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
@pytest.mark.expects_warnings("tune.failed_trials", "tune.unused_checkpoint")
def test_a_search_resumes_from_remote_storage_without_a_local_copy(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("fsspec", reason="in the extra `tune`")
    broken = [True]

    def train(config: dict[str, Any]) -> None:
        with tune.Checkpoint.from_dict({"x": config["x"]}).as_directory() as path:
            tune.report({"loss": config["x"]}, checkpoint=tune.Checkpoint.from_directory(path))
        if broken[0] and config["x"] == 1:  # this is the best trial so far, so ASHA has not stopped it
            raise ValueError("not today")

    results = tune.minimize(train, GRID, metric="loss", storage_path="memory://bucket", name="far")
    assert results.experiment_path == "memory://bucket/far"
    assert results.num_errors == 1
    shutil.rmtree(tmp_path / "results")
    broken[0] = False
    resumed = Tuner.restore("memory://bucket/far", train, resume_errored=True).fit()
    assert [result.metrics["loss"] for result in resumed] == [3, 1, 2]
    assert resumed.best.checkpoint is not None
    assert resumed.best.checkpoint.to_dict() == {"x": 1}
    with pytest.raises(ConfigError, match="no experiment found"):
        Tuner.restore("memory://bucket/near", train)
    with pytest.raises(ConfigError, match=r"not known: nowhere$"):
        RunConfig(storage_path="nowhere://bucket").check_storage()


def test_an_unwritable_storage_path_is_rejected_before_the_first_trial(tmp_path: pathlib.Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot write results"):
        Tuner(curve, run_config=RunConfig(storage_path=tmp_path / "file" / "results"))


@pytest.mark.expects_warnings("tune.failed_trials")
def test_an_empty_or_missing_checkpoint_directory_fails_its_trial(tmp_path: pathlib.Path) -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": 1}, checkpoint=tune.Checkpoint.from_directory(config["folder"]))

    (tmp_path / "empty").mkdir()
    folders = tune.grid_search([str(tmp_path / "empty"), str(tmp_path / "gone")])
    results = Tuner(train, param_space={"folder": folders}).fit()
    assert [isinstance(error, FileNotFoundError) for error in results.errors] == [True, True]


def test_a_lent_checkpoint_is_deleted_when_its_owner_is_garbage_collected(tmp_path: pathlib.Path) -> None:
    (tmp_path / "state").write_text("1")
    lent = tune.Checkpoint.from_directory(tmp_path).lent(str(tmp_path / "lent"))
    lent.own()
    (tmp_path / "state").write_text("2")
    reader = pickle.loads(pickle.dumps(lent))
    lent.keep(str(tmp_path / "kept"))
    assert pathlib.Path(reader.path, "state").read_text() == "1"
    del lent
    assert not pathlib.Path(reader.path).exists()
    assert (tmp_path / "kept" / "state").read_text() == "1"


def test_every_copy_of_a_checkpoint_is_independent_of_the_original_arrays(tmp_path: pathlib.Path) -> None:
    weights = np.zeros((300, 300), order="F")
    checkpoint = tune.Checkpoint.from_dict({"step": 1, "weights": weights, "bias": weights[0]})
    checkpoint.set_metadata({"by": "me"})
    copies = [pickle.loads(pickle.dumps(checkpoint)), checkpoint.lent(str(tmp_path)), checkpoint.shared()]
    copies.append(pickle.loads(pickle.dumps(copies[1])))
    copies.append(tune.Checkpoint.merged([tune.Checkpoint.from_dict({"step": 2}).shared(), checkpoint.shared()]))
    checkpoint.keep(str(tmp_path / "kept"))
    weights += 1
    for copy in (*copies, checkpoint, tune.Checkpoint(tmp_path / "kept")):
        state = copy.to_dict()
        assert (state["step"], state["weights"].sum(), state["bias"].sum()) == (1, 0, 0)
        state["weights"] += 1  # must not affect the checkpoint
        assert copy.to_dict()["weights"].sum() == 0
        assert copy.get_metadata() == {"by": "me"}


def lend(checkpoint: tune.Checkpoint, folder: pathlib.Path) -> tune.Checkpoint:
    lent = checkpoint.lent(str(folder))
    lent.own()
    return lent


def test_checkpoint_files_are_never_overwritten(tmp_path: pathlib.Path) -> None:
    def state(step: int) -> tune.Checkpoint:
        return lend(tune.Checkpoint.from_dict({"step": step, "weights": np.full(10_000, step)}), tmp_path)

    first = state(1)
    reader = pickle.loads(pickle.dumps(first))
    assert reader.to_dict()["step"] == 1
    with open(f"{first.location}/values.0", "rb") as file:
        del first
        second = state(2)
        assert np.fromfile(file, int).max() == 1
    with pytest.raises(FileNotFoundError):
        reader.to_dict()
    second.keep(str(tmp_path / "kept"))
    del second
    third = state(3)
    assert tune.Checkpoint(tmp_path / "kept").to_dict()["weights"].max() == 2
    mapped = np.memmap(f"{pickle.loads(pickle.dumps(third)).path}/values.0", int, "r")
    del third
    state(4)
    assert mapped.max() == 3


def test_a_checkpoint_dropped_by_retention_stays_readable_while_referenced(
    tmp_path: pathlib.Path,
) -> None:
    donor = Trial(0, "donor", "donor", {})
    with contextlib.closing(study_db.StudyDB(str(tmp_path))) as db:
        checkpoints = []
        for step in (1, 2):
            donor.add((step, 0.0, 0.0, {}, lend(tune.Checkpoint.from_dict({"step": step}), tmp_path / "lent")))
            donor.keep_best(tune.CheckpointConfig(num_to_keep=1))
            db.persist_checkpoints(donor, last=True)
            checkpoints.append(donor.rows[-1][4])
        assert os.listdir(tmp_path / "donor") == ["checkpoint_000002"]
        assert [checkpoint.shared().to_dict() for checkpoint in checkpoints if checkpoint is not None] == [
            {"step": 1},
            {"step": 2},
        ]


def test_orphaned_checkpoint_directories_are_removed(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    checkpoint = tune.Checkpoint.from_dict({"epoch": 1})
    orphan, young = (tmp_path / f"{scratch.host_prefix()}{name}" for name in ("orphan", "young"))
    for folder in (orphan, young):
        folder.mkdir()
    for path in (checkpoint.path, orphan):
        os.utime(path, (0, 0))
    scratch.remove_orphans.cache_clear()
    with scratch.folder() as path:
        assert not orphan.exists()
        assert young.exists()
        assert checkpoint.to_dict() == {"epoch": 1}
    assert not pathlib.Path(path).exists()


def test_run_experiments_and_run_accept_registered_trainables() -> None:
    tune.register_trainable("curve", curve)
    trials = tune.run_experiments({"old": {"run": "curve", "config": GRID, "stop": {"training_iteration": 2}}})
    assert [trial.last_result["training_iteration"] for trial in trials] == [2, 2, 2]
    settings: dict[str, Any] = {"metric": "loss", "mode": "min", "scheduler": "fifo", "search_alg": "random"}
    restarted = tune.run(
        "curve", config=GRID, name="old", resume_config=tune.ResumeConfig(finished="restart"), **settings
    )
    assert [trial.last_result["training_iteration"] for trial in restarted.trials] == [3, 3, 3]
    assert restarted.trials[0].trial_id == trials[0].trial_id
    with pytest.raises(ConfigError, match='"restart" or "skip"'):
        tune.ResumeConfig(errored="again")
    with pytest.raises(ConfigError, match="register_trainable"):
        Tuner("straight")
    assert isinstance(tune.create_searcher("random"), tune.search.BasicVariantGenerator)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: tune.minimize(curve, [1]), "must be a dict"),  # type: ignore[arg-type]
        (lambda: tune.choice("relu"), "requires a non-empty list"),
        (lambda: Tuner(curve, param_space={"x": [tune.uniform]}), "x/0 is the function uniform"),
        (lambda: tune.uniform("0", 1), "must be numbers"),  # type: ignore[arg-type]
        (lambda: RunConfig(callbacks=tune.Callback()), "list of instances"),  # type: ignore[arg-type]
        (lambda: RunConfig(callbacks=[tune.Callback]), "list of instances"),
        (lambda: search(GRID, callbacks=[print]), "instances of tune.Callback"),
        (lambda: RunConfig(name=3), "must be a directory name"),  # type: ignore[arg-type]
        (lambda: Tuner(curve, tune_config=TuneConfig(scheduler=ASHAScheduler(metric="loss", mode="x"))), "got 'x'"),
        (lambda: RunConfig(failure_config={"max_failures": 2}), "must be a FailureConfig"),  # type: ignore[arg-type]
        (
            lambda: tune.schedulers.PopulationBasedTraining(hyperparam_mutations={"a": {"b": 3}}),
            "a/b in hyperparam_mutations must be",
        ),
    ],
)
def test_invalid_arguments_raise_config_error_immediately(make: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()


def test_a_trainable_with_an_incompatible_signature_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"with \(config\): missing a required argument: 'b'"):
        Tuner(lambda a, b: 1)
    with pytest.raises(TypeError, match="unexpected keyword argument 'data'"):
        Tuner(tune.with_parameters(curve, data=3))


@pytest.mark.expects_warnings("tune.failed_trials")
def test_the_error_for_missing_results_names_the_cause() -> None:
    with pytest.raises(TuneError, match=r"3 trials failed, the first with TaskError\(ZeroDivisionError\)"):
        tune.minimize(lambda config: 1 / 0, GRID).best  # noqa: B018
    with pytest.raises(TuneError, match="must return or yield a number"):
        tune.minimize(lambda config: "good", GRID).best  # noqa: B018
    with pytest.raises(TuneError, match=r"must return a number or a dict, or call tune\.report"):
        tune.minimize(lambda config: None, GRID).best  # noqa: B018
    with pytest.raises(TuneError, match="3 trials failed"):
        tune.minimize(lambda config: 1 / 0, GRID).plot()
    with pytest.raises(TuneError, match="reported 'loss'; the reported metrics are _metric"):
        tune.minimize(lambda config: config["x"], GRID).get_best_result("loss", "min")


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_the_plot_shows_none_as_a_parameter_value() -> None:
    pytest.importorskip("matplotlib")
    results = tune.minimize(lambda config: config["depth"] or 0, {"depth": tune.grid_search([None, 5])})
    assert {label.get_text() for label in results.plot().axes[1].get_xticklabels()} == {"None", "5"}


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_the_plot_distinguishes_closures_with_the_same_name() -> None:
    pytest.importorskip("matplotlib")

    def multiplier(factor: int) -> Any:
        def times(value: int) -> int:
            return factor * value

        return times

    results = tune.minimize(lambda config: config["f"](1), {"f": tune.grid_search([multiplier(2), multiplier(3), abs])})
    assert {label.get_text() for label in results.plot().axes[1].get_xticklabels()} == {"times(2)", "times(3)", "abs"}


def test_result_from_path_has_the_same_best_checkpoints_as_fit() -> None:
    def train(config: dict[str, Any]) -> None:
        for loss in (2, 1, 3, 4):
            tune.report({"loss": loss}, checkpoint=tune.Checkpoint.from_dict({}))

    retention = tune.CheckpointConfig(2, "loss", "min")
    (result,) = Tuner(train, run_config=RunConfig(checkpoint_config=retention)).fit()
    for loaded in (result, tune.Result.from_path(result.path)):
        assert [metrics["loss"] for _, metrics in loaded.best_checkpoints] == [2, 1]


@pytest.mark.parametrize("setting", ["checkpoint_frequency", "checkpoint_at_end"])
def test_class_only_checkpoint_options_are_rejected_for_a_function(setting: str) -> None:
    options: dict[str, Any] = {setting: 1}
    with pytest.raises(ConfigError, match=rf"{setting}= applies only to .* report\(.*checkpoint="):
        Tuner(curve, run_config=RunConfig(checkpoint_config=tune.CheckpointConfig(**options)))


@pytest.mark.expects_warnings("tune.failed_trials")
def test_a_metric_too_large_for_a_float_fails_its_trial() -> None:
    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": config["x"] or -(10**400)}, checkpoint=tune.Checkpoint.from_dict({}))

    retention = tune.CheckpointConfig(1, "loss")
    results = tune.minimize(train, {"x": tune.grid_search([0, 1.5])}, checkpoint_config=retention)
    assert "too large for a float" in str(results[0].error)
    assert results.best.config == {"x": 1.5}
    assert tune.Result.from_path(results[0].path).error is not None


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_reusing_a_name_with_a_different_storage_url_is_rejected() -> None:
    pytest.importorskip("fsspec", reason="in the extra `libraries`")
    tune.minimize(lambda config: 1, {}, name="same", storage_path="memory://one")
    with pytest.raises(ConfigError, match="already contains the local copy of memory://one/same"):
        tune.minimize(lambda config: 1, {}, name="same", storage_path="memory://other")


def test_the_best_checkpoints_are_persisted_while_the_trial_runs(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_disk: list[str] = []

    def train(config: dict[str, Any]) -> None:
        for step in range(1, 7):
            monkeypatch.setattr(study_db, "CHECKPOINT_INTERVAL_S", 0.0 if step == 6 else 1e9)
            tune.report({"loss": abs(step - 2)}, checkpoint=tune.Checkpoint.from_dict({"step": step}))
        on_disk.extend(sorted(path.name for path in tmp_path.rglob("checkpoint_*")))

    retention = tune.CheckpointConfig(1, "loss", "min")
    Tuner(train, run_config=RunConfig(stop=lambda trial_id, result: False, checkpoint_config=retention)).fit()
    assert on_disk == ["checkpoint_000002", "checkpoint_000006"]


def test_a_custom_searcher_resumes_from_its_saved_state() -> None:
    class Counting(tune.search.Searcher):
        count = 0

        def suggest(self, trial_id: str) -> Any:
            self.count += 1
            return {"x": self.count}

    def identity(config: dict[str, Any]) -> int:
        return int(config["x"])

    first = tune.minimize(identity, {}, search_alg=Counting(), num_samples=3)
    resumed = Tuner.restore(first.experiment_path, identity, num_samples=5).fit()
    assert [result.config["x"] for result in resumed] == [1, 2, 3, 4, 5]


def test_minimize_lets_a_good_trial_run_to_completion() -> None:
    results = tune.minimize(lambda config: ({"loss": 1 / step} for step in range(1, 301)), {})
    assert results.best.metrics["training_iteration"] == 300


def test_a_trainable_class_saves_a_final_checkpoint_by_default() -> None:
    class Once(tune.Trainable):
        def step(self) -> dict[str, Any]:
            return {"done": True}

        def save_checkpoint(self, checkpoint_dir: str) -> dict[str, Any]:
            return {"weights": 7}

    checkpoint = Tuner(Once).fit()[0].checkpoint
    assert checkpoint is not None
    assert checkpoint.to_dict() == {"weights": 7}
    never = RunConfig(checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=False))
    assert Tuner(Once, run_config=never).fit()[0].checkpoint is None


@pytest.mark.parametrize("at_end", [None, True])
def test_a_trainable_class_resumes_from_the_state_that_pbt_copied(at_end: bool | None) -> None:
    class Member(tune.Trainable):
        def setup(self, config: dict[str, Any], **parameters: Any) -> None:
            self.first = config["x"]

        def step(self) -> dict[str, Any]:
            return {"first": self.first}

        def save_checkpoint(self, checkpoint_dir: str) -> dict[str, Any]:
            return {"first": self.first}

        def load_checkpoint(self, checkpoint: Any) -> None:
            self.first = checkpoint["first"]

    scheduler = tune.schedulers.PopulationBasedTraining("training_iteration", None, None, 1, 0, {"x": [1, 2]})
    results = tune.maximize(
        Member,
        {"x": tune.grid_search([2, 1])},
        scheduler=scheduler,
        max_concurrent_trials=1,
        stop={"training_iteration": 4},
        checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=at_end),
    )
    assert [result.metrics["first"] for result in results] == [2, 2]


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_results_at_a_url_are_not_confused_with_a_local_run_of_the_same_name(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("fsspec", reason="in the extra `libraries`")

    def train(config: dict[str, Any]) -> None:
        tune.report({"loss": config["x"]}, tune.Checkpoint.from_dict(config))

    results = tune.minimize(train, {"x": 1}, name="both", storage_path="memory://read")
    shutil.rmtree(tmp_path / "results")
    tune.minimize(train, {"x": 2}, name="both")
    checkpoint = tune.Result.from_path(results[0].path).checkpoint
    assert checkpoint is not None
    assert checkpoint.to_dict() == tune.ExperimentAnalysis(results.experiment_path).best_config == {"x": 1}
    with pytest.raises(ConfigError, match="is needed for the local copy of memory://read/both"):
        Tuner.restore(results.experiment_path, train)


@pytest.mark.slow  # needs an optional dependency, which CI installs only for slow tests
def test_restore_accepts_a_storage_filesystem(tmp_path: pathlib.Path) -> None:
    files = pytest.importorskip("fsspec", reason="in the extra `libraries`").filesystem("memory")
    tune.minimize(abs_of_x, GRID, name="given", storage_path="/in", storage_filesystem=files)
    shutil.rmtree(tmp_path / "results")
    assert Tuner.can_restore("/in/given", storage_filesystem=files)
    assert len(Tuner.restore("/in/given", abs_of_x, storage_filesystem=files).get_results()) == 3


def abs_of_x(config: dict[str, Any]) -> float:
    return float(abs(config["x"]))


@pytest.mark.expects_warnings("tune.large_config")
def test_a_large_constant_causes_a_warning_and_is_abbreviated_in_json(caplog: pytest.LogCaptureFixture) -> None:
    results = tune.minimize(lambda config: 1, {"rows": np.random.default_rng(0).random(200_000)}, num_samples=2)
    assert caplog.text.count("use tune.with_parameters") == 1
    with contextlib.closing(sqlite3.connect(f"{results.experiment_path}/study.db")) as connection:
        assert connection.execute("select max(length(config)) from trial").fetchone()[0] < 1000
    assert len(tune.Result.from_path(results[0].path).config["rows"]) == 200_000
