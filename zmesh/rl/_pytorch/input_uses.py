"""Finds the features of an observation whose original values a custom model needs.

Standardizing a feature that only feeds trained layers does not change what the model can learn. It does break a model
that uses the feature as an index or a mask, or that computes with it in the environment's units. To tell these apart,
the model is called once with a unique marker in each feature. Slicing, reshaping and concatenation preserve the
markers, so the arguments of each torch function show which features it gets.
"""

import re
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from zmesh.rl._learners.networks import Array

ROWS = 4  # a use counts only if it involves the markers of all rows, because a single value may match by chance
SUMS = re.compile("[ri]?(add|sub)|subtract")
PRODUCTS = re.compile("[ri]?(mul|div|truediv)|multiply|divide|true_divide")
NEED_UNITS = re.compile(
    "log(1p|2|10)?|r?sqrt|reciprocal|r?pow|exp|sin|cos|tan|atan2|deg2rad|round|floor|ceil|trunc|floordiv|floor_divide"
    "|f?mod|remainder|addcmul|addcdiv|lerp"
)
VALIDITY_CHECKS = frozenset(("isnan", "isinf", "isfinite"))


def find_uses(call: Callable[[Tensor], object], examined: Array) -> tuple[Array, Array]:
    """Return which features a model converts to integers, and which it interprets in any way.

    Args:
        call: Runs a copy of the model on flattened observations.
        examined: (size,) bool. The other features are 0, and are never returned.
    """
    count = int(examined.sum())
    # The markers lie between 0 and 1, so they are valid indexes once truncated.
    markers = np.linspace(0.1234567, 0.4567891, ROWS * count, dtype=np.float32).reshape(ROWS, count)
    rows = np.zeros((ROWS, len(examined)), np.float32)
    rows[:, examined] = markers
    recorder = _Recorder(markers)
    has_failed = False
    try:
        with torch.enable_grad(), recorder:
            call(torch.from_numpy(rows))
    except Exception:  # the model validates its inputs, and has rejected the markers
        has_failed = True
    indexes, interpreted = examined.copy(), examined.copy()
    indexes[examined], interpreted[examined] = recorder.indexes.all(0), recorder.interpreted.all(0)
    if has_failed:  # try again without the features that the model validates
        rest = examined & ~interpreted
        if not (interpreted.any() and rest.any()):
            return indexes, examined
        more_indexes, more_interpreted = find_uses(call, rest)
        return indexes | more_indexes, interpreted | more_interpreted
    return indexes, interpreted


class _Recorder(TorchFunctionMode):  # type: ignore[misc]  # torch may be absent, and is Any
    def __init__(self, markers: Array) -> None:
        super().__init__()
        self._markers = markers
        self.indexes, self.interpreted = np.zeros((2, *markers.shape), bool)

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        operands = [value for value in (*args, *(kwargs or {}).values()) if isinstance(value, Tensor)]
        input_markers = self._markers_in(operands)  # before an in-place operation overwrites them
        result = function(*args, **(kwargs or {}))
        name = getattr(function, "__name__", "").strip("_")
        if not input_markers.any() or name in VALIDITY_CHECKS:
            return result
        if isinstance(result, Tensor) and not result.is_floating_point():  # a conversion or a comparison
            self.interpreted |= input_markers
            self.indexes |= input_markers & (result.dtype != torch.bool)
        elif name.startswith(("clamp", "clip")):  # limits that spare the markers also suit standardized values
            self.interpreted |= input_markers & ~self._markers_in([result])
        elif _needs_units(name, operands):
            self.interpreted |= input_markers
        return result

    def _markers_in(self, tensors: list[Tensor]) -> Array:
        seen = np.zeros(self._markers.shape, bool)
        for tensor in tensors:
            if tensor.is_floating_point() and tensor.layout == torch.strided and not isinstance(tensor, nn.Parameter):
                seen |= np.isin(self._markers, tensor.detach().float().cpu().numpy())
        return seen


def _needs_units(name: str, operands: list[Tensor]) -> bool:
    """Return whether a function's result has its intended meaning only for features in their original units."""
    if SUMS.fullmatch(name):  # except for a residual connection or a trained offset
        return not any(operand.requires_grad for operand in operands)
    if PRODUCTS.fullmatch(name):  # a fixed scale, or a mask
        return not any(operand.requires_grad and operand.is_leaf for operand in operands)
    if name == "batch_norm":  # only if it has pretrained statistics
        statistics = [operand for operand in operands[1:] if not isinstance(operand, nn.Parameter)]
        return any(((values != 0) & (values != 1)).any() for values in statistics)
    if name == "linear" or name.startswith("conv"):  # a frozen layer, trained elsewhere
        return any(isinstance(operand, nn.Parameter) and not operand.requires_grad for operand in operands)
    return bool(NEED_UNITS.fullmatch(name))
