"""Asynchronous PPO, which uses V-trace importance weights to learn from steps sampled by older policies.

Source: Espeholt et al. 2018, arXiv:1802.01561 (IMPALA and V-trace); Hilton et al. 2021, arXiv:2110.00641 (updates are
clipped relative to the current policy rather than the behavior policy).
"""

import numpy as np

from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.masks import blocked_actions
from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.ppo import PPO, discounted_sums


class APPO(PPO):
    """PPO with off-policy correction for stale fragments. See `PPO`."""

    def _advantages(self, fragment: Fragment, observations: Array, values: Array) -> tuple[Array, Array, Array]:
        if not self._config["vtrace"]:
            return super()._advantages(fragment, observations, values)
        gamma, rho_max = np.float32(self._config["gamma"]), self._config["vtrace_clip_rho_threshold"]
        steps, width = fragment.rewards.shape
        rows = steps * width
        outputs, _ = self._nets.forward(
            observations[:rows], fragment.memory[:-1].reshape(rows, -1), np.ones(rows, bool)
        )
        actions = fragment.actions.reshape(rows, *fragment.actions.shape[2:])
        blocked = blocked_actions(fragment.observations[:-1].reshape(rows, -1), self._mask)
        log_probs = self._distribution(outputs, actions, blocked).log_probs.reshape(steps, width)
        weights = np.exp(log_probs - fragment.log_probs)
        errors = np.minimum(rho_max, weights) * self._td_errors(fragment, values)
        discounts = gamma * np.float32(self._config["lambda_"]) * np.minimum(1, weights) * ~fragment.ended
        advantages = discounted_sums(errors, discounts)
        return log_probs, advantages, advantages + values[:-1]
