"""The table of algorithm options, with RLlib's names, their defaults and their validation.

The config methods and error messages are driven by this table. `_types.py` repeats the names for type checkers.
"""

import difflib
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from dataclasses import dataclass, replace
from math import inf, isfinite
from typing import Any

from zmesh._base.validation import is_integer
from zmesh.exceptions import ConfigError
from zmesh.tune.search._variants import is_grid, parts

Check = Callable[[Any], bool]


def _number(low: float, high: float = inf) -> Check:
    def check(value: Any) -> bool:
        return _is_number(value) and low <= value <= high

    return check


def _positive(value: Any) -> bool:
    return _is_number(value) and value > 0


def _is_limit(value: Any) -> bool:
    return value == inf or _positive(value)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and isfinite(value)


def _integer(low: int) -> Check:
    return lambda value: is_integer(value, low)


def _or_none(check: Check) -> Check:
    return lambda value: value is None or check(value)


def _one_of(*values: Any) -> Check:
    return lambda value: any(
        value is allowed or (type(value) is type(allowed) and value == allowed) for allowed in values
    )


def _is_schedule(value: Any) -> bool:
    """Return whether a value is a non-negative number, or [[0, number], [step, number], ...]."""
    if not isinstance(value, list | tuple):
        return _number(0)(value)
    steps = [step for step, _ in value]
    return steps[:1] == [0] and steps == sorted(set(steps)) and all(_number(0)(number) for _, number in value)


def _are_names(value: Any) -> bool:
    return not isinstance(value, str) and all(isinstance(name, str) for name in value)


def _is_mapping(value: Any) -> bool:
    return isinstance(value, Mapping)


def _is_replay_config(value: Any) -> bool:
    checks = {"type": lambda kind: True, "capacity": _integer(1), "alpha": _number(0), "beta": _number(0)}
    return _is_mapping(value) and all(key in checks and checks[key](item) for key, item in value.items())


def is_prioritized(replay: Mapping[str, Any]) -> bool:
    """Return whether a `replay_buffer_config` asks for prioritized replay."""
    return (
        "prioritized" in str(replay["type"]).lower() if replay.get("type") else bool(replay.keys() & {"alpha", "beta"})
    )


@dataclass(frozen=True, slots=True)
class Option:
    """The definition of one option.

    Attributes:
        method: The config method that sets it.
        default: Its default value.
        check: Returns whether a value is valid.
        text: Describes the valid values in error messages.
    """

    method: str
    default: Any
    check: Check
    text: str


_is_bool = _one_of(True, False)

