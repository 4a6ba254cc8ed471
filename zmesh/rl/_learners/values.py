"""Q-networks for DQN: a NumPy MLP, or an adapter for the torch networks that PPO also uses."""

from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from zmesh.rl._learners.actor_critic import ActorCritic, create_torch_networks
from zmesh.rl._learners.filter import Filter
from zmesh.rl._learners.masks import IMPOSSIBLE, masked
from zmesh.rl._learners.networks import MLP, Array, Parameters, Weights
from zmesh.rl._learners.policy import VALUES, Policy

GAIN = 0.01  # initialization gain of the output layer, so that all Q-values start near 0


class QNetwork(Protocol):
    """Estimates the value of each action.

    Attributes:
        weights: The network's parameters.
    """

    weights: Weights

    def forward(self, observations: Array) -> Array:
        """Return Q-values (n, actions) for observations (n, size), and cache the activations for `backward`."""

    def backward(self, grad: Array) -> None:
        """Compute the parameter gradient from the gradient of the last `forward`'s Q-values."""

    def policy(self) -> Policy:
        """Return a snapshot of the greedy policy."""


def create_q_network(config: dict[str, Any], inputs: int, outputs: int, rng: np.random.Generator) -> QNetwork:
    """Create a Q-network for `inputs` observation features and `outputs` actions."""
    nets = create_torch_networks(config | {"use_lstm": False}, inputs, outputs, True, rng)
    return MLPQNetwork(config, inputs, outputs, rng) if nets is None else TorchQNetwork(nets, config["dueling"])


class MLPQNetwork:
    """A `QNetwork` implemented as a NumPy MLP. The arguments are those of `create_q_network`."""

    def __init__(self, config: dict[str, Any], inputs: int, outputs: int, rng: np.random.Generator) -> None:
        self._is_dueling, self._activation = config["dueling"], config["fcnet_activation"]
        shape = [inputs, *config["fcnet_hiddens"], outputs + self._is_dueling]
        parameters = Parameters(MLP.size(shape))
        self.weights: Weights = parameters
        self._net = MLP(shape, parameters, self._activation, rng, gain=GAIN)
        self.gradient = parameters.gradient

    def forward(self, observations: Array) -> Array:
        """See QNetwork."""
        outputs = self._net.forward(observations)
        return _dueling_q_values(outputs) if self._is_dueling else outputs

    def backward(self, grad: Array) -> None:
        """See QNetwork."""
        self._net.backward(_dueling_grad(grad) if self._is_dueling else grad)

    def policy(self) -> Policy:
        """See QNetwork."""
        layers = tuple((weights.copy(), bias.copy()) for weights, bias in self._net.layers)
        if self._is_dueling:
            layers = (*layers[:-1], (_dueling_q_values(layers[-1][0]), _dueling_q_values(layers[-1][1])))
        return Policy(VALUES, layers, self._activation)


class TorchQNetwork:
    """A `QNetwork` built on an actor-critic: the actor gives the advantages and the critic the state value."""

    def __init__(self, nets: ActorCritic, is_dueling: bool) -> None:
        self._nets, self._is_dueling = nets, is_dueling
        self.weights: Weights = nets
        self.gradient = nets.gradient
        nets.rescale(GAIN)

    def forward(self, observations: Array) -> Array:
        """See QNetwork."""
        outputs, state_values = self._nets.forward(observations, observations[:, :0], np.ones(len(observations), bool))
        self._blocked = outputs <= IMPOSSIBLE  # masked by a custom module; they must not enter the dueling mean
        outputs[self._blocked] = 0
        values = (
            _dueling_q_values(np.concatenate([state_values[:, None], outputs], axis=1)) if self._is_dueling else outputs
        )
        return masked(values, self._blocked & ~self._blocked.all(1, keepdims=True))

    def backward(self, grad: Array) -> None:
        """See QNetwork."""
        head_grad = _dueling_grad(grad)
        head_grad[:, 1:][self._blocked] = 0
        self._nets.backward(*((head_grad[:, 1:], head_grad[:, 0]) if self._is_dueling else (grad, 0 * head_grad[:, 0])))

    def policy(self) -> Policy:
        """Return a snapshot of the greedy policy. It outputs advantages, which rank actions as Q-values do."""
        return replace(self._nets.policy(Filter(0, is_on=False)), kind=VALUES)


def _dueling_q_values(outputs: Array) -> Array:
    """Combine a dueling head's outputs, the state value followed by the advantages, into Q-values."""
    advantages = outputs[..., 1:]
    q_values: Array = advantages + (outputs[..., :1] - advantages.sum(-1, keepdims=True) / advantages.shape[-1])
    return q_values


def _dueling_grad(grad: Array) -> Array:
    """Backpropagate a gradient through `_dueling_q_values`."""
    total = grad.sum(1, keepdims=True)
    return np.concatenate([total, grad - total / grad.shape[1]], axis=1)
