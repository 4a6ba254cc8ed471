"""Ordinary environments and options that are accepted, and those that get a warning."""

import numpy as np
import pytest

gymnasium = pytest.importorskip("gymnasium", reason="in the extra `rl`")

from gymnasium import spaces  # noqa: E402

import zmesh  # noqa: E402
from zmesh import rl  # noqa: E402

pytestmark = pytest.mark.slow


class Board(gymnasium.Env):
    def __init__(self, actions=2, allowed=1, fault=None):
        self.action_space, self.allowed, self.fault = spaces.Discrete(actions), allowed, fault
        cells = spaces.Tuple([spaces.Box(0, 1, (2,), np.float32)])
        self.observation_space = spaces.Dict(cells=cells, action_mask=spaces.MultiBinary(actions))

    def observe(self, allowed):
        return {"cells": (np.full(2, 0.1, np.float64),), "action_mask": np.full(self.action_space.n, allowed, np.int8)}

    def reset(self, *, seed=None, options=None):
        return self.observe(self.allowed), {}

    def step(self, action):
        if self.fault is not None and self.fault.exists():
            raise ConnectionError("the simulator is down")
        return self.observe(0), 1.0, True, False, {}


class Pair(rl.MultiAgentEnv):
    possible_agents = agents = ("a", "b")
    observation_space, action_space = spaces.Box(0, 1, (1,)), spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        return dict.fromkeys(self.agents, np.ones(1, np.float32)), {}

    def step(self, actions):
        return self.reset()[0], {agent: float(actions[agent]) for agent in actions}, {"__all__": True}, {}, {}


def config_for(env, **env_config):
    config = rl.PPOConfig().environment(env, env_config=env_config)
    return config.training(train_batch_size=64, minibatch_size=64, num_epochs=1)


def test_many_actions_float64_observations_and_a_zero_learning_rate_are_accepted(caplog):
    with config_for(Board, actions=4672).training(lr=0).build_algo() as algo:
        assert algo.train()["env_runners"]["episode_return_mean"] == 1
    assert "action_mask" not in caplog.text


@pytest.mark.parametrize(
    "use",
    [
        lambda algo: algo.train(),
        lambda algo: algo.evaluate(),
        lambda algo: algo.get_module().action(Board().observe(0)),
        lambda algo: algo.get_module().forward_inference({"obs": [Board().observe(1), Board().observe(0)]}),
    ],
)
def test_a_mask_that_allows_nothing_is_an_error(use):
    with config_for(Board, allowed=0).build_algo() as algo, pytest.raises(rl.EnvError, match="forbids every action"):
        use(algo)


@pytest.mark.parametrize("runners", [0, 2])
@pytest.mark.expects_warnings("rl.ignored_option")
def test_training_continues_after_an_environment_has_raised(tmp_path, runners):
    (fault := tmp_path / "fault").touch()
    config = config_for(Board, fault=fault).env_runners(num_env_runners=runners, num_cpus_per_env_runner=0)
    with zmesh.init("local", num_cpus=2), config.build_algo() as algo:
        with pytest.raises(ConnectionError):
            algo.train()
        fault.unlink()
        assert algo.train()["env_runners"]["episode_return_mean"] == 1


@pytest.mark.expects_warnings("rl.incomplete_checkpoint")
def test_a_policy_with_a_slash_in_its_name_is_restored_into_another_set_of_policies(tmp_path, caplog):
    def team(*names):
        mapping = dict(zip("ab", names, strict=True))
        return config_for(Pair).multi_agent(policies=names, policy_mapping_fn=lambda agent, _: mapping[agent])

    with team("team/a", "old").build_algo() as first, team("team/a", "new").build_algo() as second:
        first.train()
        second.restore_from_path(first.save_to_path(tmp_path))
        outputs = [algo.get_module("team/a").forward_inference({"obs": np.ones((1, 1))}) for algo in (first, second)]
    np.testing.assert_array_equal(*(output["action_dist_inputs"] for output in outputs))
    assert "['new']" in caplog.text


@pytest.mark.expects_warnings("rl.eval_mode")
def test_layers_that_need_training_mode_get_a_warning(caplog):
    torch = pytest.importorskip("torch")

    class Network(torch.nn.Module):
        def __init__(self, observation_space, action_space):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3), torch.nn.Dropout())
            self.lstm, self.gru = torch.nn.LSTM(2, 2, num_layers=2, dropout=0.5), torch.nn.GRU(2, 2)

        def forward(self, observations):
            return self.layers(observations).split([2, 1], 1)

    config_for("CartPole-v1").rl_module(rl_module_spec=Network).build_algo().stop()
    assert "BatchNorm1d and Dropout and LSTM layers" in caplog.text


@pytest.mark.expects_warnings("rl.ignored_option")
def test_an_evaluation_env_config_for_an_env_instance_gets_a_warning(caplog):
    config = config_for(Board()).evaluation(evaluation_config={"env_config": {"allowed": 0}}, evaluation_duration=1)
    with config.build_algo() as algo:
        algo.evaluate()
    assert "env_config has no effect" in caplog.text
