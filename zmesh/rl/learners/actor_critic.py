"""A net for the policy and one for the values, in NumPy. Larger ones have the same methods."""

from typing import Any, Protocol

import numpy as np

from zmesh.exceptions import ConfigError
from zmesh.rl.learners.filter import Filter
from zmesh.rl.learners.nets import Array, Parameters, Perceptron, Weights
from zmesh.rl.learners.policy import CATEGORICAL, GAUSSIAN, Policy


class ActorCritic(Weights, Protocol):
    """What PPO asks of its nets.

    Attributes:
        memory: how many numbers they remember from one step to the next.
        log_std: (actions,) float32, if actions are numbers: logarithms of their deviations, the same everywhere.
        log_std_gradient: is set before `backward`.
    """

    memory: int
    log_std: Array
    log_std_gradient: Array

    def values(self, observations: Array, memory: Array) -> Array:
        """Return what observations (n, size) are worth, (n,), given what is remembered before them."""

    def forward(self, observations: Array, memory: Array, begins: Array) -> tuple[Array, Array]:
        """Return the outputs (n, outputs) and the values (n,), and keep what `backward` needs.

        Args:
            observations: (n, size).
            memory: (n, memory).
            begins: (n,) bool: which rows start from their `memory`. Each other one goes on from the row before.
        """

    def backward(self, slope: Array, slope_of_values: Array) -> None:
        """Set the gradient, given those of the outputs and the values of the last `forward`."""

    def rescale(self, factor: float) -> None:
        """Multiply all values by a factor."""

    def policy(self, seen: Filter) -> Policy:
        """Return the present policy, for observations as they are. Later updates do not change it."""


PICTURE_MIN = 32  # pixels each way: boards of games are smaller


def is_picture(space: Any) -> bool:
    """Return whether observations are pictures, with their channels first or last."""
    shape = getattr(space, "shape", None) or ()
    return len(shape) == 3 and sorted(shape)[1] >= PICTURE_MIN


def torch_nets(
    config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, rng: np.random.Generator
) -> ActorCritic | None:
    """Return nets of torch, or None if NumPy has what is asked for. The arguments are those of Perceptrons.

    Raises:
        ConfigError: torch is needed, and not installed.
    """
    named = ("conv_filters", "use_lstm", "vf_share_layers", "rl_module_spec", "num_gpus_per_learner")
    reasons = [name for name in named if config.get(name)]
    reasons += ["pictures"] * is_picture(config["observation_space"])
    if not reasons:
        return None
    try:
        from zmesh.rl.pytorch.actor_critic import TorchActorCritic
    except ImportError:
        raise ConfigError(f"{reasons[0]}: this needs torch: pip install torch") from None
    return TorchActorCritic(config, inputs, outputs, is_discrete, rng)


class Perceptrons:
    """Two perceptrons; see ActorCritic.

    Args:
        config: has `fcnet_hiddens` and `fcnet_activation`.
        inputs, outputs: of the policy.
        is_discrete: whether its actions are choices.
        rng: for the weights it begins with.
    """

    def __init__(
        self, config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, rng: np.random.Generator
    ) -> None:
        hidden, self._activation = config["fcnet_hiddens"], config["fcnet_activation"]
        shapes = [inputs, *hidden, outputs], [inputs, *hidden, 1]
        spread = 0 if is_discrete else outputs
        self._is_discrete, self.memory = is_discrete, 0
        self._parameters = Parameters(sum(map(Perceptron.size, shapes)) + spread)
        self._actor = Perceptron(shapes[0], self._parameters, self._activation, rng, gain=0.01)
        self.critic = Perceptron(shapes[1], self._parameters, self._activation, rng, gain=1.0)
        self.log_std, self.log_std_gradient = self._parameters.take(spread)
        self.update, self.follow = self._parameters.update, self._parameters.follow
        self.state, self.load = self._parameters.state, self._parameters.load

    def values(self, observations: Array, memory: Array) -> Array:
        """See ActorCritic."""
        return self.critic.forward(observations)[:, 0]

    def forward(self, observations: Array, memory: Array, begins: Array) -> tuple[Array, Array]:
        """See ActorCritic."""
        return self._actor.forward(observations), self.critic.forward(observations)[:, 0]

    def backward(self, slope: Array, slope_of_values: Array) -> None:
        """See ActorCritic."""
        self._actor.backward(slope)
        self.critic.backward(slope_of_values[:, None])

    def rescale(self, factor: float) -> None:
        """See ActorCritic."""
        for part in self.critic.layers[-1]:
            part *= np.float32(factor)

    def policy(self, seen: Filter) -> Policy:
        """See ActorCritic."""
        kind = CATEGORICAL if self._is_discrete else GAUSSIAN
        log_std = None if self._is_discrete else self.log_std.copy()
        return Policy(kind, seen.folded(self._actor.layers), self._activation, log_std)
