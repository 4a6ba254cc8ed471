"""Trials and their ranks run in the trial's directory, and what they write there reaches the program."""

import pytest

from tests.laptop import PLACES, Project

pytestmark = pytest.mark.slow

PROGRAM = """
import os, traceback, zmesh
from pathlib import Path
from zmesh import train, tune

def loop(config):
    name, rank = config.get("train_loop_config", config)["name"], train.get_context().get_world_rank()
    os.makedirs("out", exist_ok=True)
    Path("out", str(rank)).write_text(name)
    if not rank:
        os.symlink(os.environ["TUNE_ORIG_WORKING_DIR"], "project")
    train.report({"step": 1})
    if name == "missing":
        open("main.py")
    while name == "stopped":
        train.report({"step": 2})

scaling = train.ScalingConfig(num_workers=2, placement_strategy="SPREAD", resources_per_worker={"CPU": 0.5})
for trainable in loop, train.DataParallelTrainer(loop, scaling_config=scaling):
    space = {"train_loop_config": {"name": tune.grid_search(["plain", "missing", "stopped"])}}
    run = tune.RunConfig(verbose=0, stop={"step": 2})
    for result in tune.Tuner(trainable, param_space=space, run_config=run).fit():
        texts = [path.read_text() for path in Path(result.path, "out").iterdir()]
        print(*texts, "$TUNE_ORIG_WORKING_DIR" in "".join(traceback.format_exception(result.error)))
assert not os.path.exists("out")
run = tune.RunConfig(sync_config=tune.SyncConfig(sync_artifacts=False))
(result,) = tune.Tuner(loop, param_space={"name": "kept"}, run_config=run).fit()
print(Path(result.path, "out").exists())
"""


@pytest.mark.parametrize("place", PLACES)
def test_each_trial_has_its_own_files(tmp_path, place):
    assert Project(tmp_path, place).run(PROGRAM).stdout.splitlines() == [
        *("plain False", "missing True", "stopped False"),
        *("plain plain False", "missing missing True", "stopped stopped False"),
        str(place == "one host"),
    ]


RESUMING = """
import os, signal, socket, zmesh
from pathlib import Path
from zmesh import train, tune

def attempt(config):
    is_first_rank = not train.get_context().get_world_rank()
    if is_first_rank:
        with open("log", "a") as log:
            log.write("started\\n")
        count = len(Path("log").read_text().split())
        Path("empty").mkdir(exist_ok=True)
        Path(f"tool{count}").touch(0o700)
        Path(f"tool{count - 1}").unlink(missing_ok=True)
        Path(f"link{count}").symlink_to(os.path.abspath("log"))
        if count == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        if count == 2:
            raise ValueError
    train.report({"done": 1})

def show(result):
    path = Path(result.path)
    names = sorted(name for name in os.listdir(path) if name.startswith(("tool", "link", "empty")))
    print(*(path / "link1").read_text().split(), *names, os.access(path / "tool3", os.X_OK), result.error)

show(*tune.Tuner(attempt, run_config=tune.RunConfig(verbose=0, failure_config=tune.FailureConfig(2))).fit())
scaling = train.ScalingConfig(num_workers=2, placement_strategy="SPREAD", resources_per_worker={"CPU": 0.5})
retries = train.RunConfig(verbose=0, failure_config=train.FailureConfig(2))
trainer = train.DataParallelTrainer(attempt, scaling_config=scaling, run_config=retries)
def fit(config):
    trainer.fit()
show(*tune.Tuner(fit, run_config=tune.RunConfig(verbose=0)).fit())

def interrupted(config):
    Path("notes").write_text("kept")
    tune.report({"step": 1}, checkpoint=tune.Checkpoint.from_dict({}))
    Path("late").write_text("kept")
    while True:
        tune.report({"step": 2})

class Interrupt(tune.Callback):
    def on_trial_result(self, iteration, trials, trial, result):
        paths.append(trial.local_path)
        if result["step"] == 1:
            print(Path(trial.local_path, "notes").read_text())
        else:
            raise KeyboardInterrupt

paths = []
try:
    tune.Tuner(interrupted, run_config=tune.RunConfig(verbose=0, callbacks=[Interrupt()])).fit()
except KeyboardInterrupt:
    print(Path(paths[0], "late").read_text())
"""


