"""Proximal policy optimization (PPO).

Source: Schulman et al. 2017, arXiv:1707.06347. Huang et al. 2022, "The 37 implementation details of PPO".
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from zmesh.rl._learners.actor_critic import ActorCritic, MLPActorCritic, create_torch_networks
from zmesh.rl._learners.distributions import Categorical, Gaussian
from zmesh.rl._learners.filter import Filter
from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.masks import blocked_actions, mask_columns, masked
from zmesh.rl._learners.networks import Array, one_thread
from zmesh.rl._learners.policy import Policy, with_mask
from zmesh.rl._learners.scaling import choose_divisors, is_plain_array
from zmesh.rl._learners.sharding import Peers, ShardedActorCritic
from zmesh.rl._options import at_step

SCALE_DECAY = 0.9  # per-batch decay of the running scale of returns
SCALE_MIN = 1e-3
SEQUENCE_MAX = 20  # steps of backpropagation through time. Source: RLlib's max_seq_len


@dataclass(slots=True)
class Batch:
    """Real steps, one per row, with each environment's steps consecutive.

    Attributes:
        memory, begins: See `ActorCritic.forward`.
        blocked: See `blocked_actions`.
    """

    observations: Array
    memory: Array
    begins: Array
    actions: Array
    log_probs: Array
    advantages: Array
    returns: Array
    blocked: Array

    def rows(self, indices: Array) -> "Batch":
        """Return the steps at the given indices."""
        return Batch(*(getattr(self, name)[indices] for name in self.__slots__))


class PPO:
    """Learns a policy and a value function from on-policy batches.

    Args:
        config: The options of `PPOConfig`, by name.
        inputs: The number of features in an observation.
        outputs: The number of discrete actions, or the size of a continuous action.
        is_discrete: Whether the action space is discrete.
        seed: Seeds the initial weights and the minibatch order.
    """

    def __init__(
        self, config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, seed: np.random.SeedSequence
    ) -> None:
        self._config = config
        self._rng = np.random.default_rng(seed)
        arguments = config, inputs, outputs, is_discrete, self._rng
        self._nets: ActorCritic = create_torch_networks(*arguments) or MLPActorCritic(*arguments)
        self._is_discrete = is_discrete
        self._scale = 1.0  # the critic predicts returns divided by this scale
        self._square_sum = self._weight_sum = 0.0
        self._mask = mask_columns(config["observation_space"], config["action_space"])
        self._kl_coeff = self._initial_kl_coeff = config["kl_coeff"] if config["use_kl_loss"] else 0.0
        self._custom: Any = None if config["rl_module_spec"] is None else self._nets
        divisors = choose_divisors(config, getattr(self._custom, "find_uses", None))
        self._filter = Filter(inputs, divisors is not None, divisors)

    def policy(self) -> Policy:
        """Return a snapshot of the current policy."""
        return with_mask(self._nets.policy(self._filter), self._mask)

    def distribute(self, peers: Peers) -> None:
        """Share the work of each update with other learners, which must have the same state and get the same calls."""
        self._nets = ShardedActorCritic(self._nets, peers)

    def changes(self) -> Any:
        """Return what the last `learn` call changed."""
        return self.state()

    def apply(self, fragments: list[Fragment], changes: Any) -> None:
        """Catch up with a copy of this learner that has learned from `fragments`, given its `changes`."""
        self.load(*changes)

    def learn(self, fragments: list[Fragment], steps: int) -> dict[str, float]:
        """Update the weights, and return the learner metrics under RLlib's names.

        Args:
            fragments: One fragment per runner, in runner order.
            steps: The total number of steps sampled so far.
        """
        if not any(fragment.size for fragment in fragments):
            return {}
        with one_thread():
            return self._learn(fragments, at_step(self._config["lr"], steps))

    def _learn(self, fragments: list[Fragment], lr: float) -> dict[str, float]:
        config = self._config
        batch = self._batch(fragments)
        stats: list[tuple[float, ...]] = []
        for _ in range(config["num_epochs"]):
            stats = [self._update(batch.rows(rows), lr) for rows in self._minibatches(batch)]
        policy_loss, vf_loss, entropy, kl, norm = (sum(column) / len(stats) for column in zip(*stats, strict=True))
        if config["use_kl_loss"]:
            self._kl_coeff *= 1.5 if kl > 2 * config["kl_target"] else 0.5 if kl < 0.5 * config["kl_target"] else 1
        residuals = batch.returns - self._nets.values(batch.observations, batch.memory)
        for fragment in fragments:
            self._filter.update(fragment.observations[:-1][fragment.real])
        value_term, entropy_bonus = config["vf_loss_coeff"] * vf_loss, config["entropy_coeff"] * entropy
        return {
            "total_loss": policy_loss + value_term - entropy_bonus + self._kl_coeff * kl,
            "policy_loss": policy_loss,
            "vf_loss": vf_loss,
            "entropy": entropy,
            "mean_kl_loss": kl,
            "vf_explained_var": float(1 - residuals.var() / max(batch.returns.var(), 1e-8)),
            "gradients_default_optimizer_global_norm": norm,
        }

    def _minibatches(self, batch: Batch) -> list[Array]:
        """Return shuffled row indices for each minibatch. Recurrent networks get whole sequences."""
        count = len(batch.returns)
        minibatch_count = max(1, round(count / self._config["minibatch_size"]))
        if not self._nets.memory:
            return np.array_split(self._rng.permutation(count), minibatch_count)
        sequences = np.split(np.arange(count), np.flatnonzero(batch.begins)[1:])
        order = self._rng.permutation(len(sequences))
        parts = np.array_split(order, min(minibatch_count, len(order)))
        return [np.concatenate([sequences[index] for index in part]) for part in parts]

    def state(self, replay_bytes: float = 0) -> tuple[dict[str, Any], dict[str, dict[str, Array]]]:
        """Return the state to save in a checkpoint: JSON values, and arrays grouped by file."""
        weights, optimizer = self._nets.state()
        scalars = {
            "rng": self._rng.bit_generator.state,
            "scale": [self._scale, self._square_sum, self._weight_sum],
            "kl_coeff": self._kl_coeff,
            "initial_kl_coeff": self._initial_kl_coeff,
            "filters_custom_models": False,  # see `_should_enable_filter`
        }
        return scalars, {"weights": weights | self._filter.state(), "optimizer": optimizer}

    def load(self, scalars: dict[str, Any], arrays: dict[str, dict[str, Array]]) -> None:
        """Restore the state returned by `state`."""
        self._nets.load(arrays["weights"], arrays["optimizer"])
        self._filter.load(arrays["weights"], self._should_enable_filter(scalars))
        self._rng.bit_generator.state = scalars["rng"]
        self._scale, self._square_sum, self._weight_sum = scalars["scale"]
        # If kl_coeff differs from the checkpoint's option, as after a PBT mutation, it replaces the adapted value.
        initial = self._initial_kl_coeff
        is_option_unchanged = scalars["initial_kl_coeff"] in (initial, None)  # None if it is unknown
        self._kl_coeff = scalars["kl_coeff"] if initial and is_option_unchanged else initial

    def _should_enable_filter(self, scalars: dict[str, Any]) -> bool:
        """Return whether to standardize from now on, after loading a state that records no filter."""
        config, (_, _, weight_sum) = self._config, scalars["scale"]
        if config["observation_filter"] != "auto":
            return bool(config["observation_filter"] == "MeanStdFilter")
        # A state without a filter may not have recorded one only because it is untrained.
        model_qualifies = self._custom is None or scalars["filters_custom_models"]
        return not weight_sum and model_qualifies and is_plain_array(config["observation_space"])

    def _batch(self, fragments: list[Fragment]) -> Batch:
        """Return all real steps, with their advantages and scaled returns."""
        parts = [self._postprocess(fragment) for fragment in fragments]
        columns = [getattr(part, name) for name in Batch.__slots__ for part in parts]
        count = len(parts)
        batch = Batch(*(np.concatenate(columns[start : start + count]) for start in range(0, len(columns), count)))
        self._rescale(batch.returns)
        batch.returns /= self._scale
        return batch

    def _postprocess(self, fragment: Fragment) -> Batch:
        """Return the real steps of a fragment with their advantages and returns."""
        steps, width = fragment.rewards.shape
        observations = self._filter(fragment.observations.reshape((steps + 1) * width, -1))
        memory = fragment.memory.reshape((steps + 1) * width, -1)
        values = self._nets.values(observations, memory).reshape(steps + 1, width) * np.float32(self._scale)
        log_probs, advantages, returns = self._advantages(fragment, observations, values)
        begins = np.ones_like(fragment.real)
        begins[1:] = ~fragment.real[:-1] | (np.arange(1, steps) % SEQUENCE_MAX == 0)[:, None]
        columns = (
            observations.reshape(steps + 1, width, -1)[:-1],
            fragment.memory[:-1],
            begins,
            fragment.actions,
            log_probs,
            advantages,
            returns,
            blocked_actions(fragment.observations[:-1], self._mask),
        )
        return Batch(*(column.swapaxes(0, 1)[fragment.real.T] for column in columns))

    def _advantages(self, fragment: Fragment, observations: Array, values: Array) -> tuple[Array, Array, Array]:
        """Return the reference log-probabilities, GAE advantages and returns, each (steps, environments).

        Source: Schulman et al. 2015, arXiv:1506.02438.

        Args:
            fragment: The sampled steps.
            observations: (rows, size), in time-major order.
            values: (steps + 1, environments).
        """
        errors = self._td_errors(fragment, values)
        discounts = np.float32(self._config["gamma"] * self._config["lambda_"]) * ~fragment.ended
        advantages = discounted_sums(errors, discounts)
        return fragment.log_probs, advantages, advantages + values[:-1]

    def _td_errors(self, fragment: Fragment, values: Array) -> Array:
        """Return the temporal-difference error of each step."""
        gamma = np.float32(self._config["gamma"])
        errors: Array = fragment.rewards + gamma * values[1:] * ~fragment.terminated - values[:-1]
        return errors

    def _distribution(self, outputs: Array, actions: Array, blocked: Array) -> Categorical | Gaussian:
        if self._is_discrete:
            return Categorical(masked(outputs, blocked), actions)
        return Gaussian(outputs, actions, self._nets.log_std, self._nets.log_std_gradient)

    def _rescale(self, returns: Array) -> None:
        """Update the running scale of the returns, and rescale the critic so that its predictions are unchanged.

        Without this, an environment with returns of 50 needed twice as many steps.
        """
        self._square_sum = SCALE_DECAY * self._square_sum + float(np.square(returns).mean())
        self._weight_sum = SCALE_DECAY * self._weight_sum + 1
        scale = max(SCALE_MIN, math.sqrt(self._square_sum / self._weight_sum))
        self._nets.rescale(self._scale / scale)
        self._scale = scale

    def _update(self, batch: Batch, lr: float) -> tuple[float, ...]:
        """Take one gradient step.

        Returns:
            The policy loss, value loss, entropy, KL divergence from the old policy, and gradient norm.
        """
        config, count = self._config, len(batch.returns)
        advantages = batch.advantages - batch.advantages.mean()
        advantages /= advantages.std() + 1e-8
        outputs, values = self._nets.forward(batch.observations, batch.memory, batch.begins)
        distribution = self._distribution(outputs, batch.actions, batch.blocked)
        log_ratios = distribution.log_probs - batch.log_probs
        ratios = np.exp(log_ratios)
        clip = config["clip_param"]
        is_clipped = ((advantages > 0) & (ratios > 1 + clip)) | ((advantages < 0) & (ratios < 1 - clip))
        surrogate = advantages * ratios
        policy_loss = -np.where(is_clipped, advantages * np.clip(ratios, 1 - clip, 1 + clip), surrogate).mean()
        surrogate[is_clipped] = 0
        if self._kl_coeff:  # the gradient of the KL estimate `divergence`
            surrogate -= np.float32(self._kl_coeff) * (ratios - 1)
        errors = values - batch.returns
        vf_clip = np.float32(config["vf_clip_param"])
        if vf_clip < math.inf:  # as in RLlib, larger errors contribute no gradient
            errors[np.square(errors * self._scale) > vf_clip] = 0
        grad = distribution.grad(surrogate / count, config["entropy_coeff"] / count)
        self._nets.backward(grad, errors * np.float32(config["vf_loss_coeff"] / count))
        norm = self._nets.update(lr, config["grad_clip"])
        divergence = float((ratios - 1 - log_ratios).mean())  # Source: http://joschu.net/blog/kl-approx.html
        return float(policy_loss), float(0.5 * errors @ errors / count), distribution.entropy, divergence, norm


def discounted_sums(errors: Array, discounts: Array) -> Array:
    """Return discounted sums computed backwards: `sums[t] = errors[t] + discounts[t] * sums[t + 1]`."""
    sums = np.empty_like(errors)
    last = np.zeros(errors.shape[1], np.float32)
    for step in range(len(errors) - 1, -1, -1):
        last = sums[step] = errors[step] + discounts[step] * last
    return sums
