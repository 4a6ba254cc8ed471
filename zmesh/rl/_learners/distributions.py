"""Action distributions: log-probabilities of a batch of actions, and their gradients with respect to the outputs."""

import numpy as np

from zmesh.rl._learners.masks import IMPOSSIBLE
from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.policy import HALF_LOG_2_PI


class Categorical:
    """A distribution over discrete actions.

    Args:
        logits: (n, actions) float32. Overwritten.
        actions: (n,) int64.

    Attributes:
        log_probs: (n,) log-probabilities of the actions.
        entropy: The mean entropy of the rows.
    """

    def __init__(self, logits: Array, actions: Array) -> None:
        np.maximum(logits, IMPOSSIBLE, out=logits)
        logits -= logits.max(1, keepdims=True)
        self._probabilities = np.exp(logits)
        sums = self._probabilities.sum(1, keepdims=True)
        self._probabilities /= sums
        self._logs = np.subtract(logits, np.log(sums), out=logits)
        self._chosen = np.arange(len(actions)), actions
        self.log_probs: Array = self._logs[self._chosen]
        self._entropies = -(self._probabilities * self._logs).sum(1, keepdims=True)
        self.entropy = float(self._entropies.mean())

    def grad(self, weights: Array, entropy_weight: float) -> Array:
        """Return the gradient of `-sum(weights * log_probs) - entropy_weight * sum(entropies)` for the logits."""
        gradient: Array = self._probabilities * weights[:, None]
        gradient[self._chosen] -= weights
        if entropy_weight:
            gradient += np.float32(entropy_weight) * self._probabilities * (self._logs + self._entropies)
        return gradient


class Gaussian:
    """A diagonal Gaussian distribution over continuous actions.

    Args:
        means: (n, action size) float32.
        actions: (n, action size) float32.
        log_std: (action size,) float32, shared by all rows.
        log_std_gradient: Overwritten by `grad`.

    Attributes:
        log_probs, entropy: See `Categorical`.
    """

    def __init__(self, means: Array, actions: Array, log_std: Array, log_std_gradient: Array) -> None:
        self._gradient = log_std_gradient
        self._inverse = np.exp(-log_std)
        self._distances = (actions - means) * self._inverse
        self.log_probs: Array = (-0.5 * self._distances**2 - log_std - np.float32(HALF_LOG_2_PI)).sum(1)
        self.entropy = float(log_std.sum()) + len(log_std) * (HALF_LOG_2_PI + 0.5)

    def grad(self, weights: Array, entropy_weight: float) -> Array:
        """Return the gradient for the means, and store the gradient for `log_std`. See `Categorical.grad`."""
        column = weights[:, None]
        self._gradient[:] = -(column * (self._distances**2 - 1)).sum(0) - entropy_weight * len(weights)
        gradient: Array = -column * self._distances * self._inverse
        return gradient
