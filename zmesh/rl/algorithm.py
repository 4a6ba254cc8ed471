"""`Algorithm`, which connects environment runners to a learner, and evaluates and saves the policy."""

import logging
import os
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from math import ceil, isfinite, nan
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.urls import redact
from zmesh._runs.storage import is_url, plain_path
from zmesh.exceptions import ConfigError, DivergedError
from zmesh.rl import _checkpoint, _plots
from zmesh.rl._learners.actor_critic import is_image_space
from zmesh.rl._learners.appo import APPO
from zmesh.rl._learners.dqn import DQN
from zmesh.rl._learners.fragment import Episode, Fragment
from zmesh.rl._learners.ppo import PPO
from zmesh.rl._learners.sac import SAC
from zmesh.rl._multi_agent.team import (
    DEFAULT,
    JointEnv,
    MultiAgentLearner,
    assign_policies,
    policy_mapping_from,
    policy_spaces,
)
from zmesh.rl._runner import RunnerConfig
from zmesh.rl._runner_group import EnvRunnerGroup
from zmesh.rl.config import AlgorithmConfig, config_of
from zmesh.rl.envs import EnvFactory, Spaces, env_factory
from zmesh.rl.module import RLModule

if TYPE_CHECKING:
    from zmesh.rl._types import CheckpointLike, EnvLike

ENVS = 16  # the default total number of environments over all runners
EVALUATED_ENVS = 10  # the maximum number of environments per evaluation runner
REPLAYED_STEPS = 16  # steps sampled between updates by off-policy algorithms
REPLAYED_MIN = 1000  # minimum steps per `train()` call for off-policy algorithms
DIVERGED_MAX = 3  # consecutive updates with a non-finite loss before DivergedError
NORM = "gradients_default_optimizer_global_norm"


LEARNERS: dict[str, type[PPO | SAC | DQN]] = {"PPO": PPO, "SAC": SAC, "DQN": DQN, "APPO": APPO, "IMPALA": APPO}

_log = logging.getLogger("zmesh.rl")


