"""A search resumes by name only with the same code and data."""

import contextlib
import sqlite3
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import zmesh
from zmesh import tune
from zmesh.exceptions import ConfigError
from zmesh.train.data_parallel_trainer import DataParallelTrainer

SCRIPT = """
import functools

OFFSET = 1

def helper(x):
    return x + OFFSET if x in {"a", "b", 0} else helper(0)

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


pytestmark = pytest.mark.expects_warnings("tune.interrupted")


class Interrupt(tune.Callback):
    def on_trial_complete(self, *args, **kwargs):
        raise KeyboardInterrupt


@pytest.fixture
def search(tmp_path):
    """Return a function that runs a named search. The first one is interrupted."""
    callbacks = [Interrupt()]

    def fit(trainable, space):
        config = tune.RunConfig(name="search", storage_path=tmp_path, callbacks=callbacks.copy(), verbose=0)
        tuner = tune.Tuner(trainable, param_space=space, run_config=config)
        if not callbacks:
            return tuner.fit()
        callbacks.clear()
        with pytest.raises(KeyboardInterrupt):
            tuner.fit()

    with zmesh.testing.mesh():
        yield fit


@pytest.mark.parametrize(
    "expression",
    [
        *("train", "functools.partial(train)", "decorate(train)", "Steps", "Objective()", "Objective().__call__"),
        "Trainer(lambda config: train(config))",
    ],
)
def test_an_edit_is_refused_unless_it_is_a_comment(search, expression):
    space = {"x": tune.grid_search([1, 2, 3])}
    space = {"train_loop_config": space} if "Trainer" in expression else space
    search(define(expression), space)
    for edit in (("* 2", "* 3"), ("x + OFFSET", "x - OFFSET"), ("OFFSET = 1", "OFFSET = 2")):
        with pytest.raises(ConfigError, match="differs from this one in its code"):
            search(define(expression, *edit), space)
    results = search(define(expression, "\n", "  # a comment\n\n"), space)
    assert (len(results), results.errors) == (3, [])


def test_a_search_without_digests_is_checked_from_its_next_run_on(search, tmp_path):
    space = {"x": tune.grid_search([1, 2, 3])}
    search(define("train"), space)
    with contextlib.closing(sqlite3.connect(tmp_path / "search/study.db", autocommit=True)) as connection:
        assert connection.execute("delete from study where key = 'digests'").rowcount == 1
    config = tune.RunConfig(name="search", storage_path=tmp_path, callbacks=[Interrupt()], verbose=0)
    with pytest.raises(KeyboardInterrupt):
        tune.Tuner(define("train"), param_space=space, run_config=config).fit()
    with pytest.raises(ConfigError, match="differs from this one in its code"):
        search(define("train", "* 2", "* 3"), space)
    assert len(search(define("train"), space)) == 3


DATA = {
    "number": lambda n: n,
    "array": lambda n: np.arange(100_000) == n,
    "path": lambda n: Path(f"{n}.csv"),
    "object": lambda n: SimpleNamespace(layer=SimpleNamespace(size=n)),
}


@pytest.mark.parametrize("kind", DATA)
@pytest.mark.parametrize("place", ["parameter", "constant", "grid", "variable"])
def test_other_data_is_refused(search, kind, place):
    def attempt(number):
        values = {name: DATA[kind](number if name == place else 0) for name in ("parameter", "constant", "grid")}
        variable = [DATA[kind](number if place == "variable" else 0)]
        trainable = tune.with_parameters(lambda config, data: len(variable), data=values["parameter"])
        return search(trainable, {"a": values["constant"], "b": tune.grid_search([values["grid"], 7, 8])})

    attempt(1)
    with pytest.raises(ConfigError, match="differs"):
        attempt(2)
    assert len(attempt(1)) == 3


def test_restore_resumes_with_other_code(search, tmp_path):
    search(define("train"), {"x": tune.grid_search([1, 2, 3])})
    results = None
    while results is None:
        with contextlib.suppress(KeyboardInterrupt):  # the stored callback interrupts after each trial
            results = tune.Tuner.restore(tmp_path / "search", define("train", "* 2", "* 3")).fit()
    assert len(results) == 3


def test_an_actor_handle_among_the_parameters_counts_by_its_type(search):
    def attempt():
        trainable = tune.with_parameters(lambda config, log: 1, log=zmesh.remote(list).options(num_cpus=0).remote())
        return search(trainable, {"x": tune.grid_search([1, 2, 3])})

    attempt()
    assert len(attempt()) == 3
