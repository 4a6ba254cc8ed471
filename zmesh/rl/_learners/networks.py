"""Multilayer perceptrons in NumPy, with backpropagation and Adam on flat float32 vectors.

For networks of this size, NumPy needs a quarter of torch's CPU time, and runners do not have to import torch.
"""

import functools
import itertools
import math
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import numpy as np

from zmesh.exceptions import ConfigError

Array = np.ndarray[Any, Any]
Layers = tuple[tuple[Array, Array], ...]  # ((weights, bias), ...)

TANH = "tanh"
ADAM_BETA1, ADAM_BETA2, ADAM_EPSILON = 0.9, 0.999, 1e-5  # the epsilon is that of CleanRL's ppo.py


@functools.cache
def _threadpools() -> Any:
    from threadpoolctl import ThreadpoolController

    return ThreadpoolController()  # slow, because it scans all loaded libraries


def one_thread() -> AbstractContextManager[Any]:
    """Return a context manager that limits NumPy to one thread.

    For arrays of this size, more threads use ten times the CPU and are no faster.
    """
    limited: AbstractContextManager[Any] = _threadpools().limit(limits=1, user_api="blas")
    return limited


class Weights(Protocol):
    """Trainable parameters with their optimizer, in NumPy or torch."""

    def follow(self, values: Array, tau: float) -> None:
        """Move the weights a fraction `tau` of the way to `values` (a Polyak update)."""

    def update(self, lr: float, grad_clip: float | None) -> float:
        """Take one Adam step and return the gradient norm before clipping. The gradient is overwritten."""

    def state(self) -> tuple[dict[str, Array], dict[str, Array]]:
        """Return the weights and the optimizer state."""

    def load(self, weights: dict[str, Array], optimizer: dict[str, Array]) -> None:
        """Restore the state returned by `state`.

        Raises:
            ConfigError: The state belongs to networks of a different shape.
        """


class Parameters:
    """A flat vector of trainable parameters, with its gradient and Adam state.

    Attributes:
        values, gradient: (size,) float32. Networks hold views of both.
        taken: The number of parameters allocated so far.
    """

    def __init__(self, size: int) -> None:
        self.values, self.gradient = np.zeros(size, np.float32), np.zeros(size, np.float32)
        self._mean, self._square, self._scratch = (np.zeros(size, np.float32) for _ in range(3))
        self._updates = 0
        self.taken = 0

    def take(self, *shape: int) -> tuple[Array, Array]:
        """Allocate the next block of parameters, and return views of its values and its gradient."""
        begin, self.taken = self.taken, self.taken + math.prod(shape)
        return tuple(vector[begin : self.taken].reshape(shape) for vector in (self.values, self.gradient))  # type: ignore[return-value]

    def state(self) -> tuple[dict[str, Array], dict[str, Array]]:
        """See Weights."""
        updates = np.array(self._updates)
        return {"values": self.values}, {"mean": self._mean, "square": self._square, "updates": updates}

    def load(self, weights: dict[str, Array], optimizer: dict[str, Array]) -> None:
        """See Weights."""
        check_size(weights["values"], len(self.values))
        self.values[:], self._mean[:], self._square[:] = weights["values"], optimizer["mean"], optimizer["square"]
        self._updates = int(optimizer["updates"])

    def follow(self, values: Array, tau: float) -> None:
        """See Weights."""
        self.values += np.float32(tau) * (values - self.values)

    def update(self, lr: float, grad_clip: float | None) -> float:
        """See Weights."""
        gradient, mean, square, scratch = self.gradient, self._mean, self._square, self._scratch
        norm = math.sqrt(float(gradient @ gradient))
        if not math.isfinite(norm):
            return norm
        if grad_clip is not None and norm > grad_clip:
            gradient *= grad_clip / norm
        self._updates += 1
        mean *= ADAM_BETA1
        mean += np.multiply(gradient, 1 - ADAM_BETA1, out=scratch)
        square *= ADAM_BETA2
        np.multiply(gradient, gradient, out=gradient)
        gradient *= 1 - ADAM_BETA2
        square += gradient
        np.sqrt(square, out=scratch)
        scratch *= 1 / math.sqrt(1 - ADAM_BETA2**self._updates)
        scratch += ADAM_EPSILON
        np.divide(mean, scratch, out=scratch)
        scratch *= lr / (1 - ADAM_BETA1**self._updates)
        self.values -= scratch
        return norm


def weights_state(named_weights: Mapping[str, Weights]) -> dict[str, dict[str, Array]]:
    """Return the checkpoint arrays of several sets of weights, grouped by file."""
    weights: dict[str, Array] = {}
    optimizer: dict[str, Array] = {}
    for name, parameters in named_weights.items():
        values, optimizer_state = parameters.state()
        weights |= {name if key == "values" else f"{name}.{key}": value for key, value in values.items()}
        optimizer |= {f"{name}_{key}": value for key, value in optimizer_state.items()}
    return {"weights": weights, "optimizer": optimizer}


