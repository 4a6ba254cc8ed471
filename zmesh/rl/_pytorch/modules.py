"""Torch modules: the default convolutional, dense and LSTM architecture, and a wrapper for user-defined modules."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from gymnasium.spaces import Box, Dict, MultiBinary, flatdim
from torch import Tensor, nn

from zmesh._base.log import warn
from zmesh.exceptions import ConfigError
from zmesh.rl._learners.images import is_image_space

DEFAULT_CONV_FILTERS = ((16, 8, 4), (32, 4, 2))  # the default for images. Source: Mnih et al. 2013, arXiv:1312.5602
ACTIVATIONS = {"tanh": nn.Tanh, "relu": nn.ReLU}


class Tower(nn.Module):  # type: ignore[misc]  # torch may be absent, and is Any
    """An encoder from observations to features.

    Args:
        shape: The shape of an observation. For images, the channel axis is the smaller of the first and last axes.
        filters: (channels, kernel size, stride) for each convolution. Empty unless observations are images.
        hiddens, activation: The dense layers after the convolutions.
        recurrent: Whether to add an LSTM as wide as the last layer.
    """

    def __init__(
        self, shape: tuple[int, ...], filters: Any, hiddens: list[int], activation: str, recurrent: bool
    ) -> None:
        super().__init__()
        self._is_channels_last = len(shape) == 3 and shape[2] < shape[0]
        self._has_filters = bool(filters)
        layers: list[nn.Module] = []
        if filters:
            pixels = (1, *shape) if len(shape) == 2 else (shape[2], *shape[:2]) if self._is_channels_last else shape
            channels = pixels[0]
            for count, kernel_size, stride in filters:
                layers += [nn.Conv2d(channels, count, kernel_size, stride, (kernel_size - 1) // 2), nn.ReLU()]
                channels = count
            layers.append(nn.Flatten())
            size = nn.Sequential(*layers)(torch.zeros(1, *pixels)).shape[1]
        else:
            layers.append(nn.Flatten())
            size = math.prod(shape)
        for width in hiddens:
            layers += [nn.Linear(size, width), ACTIVATIONS[activation]()]
            size = width
        self.body = nn.Sequential(*layers)
        self.cell = nn.LSTMCell(size, size) if recurrent else None
        self.size, self.memory = size, 2 * size * recurrent
        for layer in layers:
            if hasattr(layer, "weight"):
                nn.init.orthogonal_(layer.weight, math.sqrt(2))
                nn.init.zeros_(layer.bias)

    def forward(self, observations: Tensor, memory: Tensor, begins: Any) -> tuple[Tensor, Tensor]:
        """Return the features (n, size) and the recurrent state after each row. See `ActorCritic.forward`."""
        if self._has_filters and observations.dim() == 3:
            observations = observations[:, None]
        elif self._has_filters and self._is_channels_last:
            observations = observations.permute(0, 3, 1, 2)
        features = self.body(observations)
        if self.cell is None:
            return features, memory
        if begins.all():  # every sequence has a single step
            state = self.cell(features, memory.chunk(2, 1))
            return state[0], torch.cat(state, 1)
        return _unrolled(self.cell, features, memory, begins), memory


class Standard(nn.Module):  # type: ignore[misc]
    """The default model: policy and value heads on one shared encoder or two separate ones.

    Args:
        shape: The shape of an observation.
        outputs: The output size of the policy.
        config: The options of `rl_module`, by name.
    """

    def __init__(self, shape: tuple[int, ...], outputs: int, config: dict[str, Any]) -> None:
        super().__init__()
        filters = config["conv_filters"] or (
            DEFAULT_CONV_FILTERS if is_image_space(config["observation_space"]) else ()
        )
        if filters and len(shape) not in (2, 3):
            raise ConfigError(
                f"conv_filters requires image observations of shape (height, width, channels); got shape {shape}"
            )
        shares_layers = bool(filters) if config["vf_share_layers"] is None else config["vf_share_layers"]
        arguments = shape, filters, config["fcnet_hiddens"], config["fcnet_activation"], config["use_lstm"]
        self.towers = nn.ModuleList(Tower(*arguments) for _ in range(1 if shares_layers else 2))
        size = self.towers[0].size
        self.policy, self.value = nn.Linear(size, outputs), nn.Linear(size, 1)
        for head, gain in ((self.policy, 0.01), (self.value, 1.0)):
            nn.init.orthogonal_(head.weight, gain)
            nn.init.zeros_(head.bias)
        self.memory = sum(tower.memory for tower in self.towers)

    def forward(self, observations: Tensor, memory: Tensor, begins: Any) -> tuple[Tensor, Tensor, Tensor]:
        """Return the policy outputs (n, outputs), the values (n,) and the recurrent state after each row."""
        memories = memory.chunk(len(self.towers), 1)
        encoded = [
            tower(observations, tower_memory, begins) for tower, tower_memory in zip(self.towers, memories, strict=True)
        ]
        return (
            self.policy(encoded[0][0]),
            self.value(encoded[-1][0])[:, 0],
            torch.cat([state for _, state in encoded], 1),
        )

    def rescale(self, factor: float) -> None:
        """Multiply all values by a factor."""
        with torch.no_grad():
            self.value.weight *= factor
            self.value.bias *= factor


class Own(nn.Module):  # type: ignore[misc]
    """Wraps a user-defined module that maps observations to policy outputs and values.

    Args:
        make: Creates the module from the observation and action spaces.
        spaces: Those two spaces.
        shape, outputs: See `Standard`.

    Raises:
        ConfigError: The module or its outputs have the wrong form.
    """

    dict_space: Any = None  # the observation space, if the module takes a dict of tensors

    def __init__(self, make: Callable[..., Any], spaces: tuple[Any, Any], shape: tuple[int, ...], outputs: int) -> None:
        super().__init__()
        if isinstance(make, nn.Module):
            raise ConfigError(f"rl_module_spec must be a class or function; got an instance of {type(make).__name__}")
        self.module, self.memory = make(*spaces), 0
        if not isinstance(self.module, nn.Module):
            raise ConfigError(f"rl_module_spec must return a torch.nn.Module; got {self.module!r}")
        if layers := sorted({type(layer).__name__ for layer in self.module.modules() if _needs_training_mode(layer)}):
            warn(
                "rl.eval_mode",
                f"{type(self.module).__name__} runs in eval mode, so its {' and '.join(layers)} layers drop nothing "
                "and update no statistics. Remove them, use LayerNorm, or call eval() on them to confirm that",
            )
        self.eval()  # an action must have the same probability during sampling and learning
        result = self._probe(spaces[0], torch.zeros(2, *shape))
        shapes = (
            [tuple(getattr(tensor, "shape", ())) for tensor in result] if isinstance(result, tuple | list) else result
        )
        if shapes not in ([(2, outputs), (2,)], [(2, outputs), (2, 1)]):
            raise ConfigError(
                f"forward() of {type(self.module).__name__} must return two tensors: (n, {outputs}) for actions, and "
                f"(n,) for the values; for n=2 it returned {shapes}"
            )

    def _probe(self, space: Any, rows: Tensor) -> Any:
        """Call the module once, and find out whether it takes dict observations as a dict or flattened."""
        if not isinstance(space, Dict):
            return self.module(rows)
        try:
            outputs = self.module(_unflattened(space, rows))
        except Exception:  # if this call fails too, the traceback shows both errors
            return self.module(rows)
        self.dict_space = space
        return outputs

    def forward(self, observations: Tensor, memory: Tensor, begins: Any) -> tuple[Tensor, Tensor, Tensor]:
        """See Standard."""
        outputs, values = self.module(_unflattened(self.dict_space, observations))
        return outputs, values.reshape(-1), memory

    def rescale(self, factor: float) -> None:
        """Do nothing, because the value head is unknown. The module adapts to the new scale in a few updates."""


def _needs_training_mode(layer: nn.Module) -> bool:
    # Recurrent and attention layers have a probability named `dropout` instead of a Dropout layer.
    probability = getattr(layer, "p" if "Dropout" in type(layer).__name__ else "dropout", 0)
    drops = isinstance(probability, int | float) and probability > 0
    return bool(layer.training and (drops or getattr(layer, "track_running_stats", False)))


def _unflattened(space: Any, rows: Tensor) -> Any:
    """Restore the dicts and array shapes of flattened observations. Discrete values stay one-hot."""
    if isinstance(space, Dict):
        parts = rows.split([flatdim(part) for part in space.values()], 1)
        return {key: _unflattened(space[key], part) for key, part in zip(space, parts, strict=True)}
    return rows.reshape(len(rows), *space.shape) if isinstance(space, Box | MultiBinary) else rows


def _unrolled(cell: nn.LSTMCell, features: Tensor, memory: Tensor, begins: Any) -> Tensor:
    """Run the LSTM cell over sequences of rows, batching the sequences at each time step."""
    starts = np.flatnonzero(begins)
    lengths = np.diff(starts, append=len(features))
    order = np.argsort(-lengths, kind="stable")
    starts, lengths = starts[order], lengths[order]
    state = memory[starts].chunk(2, 1)
    outputs, row_indices = [], []
    for step in range(lengths[0]):
        active = int((lengths > step).sum())
        rows = starts[:active] + step
        state = cell(features[rows], (state[0][:active], state[1][:active]))
        outputs.append(state[0])
        row_indices.append(rows)
    return torch.cat(outputs)[np.argsort(np.concatenate(row_indices))]
