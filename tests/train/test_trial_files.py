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
