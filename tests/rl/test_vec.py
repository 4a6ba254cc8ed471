"""VecEnv matches Gymnasium's SyncVectorEnv, and works with Stable-Baselines3."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")

import gymnasium

import zmesh
from tests.rl.environments import Corridor
from zmesh.exceptions import ConfigError
from zmesh.rl import VecEnv

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


class NestedCorridor(Corridor):
    """Has nested observations, and infos of all kinds."""

    observation_space = gymnasium.spaces.Dict(at=Corridor.observation_space, even=gymnasium.spaces.Discrete(2))

    def observe(self) -> Any:
        return {"at": super().observe(), "even": self.steps % 2}

    def step(self, action: Any) -> Any:
        observation, reward, terminated, truncated, _ = super().step(action)
        info = {"name": f"{self.position}", "inner": {"at": self.position}} if self.position == 2 else {}
        return observation, reward, terminated, truncated, info


def equal(actual: Any, expected: Any) -> bool:
    """Compare nested dicts of arrays, including object arrays that contain dicts."""
    if isinstance(actual, dict):
        return actual.keys() == expected.keys() and all(equal(actual[name], expected[name]) for name in actual)
    if isinstance(actual, np.ndarray) and actual.dtype.kind == "O":
        return len(actual) == len(expected) and all(map(equal, actual, expected, strict=False))
    return getattr(actual, "dtype", None) == getattr(expected, "dtype", None) and np.array_equal(actual, expected)


@pytest.mark.parametrize("mode", ["NextStep", "SameStep"])
@pytest.mark.parametrize("env", ["CartPole-v1", NestedCorridor])
def test_vec_env_matches_sync_vector_env(env: Any, mode: str) -> None:
    make = (lambda: gymnasium.make(env)) if isinstance(env, str) else env
    expected = gymnasium.vector.SyncVectorEnv([make] * 5, autoreset_mode=mode)
    actual = VecEnv([make] * 5, num_workers=2, autoreset_mode=mode)
    assert actual.observation_space == expected.observation_space
    assert equal(actual.reset(seed=3)[0], expected.reset(seed=3)[0])
    expected.action_space.seed(0)
    for _ in range(300):
        actions = expected.action_space.sample()
        for actual_part, expected_part in zip(actual.step(actions), expected.step(actions), strict=True):
            assert equal(actual_part, expected_part)
    actual.close()


def test_get_attr_set_attr_and_reset_mask_reach_the_right_environments() -> None:
    envs = VecEnv(Corridor, 4, num_workers=3, env_config={"length": 2}, autoreset_mode="Disabled")
    envs.reset()
    assert envs.get_attr("length") == (2,) * 4
    envs.set_attr("length", [2, 3, 3, 3])
    for _ in range(2):
        _, _, terminated, _, _ = envs.step(np.ones(4, int))
    assert terminated.tolist() == [True, False, False, False]
    observations, _ = envs.reset(options={"reset_mask": terminated})
    assert observations[:, 0].tolist() == [0, 2, 2, 2]
    envs.close()
    with pytest.raises(gymnasium.error.ClosedEnvironmentError):
        envs.reset()
    with pytest.raises(ConfigError, match="num_envs"):
        VecEnv(Corridor, 0)


class Jammed(Corridor):
    def step(self, action: Any) -> Any:
        raise RuntimeError("the motor is jammed")


def test_an_environment_exception_keeps_its_type() -> None:
    envs = VecEnv(Jammed, 2)
    envs.reset()
    with pytest.raises(RuntimeError, match="the motor is jammed"):
        envs.step(np.ones(2, int))
    envs.close()


def test_stable_baselines3_trains_on_a_vec_env() -> None:
    sb3 = pytest.importorskip("stable_baselines3", reason=".ci/run installs it")
    envs = VecEnv("CartPole-v1", 4, num_workers=2, seed=0).sb3()
    model = sb3.PPO("MlpPolicy", envs, n_steps=64, batch_size=64, n_epochs=1, seed=0, device="cpu").learn(512)
    assert len(model.ep_info_buffer) > 5
    assert 8 < np.mean([info["r"] for info in model.ep_info_buffer]) < 60
    envs.close()


def test_the_stable_baselines3_adapter_treats_environments_separately() -> None:
    pytest.importorskip("stable_baselines3", reason=".ci/run installs it")
    envs = VecEnv("CartPole-v1", 4, num_workers=2, seed=0).sb3()
    envs.env_method("set_wrapper_attr", "gravity", 1.0, indices=[3, 0])
    assert envs.get_attr("gravity") == [1.0, 9.8, 9.8, 1.0]
    assert envs.env_method("get_wrapper_attr", "gravity", indices=[2, -1]) == [9.8, 1.0]
    assert envs.env_method("gravity", indices=1) == [9.8]
    envs.set_options([{"prices": np.array([np.nan, 1])} for _ in range(4)])
    envs.reset()
    envs.set_options([{"low": 0.01, "high": 0.01} for _ in range(4)])
    np.testing.assert_allclose(envs.reset(), 0.01)
    envs.set_options([{"low": 0.01}, {}, {}, {}])
    with pytest.raises(zmesh.exceptions.ConfigError, match="the same options"):
        envs.reset()
    envs.close()
