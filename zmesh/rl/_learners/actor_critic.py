"""The actor-critic interface, and its NumPy implementation with separate policy and value networks."""

from typing import Any, Protocol

import numpy as np

from zmesh._base.extras import missing_package
from zmesh.rl._learners.filter import Filter
from zmesh.rl._learners.images import is_image_space
from zmesh.rl._learners.networks import MLP, Array, Parameters, Weights
from zmesh.rl._learners.policy import CATEGORICAL, GAUSSIAN, Policy


class ActorCritic(Weights, Protocol):
    """The policy and value networks, as PPO uses them.

    Attributes:
        memory: The size of the recurrent state, or 0.
        log_std: (actions,) float32. The state-independent log standard deviations of continuous actions.
        log_std_gradient: The gradient of `log_std`. The caller sets it before `backward`.
        gradient: The gradient of all parameters, as a flat array or tensor.
    """

    memory: int
    log_std: Array
    log_std_gradient: Array
    gradient: Any

    def values(self, observations: Array, memory: Array) -> Array:
        """Return value estimates (n,) for observations (n, size) and the preceding recurrent states."""

    def forward(self, observations: Array, memory: Array, begins: Array) -> tuple[Array, Array]:
        """Return policy outputs (n, outputs) and values (n,), and cache the activations for `backward`.

        Args:
            observations: (n, size).
            memory: (n, memory) recurrent states.
            begins: (n,) bool. True for rows that start a sequence from their `memory`. Other rows continue from the
                previous row.
        """

    def backward(self, grad: Array, value_grad: Array) -> None:
        """Compute the parameter gradient from the gradients of the last `forward`'s outputs and values."""

    def rescale(self, factor: float) -> None:
        """Multiply all value estimates by a factor."""

    def policy(self, observation_filter: Filter) -> Policy:
        """Return a snapshot of the current policy that takes unnormalized observations."""


def create_torch_networks(
    config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, rng: np.random.Generator
) -> ActorCritic | None:
    """Return torch networks, or None if the NumPy ones suffice. The arguments are those of `MLPActorCritic`.

    Raises:
        ConfigError: The config requires torch, which is not installed.
    """
    torch_options = ("conv_filters", "use_lstm", "vf_share_layers", "rl_module_spec", "num_gpus_per_learner")
    reasons = [name for name in torch_options if config.get(name)]
    reasons += ["an image observation space"] * is_image_space(config["observation_space"])
    if not reasons:
        return None
    try:
        from zmesh.rl._pytorch.actor_critic import TorchActorCritic
    except ImportError:
        raise missing_package(reasons[0], "torch") from None
    return TorchActorCritic(config, inputs, outputs, is_discrete, rng)


class MLPActorCritic:
    """An `ActorCritic` made of two NumPy MLPs.

    Args:
        config: Provides `fcnet_hiddens` and `fcnet_activation`.
        inputs, outputs: The input and output sizes of the policy.
        is_discrete: Whether the action space is discrete.
        rng: Used to initialize the weights.
    """

    def __init__(
        self, config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, rng: np.random.Generator
    ) -> None:
        hidden, self._activation = config["fcnet_hiddens"], config["fcnet_activation"]
        shapes = [inputs, *hidden, outputs], [inputs, *hidden, 1]
        log_std_size = 0 if is_discrete else outputs
        self._is_discrete, self.memory = is_discrete, 0
        self._parameters = Parameters(sum(map(MLP.size, shapes)) + log_std_size)
        self._actor = MLP(shapes[0], self._parameters, self._activation, rng, gain=0.01)
        self.critic = MLP(shapes[1], self._parameters, self._activation, rng, gain=1.0)
        self.log_std, self.log_std_gradient = self._parameters.take(log_std_size)
        self.gradient = self._parameters.gradient
        self.update, self.follow = self._parameters.update, self._parameters.follow
        self.state, self.load = self._parameters.state, self._parameters.load

    def values(self, observations: Array, memory: Array) -> Array:
        """See ActorCritic."""
        return self.critic.forward(observations)[:, 0]

    def forward(self, observations: Array, memory: Array, begins: Array) -> tuple[Array, Array]:
        """See ActorCritic."""
        return self._actor.forward(observations), self.critic.forward(observations)[:, 0]

    def backward(self, grad: Array, value_grad: Array) -> None:
        """See ActorCritic."""
        self._actor.backward(grad)
        self.critic.backward(value_grad[:, None])

    def rescale(self, factor: float) -> None:
        """See ActorCritic."""
        for parameter in self.critic.layers[-1]:
            parameter *= np.float32(factor)

    def policy(self, observation_filter: Filter) -> Policy:
        """See ActorCritic."""
        kind = CATEGORICAL if self._is_discrete else GAUSSIAN
        log_std = None if self._is_discrete else self.log_std.copy()
        return Policy(kind, observation_filter.folded(self._actor.layers), self._activation, log_std)
