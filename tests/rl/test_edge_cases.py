"""Unusual options, mappings and environments work, or get one warning."""

import itertools
import random
import threading

import numpy as np
import pytest
from gymnasium import spaces

import zmesh
from tests.rl.small import TWO_POLICIES, random_features, small_config
from zmesh import rl
from zmesh.exceptions import ConfigError


@pytest.mark.parametrize(("algo", "options"), [("PPO", {"kl_coeff": 0.3}), ("DQN", {"target_network_update_freq": 8})])
def test_an_implied_option_gets_no_warning(algo, options, caplog):
    small_config(algo, **options).build_algo()
    assert not caplog.text


@pytest.mark.expects_warnings("rl.ignored_option")
def test_dqn_warns_only_of_an_activation_that_was_given(caplog):
    rl.DQNConfig().rl_module(model_config=rl.DefaultModelConfig(fcnet_hiddens=[8]))
    assert not caplog.text
    rl.DQNConfig().rl_module(model_config=rl.DefaultModelConfig(fcnet_activation="tanh"))
    assert "keeps 'relu'" in caplog.text


def test_a_merge_that_keeps_entries_gets_no_warning(caplog):
    config = rl.PPOConfig().environment(env_config={"a": {"b": 1}})
    config.environment(env_config={"a": {"b": np.arange(2)}, "c": 3})
    config.environment(env_config={"a": {"d": 4}})
    assert not caplog.text


def test_sac_refuses_to_train_with_unbounded_actions():
    config = small_config("SAC", action_space=spaces.Box(-np.inf, np.inf, (2,)))
    with config.build_algo() as algo, pytest.raises(ConfigError, match="needs bounded actions"):
        algo.train()


def two_policies(function, **options):
    return small_config("PPO", **TWO_POLICIES | {"policy_mapping_fn": function}, **options).build_algo()


@pytest.mark.parametrize("names", ["ba", "baab"])
def test_a_policy_mapping_that_runs_out_of_results_raises(names):
    remaining = list(names)
    with pytest.raises(IndexError), two_policies(lambda agent, episode: remaining.pop()) as algo:
        algo.train()


def test_a_mapping_that_later_names_an_unknown_policy_is_refused():
    names = itertools.cycle(["a", "b", "typo"])
    with pytest.raises(ConfigError, match="typo"):
        two_policies(lambda agent, episode: next(names))


def test_a_mapping_that_varies_gets_no_warning(caplog):
    two_policies(lambda agent, episode: "ab"[agent])
    two_policies(lambda agent, episode: "ab"[int(episode.id_, 16) % 2])
    names = itertools.cycle("aab")
    two_policies(lambda agent, episode: next(names))
    assert not caplog.text


@pytest.mark.slow
def test_a_mapping_or_a_model_that_actors_need_must_be_picklable():
    pytest.importorskip("torch", reason=".ci/run installs it")
    lock = threading.Lock()
    options = {"rl_module_spec": lambda *env_spaces: lock and random_features(*env_spaces), "num_learners": 1}
    with zmesh.init("local", num_cpus=1):
        with pytest.raises(zmesh.exceptions.SerializationError, match="lock"):
            two_policies(lambda agent, episode: lock and "ab"[agent], num_env_runners=1).train()
        with pytest.raises(zmesh.exceptions.SerializationError, match="lock"):
            small_config("PPO", **options).build_algo().train()


@pytest.mark.parametrize(("gpus", "count"), [(None, 1), (0, 0)])
@pytest.mark.expects_warnings("rl.unused_gpu")
def test_a_learner_that_leaves_the_gpu_unused_gets_a_warning(gpus, count, monkeypatch, caplog):
    pytest.importorskip("torch", reason=".ci/run installs it")
    monkeypatch.setattr("zmesh.rl._model._has_gpu", lambda: True)
    small_config("PPO", use_lstm=True, num_learners=1, num_gpus_per_learner=gpus).build_algo()
    assert caplog.text.count("without a GPU") == count


class Parallel:
    possible_agents = (0, 1)

    def __init__(self, observed):
        self.observations = dict.fromkeys(observed, 0)

    def observation_space(self, agent):
        return spaces.Discrete(2)

    action_space = observation_space

    def reset(self, seed=None):
        return {0: 0, 1: 0}, {}

    def step(self, actions):
        return self.observations, {0: 0, 1: 0}, {0: False, 1: False}, {0: False, 1: False}, {}


@pytest.mark.parametrize(("observed", "count"), [([0], 1), ([0, 1], 0)])
@pytest.mark.expects_warnings("rl.omitted_observations")
def test_a_parallel_environment_that_omits_an_observation_gets_a_warning(observed, count, caplog):
    rl.train(lambda: Parallel(observed), steps=50, train_batch_size=50)
    assert caplog.text.count("omits the observations") == count


@pytest.mark.parametrize("seed", [0, None])
def test_training_does_not_disturb_the_global_random_generators(seed):
    torch = pytest.importorskip("torch", reason=".ci/run installs it")

    def numbers(between):
        random.seed(1), np.random.seed(1), torch.manual_seed(1)
        np.random.normal()  # caches a second variate
        between()
        return random.random(), np.random.normal(size=2).tolist(), torch.rand(1).item()

    options = {"steps": 50, "train_batch_size": 50, "use_lstm": True, "seed": seed}
    assert numbers(lambda: rl.train("CartPole-v1", **options).evaluate()) == numbers(lambda: None)
