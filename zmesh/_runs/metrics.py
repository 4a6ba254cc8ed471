"""Helpers for reported metrics: nested keys, NumPy and PyTorch values, and ranking."""

import sys
from copy import copy
from math import inf
from typing import Any

PLAIN = frozenset((int, float, str, bool, type(None)))
MISSING = object()  # a sentinel that no report contains
REQUIRED = object()  # the default of `lookup` that makes it raise KeyError
FLOAT_MAX = sys.float_info.max  # `isfinite` and `float` raise OverflowError for a larger integer


def lookup(result: dict[str, Any], key: str, default: Any = REQUIRED) -> Any:
    """Return `result["a/b"]` if that key exists, and otherwise `result["a"]["b"]`.

    Raises:
        KeyError: Neither exists and no default was given.
    """
    if key in result:
        return result[key]
    value: Any = result
    for part in key.split("/"):
        if not isinstance(value, dict) or part not in value:
            if default is REQUIRED:
                raise KeyError(key)
            return default
        value = value[part]
    return value


def flat(result: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested dicts into one dict with keys such as "config/lr"."""
    flattened: dict[str, Any] = {}
    for key, value in result.items():
        if isinstance(value, dict) and value:
            flattened |= flat(value, f"{prefix}{key}/")
        else:
            flattened[f"{prefix}{key}"] = value
    return flattened


def plain(value: Any) -> Any:
    """Convert single-element arrays and tensors to Python numbers, and copy lists and larger arrays.

    The copy is needed because user code may modify a value before its report has left the process.
    """
    if type(value) in PLAIN:
        return value
    if isinstance(value, dict):
        return {key: plain(part) for key, part in value.items()}
    if type(value) is list:
        return [plain(part) for part in value]
    try:
        return value.item()
    except ValueError:  # an array with several elements
        return copy(value)
    except RuntimeError:  # a tensor with several elements; the driver's host may have no GPU
        return value.detach().to("cpu", copy=True) if hasattr(value, "detach") else value
    except AttributeError, TypeError:  # neither array nor tensor
        return value


def score(value: Any, mode: str) -> float:
    """Convert a metric to a score where higher is better. NaN, infinities and non-numbers score lowest."""
    if not isinstance(value, int | float) or not -FLOAT_MAX <= value <= FLOAT_MAX:
        return -inf
    return float(value) if mode == "max" else -float(value)


def percentile(ordered: list[float], fraction: float) -> float:
    """Return the quantile `fraction` (0 to 1) of sorted numbers, with NumPy's default linear interpolation."""
    position = fraction * (len(ordered) - 1)
    index = int(position)
    low = ordered[index]
    high = ordered[min(index + 1, len(ordered) - 1)]
    return low if low == high or low == -inf else low + (high - low) * (position - index)


def keys(metrics: dict[str, Any]) -> str:
    """Format the keys of a report for an error message."""
    return ", ".join(map(repr, metrics)) or "no metrics"