COMMON = {
    "env_config": Option("environment", {}, _is_mapping, "a dict"),
    "observation_space": Option("environment", None, lambda value: True, "a Gymnasium space"),
    "action_space": Option("environment", None, lambda value: True, "a Gymnasium space"),
    "clip_rewards": Option(
        "environment",
        None,
        lambda value: _is_bool(value) or value is None or _positive(value),
        "True to use the sign of each reward, a positive limit, False or None",
    ),
    "render_env": Option("environment", False, _is_bool, "True or False"),
    "num_env_runners": Option("env_runners", 0, _integer(0), "a non-negative integer (0 samples in this process)"),
    "num_envs_per_env_runner": Option("env_runners", None, _or_none(_integer(1)), "a positive integer, or None"),
    "rollout_fragment_length": Option(
        "env_runners",
        "auto",
        lambda value: value == "auto" or _integer(1)(value),
        'a positive integer number of steps, or "auto"',
    ),
    "num_cpus_per_env_runner": Option("env_runners", 1, _number(0), "a non-negative number"),
    "num_gpus_per_env_runner": Option("env_runners", 0, _number(0), "a non-negative number"),
    "explore": Option("env_runners", True, _is_bool, "True or False"),
    "observation_filter": Option(
        "env_runners", "auto", _one_of("auto", "NoFilter", "MeanStdFilter"), '"NoFilter", "MeanStdFilter" or "auto"'
    ),
    "sample_timeout_s": Option("env_runners", None, _or_none(_positive), "a positive number of seconds, or None"),
    "num_learners": Option("learners", 0, _integer(0), "a non-negative integer (0 learns in this process)"),
    "num_cpus_per_learner": Option(
        "learners", "auto", lambda value: value == "auto" or _number(0)(value), 'a non-negative number, or "auto"'
    ),
    "num_gpus_per_learner": Option(
        "learners",
        None,
        _or_none(_number(0)),
        "a non-negative number, or None to use a GPU of this process if it has one",
    ),
    "lr": Option("training", 1e-3, _is_schedule, "a non-negative number, or [[0, number], [step, number], ...]"),
    "gamma": Option("training", 0.99, _number(0, 1), "a number between 0 and 1"),
    "grad_clip": Option("training", 0.5, _or_none(_positive), "a positive number, or None"),
    "train_batch_size_per_learner": Option("training", 1024, _integer(1), "a positive integer number of steps"),
    "evaluation_interval": Option(
        "evaluation", None, _or_none(_integer(1)), "a positive integer number of iterations, or None"
    ),
    "evaluation_duration": Option("evaluation", 10, _integer(1), "a positive integer"),
    "evaluation_duration_unit": Option(
        "evaluation", "episodes", _one_of("episodes", "timesteps"), '"episodes" or "timesteps"'
    ),
    "evaluation_num_env_runners": Option("evaluation", 0, _integer(0), "a non-negative integer"),
    "evaluation_parallel_to_training": Option("evaluation", False, _is_bool, "True or False"),
    "evaluation_config": Option(
        "evaluation",
        {},
        lambda value: value is None or (_is_mapping(value) and set(value) <= {"explore", "env_config"}),
        "a dict with `explore` or `env_config`",
    ),
    "fcnet_hiddens": Option(
        "rl_module",
        (64, 64),
        lambda value: len(value) > 0 and all(map(_integer(1), value)),
        "a list of layer sizes, such as [64, 64]",
    ),
    "fcnet_activation": Option("rl_module", "tanh", _one_of("tanh", "relu"), '"tanh" or "relu"'),
    "policies": Option(
        "multi_agent",
        None,
        _or_none(lambda value: _are_names(value) and len(value) > 0),
        'a list of names, such as ["hunter", "prey"]',
    ),
    "policy_mapping_fn": Option("multi_agent", None, _or_none(callable), "a function (agent, episode) -> name"),
    "policies_to_train": Option(
        "multi_agent",
        None,
        _or_none(_are_names),
        "a list of policy names, or None for all",
    ),
    "seed": Option("debugging", None, _or_none(_integer(0)), "a non-negative integer, or None"),
    "metrics_num_episodes_for_smoothing": Option("reporting", 100, _integer(1), "a positive integer"),
    "min_time_s_per_iteration": Option(
        "reporting", None, _or_none(_number(0)), "a non-negative number of seconds, or None"
    ),
    "restart_failed_env_runners": Option("fault_tolerance", False, _is_bool, "True or False"),
    "on_train_result": Option("callbacks", None, _or_none(callable), "a function"),
    "on_episode_start": Option("callbacks", None, _or_none(callable), "a function"),
    "on_episode_step": Option("callbacks", None, _or_none(callable), "a function"),
    "on_episode_end": Option("callbacks", None, _or_none(callable), "a function"),
}
TORCH = {  # model options that require torch
    "conv_filters": Option(
        "rl_module",
        None,
        _or_none(
            lambda value: len(value) > 0 and all(len(layer) == 3 and all(map(_integer(1), layer)) for layer in value)
        ),
        "a list of [channels, kernel size, stride]",
    ),
    "vf_share_layers": Option(
        "rl_module", None, _one_of(True, False, None), "True, False, or None to share layers only for images"
    ),
    "use_lstm": Option("rl_module", False, _is_bool, "True or False"),
    "rl_module_spec": Option(
        "rl_module", None, _or_none(callable), "a torch.nn.Module subclass, or a function that returns a module"
    ),
}
PPO = {
    **COMMON,
    **TORCH,
    "gamma": replace(COMMON["gamma"], default=0.999),  # with 0.99, LunarLander hovers instead of landing
    "minibatch_size": Option("training", 256, _integer(1), "a positive integer number of steps"),
    "num_epochs": Option("training", 10, _integer(1), "a positive integer"),
    "lambda_": Option("training", 0.95, _number(0, 1), "a number between 0 and 1"),
    "clip_param": Option("training", 0.2, _is_limit, "a positive number, or inf"),
    "vf_loss_coeff": Option("training", 0.5, _number(0), "a non-negative number"),
    "vf_clip_param": Option("training", inf, _is_limit, "a positive number, or inf"),
    "entropy_coeff": Option("training", 0.0, _number(0), "a non-negative number"),
    "use_kl_loss": Option("training", False, _is_bool, "True or False"),
    "kl_coeff": Option("training", 0.2, _number(0), "a non-negative number"),
    "kl_target": Option("training", 0.01, _positive, "a positive number"),
}
APPO = PPO | {
    "vtrace": Option("training", True, _is_bool, "True or False"),
    "vtrace_clip_rho_threshold": Option("training", 1.0, _positive, "a positive number"),
    "max_lag": Option("training", 4, _integer(1), "a positive integer number of updates"),
    "circular_buffer_num_batches": Option("training", 4, lambda value: True, "any value (it is ignored)"),
    "circular_buffer_iterations_per_batch": Option("training", 2, lambda value: True, "any value (it is ignored)"),
}
IMPALA = APPO | {
    "clip_param": replace(PPO["clip_param"], default=inf),
    "num_epochs": replace(PPO["num_epochs"], default=1),
}
OFF_POLICY = {name: option for name, option in COMMON.items() if name != "observation_filter"} | {
    "train_batch_size_per_learner": replace(COMMON["train_batch_size_per_learner"], default=128),
    "num_envs_per_env_runner": replace(COMMON["num_envs_per_env_runner"], default=1),
    "tau": Option("training", 0.005, _number(0, 1), "a number between 0 and 1"),
    "training_intensity": Option(
        "training", None, _or_none(_positive), "a positive number (how often each step is replayed), or None"
    ),
    "num_steps_sampled_before_learning_starts": Option(
        "training", 500, _integer(1), "a positive integer number of steps"
    ),
    "replay_buffer_config": Option(
        "training",
        {},
        _is_replay_config,
        'a dict such as {"type": "PrioritizedEpisodeReplayBuffer", "capacity": 100_000, "alpha": 0.6, "beta": 0.4}',
    ),
    "store_buffer_in_checkpoints": Option(
        "training", None, _one_of(True, False, None), "True, False, or None to store a buffer of up to 256 MB"
    ),
}
SAC = OFF_POLICY | {
    "grad_clip": replace(COMMON["grad_clip"], default=None),
    **{
        name: Option("training", None, _or_none(_is_schedule), "a number or a schedule as for lr, or None to use lr")
        for name in ("actor_lr", "critic_lr", "alpha_lr")
    },
    "initial_alpha": Option("training", 1.0, _positive, "a positive number"),
    "target_entropy": Option(
        "training", "auto", lambda value: value == "auto" or _is_number(value), 'a number, or "auto"'
    ),
}
DQN = OFF_POLICY | {
    **{name: option for name, option in TORCH.items() if name != "use_lstm"},
    "grad_clip": replace(COMMON["grad_clip"], default=10.0),
    "train_batch_size_per_learner": replace(COMMON["train_batch_size_per_learner"], default=256),
    "num_envs_per_env_runner": replace(COMMON["num_envs_per_env_runner"], default=4),
    "fcnet_activation": replace(COMMON["fcnet_activation"], default="relu"),
    "n_step": Option("training", 3, _integer(1), "a positive integer"),
    "double_q": Option("training", True, _is_bool, "True or False"),
    "dueling": Option("training", True, _is_bool, "True or False"),
    "epsilon": Option(
        "training",
        ((0, 1.0), (10_000, 0.02)),
        lambda value: _number(0, 1)(value) or _is_schedule(value),
        "a number between 0 and 1, or [[0, number], [step, number], ...]",
    ),
    "target_network_update_freq": Option("training", 1, _integer(1), "a positive integer number of steps"),
}

