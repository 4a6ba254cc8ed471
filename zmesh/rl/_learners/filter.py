"""Normalizes each observation feature to zero mean and unit variance. Runners receive it as part of the policy."""

import numpy as np

from zmesh.rl._learners.networks import Array, Layers


class Filter:
    """Tracks the running mean and standard deviation of observations.

    Args:
        size: The number of features in an observation.
        is_on: If False, observations pass through unchanged.
    """

    def __init__(self, size: int, is_on: bool) -> None:
        self._is_on = is_on
        self._count, self._mean = 0.0, np.zeros(size)
        self._squares = np.zeros(size)  # of distances from the mean, summed

    def __call__(self, observations: Array) -> Array:
        """Normalize observations of shape (n, size)."""
        if not self._is_on:
            return observations
        mean, inverse = self._scales()
        found: Array = (observations - mean) * inverse
        return found

    def _scales(self) -> tuple[Array, Array]:
        deviation = np.sqrt(self._squares / max(self._count, 1) + 1e-8) if self._count else np.ones_like(self._mean)
        return self._mean.astype(np.float32), (1 / np.maximum(deviation, 1e-4)).astype(np.float32)

    def update(self, observations: Array) -> None:
        """Update the statistics with more observations.

        Source: Chan et al. 1979, "Updating formulae and a pairwise algorithm for computing sample variances".
        """
        if not self._is_on or not len(observations):
            return
        new = observations.astype(np.float64)
        count, mean = len(new), new.mean(0)
        total, distance = self._count + count, mean - self._mean
        self._squares += ((new - mean) ** 2).sum(0) + distance**2 * self._count * count / total
        self._mean += distance * count / total
        self._count = total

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
        return {"seen": np.array(self._count), "seen_mean": self._mean, "seen_squares": self._squares}

    def load(self, arrays: dict[str, Array]) -> None:
        """Restore the state returned by `state`."""
        self._count = float(arrays["seen"])
        self._is_on |= self._count > 0  # the weights were trained on normalized observations
        self._mean, self._squares = arrays["seen_mean"].copy(), arrays["seen_squares"].copy()
