"""`Algorithm`, which connects environment runners to a learner, and evaluates and saves the policy.

The configs and trainables are here too, because RLlib's API makes them refer to each other: a config builds an
algorithm, a checkpoint yields a config, and each config names its trainable.
"""

import os
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from math import ceil, floor, inf, isfinite, nan
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.extras import require
from zmesh._base.log import warn
from zmesh._base.urls import redact
from zmesh._runs.storage import is_url, plain_path
from zmesh.exceptions import (
    ActorError,
    ConfigError,
    DivergedError,
    PlacementGroupUnschedulableError,
)
from zmesh.rl import _checkpoint, _options, _plots, _stored_options
from zmesh.rl._callbacks import split_callbacks
from zmesh.rl._learners.fragment import Episode, Fragment
from zmesh.rl._learners.sharding import PeerLostError
from zmesh.rl._metrics import Metrics, MetricsLogger
from zmesh.rl._model import EVALUATION_SEED, RUNNER_SEED, Model
from zmesh.rl._multi_agent.joint_env import JointEnv
from zmesh.rl._multi_agent.team import (
    DEFAULT_POLICY,
    PolicyMapping,
    StoredMapping,
)
from zmesh.rl._options import learner_resources, merged
from zmesh.rl._runner import RunnerConfig
from zmesh.rl._runner_group import ATTEMPTS_MAX, EnvRunnerGroup
from zmesh.rl._unused_options import check_single_step
from zmesh.rl._upgrade import upgrade
from zmesh.rl.config import ConfigBase
from zmesh.rl.envs import EnvFactory
from zmesh.rl.module import RLModule
from zmesh.rl.trainable import AlgorithmTrainable
from zmesh.tune.trainables import register_trainable

if TYPE_CHECKING:
    from zmesh.rl._learner_group import LearnerGroup
    from zmesh.rl._types import CheckpointLike, EnvLike

DEFAULT_TOTAL_ENVS = 16  # the default total number of environments over all runners
EVALUATION_ENVS_MAX = 10  # the maximum number of environments per evaluation runner
OFF_POLICY_FRAGMENT_STEPS = 16  # steps sampled between updates by off-policy algorithms
OFF_POLICY_ITERATION_STEPS_MIN = 1000  # minimum steps per `train()` call for off-policy algorithms
DIVERGED_MAX = 3  # consecutive updates with a non-finite loss before DivergedError
STORED_REPLAY_BYTES = {True: inf, False: 0, None: 256e6}  # by the value of store_buffer_in_checkpoints
GRADIENT_NORM_KEY = "gradients_default_optimizer_global_norm"


