"""Encodes the return value of a deployment as the body of an HTTP response."""

import inspect
import json
import os
import sys
from collections import UserList, deque
from collections.abc import Mapping, Set, ValuesView
from enum import Enum
from typing import Any

TEXT = b"text/plain; charset=utf-8"
JSON = b"application/json"


def encode_body(value: Any) -> tuple[bytes, bytes]:
    """Return the response body and content type for a value: strings and bytes as they are, None as empty, else JSON.

    Raises:
        TypeError: The value is not JSON serializable.
    """
    if value is None:
        return b"", b""
    if isinstance(value, bytes):
        return value, TEXT
    if isinstance(value, str):
        return value.encode(), TEXT
    try:
        return _encode_json(value), JSON
    except TypeError:
        return _encode_json(_with_json_keys(value)), JSON


def _encode_json(value: Any) -> bytes:
    """Return a value as JSON, with null for NaN and infinity, which JSON lacks."""
    try:
        return _ENCODER.encode(value).encode()
    except ValueError:
        finite = json.loads(json.dumps(value, default=_to_json_type), parse_constant=lambda _: None)
        return _ENCODER.encode(finite).encode()


def _with_json_keys(value: Any) -> Any:
    """Return nested dicts and lists with keys that JSON rejects, such as NumPy scalars, converted."""
    if isinstance(value, list | tuple):
        return [*map(_with_json_keys, value)]
    if not isinstance(value, dict):
        return value
    keys = [key if isinstance(key, str | int | float | None) else _to_json_type(key) for key in value]
    return dict(zip(keys, map(_with_json_keys, value.values()), strict=True))


def _to_json_type(value: Any) -> Any:
    """Convert a value to one that JSON supports: an array to a list, a model to a dict, a date to a string."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)  # as FastAPI does
    if _is_a(value, "pandas", "DataFrame") or _is_a(value, "pandas", "Series"):
        return _with_json_keys(value.to_dict("records") if value.ndim == 2 else value.to_dict())
    for name in ("tolist", "_asdict", "isoformat", "decode"):
        method = getattr(value, name, None)
        if method is not None:
            return method()
    if hasattr(value, "__dataclass_fields__"):
        return {name: getattr(value, name) for name in value.__dataclass_fields__}
    if isinstance(value, Mapping):
        return _with_json_keys(dict(value))
    if isinstance(value, Set | tuple | deque | range | UserList | ValuesView):
        return list(value)
    if isinstance(value, Enum):
        return value.value
    if _is_a(value, "decimal", "Decimal"):
        return float(value)
    if isinstance(value, os.PathLike) or _is_a(value, "uuid", "UUID"):
        return str(value)
    if getattr(value, "__dict__", None) and not (callable(value) or inspect.ismodule(value)):
        return vars(value)
    raise TypeError(
        f"a deployment returned {type(value).__name__}, which is not JSON serializable; return a dict or a list"
    )


def _is_a(value: Any, module: str, name: str) -> bool:
    """Check a value's class without importing its module. If the module is not loaded, no instance exists."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


_ENCODER = json.JSONEncoder(default=_to_json_type, separators=(",", ":"), allow_nan=False)
