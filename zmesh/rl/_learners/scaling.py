"""Decides how each feature of a flattened observation is scaled, separately for each leaf of its space."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from zmesh.rl._learners import masks
from zmesh.rl._learners.actor_critic import is_image_space
from zmesh.rl._learners.networks import Array

FEW = 4  # up to this many features are not standardized
WIDE = 10  # nor are integers up to this value, such as board cells; RAM bytes are larger
STANDARDIZED, UNCHANGED, PIXEL = 0.0, 1.0, 255.0  # the divisors of a `Filter`

# Takes which features to examine, and returns those that a custom model uses as indexes, and those that it interprets
# in any way.
Probe = Callable[[Array], tuple[Array, Array]]


def choose_divisors(config: dict[str, Any], probe: Probe | None) -> Array | None:
    """Return the divisors of the observation filter, or None if no filter is needed. `probe` is for a custom model.

    LunarLander, with 8 features, never learns to land without one. Pendulum, with 3, takes twice as long with one.
    """
    from gymnasium.spaces import Box, flatdim

    given, space = config["observation_filter"], config["observation_space"]
    if given == "NoFilter" or (given == "auto" and is_image_space(space)):
        return None
    is_box = isinstance(space, Box)

    def divisor(key: str, leaf: Any) -> float:
        low, high = np.min(getattr(leaf, "low", 0), initial=0), np.max(getattr(leaf, "high", 1), initial=0)
        if key == masks.KEY or ("mask" in key.lower() and high <= 1):
            return UNCHANGED
        if given != "auto":
            return STANDARDIZED
        if is_image_space(leaf):  # a custom model gets it as in earlier releases, and may scale it itself
            return PIXEL if leaf.dtype == np.uint8 and high > WIDE and probe is None else UNCHANGED
        if not _is_wide(leaf):
            return UNCHANGED
        may_be_index_or_mask = leaf.dtype.kind != "f" or (low >= -1 and high <= 1)
        return UNCHANGED if probe is not None and not is_box and may_be_index_or_mask else STANDARDIZED

    divisors = np.concatenate([np.full(flatdim(leaf), divisor(key, leaf)) for key, leaf in _leaves(space)])
    if given == "auto" and (divisors == STANDARDIZED).sum() <= FEW:
        divisors[divisors == STANDARDIZED] = UNCHANGED
    if probe is not None and (divisors != UNCHANGED).any():
        indexes, interpreted = probe(divisors != UNCHANGED)
        divisors[interpreted if given == "auto" else indexes] = UNCHANGED
    if (divisors == UNCHANGED).all():
        return None
    if is_box and space.dtype == np.uint8:  # as a torch model gets them without a filter
        divisors[divisors == UNCHANGED] = PIXEL
    return divisors


def is_plain_array(space: Any) -> bool:
    """Return whether observations are single arrays that the default models standardize, as in all releases."""
    return _is_wide(space) and np.prod(space.shape) > FEW and not is_image_space(space)


def _is_wide(space: Any) -> bool:
    return hasattr(space, "high") and bool(space.dtype.kind == "f" or np.max(space.high, initial=0) > WIDE)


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
