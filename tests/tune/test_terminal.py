"""The status line on a terminal, and how it interleaves with the output of trials and callbacks."""

import pathlib
import re
import sys

import pytest

from tests.terminal import Window, rendered_lines

PROGRAM = """
import zmesh
from zmesh import tune
from zmesh.tune import progress

progress.LIVE_S = 0.0

class Prints(tune.Callback):
    def on_trial_result(self, result, **info):
        print("callback", result["step"], flush=True)

def train(config):
    for step in range(3):
        print("step", step)
        tune.report({"step": step})

with zmesh.init("local", num_cpus=1):
    tune.Tuner(train, run_config=tune.RunConfig(stop=lambda *_: False, callbacks=[Prints()])).fit()
print("!", flush=True)
"""


@pytest.mark.slow
def test_output_of_trials_and_callbacks_appears_above_the_status_line(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    window = Window(sys.executable, str(script))
    *printed, last, _ = rendered_lines(window.read_until(b"!").decode())
    window.close()
    expected = [f"{word} {step}" for word in ("callback", "step") for step in range(3)]
    assert sorted(re.sub(r"^\(train\S* pid=\d+\) ", "", line) for line in printed) == expected
    assert re.fullmatch(r"1 of 1 trials, 0 running, \d+ s", last)


@pytest.mark.slow
@pytest.mark.expects_warnings("tune.failed_trials")
def test_the_first_error_is_shown_while_the_search_runs(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(
        PROGRAM.replace('print("step", step)', "1 / 0").replace(
            "(train,", "(train, tune_config=tune.TuneConfig(num_samples=3),"
        )
    )
    window = Window(sys.executable, str(script))
    output = window.read_until(b"!").decode()
    window.close()
    assert output.count("failed; the experiment continues") == 1
    assert output.index("1 / 0") < output.index("3 of 3 trials")
