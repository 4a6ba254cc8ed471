"""Deep Q-networks (DQN), with double Q-learning, a dueling head and n-step returns.

Source: Mnih et al. 2015, "Human-level control through deep reinforcement learning"; van Hasselt et al. 2015,
arXiv:1509.06461 (double); Wang et al. 2015, arXiv:1511.06581 (dueling); Hessel et al. 2017, arXiv:1710.02298 (n steps).
"""

import math
from dataclasses import replace
from typing import Any

import numpy as np

from zmesh.exceptions import ConfigError
from zmesh.rl._learners.masks import IMPOSSIBLE, blocked_actions, mask_columns, masked
from zmesh.rl._learners.networks import Weights
from zmesh.rl._learners.off_policy import OffPolicyLearner
from zmesh.rl._learners.policy import Policy, with_mask
from zmesh.rl._learners.sharding import Peers, ShardedNetwork
from zmesh.rl._learners.values import create_q_network
from zmesh.rl._options import at_step

REWARD_RMS = 0.1  # rewards are scaled to this root mean square; networks learn values near 1 fastest


class DQN(OffPolicyLearner):
    """Learns action values from a replay buffer.

    Args:
        config, inputs, outputs, is_discrete, seed: See `PPO`.

    Raises:
        ConfigError: The action space is continuous.
    """

    default_update_rate = 0.25
    metric_names = ("total_loss", "qf_mean", "gradients_default_optimizer_global_norm")

    def __init__(
        self, config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, seed: np.random.SeedSequence
    ) -> None:
        if not is_discrete:
            raise ConfigError("DQN requires a discrete action space, but this one is continuous. Use SAC or PPO")
        super().__init__(config, seed)
        self._net, self._target = (create_q_network(config, inputs, outputs, self._rng) for _ in range(2))
        self._target.weights.load(*self._net.weights.state())
        self._mask = mask_columns(config["observation_space"], config["action_space"])

    def distribute(self, peers: Peers) -> None:
        """See `PPO.distribute`."""
        self._net, self._target = ShardedNetwork(self._net, peers), ShardedNetwork(self._target, peers)
        self._replay.peers = peers

    def policy(self) -> Policy:
        """Return the policy of the target network, whose weights are a moving average.

        The online network is less stable: with its policy, 1 of 3 runs regressed after reaching the best return.
        """
        epsilon = at_step(self._config["epsilon"], self._steps)
        return with_mask(replace(self._target.policy(), epsilon=epsilon), self._mask)

    def _update(self) -> tuple[float, float, float]:
        config = self._config
        observations, actions, returns, next_observations, discounts = self._replay.sample(
            config["train_batch_size"], self._rng, config["gamma"], config["n_step"]
        )
        rows = np.arange(len(actions))
        scale = REWARD_RMS / max(math.sqrt(self._squares / self._steps), 1e-6)
        target_values = self._target.forward(next_observations)
        selection_values = self._net.forward(next_observations) if config["double_q"] else target_values
        next_actions = masked(selection_values, blocked_actions(next_observations, self._mask)).argmax(1)
        values = self._net.forward(observations)
        errors = values[rows, actions] - returns * np.float32(scale) - discounts * target_values[rows, next_actions]
        grad = np.zeros_like(values)
        grad[rows, actions] = self._replay.weights * np.clip(errors, -1, 1) / len(rows)  # Huber loss
        self._replay.report_errors(errors)
        self._net.backward(grad)
        norm = self._net.weights.update(at_step(config["lr"], self._steps), config["grad_clip"])
        self._uncopied += 1 / self._rate
        if self._uncopied >= config["target_network_update_freq"]:
            self._uncopied = 0.0
            self._target.weights.follow(self._net.weights.state()[0]["values"], config["tau"])
        q_mean = float(values.mean(where=~(values <= IMPOSSIBLE)))
        return float(0.5 * errors @ errors / len(rows)), q_mean / scale, norm

    def _named_weights(self) -> dict[str, Weights]:
        return {"net": self._net.weights, "target": self._target.weights}
