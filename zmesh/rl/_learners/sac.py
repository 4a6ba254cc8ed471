"""Soft actor-critic (SAC): off-policy learning with entropy regularization.

Source: Haarnoja et al. 2018, arXiv:1812.05905.
"""

import math
from functools import partial
from typing import Any

import numpy as np

from zmesh._base.extras import missing_package
from zmesh.exceptions import ConfigError
from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.networks import MLP, Array, Parameters
from zmesh.rl._learners.off_policy import OffPolicyLearner
from zmesh.rl._learners.policy import HALF_LOG_2_PI, LOG_STD_MAX, LOG_STD_MIN, SQUASHED, Policy
from zmesh.rl._learners.sharding import Peers, ShardedNetwork
from zmesh.rl._options import at_step


class SquashedGaussian:
    """Actions in [-1, 1] sampled from a tanh-squashed Gaussian, with the values needed for their gradient.

    Args:
        outputs: (n, 2 * action size): the means, then the log standard deviations, before the tanh.
        rng: Used to sample the noise.
    """

    def __init__(self, outputs: Array, rng: np.random.Generator) -> None:
        means, raw = np.split(outputs, 2, axis=1)
        log_std = np.clip(raw, LOG_STD_MIN, LOG_STD_MAX)
        self._is_unclipped = raw == log_std
        self._noise = rng.standard_normal(means.shape, np.float32)
        self._std = np.exp(log_std)
        self.actions = np.tanh(means + self._noise * self._std)
        self._tanh_derivative = 1 - self.actions**2
        parts = -0.5 * self._noise**2 - log_std - np.float32(HALF_LOG_2_PI) - np.log(self._tanh_derivative + 1e-6)
        self.log_probs: Array = parts.sum(1)

    def grad(self, action_grad: Array, weight: float) -> Array:
        """Return the gradient for the outputs of a loss plus `weight * log_probs`, given the loss's action gradient."""
        mean_grad = action_grad * self._tanh_derivative + weight * 2 * self.actions
        log_std_grad = (mean_grad * self._noise * self._std - weight) * self._is_unclipped
        return np.concatenate([mean_grad, log_std_grad], axis=1).astype(np.float32)


