"""A search resumes only if the objects in its grids match those of the earlier run, as far as can be determined."""

import functools
import pickle
import random
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import zmesh
from zmesh import tune
from zmesh.exceptions import ConfigError
from zmesh.tune.search._objects import describe_objects, describe_settings, have_changed


def model(**parameters):
    return SimpleNamespace(**parameters)


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        ([Path("a"), Path("b")], [Path("a"), Path("b")], False),
        ([Path("x/a"), Path("y/a")], [Path("y/a"), Path("x/a")], True),
        ([Path("a"), Path("b")], [Path("c"), Path("b")], None),
        ([Path("tmp1"), Path("tmp2")], [Path("tmp3"), Path("tmp4")], None),
        ([Path("base/a"), Path("job1/a")], [Path("base/a"), Path("job2/a")], None),
        ([Path("x/a"), Path("x/b")], [Path("y/b"), Path("y/a")], True),
        ([Path("a"), Path("b")], [Path("b"), Path("c")], True),
        ([Path("a")], [Path("a"), Path("b")], True),
        ([Path("int")], [int], True),
        ([int, float], [int, str], True),
        ([Path("x/a"), Path("x/b")], [Path("y/a"), Path("y/b")], None),
        ([int, float], [float, int], True),
        ([np.ones(2), np.zeros(2)], [np.ones(2), np.zeros(2)], False),
        ([np.ones(2), np.zeros(2)], [np.ones(2), np.zeros(3)], None),
        ([np.ones(2), np.zeros(2)], [np.zeros(2), np.ones(2)], True),
        ([{"m": model(a=1)}, {"m": model(a=2)}], [{"m": model(a=2)}, {"m": model(a=1)}], True),
        ([model(tags={"a", "b"}, size=1)], [model(size=1, tags={"b", "a"})], False),
        ([model(weights=1), model(weights=2)], [model(weights=3), model(weights=4)], None),
        ([model(lock=threading.Lock())], [model(lock=threading.Lock())], None),
        ([lambda: 1, lambda: 2], [lambda: 2, lambda: 1], True),
        ([functools.partial(max, 1), functools.partial(max, 2)], [functools.partial(max, 2)] * 2, True),
    ],
)
@pytest.mark.parametrize("domain", [tune.grid_search, tune.choice])
def test_have_changed_detects_reordered_and_replaced_objects(before, now, expected, domain):
    assert have_changed(*(describe_objects({"x": domain(values)})["x"] for values in (before, now))) is expected


def test_pickling_a_strided_array_does_not_count_as_a_change():
    array = np.arange(20.0).reshape(5, 4)
    space = {"x": tune.grid_search([array, array[:, :2]])}
    assert not have_changed(describe_objects(space)["x"], describe_objects(pickle.loads(pickle.dumps(space, 5)))["x"])


@pytest.mark.expects_warnings("tune.interrupted")
def test_resuming_with_a_reordered_grid_is_rejected(tmp_path, caplog):
    class Interrupt(tune.Callback):
        def on_trial_complete(self, *args, **kwargs):
            raise KeyboardInterrupt

    def search(names, *callbacks):
        space = {"file": tune.grid_search([Path(name) for name in names])}
        config = tune.RunConfig(name="files", storage_path=tmp_path, callbacks=list(callbacks), verbose=0)
        return tune.Tuner(lambda config: {"name": config["file"].name}, param_space=space, run_config=config).fit()

    with zmesh.testing.mesh():
        with pytest.raises(KeyboardInterrupt):
            search("abc", Interrupt())
        with pytest.raises(ConfigError, match="differs in file"):
            search("cba")
        assert sorted(result.metrics["name"] for result in search("abc")) == list("abc")
    assert "differ from" not in caplog.text


@pytest.mark.expects_warnings("tune.interrupted", "tune.changed_space")
@pytest.mark.parametrize("is_random", [False, True])
def test_resuming_with_other_numbers_in_the_objects_is_rejected(tmp_path, caplog, is_random):
    class Interrupt(tune.Callback):
        def on_trial_complete(self, *args, **kwargs):
            raise KeyboardInterrupt

    def search(sizes, *callbacks):
        models = [model(layer=model(size=size), state=is_random and [random.random(), time.time()]) for size in sizes]
        config = tune.RunConfig(name="sizes", storage_path=tmp_path, callbacks=list(callbacks), verbose=0)
        space = {"model": tune.grid_search(models)}
        return tune.Tuner(lambda config: vars(config["model"].layer), param_space=space, run_config=config).fit()

    with zmesh.testing.mesh():
        with pytest.raises(KeyboardInterrupt):
            search([1, 2, 3], Interrupt())
        with pytest.raises(ConfigError, match="differs in model"):
            search([5, 6, 7])
        assert sorted(result.metrics["size"] for result in search([1, 2, 3])) == [1, 2, 3]
    assert ("differ from" in caplog.text) == is_random


class Ridge:
    def __init__(self, alpha, seed=None):
        self.alpha, self.seed = alpha, seed or random.random()


def test_a_number_that_a_constructor_makes_up_is_no_setting():
    class Forest:
        def __init__(self, depth):
            self.depth, self.seed = depth, random.randint(0, 9999)

    assert describe_settings({"model": tune.grid_search([Forest(3)])}) == {"model": {"0.depth": 3}}


@pytest.mark.expects_warnings("tune.interrupted")
def test_a_changed_argument_is_named_and_restore_finishes_the_earlier_search(tmp_path):
    class Interrupt(tune.Callback):
        def on_trial_complete(self, *args, trial, **kwargs):
            if trial.number == 0:
                raise KeyboardInterrupt

    def score(config):
        return {"alpha": config["model"].alpha}

    def search(alphas):
        config = tune.RunConfig(name="alphas", storage_path=tmp_path, callbacks=[Interrupt()], verbose=0)
        tune.Tuner(score, param_space={"model": tune.grid_search([*map(Ridge, alphas)])}, run_config=config).fit()

    with zmesh.testing.mesh():
        with pytest.raises(KeyboardInterrupt):
            search([1 / 3, 2 / 3])
        with pytest.raises(ConfigError, match=r"model\.1\.alpha was 0\.66.*Tuner\.restore"):
            search([1 / 3, 2 / 7])
        space = {"model": tune.grid_search([Ridge(1 / 3), Ridge(7)])}
        with pytest.raises(ConfigError, match=r"model\.1\.alpha was 0\.66"):
            tune.Tuner.restore(str(tmp_path / "alphas"), score, param_space=space).fit()
        results = tune.Tuner.restore(tmp_path / "alphas", score).fit()
        assert [result.metrics["alpha"] for result in results] == [1 / 3, 2 / 3]
