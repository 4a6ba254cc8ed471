"""Brings stored checkpoints into their current shape.

Checkpoint formats:

    1   Options are plain JSON. There are neither module buffers nor a replay buffer.
    2   Options keep their types; see _stored_options.py.
    3   The statistics of an observation filter do not include its fixed divisors.
"""

from collections.abc import Collection
from typing import Any

from zmesh.rl._checkpoint import ABSENT
from zmesh.rl._stored_options import encode


def upgrade(stored: dict[str, Any], overridden: Collection[str] = ()) -> dict[str, Any]:
    """Return the state of a checkpoint with everything that `save_to_path` writes today, and one more key.

    "has_buffers" says whether it holds the buffers of a custom module.

    Args:
        overridden: The options that the user replaces.
    """
    defaults: dict[str, Any] = {
        "seats": None,
        "legacy_actions": True,
        "counters": (0, 0, 0),
        "metrics": {},
        "agent_returns": None,
    }
    state: dict[str, Any] = defaults | stored | {"has_buffers": stored["format"] > 1}
    if stored["format"] == 1:
        state["options"] = _upgrade_options(stored["options"], overridden)
    if state["seats"]:
        state["learner"] = {policy: _upgrade_learner(scalars) for policy, scalars in stored["learner"].items()}
    else:
        state["learner"] = _upgrade_learner(stored["learner"])
    return state


def _upgrade_options(options: dict[str, Any], overridden: Collection[str]) -> dict[str, Any]:
    """Encode the options of format 1, and add the defaults that did not depend on other options then."""
    defaults: dict[str, Any] = {}
    in_effect = {name for name, value in options.items() if value != ABSENT and name not in overridden}
    if in_effect & {"kl_coeff", "kl_target"}:
        defaults["use_kl_loss"] = False
    if "target_network_update_freq" in in_effect:
        defaults["tau"] = 0.005
    return defaults | {name: value if name == "rl_module_spec" else encode(value) for name, value in options.items()}


def _upgrade_learner(scalars: dict[str, Any]) -> dict[str, Any]:
    if "kl_coeff" not in scalars:  # DQN or SAC
        return {"due": 0.0, "uncopied": 0.0} | scalars
    if "initial_kl_coeff" in scalars:
        return {"filters_custom_models": False} | scalars
    # The releases that did not store the initial coefficient also standardized the inputs of custom models.
    return scalars | {"initial_kl_coeff": None if scalars["kl_coeff"] else 0.0, "filters_custom_models": True}