ALIASES = {"train_batch_size": "train_batch_size_per_learner"}
REPLACEMENTS = {  # {unsupported name: what to use instead}
    **dict.fromkeys(("num_workers", "num_rollout_workers"), "num_env_runners"),
    "num_envs_per_worker": "num_envs_per_env_runner",
    "num_sgd_iter": "num_epochs",
    "sgd_minibatch_size": "minibatch_size",
    **dict.fromkeys(("env_to_module_connector", "module_to_env_connector", "learner_connector"), "a Gymnasium wrapper"),
    "on_episode_created": "on_episode_start",
    **dict.fromkeys(("on_algorithm_init", "on_environment_created"), "ordinary code after build_algo()"),
    "learning_rate": "lr",
    "gae_lambda": "lambda_",
    "ent_coef": "entropy_coeff",
    "total_timesteps": "train(steps=...)",
    "model": "rl_module(model_config={...})",
    "batch_mode": "the default, which bootstraps truncated episodes",
}


def resolve_name(given: str, options: Iterable[str]) -> str:
    """Resolve an option name or alias.

    Raises:
        ConfigError: The option is unknown. The message suggests an alternative.
    """
    name = ALIASES.get(given, given)
    if name in options:
        return name
    if given in REPLACEMENTS:
        raise ConfigError(f"{given!r} is not supported; use {REPLACEMENTS[given]}")
    close = difflib.get_close_matches(given, options, 1)
    hint = f"; did you mean {close[0]!r}?" if close else f"; valid options are {', '.join(options)}"
    raise ConfigError(f"unknown option {given!r}{hint}")