class SAC(OffPolicyLearner):
    """Learns a continuous policy and two critics, using the lower of the two estimates.

    Args:
        config, inputs, outputs, is_discrete, seed: See `PPO`.

    Raises:
        ConfigError: The action space is discrete.
    """

    default_update_rate = 1.0
    metric_names = ("qf_loss", "policy_loss", "entropy", "alpha_value", "gradients_default_optimizer_global_norm")

    def __init__(
        self, config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, seed: np.random.SeedSequence
    ) -> None:
        if is_discrete:
            raise ConfigError("SAC requires a continuous (Box) action space, but this one is discrete. Use PPO")
        super().__init__(config, seed)
        hidden, activation = config["fcnet_hiddens"], config["fcnet_activation"]
        shapes = [inputs, *hidden, 2 * outputs], [inputs + outputs, *hidden, 1]
        parameters, mlp = _network_classes(config)
        self._actor_numbers = parameters(MLP.size(shapes[0]))
        self._actor = mlp(shapes[0], self._actor_numbers, activation, self._rng, gain=0.01)
        self._critic_numbers, self._target_numbers = (parameters(2 * MLP.size(shapes[1])) for _ in range(2))
        self._critics, self._targets = (
            [mlp(shapes[1], vector, activation, self._rng, gain=1.0) for _ in range(2)]
            for vector in (self._critic_numbers, self._target_numbers)
        )
        self._target_numbers.values[:] = self._critic_numbers.values
        self._log_alpha = Parameters(1)
        self._log_alpha.values[0] = math.log(config["initial_alpha"])
        target_entropy = config["target_entropy"]
        self._entropy = float(-outputs if target_entropy == "auto" else target_entropy)
        self._inputs = inputs

    def distribute(self, peers: Peers) -> None:
        """See `PPO.distribute`."""
        self._actor = ShardedNetwork(self._actor, peers)
        self._critics = [ShardedNetwork(net, peers) for net in self._critics]
        self._targets = [ShardedNetwork(net, peers) for net in self._targets]
        self._replay.peers = peers

    def policy(self) -> Policy:
        """Return a snapshot of the current policy. Until learning starts, it samples uniformly."""
        layers = tuple((weights.copy(), bias.copy()) for weights, bias in self._actor.layers)
        is_warming_up = self._steps < self._config["num_steps_sampled_before_learning_starts"]
        return Policy(SQUASHED, layers, self._config["fcnet_activation"], is_random=is_warming_up)

    def learn(self, fragments: list[Fragment], steps: int) -> dict[str, float]:
        """See `OffPolicyLearner.learn`."""
        metrics = super().learn(fragments, steps)
        return {"total_loss": metrics["qf_loss"] + metrics["policy_loss"], **metrics} if metrics else {}

    def _update(self) -> tuple[float, ...]:
        """Take one gradient step for the critics, the policy and the temperature."""
        config, rng = self._config, self._rng
        alpha = math.exp(float(self._log_alpha.values[0]))
        observations, actions, rewards, next_observations, discounts = self._replay.sample(
            config["train_batch_size"], rng, config["gamma"]
        )
        scale = max(
            math.sqrt(self._squares / self._steps), 1e-6
        )  # makes the temperature independent of the reward scale
        count = len(rewards)

        next_distribution = SquashedGaussian(self._actor.forward(next_observations), rng)
        critic_inputs = np.concatenate([next_observations, next_distribution.actions], axis=1)
        next_values = (
            np.minimum(*(target.forward(critic_inputs)[:, 0] for target in self._targets))
            - alpha * next_distribution.log_probs
        )
        targets = rewards / np.float32(scale) + discounts * next_values
        replayed_inputs = np.concatenate([observations, actions], axis=1)
        loss, mean_errors = 0.0, np.zeros(count)
        for critic in self._critics:
            errors = critic.forward(replayed_inputs)[:, 0] - targets
            critic.backward((2 / count * self._replay.weights * errors)[:, None].astype(np.float32))
            loss += float(errors @ errors) / count
            mean_errors += np.abs(errors) / 2
        self._replay.report_errors(mean_errors)
        norm = self._critic_numbers.update(self._lr("critic_lr"), config["grad_clip"])

        distribution = SquashedGaussian(self._actor.forward(observations), rng)
        critic_inputs = np.concatenate([observations, distribution.actions], axis=1)
        q1, q2 = (critic.forward(critic_inputs)[:, 0] for critic in self._critics)
        action_grad = np.zeros_like(distribution.actions)
        for critic, is_lower in zip(self._critics, (q1 <= q2, q1 > q2), strict=True):
            action_grad -= critic.input_grad((is_lower / count)[:, None].astype(np.float32))[:, self._inputs :]
        self._actor.backward(distribution.grad(action_grad, alpha / count))
        self._actor_numbers.update(self._lr("actor_lr"), config["grad_clip"])

        entropy = -float(distribution.log_probs.mean())
        self._log_alpha.gradient[0] = entropy - self._entropy
        self._log_alpha.update(self._lr("alpha_lr"), None)
        self._target_numbers.follow(self._critic_numbers.values, config["tau"])
        return loss, -float(np.minimum(q1, q2).mean()) - alpha * entropy, entropy, alpha, norm

    def _lr(self, name: str) -> float:
        schedule = self._config[name]
        return at_step(self._config["lr"] if schedule is None else schedule, self._steps)

    def _named_weights(self) -> dict[str, Parameters]:
        return {
            "actor": self._actor_numbers,
            "critics": self._critic_numbers,
            "targets": self._target_numbers,
            "log_alpha": self._log_alpha,
        }


def _network_classes(config: dict[str, Any]) -> tuple[Any, Any]:
    """Return `Parameters` and `MLP`, or their torch counterparts if the config asks for a GPU."""
    if not config["num_gpus_per_learner"]:
        return Parameters, MLP
    try:
        from zmesh.rl._pytorch.networks import TorchMLP, TorchParameters, learner_device
    except ImportError:
        raise missing_package("num_gpus_per_learner", "torch") from None
    return partial(TorchParameters, device=learner_device(config)), TorchMLP
