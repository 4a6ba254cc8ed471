"""Torch modules: the default convolutional, dense and LSTM architecture, and a wrapper for user-defined modules."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from gymnasium.spaces import Box, Dict, MultiBinary, flatdim
from torch import Tensor, nn

from zmesh.exceptions import ConfigError
from zmesh.rl._learners.actor_critic import is_image_space
from zmesh.rl._unused_options import warn_once

FILTERS = ((16, 8, 4), (32, 4, 2))  # the default for images. Source: Mnih et al. 2013, arXiv:1312.5602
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
        parts: list[nn.Module] = []
        if filters:
            pixels = (1, *shape) if len(shape) == 2 else (shape[2], *shape[:2]) if self._is_channels_last else shape
            channels = pixels[0]
            for count, window, stride in filters:
                parts += [nn.Conv2d(channels, count, window, stride, (window - 1) // 2), nn.ReLU()]
                channels = count
            parts.append(nn.Flatten())
            size = nn.Sequential(*parts)(torch.zeros(1, *pixels)).shape[1]
        else:
            parts.append(nn.Flatten())
            size = math.prod(shape)
        for width in hiddens:
            parts += [nn.Linear(size, width), ACTIVATIONS[activation]()]
            size = width
        self.body = nn.Sequential(*parts)
        self.cell = nn.LSTMCell(size, size) if recurrent else None
        self.size, self.memory = size, 2 * size * recurrent
        for part in parts:
            if hasattr(part, "weight"):
                nn.init.orthogonal_(part.weight, math.sqrt(2))
                nn.init.zeros_(part.bias)

    def forward(self, observations: Tensor, memory: Tensor, begins: Any) -> tuple[Tensor, Tensor]:
        """Return the features (n, size) and the recurrent state after each row. See `ActorCritic.forward`."""
        if self._has_filters and observations.dim() == 3:
            observations = observations[:, None]
        elif self._has_filters and self._is_channels_last:
            observations = observations.permute(0, 3, 1, 2)
        features = self.body(observations)
        if self.cell is None:
            return features, memory
        if begins.all():  # one step of each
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
        filters = config["conv_filters"] or (FILTERS if is_image_space(config["observation_space"]) else ())
        if filters and len(shape) not in (2, 3):
            raise ConfigError(
                f"conv_filters requires image observations of shape (height, width, channels); got shape {shape}"
            )
        shares = bool(filters) if config["vf_share_layers"] is None else config["vf_share_layers"]
        arguments = shape, filters, config["fcnet_hiddens"], config["fcnet_activation"], config["use_lstm"]
        self.towers = nn.ModuleList(Tower(*arguments) for _ in range(1 if shares else 2))
        size = self.towers[0].size
        self.policy, self.value = nn.Linear(size, outputs), nn.Linear(size, 1)
        for head, gain in ((self.policy, 0.01), (self.value, 1.0)):
            nn.init.orthogonal_(head.weight, gain)
            nn.init.zeros_(head.bias)
        self.memory = sum(one.memory for one in self.towers)

    def forward(self, observations: Tensor, memory: Tensor, begins: Any) -> tuple[Tensor, Tensor, Tensor]:
        """Return the policy outputs (n, outputs), the values (n,) and the recurrent state after each row."""
        parts = memory.chunk(len(self.towers), 1)
        seen = [tower(observations, part, begins) for tower, part in zip(self.towers, parts, strict=True)]
        return self.policy(seen[0][0]), self.value(seen[-1][0])[:, 0], torch.cat([one for _, one in seen], 1)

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
            warn_once(
                f"{type(self.module).__name__} runs in eval mode, so its {' and '.join(layers)} layers drop nothing "
                "and update no statistics. Remove them, use LayerNorm, or call eval() on them to confirm that"
            )
        self.eval()  # the probability of an action must be the same when it is learned from
        found = self._probe(spaces[0], torch.zeros(2, *shape))
        shapes = [tuple(getattr(one, "shape", ())) for one in found] if isinstance(found, tuple | list) else found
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
    drops = "Dropout" in type(layer).__name__ and getattr(layer, "p", 0) > 0
    return bool(layer.training and (drops or getattr(layer, "track_running_stats", False)))


def _unflattened(space: Any, rows: Tensor) -> Any:
    """Restore the dicts and array shapes of flattened observations. Discrete values stay one-hot."""
    if isinstance(space, Dict):
        parts = rows.split([flatdim(part) for part in space.values()], 1)
        return {key: _unflattened(space[key], part) for key, part in zip(space, parts, strict=True)}
    return rows.reshape(len(rows), *space.shape) if isinstance(space, Box | MultiBinary) else rows


def _unrolled(cell: nn.LSTMCell, features: Tensor, memory: Tensor, begins: Any) -> Tensor:
    """Run the LSTM cell over sequences of rows, batching the sequences at each time step."""
    first = np.flatnonzero(begins)
    lengths = np.diff(first, append=len(features))
    order = np.argsort(-lengths, kind="stable")
    first, lengths = first[order], lengths[order]
    state = memory[first].chunk(2, 1)
    found, places = [], []
    for step in range(lengths[0]):
        left = int((lengths > step).sum())
        rows = first[:left] + step
        state = cell(features[rows], (state[0][:left], state[1][:left]))
        found.append(state[0])
        places.append(rows)
    return torch.cat(found)[np.argsort(np.concatenate(places))]