class Algorithm(Model):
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

    config: AlgorithmConfig

    def __init__(self, config: AlgorithmConfig) -> None:
        super().__init__(config.copy())
        self._is_off_policy = "replay_buffer_config" in self._options  # DQN and SAC
        self._callbacks, self._runner_callbacks = split_callbacks(self._options)
        self._metrics = {"env_runners": Metrics(), "result": Metrics()}
        self._learner_restarts = 0
        self.episodes: list[Episode] = []
        self.iteration = self._steps = 0
        self._seconds = 0.0
        self._diverged = self._restarts = 0  # consecutive non-finite updates, and restarts in stopped runner groups
        self._updates = self._dropped = 0  # calls of `learn`, and steps dropped as too stale
        self._asked_at: list[int] = []  # the update count at which each runner received its policy
        self._runners: EnvRunnerGroup | None = None
        self._evaluators: EnvRunnerGroup | None = None

    @classmethod
    def from_checkpoint(
        cls,
        path: "CheckpointLike",
        env: "EnvLike | None" = None,
        env_config: dict[str, Any] | None = None,
        rl_module_spec: Callable[..., object] | None = None,
        **options: Any,
    ) -> "Algorithm":
        """Load an algorithm saved by `save_to_path`.

        Args:
            path: The checkpoint directory, or a `Checkpoint`.
            env, env_config, rl_module_spec: The original values. Required only if the checkpoint could not store them,
                which is the case for anything but IDs, classes from imported modules, and plain data.
            options: Options that replace the stored ones, such as `num_learners`, or that could not be stored, such as
                `policy_mapping_fn`. Methods that need a missing option raise ConfigError.

        Raises:
            ConfigError: There is no checkpoint at `path`, or the environment must be passed explicitly.
        """
        return cls._load(path, config_of, options, env, env_config, rl_module_spec)

    @property
    def threshold(self) -> float | None:
        """The return at which the environment is considered solved, or None if it does not define one."""
        return self._factory.threshold

    @property
    def _runner_restarts(self) -> int:
        return self._restarts + (self._runners.restarts if self._runners else 0)

    def train(self) -> dict[str, Any]:
        """Run one training iteration: sample a batch and learn from it.

        Returns:
            The iteration's metrics under RLlib's names. See docs/libraries/rl.md for a list.

        Raises:
            EnvError: An environment violates its spaces or returns a non-finite number.
            DivergedError: The loss was not finite in several consecutive updates.
            Exception: An environment raised an exception. A note identifies the environment and the step.
        """
        self._check_trainable()
        started_at = time.perf_counter()
        if self._learner_group is not None:
            # Start the learners first, because runners might take all CPUs of the host that has the GPU.
            self._with_learners(lambda group: None)
        interval = self._options["evaluation_interval"]
        evaluates = bool(interval) and (self.iteration + 1) % interval == 0
        evaluates_in_parallel = evaluates and self._options["evaluation_parallel_to_training"]
        if evaluates_in_parallel:
            self._start_evaluation()
        steps_before = self._steps
        episodes_before, timers = len(self.episodes), {"sample_s": 0.0, "learn_s": 0.0}
        learner_metrics: dict[str, dict[str, float]] = {}
        while True:
            learner_metrics |= {
                name: stats or learner_metrics.get(name, {}) for name, stats in self._train_once(timers).items()
            }
            has_enough = not self._is_off_policy or self._steps - steps_before >= OFF_POLICY_ITERATION_STEPS_MIN
            if has_enough and time.perf_counter() - started_at >= (self._options["min_time_s_per_iteration"] or 0):
                break
        self.iteration += 1
        result: dict[str, Any] = {"training_iteration": self.iteration, "num_env_steps_sampled_lifetime": self._steps}
        if evaluates:
            result["evaluation"] = self._finish_evaluation() if evaluates_in_parallel else self.evaluate()
        duration_s = time.perf_counter() - started_at
        self._seconds += duration_s
        window = self.episodes[-self._options["metrics_num_episodes_for_smoothing"] :]
        result |= {
            "time_this_iter_s": duration_s,
            "time_total_s": self._seconds,
            "env_runners": _episode_metrics(window)
            | {"num_episodes": len(self.episodes) - episodes_before, "num_episodes_lifetime": len(self.episodes)},
            "learners": learner_metrics,
            "num_runner_restarts": self._runner_restarts,
            "num_learner_restarts": self._learner_restarts,
            "num_env_steps_dropped_lifetime": self._dropped,
            "timers": timers,
        }
        self._metrics["env_runners"].report(result["env_runners"])
        logger = MetricsLogger()
        self._callbacks.call("on_train_result", algorithm=self, result=result, metrics_logger=logger)
        self._metrics["result"].add(logger.take())
        self._metrics["result"].report(result)
        return result

    def _check_trainable(self) -> None:
        """Raise if training needs an option that the checkpoint could not store. Inference works without it."""
        _stored_options.require(self._missing - {"evaluation_config"})
        if self.config.name == "SAC" and not self._legacy_actions:
            for spaces in self._spaces.values():
                if not spaces.action.is_bounded("both"):
                    raise ConfigError(f"SAC needs bounded actions; got {spaces.action}. Set finite bounds, or use PPO")

    def _with_learners(self, call: Callable[["LearnerGroup"], Any]) -> Any:
        """Call a function with the running learner actors. If one dies, restart them and try again."""
        group, attempts = self._learner_group, 0
        assert group is not None
        while True:
            try:
                if not group.is_running:
                    self._start_learners(group)
                return call(group)
            except BaseException as error:
                group.stop()  # some actors may be in the middle of the update
                attempts += 1
                if attempts == ATTEMPTS_MAX or not isinstance(error, ActorError | PeerLostError):
                    raise
                self._learner_restarts += 1
                cause = str(error).partition("\n")[0]
                warn("rl.restart", f"restarting the learners: {cause}")

    def _start_learners(self, group: "LearnerGroup") -> None:
        """Start the learner actors. If the loss of a host becomes known meanwhile, start them with fewer CPUs."""
        cpus, gpus = learner_resources(self._options)
        if cpus and self._options["num_env_runners"]:
            self._stop_runners()  # they may hold all the CPUs that are left
        while True:
            share = self._cpu_share()
            try:
                group.start(cpus * share, gpus)
                if self._cpu_share() >= share:
                    return
            except PlacementGroupUnschedulableError:
                if self._cpu_share() >= share:
                    raise
            group.stop()

    def _train_once(self, timers: dict[str, float]) -> dict[str, dict[str, float]]:
        """Sample and learn once, and return the learner metrics of each policy."""
        started_at = time.perf_counter()
        fragments = self._sample()
        sampled_at = time.perf_counter()
        if not self._updates:
            parts = [getattr(fragment, "parts", {DEFAULT_POLICY: fragment}) for fragment in fragments]
            size = max(sum(part[name].size for part in parts) for name in self._spaces)
            check_single_step(self._options, self.config.known, size)
        if self._learner_group is None:
            learner_metrics = self._learner.learn(fragments, self._steps)
        else:
            learner_metrics = self._with_learners(lambda group: group.learn(fragments, self._steps))
        self._updates += 1
        learner_metrics = {DEFAULT_POLICY: learner_metrics} if self._policy_agents is None else learner_metrics
        if updated := [stats for stats in learner_metrics.values() if stats]:
            self._check_divergence(updated)
        timers["sample_s"] += sampled_at - started_at
        timers["learn_s"] += time.perf_counter() - sampled_at
        return learner_metrics

    def _sample(self) -> list[Fragment]:
        """Return one fragment per runner.

        Actors sample the next fragments while the driver learns. Their policy is therefore always exactly one update
        old, regardless of timing, and the same seed gives the same run.
        """
        actors = self._options["num_env_runners"]
        width = self._options["num_envs_per_env_runner"] or max(1, DEFAULT_TOTAL_ENVS // max(1, actors))
        if self._runners is None:
            runner_config = RunnerConfig(
                self._options["explore"],
                self._options["clip_rewards"],
                "human" if self._options["render_env"] else None,
                **self._shared_runner_config(),
            )
            self._runners = self._create_runners(
                self._factory, actors, width, runner_config, self._seed(RUNNER_SEED), self._cpus_per_runner()
            )
        batch_size = OFF_POLICY_FRAGMENT_STEPS if self._is_off_policy else self._options["train_batch_size"]
        steps = -(-batch_size // (width * max(1, actors)))
        if self._options["rollout_fragment_length"] != "auto":
            fragment_length = self._options["rollout_fragment_length"]
            steps = -(-steps // fragment_length) * fragment_length
        if not self._runners.has_pending:
            self._runners.submit("sample", self._learner.policy(), steps)
            self._asked_at = [self._updates] * actors
        if actors and "max_lag" in self._options:
            return self._collect_async(batch_size)
        samples = self._runners.results()
        if actors:
            self._runners.submit("sample", self._learner.policy(), steps)
        return [self._record_sample(sample) for sample in samples]

    def _collect_async(self, batch_size: int) -> list[Fragment]:
        """Collect fragments as they arrive until they total `batch_size` steps, dropping those from stale policies.

        Runners do not wait for each other: each continues immediately with the current policy.
        """
        assert self._runners is not None
        policy = api.put(self._learner.policy())
        fragments: list[Fragment] = []
        while sum(collected.real.size for collected in fragments) < batch_size:
            number, sample = self._runners.next_result(policy)
            fragment = self._record_sample(sample)
            if self._updates - self._asked_at[number] <= self._options["max_lag"]:
                fragments.append(fragment)
            else:
                self._dropped += fragment.size
            self._asked_at[number] = self._updates
        return fragments

    def _shared_runner_config(self) -> dict[str, Any]:
        """Return the `RunnerConfig` fields that training and evaluation share."""
        policy = self._learner.policy()
        return {
            "with_torch": getattr(policy, "net", None) is not None,
            "policy_agents": self._policy_agents,
            "policy_mapping": self._mapping(),
            "callbacks": self._runner_callbacks or None,
            "is_seeded": self._options["seed"] is not None,
        }

    def _mapping(self) -> PolicyMapping | None:
        _stored_options.require(self._missing & {"policy_mapping_fn"})
        function = self._options["policy_mapping_fn"]
        return None if function is None else PolicyMapping(function, list(self._spaces))

    def _create_runners(
        self,
        factory: EnvFactory,
        count: int,
        width: int,
        runner_config: RunnerConfig,
        seed: np.random.SeedSequence,
        cpus: float,
    ) -> EnvRunnerGroup:
        options = self._options
        resources = {"num_cpus": cpus, "num_gpus": options["num_gpus_per_env_runner"]}
        restarts = options["restart_failed_env_runners"]
        return EnvRunnerGroup(
            factory, count, width, runner_config, seed, resources, options["sample_timeout_s"], restarts
        )

    def _cpu_share(self) -> float:
        """Return the fraction of its CPUs that each actor reserves: less than 1 if not all would fit otherwise."""
        options = self._options
        parallel_evaluators = options["evaluation_num_env_runners"] if options["evaluation_parallel_to_training"] else 0
        needed = (options["num_env_runners"] + parallel_evaluators) * options["num_cpus_per_env_runner"]
        needed += options["num_learners"] * learner_resources(options)[0]
        total_cpus = float(cluster.cluster_resources().get("CPU", 0)) if needed else 0.0
        if not total_cpus or needed <= total_cpus:
            return 1.0
        share: float = floor(1000 / ceil(needed / total_cpus)) / 1000  # if rounded up, the last actor might not fit
        return share

    def _cpus_per_runner(self) -> float:
        """Return the CPUs to reserve per runner actor."""
        return float(self._options["num_cpus_per_env_runner"] * self._cpu_share())

    def _record_sample(self, sample: Any) -> Any:
        """Record the episodes and metrics of a runner's result, and return its fragment."""
        fragment, entries = sample if self._runner_callbacks else (sample, ())
        cumulative_steps = np.cumsum(fragment.real.sum(1))  # summed over the runner's environments
        metrics, logger = self._metrics["env_runners"], MetricsLogger()
        for episode in fragment.episodes:
            self.episodes.append(
                Episode(
                    self._steps + int(cumulative_steps[episode.step]), episode.total, episode.length, episode.agents
                )
            )
            metrics.add(episode.metrics)
            if episode.policies:
                self._record_policies(episode, logger, self._options["metrics_num_episodes_for_smoothing"])
            self._callbacks.call("on_episode_end", episode=self.episodes[-1], algorithm=self, metrics_logger=logger)
        metrics.add([*entries, *logger.take()])
        self._steps += fragment.size
        return fragment

    def _record_policies(self, episode: Episode, logger: MetricsLogger, window: int | None) -> None:
        """Log the return of each policy, and record its agents so that checkpoints show whether the mapping varies."""
        for agent, name in (episode.policies or {}).items():
            if self._policy_agents and agent not in self._policy_agents[name]:
                self._policy_agents[name] += (agent,)
            if episode.agents and agent in episode.agents:
                logger.log_value(("module_episode_returns_mean", name), episode.agents[agent], window=window)

    def _check_divergence(self, learner_metrics: list[dict[str, float]]) -> None:
        is_finite = all(isfinite(value) for metrics in learner_metrics for value in metrics.values())
        self._diverged = 0 if is_finite else self._diverged + 1
        if self._diverged:
            warn(
                "rl.non_finite_loss",
                f"the loss is not finite after {self._steps} steps; the latest updates were skipped. Try a smaller lr",
                key="",
            )
        if self._diverged == DIVERGED_MAX:
            raise DivergedError(
                f"the loss was not finite in {DIVERGED_MAX} consecutive updates (last gradient norm "
                f"{learner_metrics[0][GRADIENT_NORM_KEY]}, lr={self._options['lr']}). Try a smaller lr, or scale the "
                "rewards closer to 1. The weights from before these updates are intact, and save_to_path() can save "
                "them"
            )

    def evaluate(self) -> dict[str, Any]:
        """Run evaluation episodes with the most likely actions, and return `{"env_runners": ...}` as in `train`."""
        self._start_evaluation()
        return self._finish_evaluation()

    def _start_evaluation(self) -> None:
        _stored_options.require(self._missing & {"evaluation_config"})
        options, changes = self._options, self._options["evaluation_config"] or {}
        actors, count = options["evaluation_num_env_runners"], options["evaluation_duration"]
        runners = max(1, actors)
        if self._evaluators is None:
            # A budget of steps goes to a single environment, because several would finish fewer episodes with it.
            by_steps = options["evaluation_duration_unit"] == "timesteps"
            width = 1 if by_steps else min(EVALUATION_ENVS_MAX, -(-count // runners))
            runner_config = RunnerConfig(changes.get("explore", False), **self._shared_runner_config())
            factory = (
                self._factory_for(merged(options["env_config"], changes["env_config"]))
                if "env_config" in changes
                else self._factory
            )
            # Sequential evaluation reserves no CPUs, because the training runners are mostly idle during it.
            cpus = self._cpus_per_runner() if options["evaluation_parallel_to_training"] else 0
            self._evaluators = self._create_runners(
                factory, actors, width, runner_config, self._seed(EVALUATION_SEED), cpus
            )
        shares = [count // runners + (number < count % runners) for number in range(runners)]
        per_runner = [
            (seed, share) for seed, share in zip(self._seed(EVALUATION_SEED).spawn(runners), shares, strict=True)
        ]
        method = "play" if options["evaluation_duration_unit"] == "episodes" else "play_steps"
        self._evaluators.submit(method, self._learner.policy(), per_runner=per_runner)

    def _finish_evaluation(self) -> dict[str, Any]:
        assert self._evaluators is not None
        episodes = [episode for batch in self._evaluators.results() for episode in batch]
        result = _episode_metrics(episodes) | {"num_episodes": len(episodes)}
        metrics, logger = Metrics(), MetricsLogger()
        for episode in episodes:
            self._record_policies(episode, logger, None)
            metrics.add([*episode.metrics, *logger.take()])
        metrics.report(result)
        return {"env_runners": result}

    def get_module(self, module_id: str = DEFAULT_POLICY) -> RLModule:
        """Return a snapshot of the current policy, or of the policy named `module_id`.

        Raises:
            ConfigError: There is no policy with that name.
        """
        return RLModule(*self._policy_named(module_id))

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
        _plots.allow_headless_rendering()
        env = self._factory.make("rgb_array")
        modules = {name: self.get_module(name) for name in self._spaces}
        try:
            if self._policy_agents is not None:
                joint = JointEnv(env, modules, self._mapping() or StoredMapping(self._policy_agents))
                return _plots.record(joint, joint.act, path)
            recurrent_state = modules[DEFAULT_POLICY].get_initial_state()
            return _plots.record(
                env, lambda observation: modules[DEFAULT_POLICY].action(observation, recurrent_state), path
            )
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
        options = _stored_options.store_options(self.config)
        if (
            self.config._is_batch_total and "train_batch_size_per_learner" in options
        ):  # it may be loaded with other num_learners
            options["train_batch_size"] = options.pop("train_batch_size_per_learner")
        learner, arrays = self._learner.state(STORED_REPLAY_BYTES[self._options.get("store_buffer_in_checkpoints")])
        policy_agents = {name: list(map(str, agents)) for name, agents in (self._policy_agents or {}).items()}
        recent = self.episodes[-self._options["metrics_num_episodes_for_smoothing"] :] if policy_agents else []
        state = {
            "algo": self.config.name,
            "env": _checkpoint.as_json(self.config.env),
            "env_name": self._factory.name,
            "options": options | dict.fromkeys(self._missing, _checkpoint.ABSENT),
            "seats": policy_agents or None,
            "legacy_actions": self._legacy_actions,
            "counters": [self._dropped, self._runner_restarts, self._learner_restarts],
            "metrics": {name: metrics.state() for name, metrics in self._metrics.items()},
            "agent_returns": _stored_options.encode_or_absent([episode.agents for episode in recent]),
            "entropy": self._entropy,
            "iteration": self.iteration,
            "steps": self._steps,
            "seconds": self._seconds,
            "learner": learner,
        }
        episodes = np.array(
            [(episode.step, episode.total, episode.length) for episode in self.episodes], np.float64
        ).reshape(-1, 3)
        _checkpoint.write(target, state, {**arrays, "history": {"episodes": episodes}})
        return target

    def restore_from_path(self, path: "CheckpointLike") -> None:
        """Restore the state saved by `save_to_path`.

        Raises:
            ConfigError: There is no checkpoint at `path`, or it is for a different algorithm or network shape.
        """
        state, arrays = _checkpoint.read(path)
        if state["algo"] != self.config.name:
            raise ConfigError(f"the checkpoint in {path} is for {state['algo']}, not {self.config.name}")
        self._restore(upgrade(state), arrays)

    def _restore(self, state: dict[str, Any], arrays: _checkpoint.Arrays) -> None:
        self._check_agents(state)
        self.stop()
        self._restore_learner(state, arrays)
        self.iteration = state["iteration"]
        self._steps, self._seconds = state["steps"], state["seconds"]
        self._dropped, self._restarts, self._learner_restarts = state["counters"]
        self._diverged = 0
        self._metrics = {name: Metrics(state["metrics"].get(name, ())) for name in self._metrics}
        self.episodes = [
            Episode(int(step), total, int(length)) for step, total, length in arrays["history"]["episodes"].tolist()
        ]
        if isinstance(returns := state["agent_returns"], list):
            for index, agents in enumerate(_stored_options.decode(returns), -len(returns)):
                self.episodes[index] = replace(self.episodes[index], agents=agents)

    def stop(self) -> None:
        """Close the environments and stop the actors. A later `train()` call recreates them."""
        try:
            self._stop_runners()
        finally:
            evaluators, self._evaluators = self._evaluators, None
            for group in (self._learner_group, evaluators):
                if group is not None:
                    group.stop()

    def _stop_runners(self) -> None:
        runners, self._runners = self._runners, None
        if runners is not None:
            self._restarts += runners.restarts
            runners.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def _episode_metrics(episodes: list[Episode]) -> dict[str, Any]:
    """Return the result metrics for some episodes. They are NaN if there are no episodes."""
    totals, lengths = [episode.total for episode in episodes], [episode.length for episode in episodes]
    metrics: dict[str, Any] = {
        "episode_return_mean": float(np.mean(totals)) if totals else nan,
        "episode_return_min": min(totals, default=nan),
        "episode_return_max": max(totals, default=nan),
        "episode_len_mean": float(np.mean(lengths)) if lengths else nan,
    }
    agent_returns = [episode.agents for episode in episodes if episode.agents is not None]
    if agent_returns:
        names = dict.fromkeys(agent for returns in agent_returns for agent in returns)
        means = {
            name: float(np.mean([returns[name] for returns in agent_returns if name in returns])) for name in names
        }
        metrics["agent_episode_returns_mean"] = means
    return metrics


class AlgorithmConfig(ConfigBase):
    """An algorithm's environment and options, with RLlib's names.

    Each builder method sets options and returns the config. Options can also be read and set as attributes. As a
    mapping, the config contains `env` and the options that were set explicitly.

    Attributes:
        name: The name of the algorithm.
        algo_class: The trainable to pass to `tune.Tuner`. The name is also accepted.
        known: The options that the algorithm supports.
    """

    algo_class: ClassVar[type[AlgorithmTrainable]]

    def build_algo(self) -> Algorithm:
        """Build the algorithm.

        Raises:
            ConfigError: The environment cannot be created, or the algorithm does not support it.
        """
        for name in self:
            if _options.is_search_space(self[name]):
                raise ConfigError(
                    f"{name} is a search space. Pass this config to tune.Tuner as param_space instead of building it"
                )
        require("zmesh.rl", "gymnasium", install="gymnasium threadpoolctl")
        return Algorithm(self)

    build = build_algo


class PPO(AlgorithmTrainable):
    """Proximal policy optimization."""


class APPO(AlgorithmTrainable):
    """Asynchronous PPO, in which runners do not wait for each other."""


class IMPALA(APPO):
    """APPO without clipping."""


class SAC(AlgorithmTrainable):
    """Soft actor-critic."""


class DQN(AlgorithmTrainable):
    """Deep Q-networks."""


class PPOConfig(AlgorithmConfig):
    """The config for proximal policy optimization (PPO).

    Example:
        >>> config = zmesh.rl.PPOConfig().environment("CartPole-v1").training(lr=0.002)
        >>> with config.build_algo() as algo:
        ...     result = algo.train()
        >>> result["num_env_steps_sampled_lifetime"] > 900
        True
    """

    name, algo_class, known = "PPO", PPO, _options.PPO


class APPOConfig(AlgorithmConfig):
    """The config for asynchronous PPO, in which runners of different speeds do not wait for each other.

    Example:
        >>> config = zmesh.rl.APPOConfig().environment("CartPole-v1").training(max_lag=8)
        >>> config.vtrace
        True
    """

    name, algo_class, known = "APPO", APPO, _options.APPO


class IMPALAConfig(APPOConfig):
    """The config for IMPALA: APPO with one epoch per batch and no clipping.

    Example:
        >>> zmesh.rl.IMPALAConfig().clip_param
        inf
    """

    name, algo_class, known = "IMPALA", IMPALA, _options.IMPALA


class SACConfig(AlgorithmConfig):
    """The config for soft actor-critic (SAC), for continuous actions. It needs fewer steps but more CPU per step.

    Example:
        >>> config = zmesh.rl.SACConfig().environment("Pendulum-v1").training(train_batch_size=64)
        >>> config.training_intensity is None
        True
    """

    name, algo_class, known = "SAC", SAC, _options.SAC


class DQNConfig(AlgorithmConfig):
    """The config for deep Q-networks (DQN), for discrete actions. Each step is replayed many times.

    Example:
        >>> config = zmesh.rl.DQNConfig().environment("CartPole-v1").training(epsilon=[[0, 1.0], [5000, 0.01]])
        >>> config.double_q
        True
    """

    name, algo_class, known = "DQN", DQN, _options.DQN


CONFIGS: dict[str, type[AlgorithmConfig]] = {
    config.name: config for config in (PPOConfig, DQNConfig, SACConfig, APPOConfig, IMPALAConfig)
}
for _config in CONFIGS.values():
    _config.algo_class.config_class = _config
    register_trainable(_config.name, _config.algo_class)


def config_of(algo: str) -> AlgorithmConfig:
    """Return a new config for the algorithm with the given name.

    Raises:
        ConfigError: The name is unknown.
    """
    _options.options_of(algo)  # validates the name
    return CONFIGS[algo]()
