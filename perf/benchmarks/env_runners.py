"""Measures the overhead and speed-up of actors that step RL environments.

Needs the extra `rl` and stable-baselines3.
"""

import os
import statistics
from collections.abc import Callable
from time import perf_counter, process_time, sleep
from typing import Any

import gymnasium
import numpy as np

from perf.support.processes import descendants_of, total_pss
from zmesh import rl

ROUNDS = 5
STEPS = 20  # of a vector, in a round
ENVS = 16


class Simulator(gymnasium.Env[Any, Any]):
    """Whose steps take `ms` milliseconds, of a CPU or of waiting."""

    observation_space = gymnasium.spaces.Box(-1, 1, (4,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, ms: float = 1.0, waits: bool = False) -> None:
        self._seconds, self._waits, self._steps = ms / 1000, waits, 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        """Begin an episode."""
        super().reset(seed=seed)
        self._steps = 0
        return np.zeros(4, np.float32), {}

    def step(self, action: Any) -> Any:
        """Take the time."""
        if self._waits:
            sleep(self._seconds)
        else:
            end = process_time() + self._seconds
            while process_time() < end:
                pass
        self._steps += 1
        return np.zeros(4, np.float32), 1.0, self._steps == 100, False, {}


def compared(turns: list[Callable[[], Any]]) -> list[float]:
    """Return the median milliseconds of each, which take turns."""
    took: list[list[float]] = [[] for _ in turns]
    for _ in range(ROUNDS):
        for turn, found in zip(turns, took, strict=True):
            turn()  # actors have sampled ahead while it was another's turn
            begun = perf_counter()
            for _ in range(2):
                turn()
            found.append(500 * (perf_counter() - begun))
    return [statistics.median(one) for one in took]


def tell(what: str, ours: str, others: str) -> None:
    """Print a row."""
    print(f"| {what} | {ours} | {others} |", flush=True)


def tell_runners(waits: bool) -> None:
    """Compare two actors with one process that trains and acts."""
    config = rl.PPOConfig().environment(Simulator, env_config={"waits": waits}).training(train_batch_size=512)
    algorithms = [config.copy().env_runners(num_env_runners=count).build_algo() for count in (2, 0)]
    actors, alone = compared([one.train for one in algorithms])
    for one in algorithms:
        one.stop()
    kind = "waits" if waits else "computes"
    tell(f"512 steps that take 1 ms, in which it {kind}: 2 actors, one process", f"{actors:.0f} ms", f"{alone:.0f} ms")


def tell_vectors(ms: float) -> None:
    """Compare a VecEnv with Stable-Baselines3's."""
    from stable_baselines3.common.vec_env import SubprocVecEnv

    functions = [lambda: Simulator(ms)] * ENVS
    vectors = [rl.VecEnv(functions).sb3(), SubprocVecEnv(functions, start_method="fork")]
    actions = np.zeros(ENVS, int)
    for one in vectors:
        one.reset()
    ours, theirs = compared([lambda one=one: [one.step(actions) for _ in range(STEPS)] for one in vectors])
    for one in vectors:
        one.close()
    tell(
        f"a step of {ENVS} environments of {ms} ms: VecEnv, SubprocVecEnv",
        f"{ours / STEPS:.1f} ms",
        f"{theirs / STEPS:.1f} ms",
    )


def main() -> None:
    """Measure one thing after the other."""
    print("| | zmesh | the other |\n|---|---:|---:|")
    with rl.PPOConfig().environment("CartPole-v1").env_runners(num_env_runners=2).build_algo() as algo:
        for _ in range(5):
            algo.train()
        memory = total_pss([os.getpid(), *descendants_of(os.getpid())]) / 2**20
    tell("memory of a program that trains, with 2 actors and its node (PSS)", f"{memory:.0f} MiB", "")
    for waits in (False, True):
        tell_runners(waits)
    for ms in (0.0, 0.2, 1.0):
        tell_vectors(ms)


if __name__ == "__main__":
    main()
