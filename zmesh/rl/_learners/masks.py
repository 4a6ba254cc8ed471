"""Action masks: the entry `action_mask` of a dict observation is 0 for each action that is not allowed."""

from typing import Any

import numpy as np

from zmesh.rl._learners.networks import Array

KEY = "action_mask"
IMPOSSIBLE = np.float32(-1e8)  # the logit or Q-value of a masked action; -inf would turn the entropy into NaN


def mask_columns(observation_space: Any, action_space: Any) -> slice | None:
    """Return the position of the mask in a flattened observation, or None if there is no usable mask."""
    from gymnasium import spaces

    if not isinstance(observation_space, spaces.Dict) or not isinstance(action_space, spaces.Discrete):
        return None
    start = 0
    for key, space in observation_space.spaces.items():
        size = spaces.flatdim(space)
        if key == KEY and isinstance(space, spaces.Box | spaces.MultiBinary) and size == action_space.n:
            return slice(start, start + size)
        start += size
    return None


def blocked_actions(observations: Array, columns: slice | None) -> Array:
    """Return which actions are masked, as (..., actions) bool, or an array (..., 0) if there is no mask.

    A mask that allows nothing, as is usual in an episode's final observation, is ignored.
    """
    if columns is None:
        return np.empty((*observations.shape[:-1], 0), bool)
    blocked: Array = observations[..., columns] == 0
    blocked &= ~blocked.all(-1, keepdims=True)
    return blocked


def masked(outputs: Array, blocked: Array) -> Array:
    """Return logits or Q-values in which the blocked actions are set to IMPOSSIBLE."""
    return np.where(blocked, IMPOSSIBLE, outputs) if blocked.size else outputs
