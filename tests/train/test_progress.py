"""The status line of a training run."""

import re
import sys

import pytest

import zmesh.testing
from tests.terminal import Window, rendered_lines
from zmesh import train, tune
from zmesh.tune import progress

PROGRAM = """
import zmesh
from zmesh import train
from zmesh.tune import progress

progress.LIVE_S = 0.0

class Prints(train.UserCallback):
    def after_report(self, run_context, metrics, checkpoint):
        print("heard", metrics[0]["step"], flush=True)

def loop():
    for step in range(3):
        print("step", step)
        train.report({"step": step})

with zmesh.init("local", num_cpus=1):
    train.DataParallelTrainer(loop, run_config=train.RunConfig(callbacks=[Prints()])).fit()
print("!", flush=True)
"""


def loop():
    for epoch in range(3):
        train.report({"epoch": epoch, "eval": {"loss": 1 / (epoch + 1)}, "note": "not a number"})


def trainer(**options):
    scaling = train.ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0.5})
    return train.DataParallelTrainer(loop, scaling_config=scaling, run_config=train.RunConfig(**options))


@pytest.fixture
def mesh():
    with zmesh.testing.mesh():
        yield


def test_the_latest_metrics_are_logged_during_the_run(mesh, monkeypatch, capsys):
    monkeypatch.setattr(progress, "LOG_INTERVAL_S", 0.0)
    trainer().fit()
    lines = re.sub(r"\d+ s\b", "_ s", capsys.readouterr().err).splitlines()
    assert "2 ranks, 1 report, _ s; epoch 0, eval/loss 1" in lines
    assert lines[-1] == "2 ranks, 3 reports, _ s; epoch 2, eval/loss 0.3333"


def test_a_short_run_logs_nothing(mesh, capsys):
    trainer().fit()
    assert capsys.readouterr().err == ""


def test_no_status_line_is_shown_with_verbose_0_or_in_a_tune_trial(mesh, monkeypatch, capsys):
    monkeypatch.setattr(progress, "LOG_INTERVAL_S", 0.0)
    trainer(verbose=0).fit()
    assert tune.maximize(trainer(), {}, metric="epoch", num_samples=1).best.metrics["epoch"] == 2
    assert "ranks" not in capsys.readouterr().err


@pytest.mark.slow
def test_the_status_line_does_not_garble_the_output_of_ranks_and_callbacks(tmp_path):
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    window = Window(sys.executable, str(script))
    *lines, _ = rendered_lines(window.read_until(b"!").decode())
    window.close()
    lines = sorted(re.sub(r"^\(loop\S* pid=\d+\) |\d+ s; ", "", line) for line in lines)
    assert lines == ["1 rank, 3 reports, step 2", *(f"{word} {n}" for word in ("heard", "step") for n in range(3))]
