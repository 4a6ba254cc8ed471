"""The arrays of a module that are not trained: its buffers, and tensors or arrays in plain attributes."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from zmesh.rl._learners.networks import Array

PREFIX = "buffer"


def read_buffers(module: nn.Module) -> dict[str, Array]:
    """Return a copy of each untrained array, by a name that starts with PREFIX."""
    arrays = {}
    for name, value in _buffers(module):
        if isinstance(value, Tensor):
            tensor = value.detach().cpu()
            arrays[name] = (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy().copy()
        else:
            arrays[name] = value.copy()
    return arrays


def write_buffers(module: nn.Module, arrays: dict[str, Array]) -> None:
    """Restore the result of `read_buffers`."""
    for name, value in _buffers(module):
        if name not in arrays:
            continue
        if isinstance(value, Tensor):
            value.data = torch.tensor(arrays[name]).to(value)
        elif value.flags.writeable and value.shape == arrays[name].shape:
            value[...] = arrays[name]


def _buffers(module: nn.Module) -> Iterator[tuple[str, Any]]:
    seen = set(map(id, module.parameters()))

    def walk(name: str, value: Any) -> Iterator[tuple[str, Any]]:
        if id(value) in seen:
            return
        seen.add(id(value))
        if isinstance(value, Tensor):
            if value.layout == torch.strided and not value.is_quantized:
                yield name, value
        elif isinstance(value, np.ndarray):
            if not value.dtype.hasobject:
                yield name, value
        elif isinstance(value, nn.Module):
            yield from walk(name, vars(value))
        elif isinstance(value, dict | list | tuple):
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                yield from walk(name if key in ("_modules", "_buffers") else f"{name}.{key}", item)

    return walk(PREFIX, module)
