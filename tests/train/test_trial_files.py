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
    run = tune.RunConfig(verbose=0, stop={"training_iteration": 3})
    results = tune.Tuner(trainable, param_space=space, tune_config=config, run_config=run).fit()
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
def loop(config):
    name, path = config["name"], Path("best.npy")
    {}
    {}
    meet(name)
    with open("log", "a") as log:
        log.write(name + {})
    train.report({{"loss": 0}})

Path("log").write_text("")
search(train.DataParallelTrainer(loop))
print(*sorted(Path("log").read_text()))
"""
FORMATS = {
    "pickle": ("import pickle", "path.write_bytes(pickle.dumps(name))", "pickle.loads(path.read_bytes())"),
    "numpy": ("import numpy", "numpy.save(path, name)", "str(numpy.load(path))"),
    "renamed": ("", "Path(name).write_text(name); os.replace(name, path)", "path.read_text()"),
    "torch": (
        "import importlib; torch = importlib.import_module('torch')",
        "torch.save(name, path)",
        "torch.load(path)",
    ),
    "safetensors": (
        "import numpy; from safetensors.numpy import load_file, save_file",
        "save_file({name: numpy.ones(1)}, path)",
        "min(load_file(path))",
    ),
    "torchscript": (
        "import torch; model = torch.nn.Linear(1, ord(name))",
        "torch.jit.trace(model, torch.ones(1)).save(path)",
        "chr(len(torch.jit.load(path).bias))",
    ),
    "xgboost": (
        "import xgboost as x; rows = x.DMatrix([[1]], label=[1], feature_names=[name])",
        "x.train({}, rows, 1).save_model('best.json')",
        "x.Booster(model_file='best.json').feature_names[0]",
    ),
    "lightgbm": (
        "import lightgbm as l, numpy; rows = l.Dataset(numpy.ones((2, 1)), [0, 1], feature_name=[name])",
        "l.train({'verbose': -1}, rows, 1).save_model(path)",
        "l.Booster(model_file=path).feature_name()[0]",
    ),
    "h5py": (
        "import h5py",
        "with h5py.File(path, 'w', locking=False) as file: file[name] = 1",
        "min(h5py.File(path, locking=False))",
    ),
    "thread": (
        "from concurrent.futures import ThreadPoolExecutor; pool = ThreadPoolExecutor()",
        "saved = pool.submit(path.write_text, name); train.report({'loss': 0}); saved.result()",
        "pool.submit(path.read_text).result()",
    ),
    "many files": (
        "for n in range(210): Path(f'{name}{n}').write_text('')",
        "path.write_text(name)",
        "path.read_text()",
    ),
}
PAUSING = """
def loop(config):
    train.get_checkpoint()
    while True:
        save(config)

mutations = {"train_loop_config": {"x": [1]}}
pbt = tune.schedulers.PopulationBasedTraining(
    "training_iteration", perturbation_interval=1, quantile_fraction=0, hyperparam_mutations=mutations
)
show(search(train.DataParallelTrainer(loop), scheduler=pbt))
"""


@pytest.mark.expects_warnings("tune.shared_path")
@pytest.mark.parametrize("program", [SAME_PATH, NESTED, PAUSING], ids=["plain", "nested", "pausing"])
def test_trials_that_report_one_directory_take_turns(project, program):
    for _ in range(2):
        done = project.run(PRELUDE + program)
        assert done.stdout == "a b c\n"
        assert done.stderr.count("one at a time") == 1


@pytest.mark.expects_warnings("tune.shared_path")
@pytest.mark.parametrize("kind", FORMATS)
def test_no_attempt_reads_back_the_file_of_another_trial(project, kind):
    for _ in range(2):
        assert project.run(PRELUDE + READ_BACK.format(*FORMATS[kind])).stdout == "a a b b c c\n"


LOCKED = """
def loop(config):
    os.makedirs("out", exist_ok=True)
    meet(config["name"])
    for _ in range(3):
        with open("lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            count = int(Path("count").read_text()) if os.path.exists("count") else 0
            Path("count").write_text(str(count + 1))
            Path("out/weights").write_text(config["name"])
            train.report({"loss": 0}, train.Checkpoint.from_directory("out"))

show(search(train.DataParallelTrainer(loop)))
"""
CACHED = """
def loop(config):
    Path(config["name"]).write_text("rows")
    os.replace(config["name"], "cache")
    os.makedirs("out", exist_ok=True)
    meet(config["name"])
    os.fsync(os.open("out", os.O_RDONLY))
    assert Path("cache").read_text() == "rows"
    save(config, "out/" + config["name"])

show(search(train.DataParallelTrainer(loop)))
"""


THREAD_IN_BARRIER = """
import threading
from zmesh.train import collective

def loop(config):
    ready = marks / config["name"]
    if train.get_context().get_world_rank() == 0:
        threading.Timer(1, ready.write_text, [""]).start()
    else:
        while not ready.exists():
            time.sleep(0.05)
    collective.barrier()
    train.report({"loss": 0})

scaling = train.ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0.25})
print(len(search(train.DataParallelTrainer(loop, scaling_config=scaling))))
"""


def test_a_thread_writes_while_its_rank_waits_for_the_others(project):
    assert project.run(PRELUDE + THREAD_IN_BARRIER).stdout == "3\n"


@pytest.mark.parametrize("program", [LOCKED, CACHED], ids=["locked", "cached"])
def test_trials_that_share_a_path_safely_are_left_alone(project, program):
    assert [project.run(PRELUDE + program).stdout for _ in range(2)] == ["a b c\n"] * 2


OWN_DISKS = """
import os, time, zmesh
from pathlib import Path
from zmesh import train, tune

@zmesh.remote(num_cpus=0)
class Hosts(set):
    def meet(self, name):
        self.add(name)
        return len(self)

def loop(config):
    os.makedirs("/run/model", exist_ok=True)
    Path("/run/model/weights").write_text(config["name"])
    while zmesh.get(hosts.meet.remote(os.uname().nodename)) < 2:
        time.sleep(0.05)
    train.report({}, train.Checkpoint.from_directory("/run/model"))

zmesh.init(num_cpus=2)
hosts, space = Hosts.remote(), {"train_loop_config": {"name": tune.grid_search([*"ab"])}}
results = tune.Tuner(train.DataParallelTrainer(loop), param_space=space, run_config=tune.RunConfig(verbose=0)).fit()
print(*(Path(result.checkpoint.path, "weights").read_text() for result in results))
"""


def test_one_path_on_the_disks_of_two_hosts_is_no_conflict(tmp_path, monkeypatch):
    monkeypatch.delenv("TEST_SEPARATE_HOSTS", raising=False)  # it has hosts of its own
    project = Project(tmp_path, "laptop")
    assert [project.run(OWN_DISKS).stdout for _ in range(2)] == ["a b\n"] * 2


def test_trials_that_do_not_overlap_may_use_one_path(project):
    program = "(marks / 'x').touch(); show(search(train.DataParallelTrainer(save), max_concurrent_trials=1))"
    assert project.run(PRELUDE + program).stdout == "a b c\n"


@pytest.mark.parametrize("setting", "01")
def test_the_variable_selects_the_directory(project, monkeypatch, setting):
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", setting)
    assert (project.run(PRELUDE + SAME_PATH).stdout == "a b c\n") == (setting == "1")
    assert (project.path / "out").exists() == (setting == "0")
