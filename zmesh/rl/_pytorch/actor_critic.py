"""The torch implementation of `ActorCritic`, and the picklable network that is sent to runners."""

import contextlib
import copy
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from zmesh.rl._learners.filter import Filter
from zmesh.rl._learners.networks import TANH, Array
from zmesh.rl._learners.policy import CATEGORICAL, GAUSSIAN, Policy
from zmesh.rl._pytorch.buffers import read_buffers, write_buffers
from zmesh.rl._pytorch.input_uses import find_uses
from zmesh.rl._pytorch.modules import Own, Standard
from zmesh.rl._pytorch.networks import TorchParameters, learner_device, select_device

MULTITHREADED_WEIGHTS_MIN = 100_000  # networks with at least this many weights train faster with several threads
INFERENCE_ROWS_MAX = 1024  # rows per inference call; a whole batch of images would need gigabytes


def to_tensor(observations: Array, shape: tuple[int, ...], device: torch.device) -> Tensor:
    """Convert rows (n, size) to a float32 tensor (n, *shape). uint8 pixels are scaled to [0, 1]."""
    tensor = (
        torch.from_numpy(np.require(observations, requirements=("C", "W")))
        .to(device)
        .reshape(len(observations), *shape)
    )
    return tensor.float() / 255 if tensor.dtype == torch.uint8 else tensor


@contextlib.contextmanager
def threads(count: int | None) -> Iterator[None]:
    """Set torch's thread count during the `with` block. None leaves it unchanged.

    Several threads slow down small networks, especially on a busy machine, because they wait for each other.
    """
    before = torch.get_num_threads()
    torch.set_num_threads(count or before)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def bind_parameters(module: Any, shapes: list[tuple[int, ...]], flat: Tensor, gradient: Tensor | None = None) -> None:
    """Rebind a module's parameters, and optionally their gradients, as views of flat vectors."""
    offset = 0
    for parameter, shape in zip(module.parameters(), shapes, strict=True):
        span = slice(offset, offset := offset + math.prod(shape))
        parameter.data = flat[span].view(shape)
        if gradient is not None:
            parameter.grad = gradient[span].view(shape)


class TorchNet:
    """A picklable network with its weights in one array. The module is assembled on first use.

    Args:
        module: The module without its weights.
        shapes: The shapes of the weights.
        weights: (size,) float32.
        observation_filter: The observation filter.
        shape: The shape of an observation.
        gpus: See `select_device`.
    """

    def __init__(self, *parts: Any) -> None:
        self._parts = parts
        self._module: Any = None

    def __reduce__(self) -> Any:
        return TorchNet, self._parts

    def __call__(self, observations: Array, memory: Array | None = None) -> Array:
        """See Network."""
        module, shapes, weights, observation_filter, shape, gpus = self._parts
        device = select_device(gpus)
        if self._module is None:
            assembled = copy.deepcopy(module).to(device)
            bind_parameters(assembled, shapes, torch.from_numpy(weights.copy()).to(device))
            self._module = assembled
        state = np.zeros((len(observations), module.memory), np.float32) if memory is None else memory
        with torch.no_grad(), threads(1):
            inputs = to_tensor(observation_filter(observations), shape, device)
            outputs, _, next_state = self._module(
                inputs, torch.from_numpy(state).to(device), np.ones(len(inputs), bool)
            )
        state[:] = next_state.cpu().numpy()
        result: Array = outputs.cpu().numpy()
        return result


