"""Types for the public signatures of `zmesh.rl`. Imported only by type checkers. `_options.py` defines the options."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, Protocol, TypedDict

from zmesh._runs.checkpoints import Checkpoint
from zmesh.tune.search.sample import Domain


class Env(Protocol):
    """A Gymnasium or PettingZoo environment."""

    @property
    def step(self) -> Callable[..., Any]:
        """Takes one step."""
        ...


Searched = Domain | dict[str, list[Any]]  # a Tune domain, or the result of `grid_search`
EnvLike = str | Callable[..., object] | Env | Searched
CheckpointLike = str | os.PathLike[str] | Checkpoint
Int = int | Searched
Float = float | Searched
Bool = bool | Searched
Schedule = Float | Sequence[Sequence[float]]


class EnvironmentOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.environment`."""

    env_config: Mapping[str, Any] | Domain
    observation_space: object
    action_space: object
    clip_rewards: Float | None
    render_env: bool


class _SamplingOptions(TypedDict, total=False):
    num_envs_per_env_runner: Int | None
    rollout_fragment_length: Int | Literal["auto"]
    num_cpus_per_env_runner: Float
    num_gpus_per_env_runner: Float
    explore: Bool
    observation_filter: Literal["auto", "NoFilter", "MeanStdFilter"] | Searched
    sample_timeout_s: float | None


class EnvRunnerOptions(_SamplingOptions, total=False):
    """The options of `AlgorithmConfig.env_runners`."""

    num_env_runners: Int
    gym_env_vectorize_mode: object


class TrainingOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.training`, for all algorithms."""

    lr: Schedule
    gamma: Float
    grad_clip: Float | None
    train_batch_size: Int
    train_batch_size_per_learner: Int
    # PPO, APPO and IMPALA
    minibatch_size: Int
    num_epochs: Int
    lambda_: Float
    clip_param: Float
    vf_loss_coeff: Float
    vf_clip_param: Float
    entropy_coeff: Float
    use_kl_loss: Bool
    kl_coeff: Float
    kl_target: Float
    # APPO and IMPALA
    vtrace: Bool
    vtrace_clip_rho_threshold: Float
    max_lag: Int
    circular_buffer_num_batches: Int
    circular_buffer_iterations_per_batch: Int
    # SAC and DQN
    tau: Float
    training_intensity: Float | None
    num_steps_sampled_before_learning_starts: Int
    replay_buffer_config: Mapping[str, Any] | Domain
    store_buffer_in_checkpoints: bool | None
    # SAC
    actor_lr: Schedule | None
    critic_lr: Schedule | None
    alpha_lr: Schedule | None
    initial_alpha: Float
    target_entropy: Float | Literal["auto"]
    # DQN
    n_step: Int
    double_q: Bool
    dueling: Bool
    epsilon: Schedule
    target_network_update_freq: Int


class EvaluationOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.evaluation`."""

    evaluation_interval: int | None
    evaluation_duration: int
    evaluation_duration_unit: Literal["episodes", "timesteps"]
    evaluation_num_env_runners: int
    evaluation_parallel_to_training: bool
    evaluation_config: Mapping[str, Any] | None


class MultiAgentOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.multi_agent`."""

    policies: Collection[str] | None
    policy_mapping_fn: Callable[[Any, Any], str] | None
    policies_to_train: Collection[str] | None


class DebuggingOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.debugging`."""

    seed: Int | None


class ReportingOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.reporting`."""

    metrics_num_episodes_for_smoothing: int
    min_time_s_per_iteration: float | None


class FaultToleranceOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.fault_tolerance`."""

    restart_failed_env_runners: bool


class CallbackOptions(TypedDict, total=False):
    """The options of `AlgorithmConfig.callbacks`."""

    on_train_result: Callable[..., object] | None
    on_episode_start: Callable[..., object] | None
    on_episode_step: Callable[..., object] | None
    on_episode_end: Callable[..., object] | None


class TrainOptions(
    EnvironmentOptions,
    _SamplingOptions,
    TrainingOptions,
    EvaluationOptions,
    MultiAgentOptions,
    ReportingOptions,
    FaultToleranceOptions,
    CallbackOptions,
    total=False,
):
    """The options of `rl.train`: all but `seed` and `num_env_runners`, for which it has parameters."""

    model_config: object
    fcnet_hiddens: Sequence[int]
    fcnet_activation: Literal["tanh", "relu"]
    conv_filters: Sequence[Sequence[int]] | None
    vf_share_layers: bool | None
    use_lstm: bool
    rl_module_spec: Callable[..., object] | None
    num_learners: int
    num_cpus_per_learner: float | Literal["auto"]
    num_gpus_per_learner: float | None
