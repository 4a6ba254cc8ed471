"""Small configs, and helpers that compare algorithms by their outputs and results."""

import numpy as np

from tests.rl.environments import Drift, DriftInTurns
from zmesh.rl.algorithm import config_of

ALGORITHMS = ("PPO", "APPO", "IMPALA", "DQN", "SAC")
TWO_POLICIES = {"env": DriftInTurns, "policies": ["a", "b"], "policy_mapping_fn": lambda agent, episode: "ab"[agent]}


def small_config(algo, env=Drift, env_config=(), **options):
    sizes = {"training_intensity": 0.5, "num_envs_per_env_runner": 8, "train_batch_size": 16}
    if algo not in ("DQN", "SAC"):
        sizes = {"minibatch_size": 25, "num_epochs": 2, "num_envs_per_env_runner": 2, "train_batch_size": 50}
    env_config = {"continuous": algo == "SAC", **dict(env_config)}
    return config_of(algo).environment(env, env_config=env_config).set(**sizes | {"seed": 0} | options)


def outputs(algo):
    """Return each policy's outputs for some fixed observations."""
    env = Drift(algo.config.env_config)
    batch = {"obs": [env.reset(seed=seed)[0] for seed in range(5)]}
    names = sorted(algo.config.policies or ["default_policy"])
    return np.array([algo.get_module(name).forward_inference(batch)["action_dist_inputs"] for name in names])


def untimed(result):
    return {key: value for key, value in result.items() if not key.startswith("time")}


def random_features(observation_space, action_space):
    """Return a custom module with untrained state of each kind."""
    import torch
    from gymnasium.spaces import flatdim

    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("projection", torch.randn(flatdim(observation_space), 8))
            self.offsets = [torch.randn(8), np.random.default_rng().random(8, np.float32)]
            self.head = torch.nn.Linear(8, flatdim(action_space) + 1)

        def forward(self, observations):
            offset = self.offsets[0] + torch.tensor(self.offsets[1])
            combined = self.head(torch.tanh(observations.flatten(1) @ self.projection + offset))
            return combined[:, 1:], combined[:, 0]

    return Net()
