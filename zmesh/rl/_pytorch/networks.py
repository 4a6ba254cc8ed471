"""The torch counterparts of `Parameters` and `MLP`, whose arrays can be on a GPU."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from zmesh.exceptions import ConfigError
from zmesh.rl._learners.networks import (
    ADAM_BETA1,
    ADAM_BETA2,
    ADAM_EPSILON,
    MLP,
    TANH,
    Array,
    Layers,
    Parameters,
    check_size,
)


def select_device(gpus: float | None) -> torch.device:
    """Return a GPU if this process has one and `gpus` is not 0, otherwise the CPU."""
    return torch.device("cuda" if gpus != 0 and torch.cuda.is_available() else "cpu")


def learner_device(config: dict[str, Any]) -> torch.device:
    """Return the device to learn on. With learner actors, the config names it as `device`.

    Raises:
        ConfigError: A GPU was requested but is unavailable.
    """
    if config.get("device"):
        return torch.device(config["device"])
    gpus = config["num_gpus_per_learner"]
    device = select_device(gpus)
    if gpus and device.type == "cpu":
        raise ConfigError(
            f"num_gpus_per_learner is {gpus}, but torch cannot find a GPU on this host. Set num_learners=1 to use "
            "another host's GPU"
        )
    return device


class TorchParameters:
    """A flat tensor of trainable parameters, with its gradient and Adam state. See `Weights`."""

    def __init__(self, size: int, device: torch.device) -> None:
        self.values, self.gradient, self._mean, self._square = (torch.zeros(size, device=device) for _ in range(4))
        self._updates = self._taken = 0

    def take(self, size: int) -> tuple[Tensor, Tensor]:
        """Allocate the next block of parameters, and return views of its values and its gradient."""
        begin, self._taken = self._taken, self._taken + size
        return self.values[begin : self._taken], self.gradient[begin : self._taken]

    def update(self, lr: float, grad_clip: float | None) -> float:
        """Take one Adam step. This avoids torch.optim.Adam, whose first use takes seconds."""
        gradient = self.gradient
        norm = float(gradient.norm())
        if not math.isfinite(norm):
            return norm
        if grad_clip is not None and norm > grad_clip:
            gradient *= grad_clip / norm
        self._updates += 1
        self._mean.lerp_(gradient, 1 - ADAM_BETA1)
        self._square.mul_(ADAM_BETA2).addcmul_(gradient, gradient, value=1 - ADAM_BETA2)
        deviation = (self._square / (1 - ADAM_BETA2**self._updates)).sqrt_().add_(ADAM_EPSILON)
        self.values.addcdiv_(self._mean, deviation, value=-lr / (1 - ADAM_BETA1**self._updates))
        return norm

    def follow(self, values: Any, tau: float) -> None:
        """See Weights."""
        self.values.lerp_(torch.as_tensor(values, device=self.values.device), tau)

    def state(self) -> tuple[dict[str, Array], dict[str, Array]]:
        """See Weights."""
        values, mean, square = (tensor.cpu().numpy() for tensor in (self.values, self._mean, self._square))
        return {"values": values}, {"mean": mean, "square": square, "updates": np.array(self._updates)}

    def load(self, weights: dict[str, Array], optimizer: dict[str, Array]) -> None:
        """See Weights."""
        check_size(weights["values"], len(self.values))
        arrays = weights["values"], optimizer["mean"], optimizer["square"]
        for tensor, array in zip((self.values, self._mean, self._square), arrays, strict=True):
            tensor.copy_(torch.tensor(array))
        self._updates = int(optimizer["updates"])


class TorchMLP:
    """An `MLP` on `TorchParameters`, with the same initial weights and the same layout in checkpoints."""

    def __init__(
        self, sizes: Sequence[int], parameters: TorchParameters, activation: str, rng: np.random.Generator, gain: float
    ) -> None:
        self._host_parameters = Parameters(MLP.size(sizes))
        self._host = MLP(sizes, self._host_parameters, activation, rng, gain)
        self._values, self.gradient = parameters.take(MLP.size(sizes))
        self._values.copy_(torch.from_numpy(self._host_parameters.values))
        self._activation = torch.tanh if activation == TANH else torch.relu

    @property
    def layers(self) -> Layers:
        """The current weights, as arrays."""
        self._host_parameters.values[:] = self._values.cpu().numpy()
        return self._host.layers

    def forward(self, inputs: Array) -> Array:
        """See MLP."""
        self._weights = self._values.detach().requires_grad_()
        x = self._inputs = self._values.new_tensor(inputs, requires_grad=True)
        parts = self._weights.split([array.size for layer in self._host.layers for array in layer])
        for number, (weights, bias) in enumerate(zip(parts[::2], parts[1::2], strict=True)):
            x = torch.addmm(bias, self._activation(x) if number else x, weights.view(-1, len(bias)))
        self._outputs = x
        return np.asarray(x.detach().cpu().numpy())

    def backward(self, grad: Array) -> None:
        """See MLP."""
        self.gradient.copy_(self._grad(self._weights, grad))

    def input_grad(self, grad: Array) -> Array:
        """See MLP."""
        return np.asarray(self._grad(self._inputs, grad).cpu().numpy())

    def _grad(self, source: Tensor, grad: Array) -> Tensor:
        return torch.autograd.grad((self._outputs * self._values.new_tensor(grad)).sum(), source)[0]