class Algorithm:
    """Trains a policy. Create one with `config.build_algo()`. Not thread-safe.

    Args:
        config: The algorithm's config. It is copied, so later changes have no effect.

    Raises:
        ConfigError: The environment cannot be created, or the algorithm does not support it.

    Attributes:
        config: A copy of the config.
        episodes: All episodes finished during training, each with `step`, `total` (its return) and `length`.
        iteration: The number of completed `train` calls.
    """

    def __init__(self, config: AlgorithmConfig) -> None:
        if config.env is None:
            raise ConfigError('the config has no environment. Set one, as in PPOConfig().environment("CartPole-v1")')
        self.config = config.copy()
        self._options = options = config.to_dict()
        self._factory = self._factory_for(options["env_config"])
        probe = self._factory.make()
        self._policy_agents = assign_policies(probe, options)
        self._spaces = (
            {DEFAULT: Spaces(probe, self._factory)}
            if self._policy_agents is None
            else policy_spaces(probe, self._factory, self._policy_agents)
        )
        if hasattr(probe, "close"):
            probe.close()
        self._entropy = np.random.SeedSequence(options["seed"]).entropy
        self._is_off_policy = "replay_buffer_config" in options  # DQN and SAC
        self._learner: Any = (
            self._create_learner(self._spaces[DEFAULT], self._seed(0))
            if self._policy_agents is None
            else MultiAgentLearner(self._create_learner, self._spaces, options["policies_to_train"], self._seed(0))
        )
        self.episodes: list[Episode] = []
        self.iteration = self._steps = 0
        self._seconds = 0.0
        self._diverged = self._restarts = 0
        self._updates = self._dropped = 0  # calls of `learn`, and steps dropped as too stale
        self._asked_at: list[int] = []  # the update count at which each runner received its policy
        self._runners: EnvRunnerGroup | None = None
        self._evaluators: EnvRunnerGroup | None = None

    def _factory_for(self, env_config: dict[str, Any]) -> EnvFactory:
        given = self._options
        spaces = {name: given[name] for name in ("observation_space", "action_space")}
        return replace(env_factory(given["env"], env_config), **spaces)

    def _create_learner(self, spaces: Spaces, seed: np.random.SeedSequence) -> Any:
        if self.config.name == "SAC" and is_image_space(spaces.observation):
            raise ConfigError("SAC does not support image observations. Use PPO, or use vector observations")
        given = self._options | {"observation_space": spaces.observation, "action_space": spaces.action}
        return LEARNERS[self.config.name](given, spaces.inputs, spaces.outputs, spaces.is_discrete, seed)

    def _seed(self, purpose: int) -> np.random.SeedSequence:
        """Return a seed for the current step count. `purpose` is 0 for the learner, 1 for runners, 2 for evaluation."""
        return np.random.SeedSequence(self._entropy, spawn_key=(purpose, getattr(self, "_steps", 0)))

    @classmethod
    def from_checkpoint(
        cls,
        path: "CheckpointLike",
        env: "EnvLike | None" = None,
        env_config: dict[str, Any] | None = None,
        rl_module_spec: Callable[..., object] | None = None,
    ) -> "Algorithm":
        """Load an algorithm saved by `save_to_path`.

        Args:
            path: The checkpoint directory, or a `Checkpoint`.
            env, env_config, rl_module_spec: The original values. Required only if the checkpoint could not store them,
                which is the case for anything but IDs, classes from imported modules, and JSON values.

        Raises:
            ConfigError: There is no checkpoint at `path`, or the environment must be passed explicitly.
        """
        facts, _ = _checkpoint.read(path)
        config = config_of(facts["algo"])
        options = {name: value for name, value in facts["options"].items() if value != _checkpoint.ABSENT}
        found = _checkpoint.environment_of(facts["env"]) if env is None else env
        if found is None or (env_config is None and facts["options"].get("env_config") == _checkpoint.ABSENT):
            raise ConfigError(
                f"cannot recreate the environment {facts['env_name']} from the checkpoint. Import its module first, "
                "or pass it: Algorithm.from_checkpoint(path, env=..., env_config=...)"
            )
        if "rl_module_spec" in facts["options"]:
            options["rl_module_spec"] = rl_module_spec or _checkpoint.module_of(facts["options"]["rl_module_spec"])
        if facts.get("seats"):
            options["policy_mapping_fn"] = policy_mapping_from(facts["seats"])
        config.environment(found).set(**options)
        made = cls(config if env_config is None else config.environment(env_config=env_config))
        made.restore_from_path(path)
        return made

    @property
    def threshold(self) -> float | None:
        """The return at which the environment is considered solved, or None if it does not define one."""
        return self._factory.threshold

    def train(self) -> dict[str, Any]:
        """Run one training iteration: sample a batch and learn from it.

        Returns:
            The iteration's metrics under RLlib's names. See docs/rl.md for a list.

        Raises:
            EnvError: An environment violates its spaces or returns a non-finite number.
            DivergedError: The loss was not finite in several consecutive updates.
            Exception: An environment raised an exception. A note identifies the environment and the step.
        """
        begun = time.perf_counter()
        every = self._options["evaluation_interval"]
        evaluates = bool(every) and (self.iteration + 1) % every == 0
        evaluates_beside = evaluates and self._options["evaluation_parallel_to_training"]
        if evaluates_beside:
            self._ask_evaluators()
        steps_before = self._steps
        before, timers = len(self.episodes), {"sample_s": 0.0, "learn_s": 0.0}
        while True:
            learned = self._train_once(timers)
            has_enough = not self._is_off_policy or self._steps - steps_before >= REPLAYED_MIN
            if has_enough and time.perf_counter() - begun >= (self._options["min_time_s_per_iteration"] or 0):
                break
        self.iteration += 1
        result: dict[str, Any] = {"training_iteration": self.iteration, "num_env_steps_sampled_lifetime": self._steps}
        if evaluates:
            result["evaluation"] = self._take_evaluation() if evaluates_beside else self.evaluate()
        took = time.perf_counter() - begun
        self._seconds += took
        window = self.episodes[-self._options["metrics_num_episodes_for_smoothing"] :]
        result |= {
            "time_this_iter_s": took,
            "time_total_s": self._seconds,
            "env_runners": _episode_metrics(window)
            | {"num_episodes": len(self.episodes) - before, "num_episodes_lifetime": len(self.episodes)},
            "learners": learned,
            "num_runner_restarts": self._restarts + (self._runners.restarts if self._runners else 0),
            "num_env_steps_dropped_lifetime": self._dropped,
            "timers": timers,
        }
        if self._options["on_train_result"] is not None:
            self._options["on_train_result"](algorithm=self, result=result)
        return result

    def _train_once(self, timers: dict[str, float]) -> dict[str, dict[str, float]]:
        """Sample and learn once, and return the learner metrics of each policy."""
        begun = time.perf_counter()
        fragments = self._sample()
        for fragment in fragments:
            self._note_episodes(fragment)
        sampled = time.perf_counter()
        learned = self._learner.learn(fragments, self._steps)
        self._updates += 1
        learned = {DEFAULT: learned} if self._policy_agents is None else learned
        self._check(list(learned.values()))
        timers["sample_s"] += sampled - begun
        timers["learn_s"] += time.perf_counter() - sampled
        return learned

    def _sample(self) -> list[Fragment]:
        """Return one fragment per runner.

        Actors sample the next fragments while the driver learns. Their policy is therefore always exactly one update
        old, regardless of timing, and the same seed gives the same run.
        """
        actors = self._options["num_env_runners"]
        width = self._options["num_envs_per_env_runner"] or max(1, ENVS // max(1, actors))
        if self._runners is None:
            runner_config = RunnerConfig(
                self._options["explore"],
                self._options["clip_rewards"],
                "human" if self._options["render_env"] else None,
                **self._needs(),
            )
            self._runners = self._create_runners(
                self._factory, actors, width, runner_config, self._seed(1), self._cpus()
            )
        batch = REPLAYED_STEPS if self._is_off_policy else self._options["train_batch_size_per_learner"]
        steps = -(-batch // (width * max(1, actors)))
        if self._options["rollout_fragment_length"] != "auto":
            piece = self._options["rollout_fragment_length"]
            steps = -(-steps // piece) * piece
        if not self._runners.has_pending:
            self._runners.submit("sample", self._learner.policy(), steps)
            self._asked_at = [self._updates] * actors
        if actors and "max_lag" in self._options:
            return self._first_fragments(batch)
        fragments = self._runners.results()
        if actors:
            self._runners.submit("sample", self._learner.policy(), steps)
        return fragments

    def _first_fragments(self, batch: int) -> list[Fragment]:
        """Collect fragments as they arrive until they total `batch` steps, dropping those from stale policies.

        Runners do not wait for each other: each continues immediately with the current policy.
        """
        assert self._runners is not None
        policy = api.put(self._learner.policy())
        found: list[Fragment] = []
        while sum(one.rewards.size for one in found) < batch:
            number, fragment = self._runners.next_result(policy)
            if self._updates - self._asked_at[number] <= self._options["max_lag"]:
                found.append(fragment)
            else:
                self._note_episodes(fragment)
                self._dropped += fragment.size
            self._asked_at[number] = self._updates
        return found

    def _needs(self) -> dict[str, Any]:
        """Return the `RunnerConfig` fields that depend on the policies and agents."""
        policy = self._learner.policy()
        return {"with_torch": getattr(policy, "net", None) is not None, "policy_agents": self._policy_agents}

    def _create_runners(
        self,
        factory: EnvFactory,
        count: int,
        width: int,
        runner_config: RunnerConfig,
        seed: np.random.SeedSequence,
        cpus: float,
    ) -> EnvRunnerGroup:
        given = self._options
        resources = {"num_cpus": cpus, "num_gpus": given["num_gpus_per_env_runner"]}
        restarts = given["restart_failed_env_runners"]
        return EnvRunnerGroup(
            factory, count, width, runner_config, seed, resources, given["sample_timeout_s"], restarts
        )

    def _cpus(self) -> float:
        """Return the CPUs to reserve per actor, reduced if the cluster cannot fit all actors otherwise."""
        given = self._options
        beside = given["evaluation_num_env_runners"] if given["evaluation_parallel_to_training"] else 0
        count, cpus = int(given["num_env_runners"] + beside), float(given["num_cpus_per_env_runner"])
        there = float(cluster.cluster_resources().get("CPU", 0)) if count else 0.0
        if not there or count * cpus <= there:
            return cpus
        _log.warning("%d runner actors are sharing %g CPUs; fewer runners would be just as fast", count, there)
        return cpus / ceil(count * cpus / there)

    def _note_episodes(self, fragment: Fragment) -> None:
        taken = np.cumsum(fragment.real.sum(1))  # by all environments of the runner, after each of its steps
        for one in fragment.episodes:
            self.episodes.append(replace(one, step=self._steps + int(taken[one.step])))
            if self._options["on_episode_end"] is not None:
                self._options["on_episode_end"](episode=self.episodes[-1], algorithm=self)
        self._steps += fragment.size

    def _check(self, learned: list[dict[str, float]]) -> None:
        is_finite = all(isfinite(value) for one in learned for value in one.values())
        self._diverged = 0 if is_finite else self._diverged + 1
        if self._diverged:
            _log.warning("the loss is not finite after %d steps; the latest updates were skipped", self._steps)
        if self._diverged == DIVERGED_MAX:
            raise DivergedError(
                f"the loss was not finite in {DIVERGED_MAX} consecutive updates (last gradient norm "
                f"{learned[0][NORM]}, lr={self._options['lr']}). Try a smaller lr, or scale the rewards closer to 1. "
                "The weights from before these updates are intact, and save_to_path() can save them"
            )

    def evaluate(self) -> dict[str, Any]:
        """Run evaluation episodes with the most likely actions, and return `{"env_runners": ...}` as in `train`."""
        self._ask_evaluators()
        return self._take_evaluation()

    def _ask_evaluators(self) -> None:
        given, changes = self._options, self._options["evaluation_config"] or {}
        actors, count = given["evaluation_num_env_runners"], given["evaluation_duration"]
        runners = max(1, actors)
        if self._evaluators is None:
            by_steps = given["evaluation_duration_unit"] == "timesteps"  # of one environment: more would end less often
            width = 1 if by_steps else min(EVALUATED_ENVS, -(-count // runners))
            runner_config = RunnerConfig(changes.get("explore", False), **self._needs())
            factory = (
                self._factory_for(given["env_config"] | changes["env_config"])
                if "env_config" in changes
                else self._factory
            )
            cpus = self._cpus() if given["evaluation_parallel_to_training"] else 0  # else the others rest meanwhile
            self._evaluators = self._create_runners(factory, actors, width, runner_config, self._seed(2), cpus)
        shares = [count // runners + (number < count % runners) for number in range(runners)]
        each = [(seed, share) for seed, share in zip(self._seed(2).spawn(runners), shares, strict=True)]
        method = "play" if given["evaluation_duration_unit"] == "episodes" else "play_steps"
        self._evaluators.submit(method, self._learner.policy(), each=each)

    def _take_evaluation(self) -> dict[str, Any]:
        assert self._evaluators is not None
        episodes = [one for part in self._evaluators.results() for one in part]
        return {"env_runners": _episode_metrics(episodes) | {"num_episodes": len(episodes)}}

    def get_module(self, module_id: str = DEFAULT) -> RLModule:
        """Return a snapshot of the current policy, or of the policy named `module_id`.

        Raises:
            ConfigError: There is no policy with that name.
        """
        if module_id not in self._spaces:
            raise ConfigError(f"unknown policy {module_id!r}; the policies are {list(self._spaces)}")
        policy = self._learner.policy()
        return RLModule(policy if self._policy_agents is None else policy[module_id], self._spaces[module_id])

    def plot(self, path: str | os.PathLike[str]) -> None:
        """Save a plot of the episode returns against the number of steps to an image file.

        Raises:
            ConfigError: matplotlib is not installed, or no episode has finished.
        """
        _plots.plot(self.episodes, self.threshold, path)

    def record(self, path: str | os.PathLike[str]) -> float:
        """Record one episode with the best actions as a GIF, and return the episode's return.

        Raises:
            ConfigError: Pillow is not installed.
        """
        _plots.without_screen()
        env = self._factory.make("rgb_array")
        modules = {name: self.get_module(name) for name in self._spaces}
        try:
            if self._policy_agents is not None:
                joint = JointEnv(env, modules, self._policy_agents)
                return _plots.record(joint, joint.act, path)
            remembered = modules[DEFAULT].get_initial_state()
            return _plots.record(env, lambda observation: modules[DEFAULT].action(observation, remembered), path)
        finally:
            if hasattr(env, "close"):
                env.close()

    def save_to_path(self, path: str | os.PathLike[str] | None = None) -> str:
        """Save a checkpoint to a directory, by default a new temporary one, and return its path.

        The checkpoint consists of JSON and NumPy arrays. The state of the environments is not saved, so they start new
        episodes after `restore_from_path`.

        Other files in the directory are left unchanged.

        Raises:
            ConfigError: The path is a URL.
        """
        if path and is_url(path):
            raise ConfigError(
                f"save_to_path() requires a local directory; got {redact(os.fspath(path))}. Save locally and then "
                "upload the directory"
            )
        target = plain_path(path or tempfile.mkdtemp(prefix="zmesh-algorithm-"))
        given = {name: value for name, value in self.config.items() if name != "env" and not name.startswith("on_")}
        learner, arrays = self._learner.state()
        facts = {
            "algo": self.config.name,
            "env": _checkpoint.as_json(self.config.env),
            "env_name": self._factory.name,
            "options": {name: _checkpoint.as_json(value) for name, value in given.items()},
            "seats": _checkpoint.as_json(self._policy_agents),
            "entropy": self._entropy,
            "iteration": self.iteration,
            "steps": self._steps,
            "seconds": self._seconds,
            "learner": learner,
        }
        episodes = np.array([(one.step, one.total, one.length) for one in self.episodes], np.float64).reshape(-1, 3)
        _checkpoint.write(target, facts, {**arrays, "history": {"episodes": episodes}})
        return target

    def restore_from_path(self, path: "CheckpointLike") -> None:
        """Restore the state saved by `save_to_path`.

        Raises:
            ConfigError: There is no checkpoint at `path`, or it is for a different algorithm or network shape.
        """
        facts, arrays = _checkpoint.read(path)
        if facts["algo"] != self.config.name:
            raise ConfigError(f"the checkpoint in {path} is for {facts['algo']}, not {self.config.name}")
        self._learner.load(facts["learner"], arrays)
        self._entropy, self.iteration = facts["entropy"], facts["iteration"]
        self._steps, self._seconds = facts["steps"], facts["seconds"]
        self.episodes = [
            Episode(int(step), total, int(length)) for step, total, length in arrays["history"]["episodes"].tolist()
        ]
        self.stop()

    def stop(self) -> None:
        """Close the environments and stop the actors. A later `train()` call recreates them."""
        for one in (self._runners, self._evaluators):
            if one is not None:
                one.stop()
        self._restarts += self._runners.restarts if self._runners else 0
        self._runners = self._evaluators = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def _episode_metrics(episodes: list[Episode]) -> dict[str, Any]:
    """Return the result metrics for some episodes. They are NaN if there are no episodes."""
    totals, lengths = [one.total for one in episodes], [one.length for one in episodes]
    found: dict[str, Any] = {
        "episode_return_mean": float(np.mean(totals)) if totals else nan,
        "episode_return_min": min(totals, default=nan),
        "episode_return_max": max(totals, default=nan),
        "episode_len_mean": float(np.mean(lengths)) if lengths else nan,
    }
    each = [one.agents for one in episodes if one.agents is not None]
    if each:
        names = dict.fromkeys(agent for one in each for agent in one)
        means = {name: float(np.mean([one[name] for one in each if name in one])) for name in names}
        found["agent_episode_returns_mean"] = means
    return found
