"""If a power failure has damaged the latest checkpoints, a run resumes from an earlier one."""

import os
import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import os, pathlib, signal, sys, tempfile, time, zmesh
from zmesh import train, tune
from zmesh.train.data_parallel_trainer import DataParallelTrainer
library, folder, is_first = {"train": train, "tune": tune}[sys.argv[1]], sys.argv[2], sys.argv[3] == "first"

def loop(config):
    if sys.argv[3] != "first":  # a search resumes only if its variables are equal
        library.report({"start": pathlib.Path(library.get_checkpoint().path, "weights").read_text()[0]})
        return
    for step in "1234":
        with tempfile.TemporaryDirectory() as path:
            pathlib.Path(path, "weights").write_text(step * 5000)
            library.report({"step": step}, checkpoint=library.Checkpoint(path))
    while True:
        time.sleep(0.05)
        library.report({"step": "later"})

class Crash(tune.Callback):
    count = 0
    def on_trial_result(self, *args, **kwargs):
        self.count += 1
        saved = tune.ExperimentAnalysis(folder + "/run").trials if self.count > 4 else ()
        if any(len(trial.rows) > 4 for trial in saved):
            os.kill(os.getpid(), signal.SIGKILL)

class CrashTraining(train.UserCallback):
    def after_report(self, run_context, metrics, checkpoint):
        if is_first and checkpoint is None:
            os.kill(os.getpid(), signal.SIGKILL)

zmesh.init("local", num_cpus=1)
config = library.RunConfig(name="run", storage_path=folder, callbacks=[Crash() if library is tune else CrashTraining()])
if library is tune:
    result = tune.Tuner(loop, run_config=config).fit()[0]
else:
    result = DataParallelTrainer(loop, train_loop_config={}, run_config=config).fit()
print("start", result.metrics["start"])
"""
DAMAGE = {
    "emptied": (lambda path: path.write_bytes(b""), "2"),
    "zeroed": (lambda path: path.write_bytes(path.read_bytes()[:4096] + bytes(904)), "2"),
    "lost": (os.unlink, "2"),
    "edited": (lambda path: path.write_text("9" * 6000), "9"),
}


@pytest.mark.expects_warnings("tune.damaged_checkpoint")
@pytest.mark.parametrize("kind", DAMAGE)
@pytest.mark.parametrize("library", ["train", "tune"])
def test_a_run_resumes_from_its_last_intact_checkpoint(tmp_path, library, kind):
    def run(attempt):
        command = [sys.executable, "-c", PROGRAM, library, tmp_path, attempt]
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    first = run("first")
    assert first.returncode == -signal.SIGKILL, first.stderr
    damage, expected = DAMAGE[kind]
    for path in [path for path in tmp_path.rglob("weights") if path.read_text()[0] in "34"]:
        damage(path)
    second = run("second")
    assert f"start {expected}" in second.stdout, second.stderr
    assert second.stderr.count("skipping a damaged checkpoint") == (0 if kind == "edited" else 2)
