"""Configs, built as in RLlib programs."""

from typing import Any

import numpy as np
import pytest

from zmesh import tune
from zmesh.exceptions import ConfigError
from zmesh.rl import DefaultModelConfig, DQNConfig, PPOConfig, _options, _types
from zmesh.rl._options import at_step


def test_builder_methods_set_options_and_copies_are_independent() -> None:
    config = (
        PPOConfig()
        .api_stack(enable_rl_module_and_learner=True)
        .environment("CartPole-v1", env_config={"a": 1})
        .framework("torch")
        .env_runners(num_env_runners=2, num_envs_per_env_runner=4)
        .training(train_batch_size=2000, lr=[[0, 1e-3], [100, 0]], use_kl_loss=True)
        .rl_module(model_config=DefaultModelConfig(fcnet_hiddens=[32]))
        .debugging(seed=1)
    )
    other = config.copy().training(gamma=0.9)
    assert (config.gamma, other.gamma, other.env, config.train_batch_size) == (0.999, 0.9, "CartPole-v1", 2000)
    other.gamma = np.float32(0.5)
    assert type(other.to_dict()["gamma"]) is float
    assert config.to_dict()["fcnet_hiddens"] == [32]
    assert config.set(model_config={"fcnet_hiddens": [8]}).fcnet_hiddens == [8]
    assert [at_step(config.lr, step) for step in (0, 50, 100, 1000)] == [1e-3, 5e-4, 0, 0]


@pytest.mark.parametrize(
    ("method", "options", "text"),
    [
        ("training", {"lamda": 1}, "did you mean 'lambda_'"),
        ("training", {"lr": -1}, "lr must be a non-negative number"),
        ("training", {"lr": float("nan")}, "lr must be a non-negative number"),
        ("training", {"num_epochs": True}, "num_epochs must be a positive integer"),
        ("training", {"model": {}}, r"use rl_module\(model_config"),
        ("env_runners", {"num_rollout_workers": 2}, "use num_env_runners"),
        ("env_runners", {"gym_env_vectorize_mode": "async"}, "Set num_env_runners to use more cores"),
        ("callbacks", {"on_episode_created": print}, "use on_episode_start"),
        ("learners", {"num_learners": -1}, "num_learners must be a non-negative integer"),
        ("rl_module", {"model_config": {"conv_filters": [16, 8, 4]}}, "conv_filters must be"),
    ],
)
def test_an_invalid_option_is_rejected_immediately(method: str, options: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        getattr(PPOConfig(), method)(**options)


def test_dqn_rejects_use_lstm() -> None:
    with pytest.raises(ConfigError, match="use_lstm is supported by PPO but not by DQN"):
        DQNConfig().set(use_lstm=True)


def test_a_config_with_a_search_space_cannot_be_built_or_given_to_another_trainable() -> None:
    config = (
        PPOConfig().environment("CartPole-v1").training(lr=tune.grid_search([1e-3, 1e-2]), gamma=tune.uniform(0.9, 1))
    )
    assert dict(config).keys() == {"env", "lr", "gamma"}
    with pytest.raises(ConfigError, match="lr is a search space"):
        config.build_algo()
    with pytest.raises(ConfigError, match="param_space is a PPOConfig, so the trainable must be 'PPO'; got 'DQN'"):
        tune.Tuner("DQN", param_space=config)


def test_type_checkers_know_every_option():
    options = {*_options.APPO, *_options.SAC, *_options.DQN, *_options.ALIASES, "model_config"}
    assert _types.TrainOptions.__optional_keys__ == options - {"seed", "num_env_runners"}
