"""What trials report, as numbers: nested keys, and values of NumPy and PyTorch."""

import sys
from copy import copy
from math import inf
from typing import Any

PLAIN = frozenset((int, float, str, bool, type(None)))
MISSING = object()  # a default that no report holds
REQUIRED = object()
FLOAT_MAX = sys.float_info.max  # `isfinite` and `float` raise for an int beyond it


def lookup(result: dict[str, Any], key: str, default: Any = REQUIRED) -> Any:
    """Return `result["a"]["b"]` for the key "a/b", or `result["a/b"]` if there is one.

    Raises:
        KeyError: there is neither, and no default was given.
    """
    if key in result:
        return result[key]
    found: Any = result
    for part in key.split("/"):
        if not isinstance(found, dict) or part not in found:
            if default is REQUIRED:
                raise KeyError(key)
            return default
        found = found[part]
    return found


def flat(result: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested dicts as one, with keys such as "config/lr"."""
    found: dict[str, Any] = {}
    for key, value in result.items():
        if isinstance(value, dict) and value:
            found |= flat(value, f"{prefix}{key}/")
        else:
            found[f"{prefix}{key}"] = value
    return found


def plain(value: Any) -> Any:
    """Return arrays and tensors of one number as that number, and copies of lists and other arrays.

    The function may change these before its report has left the process.
    """
    if type(value) in PLAIN:
        return value
    if isinstance(value, dict):
        return {key: plain(part) for key, part in value.items()}
    if type(value) is list:
        return [plain(part) for part in value]
    try:
        return value.item()
    except ValueError:  # an array of more numbers
        return copy(value)
    except RuntimeError:  # a tensor of more numbers; the host of the program may have no GPU
        return value.detach().to("cpu", copy=True) if hasattr(value, "detach") else value
    except (AttributeError, TypeError):  # neither array nor tensor
        return value


def score(value: Any, mode: str) -> float:
    """Return a metric so that more is better; NaN, inf and what is no number are the worst."""
    if not isinstance(value, int | float) or not -FLOAT_MAX <= value <= FLOAT_MAX:
        return -inf
    return float(value) if mode == "max" else -float(value)


def percentile(ordered: list[float], part: float) -> float:
    """Return the value below which a part of some sorted numbers lies, interpolated as NumPy does by default."""
    place = part * (len(ordered) - 1)
    below = int(place)
    low = ordered[below]
    high = ordered[min(below + 1, len(ordered) - 1)]
    return low if low == high or low == -inf else low + (high - low) * (place - below)


def keys(metrics: dict[str, Any]) -> str:
    """Return the keys of a report as a text for errors."""
    return ", ".join(map(repr, metrics)) or "no metrics"
