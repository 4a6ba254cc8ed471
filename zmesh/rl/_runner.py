"""The environment runner, which steps several environments in lockstep, in an actor or in the driver.

A runner samples a whole fragment per call, because one message per step would cost more than most environments do.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from zmesh.exceptions import EnvError
from zmesh.rl._callbacks import Callbacks
from zmesh.rl._episodes import SingleAgentEpisode, episode_id
from zmesh.rl._learners.fragment import MAX_EPISODE_STEPS, Episode, Fragment
from zmesh.rl._learners.networks import Array, one_thread
from zmesh.rl._learners.policy import Policy
from zmesh.rl._metrics import MetricsLogger
from zmesh.rl._pickling import extensible
from zmesh.rl._seeding import GlobalGenerators
from zmesh.rl.envs import EnvFactory, Spaces
from zmesh.rl.module import RLModule

PLAYED_STEPS = 32  # steps per fragment during evaluation

_log = logging.getLogger("zmesh.rl")

OLD_STEP = (
    "step() returned 4 values, as in the old Gym API. It must return 5: "
    "`return observation, reward, terminated, truncated, info`"
)
OLD_RESET = (
    "reset() must take a seed and return two values: `def reset(self, *, seed=None, options=None)` "
    "and `return observation, info`"
)


@extensible
@dataclass(frozen=True, slots=True)
class RunnerConfig:
    """The settings of a runner.

    Attributes:
        explore: Sample actions instead of taking the most likely ones.
        clip_rewards: A limit for the rewards used in learning, True to use their sign, or None. Reported returns are
            not clipped.
        render_mode: The render mode of the first environment.
        with_torch: Whether the policies need torch.
        policy_agents: The agents of each policy, in a multi-agent environment.
        policy_mapping: Chooses an agent's policy in each episode. If None, `policy_agents` decides.
        callbacks: The callbacks that run in the runner.
        is_seeded: Whether to seed the global random generators.
    """

    explore: bool = True
    clip_rewards: float | bool | None = None
    render_mode: str | None = None
    with_torch: bool = False
    policy_agents: dict[str, tuple[Any, ...]] | None = None
    policy_mapping: Callable[[Any, Any], str] | None = None
    callbacks: Callbacks | None = None
    is_seeded: bool = False


class EnvRunner:
    """Samples steps from several environments with a given policy.

    Args:
        factory: Creates the environments.
        width: The number of environments.
        runner_config: The runner's settings.
        seed: Seeds the action sampling and the environments.
        number: The runner's index, or None if it runs in the driver.
    """

    def __init__(
        self,
        factory: EnvFactory,
        width: int,
        runner_config: RunnerConfig,
        seed: np.random.SeedSequence,
        number: int | None = None,
    ) -> None:
        self._factory, self._runner_config, self._number = factory, runner_config, number
        self.worker_index = 0 if number is None else number + 1
        own, *self._seeds = seed.spawn(width + 1)
        self._reseed(own)
        self._callbacks = runner_config.callbacks
        self._running: list[Any] = [None] * width  # each environment's episode, as callbacks see it
        self._loggers = [MetricsLogger() for _ in range(width)]
        self._envs: list[Any] = []  # created by the first call, which can raise their errors to the caller
        self._steps = 0  # of each environment
        self._is_checked = False
        self._was_interrupted = False  # by an exception in `sample`
        self._totals, self._lengths = [0.0] * width, [0] * width
        self._has_ended = [False] * width

    def _reseed(self, seed: np.random.SeedSequence) -> None:
        ids, generators = seed.spawn(2)
        self._rng, self._id_rng = np.random.default_rng(seed), np.random.default_rng(ids)
        self._generators = GlobalGenerators(generators if self._runner_config.is_seeded else None)

    def _make(self) -> None:
        factory = replace(self._factory, worker_index=self.worker_index)
        self._envs = [
            replace(factory, vector_index=at).make(None if at else self._runner_config.render_mode)
            for at in range(len(self._seeds))
        ]
        self._read_spaces()

    def _read_spaces(self) -> None:
        self._spaces = Spaces(self._envs[0], self._factory)
        self._present = np.empty((len(self._envs), self._spaces.inputs), self._spaces.dtype)

    def _begin(self, seeds: list[np.random.SeedSequence]) -> None:
        self._memory = np.zeros((len(seeds), 0), np.float32)
        for at, one in enumerate(seeds):
            self._present[at] = self._reset(at, int(one.generate_state(1)[0]) >> 1)
            self._totals[at], self._lengths[at], self._has_ended[at] = 0.0, 0, False

    def _location(self, at: int) -> str:
        runner = "" if self._number is None else f"runner {self._number}, "
        return f"{self._factory.name} ({runner}env {at}, step {self._steps})"

    def _row(self, observation: Any, is_first: bool) -> Any:
        """Flatten an observation. Only the first ones get the full, slower validation."""
        if is_first:
            self._spaces.check(observation)
        return self._spaces.row(observation)

    def _reset(self, at: int, seed: int | None = None) -> Any:
        """Start an episode and return the flattened observation."""
        try:
            found = self._envs[at].reset() if seed is None else self._envs[at].reset(seed=seed)
            if not isinstance(found, tuple) or len(found) != 2:
                raise EnvError(OLD_RESET)
            row = self._row(found[0], is_first=seed is not None)
        except EnvError as error:
            raise EnvError(f"{self._location(at)}: {error}") from None
        except Exception as error:
            if seed is not None and isinstance(error, TypeError) and "'seed'" in str(error):
                raise EnvError(f"{self._location(at)}: {OLD_RESET}") from None
            error.add_note(f"raised by reset() of {self._location(at)}")
            raise
        self._on_reset(at, *found)
        return row

    def _on_reset(self, at: int, observation: Any, info: Any) -> None:
        if self._callbacks is not None:
            self._running[at] = SingleAgentEpisode(episode_id(self._id_rng))
            self._running[at].add_observation(observation, info)
            self._notify("on_episode_start", at)

    def _notify(self, event: str, at: int) -> None:
        if self._callbacks is not None:
            self._callbacks.call(
                event,
                episode=self._running[at],
                metrics_logger=self._loggers[at],
                env=self._envs[at],
                env_index=at,
                env_runner=self,
                rl_module=self._module(),
            )

    def _module(self) -> Any:
        return RLModule(self._policy, self._spaces)

    def _step(self, at: int, action: Any) -> tuple[Any, ...]:
        """Step one environment, and return the flattened observation and the result of `step`."""
        try:
            found = self._envs[at].step(action)
            if not self._is_checked and (not isinstance(found, tuple) or len(found) != 5):
                is_old = isinstance(found, tuple) and len(found) == 4
                raise EnvError(OLD_STEP if is_old else f"step() must return 5 values; got {found!r}")
            return self._row(found[0], is_first=not self._is_checked), found
        except EnvError as error:
            raise EnvError(f"{self._location(at)}: {error}") from None
        except Exception as error:
            error.add_note(f"raised by step() of {self._location(at)}")
            raise

    def sample(self, policy: Policy, steps: int) -> Any:
        """Run `steps` steps in every environment and return the fragment.

        With callbacks, return a pair: the fragment, and the metrics that unfinished episodes have logged.

        Raises:
            EnvError: An environment violates its spaces.
            Exception: An environment raised an exception. A note identifies the environment and the step.
        """
        self._policy = policy
        with self._generators, one_thread():
            if not self._envs:
                self._make()
                self._was_interrupted = True
                self._begin(self._seeds)
            elif self._was_interrupted:  # the episodes are in an unknown state
                self._begin([seed.spawn(1)[0] for seed in self._seeds])
            self._was_interrupted = True
            fragment = self._sample(policy, steps)
            self._was_interrupted = False
        if self._callbacks is None:
            return fragment
        return fragment, [entry for logger in self._loggers for entry in logger.take()]

    def _sample(self, policy: Policy, steps: int) -> Fragment:
        spaces = self._spaces
        found = Fragment.empty(steps, len(self._envs), spaces, policy.memory)
        observations, actions, log_probs, memory = found.observations, found.actions, found.log_probs, found.memory
        rewards, terminated, ended, real = found.rewards, found.terminated, found.ended, found.real
        observations[0] = self._present
        if self._memory.shape == memory[0].shape:
            memory[0] = self._memory
        explores = self._runner_config.explore
        for step in range(steps):
            memory[step + 1] = memory[step]
            actions[step], log_probs[step] = policy.sample(observations[step], self._rng, explores, memory[step + 1])
            row = observations[step + 1]
            for at, action in enumerate(spaces.actions(actions[step])):
                if self._has_ended[at]:
                    row[at] = self._reset(at)
                    self._has_ended[at] = real[step, at] = False
                    memory[step + 1, at] = 0
                    continue
                row[at], (observation, reward, is_over, is_cut, info) = self._step(at, action)
                try:
                    rewards[step, at] = reward
                    self._totals[at] += reward
                except (TypeError, ValueError):
                    raise EnvError(f"{self._location(at)}: reward must be a number; got {reward!r}") from None
                self._lengths[at] += 1
                if self._callbacks is not None:
                    self._running[at].add_step(action, observation, reward, is_over, is_cut, info)
                    self._notify("on_episode_step", at)
                if is_over or is_cut:
                    terminated[step, at], ended[step, at], self._has_ended[at] = is_over, True, True
                    found.episodes.append(self._episode(at, step))
            self._is_checked = True
            self._steps += 1
        self._present, self._memory = observations[steps], memory[steps]
        self._check_finite({"reward": rewards, "observation": observations, "action": actions}, steps)
        found.rewards = self._clipped(rewards)
        return found

    def _episode(self, at: int, step: int) -> Episode:
        """Finish and return an environment's current episode."""
        self._notify("on_episode_end", at)
        found = Episode(step, float(self._totals[at]), self._lengths[at], metrics=self._loggers[at].take())
        self._totals[at], self._lengths[at] = 0.0, 0
        return found

    def _clipped(self, rewards: Array) -> Array:
        limit = self._runner_config.clip_rewards
        if limit is None or limit is False:
            return rewards
        return np.sign(rewards) if limit is True else np.clip(rewards, -limit, limit)

    def play(self, policy: Policy, seed: np.random.SeedSequence, episodes: int) -> list[Episode]:
        """Run complete episodes, divided evenly among the environments.

        Taking the first episodes to finish would favor short ones. An episode without a step limit is truncated after
        MAX_EPISODE_STEPS steps.
        """
        self._begin_evaluation(policy, seed)
        width = len(self._envs)
        left = [episodes // width + (at < episodes % width) for at in range(width)]
        found: list[Episode] = []
        while any(left):
            with self._generators, one_thread():
                fragment = self._sample(policy, PLAYED_STEPS)
            for one, (_, at) in zip(fragment.episodes, np.argwhere(fragment.ended), strict=True):
                if left[at]:
                    left[at] -= 1
                    found.append(one)
            endless = [at for at in range(width) if left[at] and self._lengths[at] >= self._limit(at)]
            for at in endless:
                left[at] = 0
                found.append(self._episode(at, MAX_EPISODE_STEPS))
            if endless:
                _log.warning(
                    "%d episodes of %s did not finish within %d steps and were truncated. Set a limit with "
                    "gymnasium.wrappers.TimeLimit(env, max_episode_steps=...)",
                    len(endless),
                    self._factory.name,
                    MAX_EPISODE_STEPS,
                )
        return found

    def _limit(self, at: int) -> int:
        """Return the environment's episode step limit, or MAX_EPISODE_STEPS if it has none."""
        return getattr(getattr(self._envs[at], "spec", None), "max_episode_steps", None) or MAX_EPISODE_STEPS

    def play_steps(self, policy: Policy, seed: np.random.SeedSequence, steps: int) -> list[Episode]:
        """Run `steps` steps in total over all environments, and return the episodes that finished."""
        self._begin_evaluation(policy, seed)
        episodes: list[Episode] = []
        with self._generators, one_thread():
            while steps > 0:
                fragment = self._sample(policy, -(-steps // len(self._envs)))
                steps -= int(fragment.real.sum())  # resets do not count
                episodes += fragment.episodes
        return episodes

    def _begin_evaluation(self, policy: Policy, seed: np.random.SeedSequence) -> None:
        """Start new episodes that do not depend on earlier evaluations."""
        if not self._envs:
            with self._generators:
                self._make()
        *seeds, own = seed.spawn(len(self._envs) + 1)
        self._reseed(own)
        self._policy, self._loggers = policy, [MetricsLogger() for _ in seeds]
        with self._generators:
            self._begin(seeds)

    def _check_finite(self, arrays: dict[str, Array], steps: int) -> None:
        """Raise EnvError for the first non-finite value."""
        for name, values in arrays.items():
            if values.dtype.kind == "f" and not np.isfinite(values.sum()):
                bad = np.argwhere(~np.isfinite(values))
                if len(bad):
                    step, at = int(bad[0][0]), int(bad[0][1])
                    step -= step > 0 and len(values) > steps  # an observation is what the step before returned
                    self._steps += step - steps
                    raise EnvError(f"{self._location(at)}: {name} is {values[tuple(bad[0])]}")

    def close(self) -> None:
        """Close the environments. Errors are only logged, so that the trained policy is not lost."""
        for env in self._envs:
            try:
                if hasattr(env, "close"):
                    env.close()
            except Exception as error:
                _log.warning("close() of %s failed: %r", self._factory.name, error)


class TorchEnvRunner(EnvRunner):
    """A runner for torch policies. torch is preloaded once per host for all its actors."""

    __preload__ = ("torch",)
