"""Proportional sampling for prioritized replay. Source: Schaul et al. 2016, arXiv:1511.05952."""

import numpy as np

from zmesh.rl._learners.networks import Array

BLOCK = 32  # entries per partial sum; in NumPy, two levels need fewer calls than a binary sum tree


class Priorities:
    """Non-negative weights, initially 0, from which indices can be drawn in proportion.

    Attributes:
        values: (size,) float64. Change them only with `set`.
    """

    def __init__(self, size: int) -> None:
        self._blocks = np.zeros((-(-size // BLOCK), BLOCK))
        self._sums = np.zeros(len(self._blocks))
        self.values = self._blocks.reshape(-1)[:size]

    def set(self, indices: Array, values: Array | float) -> None:
        """Set some of the weights."""
        self.values[indices] = values
        blocks = np.unique(indices // BLOCK)
        self._sums[blocks] = self._blocks[blocks].sum(1)

    def draw(self, count: int, rng: np.random.Generator) -> Array:
        """Draw indices with replacement. Some weight must be positive."""
        sums = self._sums.cumsum()
        blocks = np.searchsorted(sums, rng.random(count) * sums[-1], side="right")
        within = self._blocks[blocks].cumsum(1)
        indices: Array = blocks * BLOCK + (within <= rng.random((count, 1)) * within[:, -1:]).sum(1)
        return indices
