"""The environment runner, which steps several environments in lockstep, in an actor or in the driver.

A runner samples a whole fragment per call, because one message per step would cost more than most environments do.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh.exceptions import EnvError
from zmesh.rl._callbacks import Callbacks
from zmesh.rl._episodes import SingleAgentEpisode, episode_id
from zmesh.rl._learners.fragment import MAX_EPISODE_STEPS, Episode, Fragment
from zmesh.rl._learners.networks import Array, one_thread
from zmesh.rl._learners.policy import Policy, check_masks
from zmesh.rl._metrics import MetricsLogger
from zmesh.rl._seeding import GlobalGenerators
from zmesh.rl.envs import EnvFactory, Spaces
from zmesh.rl.module import RLModule

EVALUATION_FRAGMENT_STEPS = 32  # steps per fragment during evaluation


OLD_STEP_API_MESSAGE = (
    "step() returned 4 values, as in the old Gym API. It must return 5: "
    "`return observation, reward, terminated, truncated, info`"
)
OLD_RESET_API_MESSAGE = (
    "reset() must take a seed and return two values: `def reset(self, *, seed=None, options=None)` "
    "and `return observation, info`"
)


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

    @own_work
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
        runner_seed, *self._seeds = seed.spawn(width + 1)
        self._reseed(runner_seed)
        self._callbacks = runner_config.callbacks
        self._running: list[Any] = [None] * width  # each environment's episode, as callbacks see it
        self._loggers = [MetricsLogger() for _ in range(width)]
        self._envs: list[Any] = []  # created by the first method call, so that errors reach the caller
        self._steps = 0  # the number of steps taken by each environment
        self._is_checked = False  # whether the results of a first step have been fully validated
        self._was_interrupted = False  # whether the last call of `sample` raised an exception
        self._totals, self._lengths = [0.0] * width, [0] * width
        self._has_ended = [False] * width

    def _reseed(self, seed: np.random.SeedSequence) -> None:
        ids, generators = seed.spawn(2)
        self._rng, self._id_rng = np.random.default_rng(seed), np.random.default_rng(ids)
        self._generators = GlobalGenerators(generators if self._runner_config.is_seeded else None)

    def _create_envs(self) -> None:
        factory = replace(self._factory, worker_index=self.worker_index)
        self._envs = [
            replace(factory, vector_index=env_index).make(None if env_index else self._runner_config.render_mode)
            for env_index in range(len(self._seeds))
        ]
        self._read_spaces()

    def _read_spaces(self) -> None:
        self._spaces = Spaces(self._envs[0], self._factory)
        # The current observation of each environment.
        self._present = np.empty((len(self._envs), self._spaces.inputs), self._spaces.dtype)

    def _reset_all(self, seeds: list[np.random.SeedSequence]) -> None:
        self._memory = np.zeros((len(seeds), 0), np.float32)
        for env_index, seed in enumerate(seeds):
            self._present[env_index] = self._reset(env_index, int(seed.generate_state(1)[0]) >> 1)
            self._totals[env_index], self._lengths[env_index], self._has_ended[env_index] = 0.0, 0, False

    def _location(self, env_index: int) -> str:
        runner = "" if self._number is None else f"runner {self._number}, "
        return f"{self._factory.name} ({runner}env {env_index}, step {self._steps})"

    def _flatten(self, observation: Any, is_first: bool) -> Any:
        """Flatten an observation. Only the first ones get the full, slower validation."""
        if is_first:
            self._spaces.check(observation)
        return self._spaces.row(observation)

    def _reset(self, env_index: int, seed: int | None = None) -> Any:
        """Start an episode and return the flattened observation."""
        try:
            result = self._envs[env_index].reset() if seed is None else self._envs[env_index].reset(seed=seed)
            if not isinstance(result, tuple) or len(result) != 2:
                raise EnvError(OLD_RESET_API_MESSAGE)
            row = self._flatten(result[0], is_first=seed is not None)
        except EnvError as error:
            raise EnvError(f"{self._location(env_index)}: {error}") from None
        except Exception as error:
            if seed is not None and isinstance(error, TypeError) and "'seed'" in str(error):
                raise EnvError(f"{self._location(env_index)}: {OLD_RESET_API_MESSAGE}") from None
            error.add_note(f"raised by reset() of {self._location(env_index)}")
            raise
        self._on_reset(env_index, *result)
        return row

    def _on_reset(self, env_index: int, observation: Any, info: Any) -> None:
        if self._callbacks is not None:
            self._running[env_index] = SingleAgentEpisode(episode_id(self._id_rng))
            self._running[env_index].add_observation(observation, info)
            self._notify("on_episode_start", env_index)

    def _notify(self, event: str, env_index: int) -> None:
        if self._callbacks is not None:
            self._callbacks.call(
                event,
                episode=self._running[env_index],
                metrics_logger=self._loggers[env_index],
                env=self._envs[env_index],
                env_index=env_index,
                env_runner=self,
                rl_module=self._module(),
            )

    def _module(self) -> Any:
        return RLModule(self._policy, self._spaces)

    def _step(self, env_index: int, action: Any) -> tuple[Any, ...]:
        """Step one environment, and return the flattened observation and the result of `step`."""
        try:
            result = self._envs[env_index].step(action)
            if not self._is_checked and (not isinstance(result, tuple) or len(result) != 5):
                is_old_api = isinstance(result, tuple) and len(result) == 4
                raise EnvError(OLD_STEP_API_MESSAGE if is_old_api else f"step() must return 5 values; got {result!r}")
            return self._flatten(result[0], is_first=not self._is_checked), result
        except EnvError as error:
            raise EnvError(f"{self._location(env_index)}: {error}") from None
        except Exception as error:
            error.add_note(f"raised by step() of {self._location(env_index)}")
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
                self._create_envs()
                self._was_interrupted = True
                self._reset_all(self._seeds)
            elif self._was_interrupted:  # the episodes are in an unknown state
                self._reset_all([seed.spawn(1)[0] for seed in self._seeds])
            self._was_interrupted = True
            fragment = self._sample(policy, steps)
            self._was_interrupted = False
        if self._callbacks is None:
            return fragment
        return fragment, [entry for logger in self._loggers for entry in logger.take()]

    def _sample(self, policy: Policy, steps: int) -> Fragment:
        spaces = self._spaces
        fragment = Fragment.empty(steps, len(self._envs), spaces, policy.memory)
        observations, actions, log_probs, memory = (
            fragment.observations,
            fragment.actions,
            fragment.log_probs,
            fragment.memory,
        )
        rewards, terminated, ended, real = fragment.rewards, fragment.terminated, fragment.ended, fragment.real
        observations[0] = self._present
        if self._memory.shape == memory[0].shape:
            memory[0] = self._memory
        explores = self._runner_config.explore
        for step in range(steps):
            memory[step + 1] = memory[step]
            actions[step], log_probs[step] = policy.sample(observations[step], self._rng, explores, memory[step + 1])
            row = observations[step + 1]
            for env_index, action in enumerate(spaces.actions(actions[step])):
                if self._has_ended[env_index]:
                    row[env_index] = self._reset(env_index)
                    self._has_ended[env_index] = real[step, env_index] = False
                    memory[step + 1, env_index] = 0
                    continue
                row[env_index], (observation, reward, is_terminated, is_truncated, info) = self._step(env_index, action)
                try:
                    rewards[step, env_index] = reward
                    self._totals[env_index] += reward
                except TypeError, ValueError:
                    raise EnvError(f"{self._location(env_index)}: reward must be a number; got {reward!r}") from None
                self._lengths[env_index] += 1
                if self._callbacks is not None:
                    self._running[env_index].add_step(action, observation, reward, is_terminated, is_truncated, info)
                    self._notify("on_episode_step", env_index)
                if is_terminated or is_truncated:
                    terminated[step, env_index], ended[step, env_index], self._has_ended[env_index] = (
                        is_terminated,
                        True,
                        True,
                    )
                    fragment.episodes.append(self._finish_episode(env_index, step))
            self._is_checked = True
            self._steps += 1
        self._present, self._memory = observations[steps], memory[steps]
        self._check_finite({"reward": rewards, "observation": observations, "action": actions}, steps)
        check_masks(policy, observations[:-1], real)
        fragment.rewards = self._clipped(rewards)
        return fragment

    def _finish_episode(self, env_index: int, step: int) -> Episode:
        """Finish and return an environment's current episode."""
        self._notify("on_episode_end", env_index)
        episode = Episode(
            step, float(self._totals[env_index]), self._lengths[env_index], metrics=self._loggers[env_index].take()
        )
        self._totals[env_index], self._lengths[env_index] = 0.0, 0
        return episode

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
        remaining = [episodes // width + (env_index < episodes % width) for env_index in range(width)]
        finished: list[Episode] = []
        while any(remaining):
            with self._generators, one_thread():
                fragment = self._sample(policy, EVALUATION_FRAGMENT_STEPS)
            for episode, (_, env_index) in zip(fragment.episodes, np.argwhere(fragment.ended).tolist(), strict=True):
                if remaining[env_index]:
                    remaining[env_index] -= 1
                    finished.append(episode)
            endless = [
                env_index
                for env_index in range(width)
                if remaining[env_index] and self._lengths[env_index] >= self._step_limit(env_index)
            ]
            for env_index in endless:
                remaining[env_index] = 0
                finished.append(self._finish_episode(env_index, MAX_EPISODE_STEPS))
            if endless:
                warn(
                    "rl.endless_episodes",
                    f"{len(endless)} episodes of {self._factory.name} did not finish within {MAX_EPISODE_STEPS} "
                    "steps and were truncated. Set a limit with gymnasium.wrappers.TimeLimit(env, "
                    "max_episode_steps=...)",
                    key=self._factory.name,
                )
        return finished

    def _step_limit(self, env_index: int) -> int:
        """Return the environment's episode step limit, or MAX_EPISODE_STEPS if it has none."""
        return getattr(getattr(self._envs[env_index], "spec", None), "max_episode_steps", None) or MAX_EPISODE_STEPS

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
                self._create_envs()
        *seeds, runner_seed = seed.spawn(len(self._envs) + 1)
        self._reseed(runner_seed)
        self._policy, self._loggers = policy, [MetricsLogger() for _ in seeds]
        with self._generators:
            self._reset_all(seeds)

    def _check_finite(self, arrays: dict[str, Array], steps: int) -> None:
        """Raise EnvError for the first non-finite value."""
        for name, values in arrays.items():
            if values.dtype.kind == "f" and not np.isfinite(values.sum()):
                bad = np.argwhere(~np.isfinite(values))
                if len(bad):
                    step, env_index = int(bad[0][0]), int(bad[0][1])
                    step -= step > 0 and len(values) > steps  # observation n was returned by step n - 1
                    self._steps += step - steps
                    raise EnvError(f"{self._location(env_index)}: {name} is {values[tuple(bad[0])]}")

    @own_work
    def close(self) -> None:
        """Close the environments. Errors are only logged, so that the trained policy is not lost."""
        for env in self._envs:
            try:
                if hasattr(env, "close"):
                    env.close()
            except Exception as error:
                warn("rl.close_failed", f"close() of {self._factory.name} failed: {error!r}")


class TorchEnvRunner(EnvRunner):
    """A runner for torch policies. torch is preloaded once per host for all its actors."""

    __preload__ = ("torch",)