def load_weights(named_weights: Mapping[str, Weights], arrays: dict[str, dict[str, Array]]) -> None:
    """Restore the arrays returned by `weights_state`."""
    for name, parameters in named_weights.items():
        optimizer_state = {key: arrays["optimizer"][f"{name}_{key}"] for key in ("mean", "square", "updates")}
        weights, prefix = arrays["weights"], f"{name}."
        buffers = {key.removeprefix(prefix): value for key, value in weights.items() if key.startswith(prefix)}
        parameters.load({"values": weights[name], **buffers}, optimizer_state)


def check_size(values: Array, size: int) -> None:
    """Check that the weights in a checkpoint fit networks with `size` parameters.

    Raises:
        ConfigError: The sizes differ.
    """
    if len(values) != size:
        raise ConfigError(
            f"the checkpoint has {len(values)} weights, but the networks have {size}. Use the same environment and "
            "model settings, such as fcnet_hiddens"
        )


class MLP:
    """A multilayer perceptron with a linear output layer.

    Args:
        sizes: The sizes of the input, the hidden layers and the output.
        parameters: The vector from which to allocate the weights. See `size`.
        activation: "tanh" or "relu".
        rng: Used for orthogonal weight initialization.
        gain: The initialization gain of the output layer.
    """

    def __init__(
        self, sizes: Sequence[int], parameters: Parameters, activation: str, rng: np.random.Generator, gain: float
    ) -> None:
        self._is_tanh = activation == TANH
        self._inputs: list[Array] = []  # each layer's input in the last `forward`
        self.gradient = parameters.gradient[parameters.taken :][: self.size(sizes)]
        views = [(parameters.take(rows, columns), parameters.take(columns)) for rows, columns in _weight_shapes(sizes)]
        self.layers: Layers = tuple((weights[0], bias[0]) for weights, bias in views)
        self._gradients: Layers = tuple((weights[1], bias[1]) for weights, bias in views)
        for number, (weights, _) in enumerate(self.layers, 1):
            weights[:] = _orthogonal(weights.shape, rng) * (gain if number == len(self.layers) else math.sqrt(2))

    @staticmethod
    def size(sizes: Sequence[int]) -> int:
        """Return the number of parameters in a network with these layer sizes."""
        return sum((rows + 1) * columns for rows, columns in _weight_shapes(sizes))

    def forward(self, x: Array) -> Array:
        """Return outputs (n, outputs) for inputs (n, inputs), and cache the activations for `backward`."""
        self._inputs = []
        for weights, bias in self.layers[:-1]:
            self._inputs.append(x)
            x = _activated(x @ weights, bias, self._is_tanh)
        self._inputs.append(x)
        weights, bias = self.layers[-1]
        outputs: Array = x @ weights + bias
        return outputs

    def backward(self, grad: Array) -> None:
        """Compute the parameter gradient from the gradient of the last `forward`'s outputs."""
        for number in range(len(self.layers) - 1, -1, -1):
            x, (weights, bias) = self._inputs[number], self._gradients[number]
            np.matmul(x.T, grad, out=weights)
            grad.sum(0, out=bias)
            if number:
                grad = grad @ self.layers[number][0].T
                grad *= 1 - x * x if self._is_tanh else x > 0

    def input_grad(self, grad: Array) -> Array:
        """Return the gradient of the inputs of the last `forward`, given that of its outputs."""
        for number in range(len(self.layers) - 1, 0, -1):
            x = self._inputs[number]
            grad = grad @ self.layers[number][0].T
            grad *= 1 - x * x if self._is_tanh else x > 0
        gradient: Array = grad @ self.layers[0][0].T
        return gradient


def mlp_forward(layers: Layers, activation: str, x: Array) -> Array:
    """Return a network's outputs (n, outputs) for inputs (n, inputs), without caching activations."""
    is_tanh = activation == TANH
    for weights, bias in layers[:-1]:
        x = _activated(x @ weights, bias, is_tanh)
    weights, bias = layers[-1]
    outputs: Array = x @ weights + bias
    return outputs


def _activated(x: Array, bias: Array, is_tanh: bool) -> Array:
    x += bias
    return np.tanh(x, out=x) if is_tanh else np.maximum(x, 0, out=x)


def _weight_shapes(sizes: Sequence[int]) -> list[tuple[int, int]]:
    return list(itertools.pairwise(sizes))


def _orthogonal(shape: tuple[int, ...], rng: np.random.Generator) -> Array:
    """Return a random matrix with orthonormal rows or columns."""
    rows, columns = shape
    q, r = np.linalg.qr(rng.standard_normal((max(rows, columns), min(rows, columns))))
    q *= np.sign(np.diag(r))  # makes the distribution uniform over orthogonal matrices
    matrix: Array = q if rows >= columns else q.T
    return matrix