def is_search_space(value: Any) -> bool:
    """Return whether a value is or contains a Tune search space."""
    return next(parts(value), None) is not None


def check(name: str, value: Any, options: Mapping[str, Option]) -> None:
    """Validate an option's value. Search spaces are always accepted.

    Raises:
        ConfigError: The value is invalid.
    """
    if is_search_space(value):
        return
    try:
        is_valid = options[name].check(value)
    except TypeError, ValueError:
        is_valid = False
    if not is_valid:
        raise ConfigError(f"{name} must be {options[name].text}; got {value!r}")


def defaults(known: Mapping[str, Option], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the default of each option. `use_kl_loss` and `tau` take RLlib's defaults if a related option is given."""
    values = {name: copy(option.default) for name, option in known.items()}
    if given.keys() & {"kl_coeff", "kl_target"}:
        values["use_kl_loss"] = True
    if given.get("target_network_update_freq", 1) != 1:
        values["tau"] = 1.0
    return values


def merged(base: Any, changes: Any) -> Any:
    """Merge nested dicts without modifying them. Any other value, or a grid search, replaces the earlier one."""
    if not all(_is_mapping(value) and not is_grid(value) for value in (base, changes)) or not base:
        return changes
    return {**base, **{key: merged(base.get(key), value) for key, value in changes.items()}}


def learner_resources(options: Mapping[str, Any]) -> tuple[float, float]:
    """Return the CPUs and GPUs of a learner actor.

    By default, a learner with a GPU reserves no CPU, as in RLlib. Neither does a single learner, because the driver is
    idle while it works.
    """
    cpus, gpus = options["num_cpus_per_learner"], options["num_gpus_per_learner"] or 0
    return (0 if gpus or options["num_learners"] == 1 else 1) if cpus == "auto" else cpus, gpus


def at_step(schedule: Any, step: int) -> float:
    """Return the value of a schedule at a step, interpolating linearly between its points."""
    if not isinstance(schedule, list | tuple):
        return float(schedule)
    previous = schedule[0]
    for point in schedule[1:]:
        if step < point[0]:
            fraction = (step - previous[0]) / (point[0] - previous[0])
            return float(previous[1] + fraction * (point[1] - previous[1]))
        previous = point
    return float(previous[1])


def options_of(algo: str) -> dict[str, Option]:
    """Return the options that the algorithm with this name supports.

    Raises:
        ConfigError: The name is unknown.
    """
    by_name = {"PPO": PPO, "DQN": DQN, "SAC": SAC, "APPO": APPO, "IMPALA": IMPALA}
    if algo not in by_name:
        raise ConfigError(f"algo must be one of {', '.join(map(repr, by_name))}; got {algo!r}")
    return by_name[algo]
