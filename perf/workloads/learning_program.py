"""Trains with zmesh, Stable-Baselines3 or RLlib until the task is solved. perf/benchmarks/learning.py runs it.

Arguments: the library ("zmesh", "sb3" or "rllib"), the task, the seed. After every few steps it prints
`curve [CPU seconds, steps, mean return]`; the seconds are those of all its processes, from their start.
"""

import json
import os
import pathlib
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import gymnasium

from perf.support.processes import cpu_seconds, descendants_of


@dataclass(frozen=True)
class Task:
    """What is to be learned.

    Attributes:
        env: its id.
        algo: by which algorithm.
        goal: the mean return at which it is solved.
        episodes: over how many.
        steps: within how many.
        seeds: how many runs there are.
        sb3, rllib: what others are told: their own tuned numbers, as their defaults would need more.
    """

    env: str
    algo: str
    goal: float
    episodes: int
    steps: int
    seeds: int
    sb3: dict[str, Any] = field(default_factory=dict)
    rllib: dict[str, Any] = field(default_factory=dict)


TASKS = {
    "pole": Task(
        *("CartPole-v1", "PPO", 475, 100, 150_000, 10),
        # Source: hyperparams/ppo.yml of DLR-RM/rl-baselines3-zoo; lin_X falls from X to 0 within 100,000 steps.
        sb3={"n_steps": 32, "batch_size": 256, "gae_lambda": 0.8, "gamma": 0.98, "n_epochs": 20, "falls": 100_000}
        | {"learning_rate": 0.001, "clip_range": 0.2, "envs": 8},
        # Source: rllib/tuned_examples/ppo/cartpole_ppo.py of ray-project/ray.
        rllib={"lr": 0.0003, "num_epochs": 6, "vf_loss_coeff": 0.01, "layers": [32]},
    ),
    "pole by DQN": Task("CartPole-v1", "DQN", 475, 100, 150_000, 5),
    "pendulum": Task("Pendulum-v1", "SAC", -200, 10, 10_000, 5, sb3={"learning_rate": 0.001, "envs": 1}),
    "lander": Task("LunarLander-v3", "PPO", 200, 100, 1_000_000, 5),
}


class Noted(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Notes the return of each episode in a file, in whatever process it is."""

    def __init__(self, env: Any, path: str) -> None:
        super().__init__(env)
        self._path, self._total = path, 0.0

    def step(self, action: Any) -> Any:
        """Count the rewards."""
        observation, reward, is_over, is_cut, info = self.env.step(action)
        self._total += float(reward)
        if is_over or is_cut:
            with open(self._path, "a") as file:
                file.write(f"{self._total}\n")
            self._total = 0.0
        return observation, reward, is_over, is_cut, info


class Curve:
    """Prints how a training goes, and says when it is over."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self.path = tempfile.mktemp(prefix="returns-")
        pathlib.Path(self.path).touch()

    def env(self, *_: Any) -> Any:
        """Return a new environment."""
        return Noted(gymnasium.make(self._task.env), self.path)

    def goes_on(self, steps: int) -> bool:
        """Print the next point, and return whether there is something left to learn, or to try."""
        with open(self.path) as file:
            returns = [float(line) for line in file]
        last = returns[-self._task.episodes :]
        mean = sum(last) / len(last) if last else float("nan")
        print("curve", json.dumps([cpu_seconds([os.getpid(), *descendants_of(os.getpid())]), steps, mean]), flush=True)
        return steps < self._task.steps and (len(last) < self._task.episodes or mean < self._task.goal)


def run_zmesh(task: Task, curve: Curve, seed: int) -> None:
    """Train with nothing but defaults."""
    from zmesh.rl.algorithm import config_of

    with config_of(task.algo).environment(curve.env).debugging(seed=seed).build_algo() as algo:
        while curve.goes_on(algo.train()["num_env_steps_sampled_lifetime"]):
            pass


def run_sb3(task: Task, curve: Curve, seed: int) -> None:
    """Train by Stable-Baselines3, in one process."""
    import stable_baselines3
    import torch
    from stable_baselines3.common.vec_env import DummyVecEnv

    torch.set_num_threads(1)
    given = dict(task.sb3)
    envs = DummyVecEnv([curve.env] * given.pop("envs"))
    if falls := given.pop("falls", 0):
        given |= {name: _falling(given[name], falls / task.steps) for name in ("learning_rate", "clip_range")}
    model = getattr(stable_baselines3, task.algo)("MlpPolicy", envs, seed=seed, device="cpu", **given)
    noted = 0

    def look(_: Any, __: Any) -> bool:
        nonlocal noted
        if model.num_timesteps < noted + 1000:
            return True
        noted = model.num_timesteps
        return curve.goes_on(noted)

    model.learn(task.steps, callback=look)


def _falling(value: float, share: float) -> Callable[[float], float]:
    """Return a number that falls to 0 within a share of the training; SB3 says what is left of it, from 1 to 0."""
    return lambda left: max(0.0, value * (1 - (1 - left) / share)) or 1e-6


def run_rllib(task: Task, curve: Curve, seed: int) -> None:
    """Train by RLlib."""
    import ray
    from ray.rllib.algorithms import ppo
    from ray.rllib.core.rl_module.default_model_config import DefaultModelConfig
    from ray.tune.registry import register_env

    ray.init(num_cpus=3, include_dashboard=False, log_to_driver=False)
    register_env("noted", curve.env)
    given = dict(task.rllib)
    shape = DefaultModelConfig(fcnet_hiddens=given.pop("layers"), fcnet_activation="linear", vf_share_layers=True)
    config = ppo.PPOConfig().environment("noted").training(**given).rl_module(model_config=shape).debugging(seed=seed)
    algo = config.build_algo()
    while curve.goes_on(int(algo.train()["num_env_steps_sampled_lifetime"])):
        pass
    algo.stop()
    ray.shutdown()


def main() -> None:
    """Run one."""
    library, name, seed = sys.argv[1:]
    task = TASKS[name]
    curve = Curve(task)
    try:
        {"zmesh": run_zmesh, "sb3": run_sb3, "rllib": run_rllib}[library](task, curve, int(seed))
    finally:
        pathlib.Path(curve.path).unlink()


if __name__ == "__main__":
    main()
