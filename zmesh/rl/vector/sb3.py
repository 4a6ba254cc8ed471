"""The Stable-Baselines3 adapter for a `VecEnv`. Create one with `VecEnv.sb3()`."""

import contextlib
import pickle
import time
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from stable_baselines3.common.monitor import Monitor
from stable_baselines3.common.vec_env import VecEnv as Base

from zmesh.exceptions import ConfigError
from zmesh.rl._learners.networks import Array
from zmesh.util._private_api import private_api


class SB3VecEnv(Base):  # type: ignore[misc]  # the package may be absent, and is Any
    """A Stable-Baselines3 VecEnv. It reports finished episodes as `Monitor` does, so their returns are logged."""

    def __init__(self, envs: Any) -> None:
        self._envs = envs
        super().__init__(envs.num_envs, envs.single_observation_space, envs.single_action_space)
        self._totals, self._lengths = np.zeros(self.num_envs), np.zeros(self.num_envs, int)
        self._begun = time.time()

    def reset(self) -> Any:
        """Reset all environments."""
        with private_api("stable-baselines3", "2.9"):
            seeds, options = None if self._seeds[0] is None else list(self._seeds), self._options[0] or None
            if not all(_is_same(other, self._options[0]) for other in self._options):
                raise ConfigError("set_options: all environments of a VecEnv must have the same options")
            self._reset_seeds()
            self._reset_options()
        observations, infos = self._envs.reset(seed=seeds, options=options)
        self.reset_infos = [_info_of(infos, index) for index in range(self.num_envs)]
        self._totals[:], self._lengths[:] = 0, 0
        return observations

    def step_async(self, actions: Array) -> None:
        """Start a step in every environment without waiting."""
        self._envs.step_async(actions)

    def step_wait(self) -> tuple[Any, Array, Array, list[dict[str, Any]]]:
        """Wait for the step, and return (observations, rewards, dones, infos)."""
        observations, rewards, terminated, truncated, infos = self._envs.step_wait()
        ended = terminated | truncated
        self._totals += rewards
        self._lengths += 1
        env_infos = [_info_of(infos, index) for index in range(self.num_envs)]
        for index in np.flatnonzero(ended).tolist():
            info = env_infos[index]
            final_info = info.pop("final_info", {})
            info |= {**final_info, "terminal_observation": info.pop("final_obs")}
            info["episode"] = {
                "r": round(float(self._totals[index]), 6),
                "l": int(self._lengths[index]),
                "t": round(time.time() - self._begun, 6),
            }
            self._totals[index] = self._lengths[index] = 0
        for index, info in enumerate(env_infos):
            info["TimeLimit.truncated"] = bool(truncated[index] and not terminated[index])
        return observations, rewards.astype(np.float32), ended, env_infos

    def close(self) -> None:
        """Stop the actors."""
        self._envs.close()

    def get_attr(self, attr_name: str, indices: Any = None) -> list[Any]:
        """Return an attribute of the selected environments."""
        values = self._envs.get_attr(attr_name)
        return [values[index] for index in self._get_indices(indices)]

    def set_attr(self, attr_name: str, value: Any, indices: Any = None) -> None:
        """Set an attribute of the selected environments."""
        if indices is None:
            self._envs.set_attr(attr_name, [value] * self.num_envs)
            return
        values = list(self._envs.get_attr(attr_name))
        for index in self._get_indices(indices):
            values[index] = value
        self._envs.set_attr(attr_name, values)

    def env_method(self, method_name: str, *method_args: Any, indices: Any = None, **method_kwargs: Any) -> list[Any]:
        """Call a method of the selected environments, and return the results."""
        if indices is None:
            return list(self._envs.call(method_name, *method_args, **method_kwargs))
        call = self._envs._call_one
        return [call(index, method_name, method_args, method_kwargs) for index in self._get_indices(indices)]

    def env_is_wrapped(self, wrapper_class: Any, indices: Any = None) -> list[bool]:
        """Return True for `Monitor`, whose episode statistics this class provides."""
        return [issubclass(wrapper_class, Monitor) for _ in self._get_indices(indices)]

    def get_images(self) -> Sequence[Array]:
        """Return a rendered image of each environment."""
        return list(self._envs.render())

    def _get_indices(self, indices: Any) -> Iterable[int]:
        return range(self.num_envs) if indices is None else [indices] if isinstance(indices, int) else indices


def _is_same(first: Any, second: Any) -> bool:
    with contextlib.suppress(Exception):  # arrays and tables have no truth value
        if first is second or first == second:
            return True
    return pickle.dumps(first) == pickle.dumps(second)


def _info_of(infos: dict[str, Any], index: int) -> dict[str, Any]:
    """Return the info of one environment."""
    info = {}
    for name, value in infos.items():
        if isinstance(value, dict):
            if inner := _info_of(value, index):
                info[name] = inner
        elif not name.startswith("_") and infos.get(f"_{name}", np.ones(index + 1, bool))[index]:
            info[name] = value[index]
    return info