@pytest.mark.expects_warnings("tune.interrupted", "train.restart")
@pytest.mark.parametrize("place", PLACES)
def test_a_trial_keeps_its_files_through_a_crash_a_move_and_an_interrupt(tmp_path, place):
    line = "started started started empty link1 link2 link3 tool3 True None"
    assert Project(tmp_path, place).run(RESUMING).stdout.splitlines() == [line, line, "kept", "kept"]
    assert not list(tmp_path.glob("[ab]/.cache/zmesh/projects/*/[!.]*/*"))


FAILING = """
import os, signal, socket, sys, time, traceback, zmesh
from pathlib import Path
from zmesh import train, tune

def with_ranks(loop):
    scaling = train.ScalingConfig(num_workers=2, placement_strategy="STRICT_SPREAD", resources_per_worker={"CPU": 0.5})
    return train.DataParallelTrainer(loop, scaling_config=scaling)

def fit(trainable, **options):
    (result,) = tune.Tuner(trainable, run_config=tune.RunConfig(verbose=0, **options)).fit()
    return Path(result.path), "".join(traceback.format_exception(result.error))

def contested(config):
    Path("log").write_text(socket.gethostname())

def unreadable(config):
    Path("notes").write_text("kept")
    os.system("mkdir -p " + "/".join(["d" * 200] * 25))  # longer than PATH_MAX
    if sys.argv[1] == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if sys.argv[1] == "checkpoint":
        train.report({}, checkpoint=train.Checkpoint.from_dict({}))
        os.system("rm -r d*")
"""


def test_a_trial_fails_if_its_ranks_write_different_files_with_one_name(tmp_path):
    program = """
path, error = fit(with_ranks(contested))
print(*sorted(file.read_text() for file in path.glob("log*")), "different contents to" in error)
"""
    assert Project(tmp_path, "laptop").run(FAILING + program).stdout == "host-a host-b True\n"


@pytest.mark.parametrize("moment", ["crash", "checkpoint", "end"])
def test_a_trial_fails_if_its_files_cannot_be_fetched(tmp_path, moment):
    program = """
for trainable in unreadable, with_ranks(unreadable):
    error = fit(trainable)[1]
    print("File name too long" in error or error)
"""
    source = FAILING.replace("sys.argv[1]", repr(moment)) + program
    assert Project(tmp_path, "laptop").run(source).stdout == "True\nTrue\n"


LOSING = """
import os, signal, socket, sys, time, zmesh
from pathlib import Path
from zmesh import train, tune
from zmesh.tune.integration.ray_train import TuneReportCallback

def steps(config):
    checkpoint, rank = train.get_checkpoint(), train.get_context().get_world_rank()
    for step in range(checkpoint.to_dict()["step"] + 1 if checkpoint else 0, 4):
        if step == 2 and not checkpoint:
            if config["lost"] == "any" or (socket.gethostname() == config["host"]) == (config["lost"] == "trial's"):
                os.kill(zmesh.status()["pid"], signal.SIGKILL)
            time.sleep(600)
        Path(f"log-{rank}{step}").write_text(f"{rank}{step}")
        train.report({}, checkpoint=train.Checkpoint.from_dict({"step": step}))

def with_ranks(config):
    scaling = train.ScalingConfig(num_workers=2, placement_strategy="SPREAD", resources_per_worker={"CPU": 0.5})
    run = train.RunConfig(verbose=0, callbacks=[TuneReportCallback()])
    config = config | {"host": socket.gethostname()}
    train.DataParallelTrainer(steps, train_loop_config=config, scaling_config=scaling, run_config=run).fit()

trainable = steps if sys.argv[1] == "any" else tune.with_resources(with_ranks, {"cpu": 0})
(result,) = tune.Tuner(trainable, param_space={"lost": sys.argv[1]}, run_config=tune.RunConfig(verbose=0)).fit()
print(*sorted(path.read_text() for path in Path(result.path).glob("log*")))
if result.error:
    raise result.error
"""


@pytest.mark.expects_warnings("connect.few_replicas", "connect.lost_bundle", "node.unreachable", "train.restart")
@pytest.mark.parametrize("lost", ["any", "trial's", "other"])
def test_a_trial_resumes_with_the_files_of_its_checkpoint_after_a_host_is_lost(tmp_path, lost):
    logs = [f"{rank}{step}" for rank in range(1 if lost == "any" else 2) for step in range(4)]
    project = Project(tmp_path, "laptop", TMPDIR="/run")  # these hosts would share /tmp with the laptop
    assert project.run(LOSING, lost).stdout.split() == logs
