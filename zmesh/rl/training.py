"""`train`, which trains a policy in one call and shows a status line."""

import time
from math import inf, isfinite
from typing import TYPE_CHECKING, Any, Literal, Unpack

from zmesh._base.status_line import StatusLine
from zmesh.exceptions import ConfigError
from zmesh.rl.algorithm import Algorithm, config_of

if TYPE_CHECKING:
    from zmesh.rl._types import EnvLike, TrainOptions

DEFAULT_STEPS_MAX = 1_000_000  # the default limit for environments without a reward threshold
SOLVED_WINDOW = 100  # episodes averaged to decide whether an environment is solved, as in Gymnasium
LIVE_S = 0.5  # refresh interval of the status line in a terminal
LOG_INTERVAL_S = 30.0  # interval between status lines elsewhere, such as in log files


def train(
    env: "EnvLike",
    algo: Literal["PPO", "APPO", "IMPALA", "DQN", "SAC"] = "PPO",
    steps: int | None = None,
    seed: int | None = None,
    workers: int | None = None,
    **options: "Unpack[TrainOptions]",
) -> Algorithm:
    """Train a policy until the environment is solved, and return the algorithm.

    An environment is solved when the mean return of 100 episodes reaches its Gymnasium reward threshold, such as 475
    for CartPole. Ctrl-C stops training and returns the algorithm in its current state.

    Args:
        env: A Gymnasium ID, a class, a function or an instance.
        algo: "PPO", or "APPO" or "IMPALA" if runners differ in speed. If environment steps are expensive, use "DQN" for
            discrete actions or "SAC" for continuous ones.
        steps: Maximum number of environment steps. Default: no limit if the environment has a reward threshold,
            otherwise 1,000,000.
        seed: The random seed. The same seed gives the same policy.
        workers: Number of runner actors. None or 0 runs the environments in this process.
        options: `env_config` and any option of the algorithm, such as `lr`.

    Raises:
        ConfigError: An option is invalid, or the environment cannot be created or is not supported.
        EnvError: The environment violates its spaces or returns a non-finite number.
        Exception: The environment raised an exception. A note identifies the environment and the step.

    Example:
        >>> algo = zmesh.rl.train("CartPole-v1", steps=2000, seed=0)
        >>> len(algo.episodes) > 50
        True
    """
    if steps is not None and (not isinstance(steps, int | float) or steps < 1 or steps % 1):  # floats such as 1e6 pass
        raise ConfigError(f"steps must be a positive integer; got {steps!r}")
    config = config_of(algo).environment(env).set(seed=seed, num_env_runners=workers or 0, **options)
    algorithm = config.build_algo()
    goal = inf if algorithm.threshold is None else algorithm.threshold
    limit = steps or (DEFAULT_STEPS_MAX if goal == inf else inf)
    line = _ProgressLine()
    try:
        while True:
            result = algorithm.train()
            line.show(result)
            is_solved = (
                result["env_runners"]["episode_return_mean"] >= goal and len(algorithm.episodes) >= SOLVED_WINDOW
            )
            if is_solved or result["num_env_steps_sampled_lifetime"] >= limit:
                break
    except KeyboardInterrupt:
        pass
    finally:
        algorithm.stop()
        line.end()
    return algorithm


class _ProgressLine:
    """Writes `61,440 steps  21,000/s  return 310 (best 442)  3 s` to stderr."""

    def __init__(self) -> None:
        self._status = StatusLine()
        self._started_at = time.monotonic()
        self._shown_at = -inf if self._status.is_live else self._started_at
        self._text = ""
        self._best = -inf

    def show(self, result: dict[str, Any]) -> None:
        """Record a result, and update the line if an update is due."""
        now = time.monotonic()
        steps, seconds = result["num_env_steps_sampled_lifetime"], now - self._started_at
        mean = result["env_runners"]["episode_return_mean"]
        self._text = f"{steps:,} steps  {steps / max(seconds, 1e-9):,.0f}/s"
        if isfinite(mean):
            self._best = max(self._best, mean)
            self._text += f"  return {mean:.4g} (best {self._best:.4g})"
        self._text += f"  {seconds:.0f} s"
        if now - self._shown_at >= (LIVE_S if self._status.is_live else LOG_INTERVAL_S):
            self._shown_at = now
            self._status.show(self._text)

    def end(self) -> None:
        """Write the final line."""
        if self._text:
            self._status.finish(self._text)
