"""The ranks of concurrent trials share the program's directory, and no trial ends with another's model."""

import pytest

from tests.laptop import Project

pytestmark = pytest.mark.slow

PRELUDE = """
import fcntl, os, shutil, subprocess, tarfile, time, zmesh
from pathlib import Path
from zmesh import train, tune

zmesh.init("local", num_cpus=2)
marks = Path("marks").absolute()
shutil.rmtree(marks, ignore_errors=True)
marks.mkdir()

def meet(name):
    (marks / name).touch()
    while len(os.listdir(marks)) < 2:
        time.sleep(0.05)

def save(config, folder="out"):
    os.makedirs(folder, exist_ok=True)
    subprocess.run(f"printf {config['name']} > {folder}/weights", shell=True)
    meet(config["name"])
    train.report({"loss": ord(config["name"])}, train.Checkpoint.from_directory(folder))

def search(trainable, **settings):
    space = {"train_loop_config": {"name": tune.grid_search([*"abc"])}}
    config = tune.TuneConfig(metric="loss", mode="min", **settings)
    results = tune.Tuner(trainable, param_space=space, tune_config=config, run_config=tune.RunConfig(verbose=0)).fit()
    assert not results.errors, results.errors
    return results

def show(results):
    print(*(Path(result.checkpoint.path, "weights").read_text() for result in results))
"""
SAME_PATH = "show(search(train.DataParallelTrainer(save)))"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.delenv("TEST_SEPARATE_HOSTS", raising=False)  # the trials must share a directory
    return Project(tmp_path, "one host")


SHARING = """
def loop(config):
    assert subprocess.getoutput("find data -type f") == "data/rows.csv"
    with tarfile.open(config["name"] + ".tar", "w") as archive:
        archive.add("data")
        assert archive.getmember("data/rows.csv").size == 4
    save(config, "out/" + config["name"])
    with open("lock", "w") as lock, open("log", "a") as log:
        fcntl.flock(lock, fcntl.LOCK_EX)
        Path("count").write_text(str(int(Path("count").read_text()) + 1))
        log.write(config["name"])

show(search(train.DataParallelTrainer(loop)))
"""


def test_trials_share_inputs_locks_and_logs(project):
    (project.path / "data").mkdir()
    (project.path / "data" / "rows.csv").write_text("rows")
    (project.path / "count").write_text("0")
    assert [project.run(PRELUDE + SHARING).stdout for _ in range(2)] == ["a b c\n"] * 2
    assert (project.path / "count").read_text() == "6"
    assert sorted((project.path / "log").read_text()) == [*"aabbcc"]


LATE = """
def loop(config):  # a is stopped with the weights of b, and c has started, before b reports
    name, is_first_attempt = config["name"], not (marks / "c").exists()
    os.makedirs("out", exist_ok=True)
    if not is_first_attempt or name == "b":
        Path("out/weights").write_text(name)
    meet(name)
    while name == "b" and not (marks / "c").exists():
        time.sleep(0.05)
    while True:
        train.report({"loss": 1}, train.Checkpoint.from_directory("out"))

results = search(train.DataParallelTrainer(loop), scheduler=tune.schedulers.ASHAScheduler(max_t=2))
assert [result.metrics["training_iteration"] for result in results] == [2, 2, 2]
show(tune.Tuner.restore(results.experiment_path, train.DataParallelTrainer(loop)).get_results())
"""
NESTED = """
from zmesh.tune.integration.ray_train import TuneReportCallback

def loop(config):
    assert train.get_checkpoint() is None
    save(config)
    time.sleep(1)

def trial(config):
    run = train.RunConfig(name="inner", callbacks=[TuneReportCallback()])
    train.DataParallelTrainer(loop, run_config=run, **config).fit()

show(search(tune.with_resources(trial, {"cpu": 0})))
"""
READ_BACK = """
import torch

def loop(config):
    torch.save(config["name"], "best.pt")
    meet(config["name"])
    train.report({"loss": 0, "name": torch.load(Path("best.pt"))})

print(*(result.metrics["name"] for result in search(train.DataParallelTrainer(loop))))
"""
RENAMED = READ_BACK.replace(', "best.pt")', ', config["name"]); os.replace(config["name"], "best.pt")')


@pytest.mark.expects_warnings("tune.shared_path")
@pytest.mark.parametrize(
    "program", [SAME_PATH, LATE, NESTED, READ_BACK, RENAMED], ids=["plain", "late", "nested", "torch", "renamed"]
)
def test_trials_that_keep_their_models_at_one_path_take_turns(project, program):
    for _ in range(2):
        done = project.run(PRELUDE + program)
        assert done.stdout == "a b c\n"
        assert done.stderr.count("one at a time") == 1


def test_trials_that_do_not_overlap_may_use_one_path(project):
    program = "(marks / 'x').touch(); show(search(train.DataParallelTrainer(save), max_concurrent_trials=1))"
    assert project.run(PRELUDE + program).stdout == "a b c\n"


def test_a_scheduler_that_pauses_trials_refuses_one_path(project):
    program = "search(train.DataParallelTrainer(save), scheduler=tune.schedulers.HyperBandScheduler())"
    assert "ConfigError: trials that ran at the same time" in project.run(PRELUDE + program, status=1).stderr


@pytest.mark.parametrize("setting", "01")
def test_the_variable_selects_the_directory(project, monkeypatch, setting):
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", setting)
    assert (project.run(PRELUDE + SAME_PATH).stdout == "a b c\n") == (setting == "1")
    assert (project.path / "out").exists() == (setting == "0")
