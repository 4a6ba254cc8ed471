"""Searchers of other libraries read Tune's domains through samplers, and use its searchers without a Tuner."""

import math
import pickle
import random

import numpy as np
import pytest

from tests.as_ray.programs import run_as_ray
from zmesh import tune
from zmesh.tune.search.sample import Categorical, Float, Integer, Quantized

DOMAINS = [
    (tune.uniform(1, 9), Float._Uniform, None),
    (tune.quniform(1, 9, 0.5), Float._Uniform, 0.5),
    (tune.loguniform(1, 9), Float._LogUniform, None),
    (tune.qloguniform(1, 9, 0.5), Float._LogUniform, 0.5),
    (tune.randn(1, 9), Float._Normal, None),
    (tune.qrandn(1, 9, 0.5), Float._Normal, 0.5),
    (tune.randint(1, 9), Integer._Uniform, None),
    (tune.qrandint(2, 8, 2), Integer._Uniform, 2),
    (tune.lograndint(1, 9), Integer._LogUniform, None),
    (tune.qlograndint(2, 8, 2), Integer._LogUniform, 2),
    (tune.choice([1, 9]), Categorical._Uniform, None),
]


@pytest.mark.parametrize(("domain", "kind", "q"), DOMAINS)
def test_each_domain_has_the_sampler_that_draws_its_values(domain, kind, q):
    attributes, sampler = dict(vars(domain)), domain.get_sampler()
    assert type(sampler.get_sampler() if q else sampler) is kind
    assert (sampler.q if isinstance(sampler, Quantized) else None) == q
    values = domain.sample(size=50, random_state=np.random.RandomState(1))
    assert values == sampler.sample(domain, size=50, random_state=np.random.RandomState(1))
    assert len(set(values)) > 1
    assert all(domain.is_valid(value) and domain.cast(value) == value for value in values)
    assert vars(domain) == attributes  # which are a stored format


def test_a_normal_domain_is_an_unbounded_float():
    domain = tune.randn(3, 2)
    assert (domain.lower, domain.upper, domain.sampler.mean, domain.sampler.sd) == (-math.inf, math.inf, 3, 2)
    assert domain.draw(random.Random(0)) == random.Random(0).gauss(3, 2)


@pytest.mark.slow
def test_optuna_is_used_without_a_tuner():
    pytest.importorskip("optuna")
    from zmesh.tune.search.optuna import OptunaSearch

    searcher = OptunaSearch({"a": {"x": tune.uniform(0, 1)}, "constant": 2}, "loss", "min", seed=0)
    searcher.add_evaluated_point({"a": {"x": 0.5}}, 0.25)
    config = searcher.suggest("first")
    searcher.on_trial_complete("first", {"loss": 1.0})
    searcher = pickle.loads(pickle.dumps(searcher))
    searcher.add_evaluated_point({"a": {"x": 0.1}}, 2.0)
    assert config["constant"] == 2
    tried = [(trial.params["a/x"], trial.value) for trial in searcher.study.trials]
    assert tried == [(0.5, 0.25), (config["a"]["x"], 1.0), (0.1, 2.0)]


@pytest.mark.slow
@pytest.mark.expects_warnings("tune.replaced_searcher")
def test_searchers_named_after_libraries_say_what_they_use(tmp_path):
    pytest.importorskip("optuna")
    program = """
        from ray import tune
        from ray.tune.search.bayesopt import BayesOptSearch
        from ray.tune.search.hyperopt import HyperOptSearch
        from ray.tune.search.variant_generator import generate_variants

        BayesOptSearch(random_search_steps=4)
        config = tune.TuneConfig(metric="y", mode="min", search_alg=HyperOptSearch(points_to_evaluate=[{"x": 0}]))
        settings = {"param_space": {"x": tune.uniform(0, 1)}, "_tuner_kwargs": {"num_samples": 3}}
        tuner = tune.Tuner(lambda config: {"y": config["x"]}, tune_config=config, **settings)
        analysis = tuner.fit()._experiment_analysis
        assert len(analysis.trials) == 3 and analysis.best_config == {"x": 0}
        variants = list(generate_variants({"a": {"b": tune.grid_search([1, 2])}, "c": 3}))
        assert variants == [({("a", "b"): b}, {"a": {"b": b}, "c": 3}) for b in (1, 2)]
    """
    errors = run_as_ray(tmp_path, program).stderr
    assert "HyperOptSearch uses Optuna's TPE" in errors
    assert "ignores random_search_steps" in errors


def test_nested_configs_are_merged_and_looked_up():
    from zmesh.as_ray._tune import merge_dicts, unflattened_lookup

    base = {"a": {"x": 1, "y": [5, 6]}}
    merged = merge_dicts(base, {"a": {"x": 2}, "b": 3})
    assert (merged, base["a"]["x"]) == ({"a": {"x": 2, "y": [5, 6]}, "b": 3}, 1)
    assert [unflattened_lookup(path, merged, default=None) for path in ("a/y/1", "a/z", "b/c")] == [6, None, None]


@pytest.mark.slow
def test_searchers_for_ray_get_flat_results_and_nested_configs(tmp_path):
    """FLAML's AutoML depends on both."""
    pytest.importorskip("optuna")
    program = """
        from ray import tune
        from ray.tune.search.optuna import OptunaSearch

        class Recording(OptunaSearch):
            def on_trial_complete(self, trial_id, result=None, error=False):
                print(result["config/a/x"], result["config"])

        def space(trial):
            trial.suggest_int("a/x", 1, 1)

        tune.run(lambda config: {"y": 0}, search_alg=Recording(space), metric="y", mode="min", verbose=0)
    """
    assert run_as_ray(tmp_path, program).stdout == "1 {'a': {'x': 1}}\n"
