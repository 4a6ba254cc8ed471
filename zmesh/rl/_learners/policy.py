"""Policies, which turn network outputs into actions. A `Policy` is an immutable snapshot that is sent to runners."""

import math
from dataclasses import dataclass, fields
from typing import Protocol, cast

import numpy as np

from zmesh.exceptions import EnvError
from zmesh.rl._learners.masks import IMPOSSIBLE, blocked_actions, masked
from zmesh.rl._learners.networks import Array, Layers, mlp_forward

CATEGORICAL, GAUSSIAN, SQUASHED, VALUES = "categorical", "gaussian", "squashed", "values"
LOG_STD_MIN, LOG_STD_MAX = -5.0, 2.0  # limits for SQUASHED. Source: CleanRL's sac_continuous_action.py

HALF_LOG_2_PI = 0.5 * math.log(2 * math.pi)


class Network(Protocol):
    """A picklable network that is not a plain MLP."""

    def __call__(self, observations: Array, memory: Array | None = None) -> Array:
        """Return outputs (n, outputs) for observations (n, size), and update `memory` (n, memory) in place."""


@dataclass(frozen=True, slots=True)
class Policy:
    """Computes actions from observations.

    Attributes:
        kind: How to interpret the outputs. CATEGORICAL: logits. GAUSSIAN: means. SQUASHED: the means and then the log
            standard deviations of a Gaussian that tanh squashes to [-1, 1]. VALUES: Q-values.
        layers, activation: The MLP.
        log_std: (actions,) float32, for GAUSSIAN.
        is_random: For SQUASHED, sample actions uniformly.
        epsilon: For VALUES, the probability of a uniformly random action.
        net: If set, used instead of the MLP.
        memory: The size of the recurrent state. Methods take the state as (n, memory) float32, zero at the start of an
            episode, and update it in place.
    """

    kind: str
    layers: Layers
    activation: str
    log_std: Array | None = None
    is_random: bool = False
    epsilon: float = 0.0
    net: Network | None = None
    memory: int = 0

    def _forward(self, observations: Array, memory: Array | None) -> Array:
        if self.net is None:
            return mlp_forward(self.layers, self.activation, observations)
        return self.net(observations, memory)

    def outputs(self, observations: Array, memory: Array | None = None) -> Array:
        """Return the action distribution's inputs: logits, or means followed by log standard deviations."""
        outputs = self._forward(observations, memory)
        if self.log_std is None:
            return outputs
        return np.concatenate([outputs, np.broadcast_to(self.log_std, outputs.shape)], axis=1)

    def best(self, observations: Array, memory: Array | None = None) -> Array:
        """Return the most likely action for each observation."""
        outputs = self._forward(observations, memory)
        if self.kind == SQUASHED:
            return cast(Array, np.tanh(outputs[:, : outputs.shape[1] // 2]))
        return outputs if self.kind == GAUSSIAN else outputs.argmax(1)

    def sample(
        self, observations: Array, rng: np.random.Generator, explore: bool = True, memory: Array | None = None
    ) -> tuple[Array, Array]:
        """Return an action for each observation, and its log-probability.

        If `explore` is false, return the most likely action. For SQUASHED the log-probabilities are 0, because SAC does
        not use them. For VALUES they are 0 for the greedy action and -1 for any other.
        """
        outputs = self._forward(observations, memory)
        if self.kind == SQUASHED:
            return self._squashed(outputs, rng, explore), np.zeros(len(outputs), np.float32)
        if self.kind == VALUES:
            best = outputs.argmax(1)
            actions = best.copy()
            explores = rng.random(len(actions)) < self.epsilon * explore
            if explores.any():
                allowed = outputs[explores] > IMPOSSIBLE
                actions[explores] = (rng.random(allowed.shape) + allowed).argmax(1)
            return actions, -(actions != best).astype(np.float32)
        if self.kind == CATEGORICAL:
            outputs = np.maximum(outputs, IMPOSSIBLE)
            outputs -= outputs.max(1, keepdims=True)
            cumulative = np.exp(outputs).cumsum(1)
            total = cumulative[:, -1]
            sampled = (cumulative <= (rng.random(len(outputs)) * total)[:, None]).sum(1)
            actions = sampled if explore else outputs.argmax(1)
            return actions, outputs[np.arange(len(outputs)), actions] - np.log(total)
        assert self.log_std is not None
        noise = rng.standard_normal(outputs.shape, np.float32) * np.float32(explore)
        log_probs = (-0.5 * noise * noise - self.log_std - np.float32(HALF_LOG_2_PI)).sum(1)
        return outputs + noise * np.exp(self.log_std), log_probs

    def _squashed(self, outputs: Array, rng: np.random.Generator, explore: bool) -> Array:
        means, log_std = np.split(outputs, 2, axis=1)
        if self.is_random and explore:
            return np.asarray(rng.uniform(-1, 1, means.shape))
        noise = rng.standard_normal(means.shape, np.float32) * np.float32(explore)
        actions: Array = np.tanh(means + noise * np.exp(np.clip(log_std, LOG_STD_MIN, LOG_STD_MAX)))
        return actions


@dataclass(frozen=True, slots=True)
class MaskedPolicy(Policy):
    """A policy that obeys an action mask, which is in the columns `mask` of each observation."""

    mask: slice | None = None

    def _forward(self, observations: Array, memory: Array | None) -> Array:
        return masked(Policy._forward(self, observations, memory), blocked_actions(observations, self.mask))


def with_mask(policy: Policy, mask: slice | None) -> Policy:
    """Return a policy that obeys the action mask, if there is one."""
    if mask is None:
        return policy
    return MaskedPolicy(**{field.name: getattr(policy, field.name) for field in fields(Policy)}, mask=mask)


def check_masks(policy: Policy, observations: Array, acted: Array | bool = True) -> None:
    """Raise EnvError if a policy has had to act on an observation whose action mask allows nothing."""
    if isinstance(policy, MaskedPolicy) and (acted & ~observations[..., policy.mask].any(-1)).any():
        raise EnvError("an action_mask forbids every action. Allow at least one, such as an action that does nothing")