class TorchActorCritic:
    """An `ActorCritic` implemented with torch.

    Args:
        config: The options, including the observation and action spaces.
        inputs, outputs: The input and output sizes of the policy.
        is_discrete: Whether the action space is discrete.
        rng: Used to initialize the weights.

    Raises:
        ConfigError: A GPU was requested but is unavailable, or a user-defined module is incompatible.
    """

    def __init__(
        self, config: dict[str, Any], inputs: int, outputs: int, is_discrete: bool, rng: np.random.Generator
    ) -> None:
        self._gpus, self._is_discrete = config["num_gpus_per_learner"], is_discrete
        self._device = learner_device(config)
        spaces = config["observation_space"], config["action_space"]
        self._shape = getattr(spaces[0], "shape", None) or (inputs,)
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(int(rng.integers(2**62)))  # torch.manual_seed would also seed the GPUs
            self._module: Any = (
                Standard(self._shape, outputs, config)
                if config["rl_module_spec"] is None
                else Own(config["rl_module_spec"], spaces, self._shape, outputs)
            )
        self.memory: int = self._module.memory
        self._threads = (
            1 if sum(parameter.numel() for parameter in self._module.parameters()) < MULTITHREADED_WEIGHTS_MIN else None
        )
        weights = [parameter.detach().reshape(-1) for parameter in self._module.parameters()]
        self._shapes = [tuple(parameter.shape) for parameter in self._module.parameters()]
        self._size, log_std_size = sum(map(len, weights)), 0 if is_discrete else outputs
        self._bare = copy.deepcopy(self._module)  # without its weights, for `TorchNet`
        for parameter in self._bare.parameters():
            parameter.data = torch.empty(0)
        self._parameters = TorchParameters(self._size + log_std_size, self._device)
        self._flat, self.gradient = self._parameters.values, self._parameters.gradient
        self._flat[: self._size] = torch.cat(weights)
        self._initial_buffers = read_buffers(self._module)
        self._module.to(self._device)  # moves the buffers; the parameters are rebound below
        bind_parameters(self._module, self._shapes, self._flat[: self._size], self.gradient)
        self.log_std, self.log_std_gradient = np.zeros(log_std_size, np.float32), np.zeros(log_std_size, np.float32)
        self._answers: tuple[Tensor, Tensor] | None = None  # the results of `forward`, until `backward`

    def find_uses(self, examined: Array) -> tuple[Array, Array]:
        """Return which of some features the module uses as indexes, and which it interprets in any way."""
        module = copy.deepcopy(self._module)  # a call may change its state
        with torch.random.fork_rng(devices=[]), threads(1):
            return find_uses(lambda rows: module(rows.to(self._device).reshape(-1, *self._shape), None, None), examined)

    def values(self, observations: Array, memory: Array) -> Array:
        """See ActorCritic."""
        chunks = []
        with torch.no_grad():
            for start in range(0, len(observations), INFERENCE_ROWS_MAX):
                rows = observations[start : start + INFERENCE_ROWS_MAX], memory[start : start + INFERENCE_ROWS_MAX]
                chunks.append(self._run_module(*rows, np.ones(len(rows[0]), bool))[1].cpu().numpy())
        return np.concatenate(chunks)

    def _run_module(self, observations: Array, memory: Array, begins: Array) -> tuple[Tensor, Tensor]:
        with threads(self._threads):
            inputs = to_tensor(observations, self._shape, self._device)
            state = to_tensor(memory, memory.shape[1:], self._device)
            outputs, values, _ = self._module(inputs, state, begins)
        return outputs, values

    def forward(self, observations: Array, memory: Array, begins: Array) -> tuple[Array, Array]:
        """See ActorCritic."""
        self._answers = self._run_module(observations, memory, begins)
        outputs, values = (tensor.detach().cpu().numpy() for tensor in self._answers)
        return outputs.copy(), values

    def backward(self, grad: Array, value_grad: Array) -> None:
        """See ActorCritic."""
        assert self._answers is not None
        grads = [
            torch.from_numpy(array.astype(np.float32, copy=False)).to(self._device) for array in (grad, value_grad)
        ]
        self.gradient.zero_()
        with threads(self._threads):
            # Passing the gradients to `backward` would import sympy, which takes seconds in each new learner.
            ((self._answers[0] * grads[0]).sum() + (self._answers[1] * grads[1]).sum()).backward()
        self.gradient[self._size :] = torch.from_numpy(self.log_std_gradient)
        self._answers = None

    def update(self, lr: float, grad_clip: float | None) -> float:
        """See ActorCritic."""
        with threads(self._threads):
            norm = self._parameters.update(lr, grad_clip)
        self.log_std = self._flat[self._size :].cpu().numpy()
        return norm

    def follow(self, values: Array, tau: float) -> None:
        """See ActorCritic."""
        self._parameters.follow(values, tau)

    def rescale(self, factor: float) -> None:
        """See ActorCritic."""
        self._module.rescale(factor)

    def policy(self, observation_filter: Filter) -> Policy:
        """See ActorCritic."""
        weights = self._flat[: self._size].cpu().numpy().copy()
        bare = self._bare
        if self._initial_buffers:
            bare = copy.deepcopy(bare)  # earlier snapshots keep their buffers
            write_buffers(bare, read_buffers(self._module))
        net = TorchNet(bare, self._shapes, weights, copy.deepcopy(observation_filter), self._shape, self._gpus)
        kind, log_std = (CATEGORICAL, None) if self._is_discrete else (GAUSSIAN, self.log_std.copy())
        return Policy(kind, (), TANH, log_std, net=net, memory=self.memory)

    def state(self) -> tuple[dict[str, Array], dict[str, Array]]:
        """See ActorCritic."""
        weights, optimizer = self._parameters.state()
        return weights | (read_buffers(self._module) if self._initial_buffers else {}), optimizer

    def load(self, weights: dict[str, Array], optimizer: dict[str, Array]) -> None:
        """See ActorCritic.

        Raises:
            ConfigError: The weights belong to networks of a different shape.
        """
        self._parameters.load(weights, optimizer)
        write_buffers(self._module, self._initial_buffers | weights)  # a checkpoint may lack the buffers
        self.log_std = self._flat[self._size :].cpu().numpy()
