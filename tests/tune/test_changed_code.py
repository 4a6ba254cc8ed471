"""A search warns if it resumes with other code."""

import pytest

import zmesh
from zmesh import tune
from zmesh.train.data_parallel_trainer import DataParallelTrainer
from zmesh.tune._code import code_fingerprint

SCRIPT = """
import functools

def helper(x):
    return x + 1 if x in {"a", "b", 0} else helper(0)

def train(config):
    return [helper(x) * 2 for x in [config["x"]]][0]

def decorate(function):
    return functools.wraps(function)(lambda config: function(config))

class Steps(tune.Trainable):
    def step(self):
        return {"loss": train(self.config), "done": True}

class Objective:
    def __call__(self, config):
        return train(config)
"""


def define(expression, old="", new=""):
    names = {"__name__": "script", "tune": tune, "Trainer": DataParallelTrainer}
    exec(SCRIPT.replace(old, new), names)
    return eval(expression, names)


@pytest.mark.parametrize(
    "expression",
    [
        *("train", "functools.partial(train)", "decorate(train)", "functools.cache(train)"),
        *("Steps", "Objective()", "Objective().__call__", "Trainer(train).as_trainable().function"),
    ],
)
def test_a_fingerprint_changes_with_the_code_only(expression):
    original = code_fingerprint(define(expression))
    assert code_fingerprint(define(expression, "\n", "  # a comment\n\n")) == original
    assert code_fingerprint(define(expression, "* 2", "* 3")) != original
    assert code_fingerprint(define(expression, "x + 1", "x - 1")) != original


class Interrupt(tune.Callback):
    def on_trial_complete(self, *args, **kwargs):
        raise KeyboardInterrupt


@pytest.mark.parametrize("expression", ["train", "Steps"])
@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.expects_warnings("tune.changed_code", "tune.interrupted")
def test_resuming_warns_of_an_edit(tmp_path, caplog, capsys, expression, is_edited):
    def search(trainable, *callbacks):
        config = tune.RunConfig(name="search", storage_path=tmp_path, callbacks=list(callbacks))
        return tune.Tuner(trainable, param_space={"x": tune.grid_search([1, 2, 3])}, run_config=config).fit()

    with zmesh.testing.mesh():
        with pytest.raises(KeyboardInterrupt):
            search(define(expression), Interrupt())
        assert len(search(define(expression, "* 2", "* 3" if is_edited else "* 2"))) == 3
    assert "resuming the experiment" in capsys.readouterr().err
    assert (f"the code of {expression} has changed" in caplog.text) == is_edited
