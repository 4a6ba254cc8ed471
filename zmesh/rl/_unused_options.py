"""Warnings for valid options that have no effect in combination with other options."""

import re
from collections.abc import Mapping
from typing import Any

from zmesh._base.log import warn
from zmesh.rl._options import Option, is_prioritized

REPLAY_TYPES = re.compile("(MultiAgent)?(Prioritized)?(Episode)?ReplayBuffer")


def warn_unused(name: str, reason: str) -> None:
    """Warn that an option has no effect."""
    warn("rl.ignored_option", f"{name} has no effect, because {reason}")


def check_unused(options: Mapping[str, Any], known: Mapping[str, Option]) -> None:
    """Warn about each option that differs from its default but will not be used."""
    get = options.get
    rules = {  # {reason: (whether it applies, the options that it disables)}
        "use_kl_loss is False": (not get("use_kl_loss"), "kl_coeff kl_target"),
        "kl_coeff is 0": (get("use_kl_loss") and not get("kl_coeff"), "kl_target"),
        "without env runners, all samples come from the current policy": (
            not get("num_env_runners") and get("vtrace_clip_rho_threshold", 1) >= 1,
            "vtrace_clip_rho_threshold" if get("vtrace") else "vtrace",
        ),
        "vtrace is False": (not get("vtrace"), "vtrace_clip_rho_threshold"),
        "num_epochs sets how often a batch is used": (
            True,
            "circular_buffer_num_batches circular_buffer_iterations_per_batch",
        ),
        "num_env_runners is 0": (not get("num_env_runners"), "max_lag"),
        "there are no runner actors": (
            not get("num_env_runners") and not get("evaluation_num_env_runners"),
            "num_cpus_per_env_runner num_gpus_per_env_runner sample_timeout_s",
        ),
        "it requires evaluation_num_env_runners and evaluation_interval": (
            not (get("evaluation_num_env_runners") and get("evaluation_interval")),
            "evaluation_parallel_to_training",
        ),
        "num_learners is 0": (not get("num_learners") and get("num_cpus_per_learner") != 1, "num_cpus_per_learner"),
        "rl_module_spec defines the model": (
            get("rl_module_spec"),
            "fcnet_hiddens fcnet_activation conv_filters vf_share_layers use_lstm",
        ),
        "actor_lr, critic_lr and alpha_lr are all set": (all(map(get, ("actor_lr", "critic_lr", "alpha_lr"))), "lr"),
        "explore is False": (not get("explore") and not (get("evaluation_config") or {}).get("explore"), "epsilon"),
    }
    for reason, (applies, names) in rules.items():
        for name in names.split():
            if applies and name in known and not _is_default(options[name], known[name].default):
                warn_unused(name, reason)
    replay = get("replay_buffer_config", {})
    if replay.keys() & {"alpha", "beta"} and not is_prioritized(replay):
        warn_unused("alpha or beta in replay_buffer_config", "its type is not a prioritized buffer")
    if replay.get("type") and not REPLAY_TYPES.fullmatch(str(getattr(replay["type"], "__name__", replay["type"]))):
        warn_unused(f"the replay_buffer_config type {replay['type']!r}", "replay is either uniform or prioritized")
    if (get("num_gpus_per_learner") or 0) > 1:
        warn_unused("num_gpus_per_learner above 1", "each learner uses one GPU. Increase num_learners instead")


def check_single_step(options: Mapping[str, Any], known: Mapping[str, Option], batch_size: int) -> None:
    """Warn that clipping and the KL loss have no effect if each batch gets only one gradient step."""
    if options.get("num_epochs") != 1 or round(batch_size / options["minibatch_size"]) > 1:
        return
    if options.get("vtrace") or not options["num_env_runners"]:  # otherwise the reference policy is one update old
        for name in ("clip_param", "use_kl_loss", "kl_coeff", "kl_target"):
            if options[name] != known[name].default:
                warn_unused(name, "each batch gets a single gradient step. Raise num_epochs or lower minibatch_size")


def _is_default(value: Any, default: Any) -> bool:
    return bool((tuple(value) if hasattr(value, "__len__") and isinstance(default, tuple) else value) == default)
