"""Policies can reach every valid action, and never take a masked one."""

from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")
pytest.importorskip("torch", reason="in the extra `rl-torch`")

import torch
from gymnasium.spaces import Box

from tests.rl.environments import Drift
from tests.rl.small import small_config
from zmesh.rl.envs import Spaces, env_factory


def actions(space, outputs):
    env = SimpleNamespace(observation_space=space, action_space=space)
    return Spaces(env, env_factory(Drift)).actions(np.float32(outputs))


@pytest.mark.parametrize(("low", "high", "dtype"), [(100, 200, np.uint8), (-100, 100, np.int8), (0, 1, np.int64)])
def test_integer_actions_get_equal_shares_of_the_output_range(low, high, dtype):
    values, counts = np.unique(actions(Box(low, high, (1,), dtype), np.linspace(-1, 1, 10_000)), return_counts=True)
    assert values.tolist() == list(range(low, high + 1))
    assert np.ptp(counts) <= 2


def test_each_dimension_is_scaled_by_its_own_bounds():
    space = Box(np.float32([0, 50, -np.inf]), np.float32([100, np.inf, np.inf]))
    assert actions(space, [[-1] * 3, [1] * 3]).tolist() == [[0, 50, -1], [100, 51, 1]]


class MaskFirst(Drift):
    """Its observation is a plain array, so only the module knows about the mask."""

    def __init__(self, config):
        super().__init__(config)
        self.observation_space = Box(-9, 9, (3, 3))

    def observe(self):
        return np.vstack([*super().observe().values()])


class Masking(torch.nn.Linear):
    def __init__(self, *spaces):
        super().__init__(3, 4)

    def forward(self, observations):
        outputs = super().forward(observations[:, 1])
        return outputs[:, 1:] + observations[:, 0].log(), outputs[:, 0]


class TakesDict(Masking):
    def forward(self, observations):
        return super().forward(torch.cat([observations["action_mask"][:, None], observations["a"]], 1))


@pytest.mark.parametrize("algo", ["PPO", "APPO", "DQN"])
@pytest.mark.parametrize("options", [{}, {"env": MaskFirst, "rl_module_spec": Masking}, {"rl_module_spec": TakesDict}])
def test_masked_actions_are_never_taken(algo, options):
    extra_options = {} if algo == "DQN" else {"entropy_coeff": 0.1, "num_epochs": 1, "minibatch_size": 99}
    with small_config(algo, env_config={"masked": True}, **options, **extra_options).build_algo() as built:
        for _ in range(2):
            metrics = built.train()["learners"]["default_policy"]
            assert all(abs(value) < 1000 for value in metrics.values())
            assert metrics.get("mean_kl_loss", 0) < 1e-6, "the learner must apply the same mask as the runner"
        built.evaluate()
