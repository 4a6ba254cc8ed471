"""The line of a search on a terminal, beside what trials and callbacks print."""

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
        print("heard", result["step"], flush=True)

def train(config):
    for step in range(3):
        print("step", step)
        tune.report({"step": step})

with zmesh.init("local", num_cpus=1):
    tune.Tuner(train, run_config=tune.RunConfig(stop=lambda *_: False, callbacks=[Prints()])).fit()
print("!", flush=True)
"""


@pytest.mark.slow
def test_what_trials_and_callbacks_print_stands_above_the_line_of_the_search(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    window = Window(sys.executable, str(script))
    *printed, last, _ = rendered_lines(window.read_until(b"!").decode())
    window.close()
    expected = [f"{word} {step}" for word in ("heard", "step") for step in range(3)]
    assert sorted(re.sub(r"^\(train\S* pid=\d+\) ", "", line) for line in printed) == expected
    assert re.fullmatch(r"1 of 1 trials, 0 running, \d+ s", last)


@pytest.mark.slow
def test_the_first_error_is_shown_while_the_search_runs(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(
        PROGRAM.replace('print("step", step)', "1 / 0").replace(
            "(train,", "(train, tune_config=tune.TuneConfig(num_samples=3),"
        )
    )
    window = Window(sys.executable, str(script))
    told = window.read_until(b"!").decode()
    window.close()
    assert told.count("failed; the experiment continues") == 1
    assert told.index("1 / 0") < told.index("3 of 3 trials")
