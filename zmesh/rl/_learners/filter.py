"""Normalizes each observation feature to zero mean and unit variance. Runners receive it as part of the policy."""

from typing import Any

import numpy as np

from zmesh.rl._learners.networks import Array, Layers
from zmesh.rl._learners.upgrade import upgrade_filter


class Filter:
    """Tracks the running mean and standard deviation of observations.

    Args:
        size: The number of features in an observation.
        is_on: If False, observations pass through unchanged.
        divisors: (size,) A fixed number by which to divide each feature, or 0 to standardize it. By default all are 0.
    """

    def __init__(self, size: int, is_on: bool, divisors: Array | None = None) -> None:
        self._is_on, self._divisors = is_on, divisors
        self._count, self._mean = 0.0, np.zeros(size)
        self._squares = np.zeros(size)  # the sum of squared deviations from the mean

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(upgrade_filter(state))

    def __call__(self, observations: Array) -> Array:
        """Normalize observations of shape (n, size)."""
        if not self._is_on:
            return observations
        mean, inverse = self._scales()
        normalized: Array = (observations - mean) * inverse
        return normalized

    def _scales(self) -> tuple[Array, Array]:
        deviation = np.sqrt(self._squares / max(self._count, 1) + 1e-8) if self._count else np.ones_like(self._mean)
        if self._divisors is not None:
            deviation = np.where(self._divisors, self._divisors, deviation)
        return self._mean.astype(np.float32), (1 / np.maximum(deviation, 1e-4)).astype(np.float32)

    def update(self, observations: Array) -> None:
        """Update the statistics with more observations.

        Source: Chan et al. 1979, "Updating formulae and a pairwise algorithm for computing sample variances".
        """
        if not self._is_on or not len(observations):
            return
        batch = observations.astype(np.float64)
        count, mean = len(batch), batch.mean(0)
        total, delta = self._count + count, mean - self._mean
        self._squares += ((batch - mean) ** 2).sum(0) + delta**2 * self._count * count / total
        self._mean += delta * count / total
        self._count = total
        if self._divisors is not None:
            self._mean[self._divisors > 0] = 0  # these features are only divided

    def folded(self, layers: Layers) -> Layers:
        """Return a copy of a network's layers with the normalization folded into the first layer."""
        copied = tuple((weights.copy(), bias.copy()) for weights, bias in layers)
        if not self._is_on:
            return copied
        mean, inverse = self._scales()
        weights, bias = copied[0]
        return (weights * inverse[:, None], bias - (mean * inverse) @ weights), *copied[1:]

    def state(self) -> dict[str, Array]:
        """Return the state to save in a checkpoint."""
        state = {"seen": np.array(self._count), "seen_mean": self._mean, "seen_squares": self._squares}
        return state if self._divisors is None else state | {"seen_divisors": self._divisors}

    def load(self, arrays: dict[str, Array], is_on: bool) -> None:
        """Restore the state returned by `state`. The filter is on if that state has used it, or if `is_on`."""
        self._count, self._divisors = float(arrays["seen"]), arrays.get("seen_divisors")
        self._is_on = is_on or self._count > 0 or self._divisors is not None
        self._mean, self._squares = arrays["seen_mean"].copy(), arrays["seen_squares"].copy()
