"""Decides how each feature of a flattened observation is scaled, separately for each leaf of its space."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from zmesh.rl._learners import masks
from zmesh.rl._learners.images import is_image_space
from zmesh.rl._learners.networks import Array

RAW_FEATURES_MAX = 4  # by default, observations with up to this many features are not standardized
SMALL_INTEGER_MAX = 10  # integers up to this value, such as board cells, are not standardized either
STANDARDIZED, UNCHANGED, PIXEL = 0.0, 1.0, 255.0  # the divisors of a `Filter`

# Given a Boolean mask of the features to examine, returns two masks: the features that a custom model uses as indexes,
# and those whose original values it needs for any reason. See _pytorch/input_uses.py.
Probe = Callable[[Array], tuple[Array, Array]]


def choose_divisors(config: dict[str, Any], probe: Probe | None) -> Array | None:
    """Return the divisors of the observation filter, or None if no filter is needed. `probe` is for a custom model.

    The number of features matters: without a filter, LunarLander (8 features) is never solved, while with one, Pendulum
    (3 features) takes twice as long.
    """
    from gymnasium.spaces import Box, flatdim

    mode, space = config["observation_filter"], config["observation_space"]
    if mode == "NoFilter" or (mode == "auto" and is_image_space(space)):
        return None
    is_box = isinstance(space, Box)

    def divisor(key: str, leaf: Any) -> float:
        low, high = np.min(getattr(leaf, "low", 0), initial=0), np.max(getattr(leaf, "high", 1), initial=0)
        if key == masks.KEY or ("mask" in key.lower() and high <= 1):
            return UNCHANGED
        if mode != "auto":
            return STANDARDIZED
        if is_image_space(leaf):  # a custom model gets it unchanged, and may scale it itself
            return PIXEL if leaf.dtype == np.uint8 and high > SMALL_INTEGER_MAX and probe is None else UNCHANGED
        if not _is_float_or_large_integer(leaf):
            return UNCHANGED
        may_be_index_or_mask = leaf.dtype.kind != "f" or (low >= -1 and high <= 1)
        return UNCHANGED if probe is not None and not is_box and may_be_index_or_mask else STANDARDIZED

    divisors = np.concatenate([np.full(flatdim(leaf), divisor(key, leaf)) for key, leaf in _leaves(space)])
    if mode == "auto" and (divisors == STANDARDIZED).sum() <= RAW_FEATURES_MAX:
        divisors[divisors == STANDARDIZED] = UNCHANGED
    if probe is not None and (divisors != UNCHANGED).any():
        indexes, interpreted = probe(divisors != UNCHANGED)
        divisors[interpreted if mode == "auto" else indexes] = UNCHANGED
    if (divisors == UNCHANGED).all():
        return None
    if is_box and space.dtype == np.uint8:  # without a filter, torch models get bytes divided by 255 too
        divisors[divisors == UNCHANGED] = PIXEL
    return divisors


def is_plain_array(space: Any) -> bool:
    """Return whether observations are single arrays that the default models standardize."""
    return _is_float_or_large_integer(space) and np.prod(space.shape) > RAW_FEATURES_MAX and not is_image_space(space)


def _is_float_or_large_integer(space: Any) -> bool:
    return hasattr(space, "high") and bool(space.dtype.kind == "f" or np.max(space.high, initial=0) > SMALL_INTEGER_MAX)


def _leaves(space: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the innermost key and the space of each leaf, in the order of a flattened observation."""
    from gymnasium.spaces import Dict, Tuple

    if isinstance(space, Dict):
        for name, part in space.spaces.items():
            yield from _leaves(part, str(name))
    elif isinstance(space, Tuple):
        for part in space.spaces:
            yield from _leaves(part, key)
    else:
        yield key, space
