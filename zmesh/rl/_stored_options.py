"""Stores options as JSON without changing their values or types. What cannot be stored is recorded as missing."""

import functools
from collections import OrderedDict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from zmesh.exceptions import ConfigError
from zmesh.rl import _checkpoint
from zmesh.rl._multi_agent.team import StoredMapping

TYPE = "__type__"  # marks a dict that stands for a value of another type
ARRAY_ITEMS_MAX = 100_000  # a larger array is data, which should not be copied into every checkpoint


@functools.cache
def _codecs() -> dict[type, tuple[Callable[[Any], Any], Callable[..., Any]]]:
    """Return {type: (a function that returns a value's parts, a function that rebuilds it from them)}."""
    from gymnasium import spaces  # a stored config must load without it

    return {
        **{kind: (lambda value: [list(value)], kind) for kind in (tuple, set, frozenset, bytes)},
        **{kind: (lambda value: [list(map(list, value.items()))], kind) for kind in (dict, OrderedDict)},
        range: (lambda value: [value.start, value.stop, value.step], range),
        type(Path()): (lambda value: [str(value)], Path),
        np.generic: (lambda value: [value.item(), value.dtype.str], lambda item, dtype: np.array(item, dtype)[()]),
        np.ndarray: (
            lambda value: [value.ravel().tolist(), value.dtype.str, value.shape],
            lambda items, dtype, shape: np.array(items, dtype).reshape(shape),
        ),
        spaces.Box: (lambda box: [*_bounds(box), box.shape, box.dtype.str], _box),
        spaces.Discrete: (lambda space: [int(space.n), None, int(space.start)], spaces.Discrete),
        spaces.MultiDiscrete: (lambda space: [space.nvec, space.dtype.str, None, space.start], spaces.MultiDiscrete),
        spaces.MultiBinary: (lambda space: [space.n], spaces.MultiBinary),
        spaces.Tuple: (lambda space: [space.spaces], spaces.Tuple),
        spaces.Dict: (lambda space: [list(space.spaces.items())], spaces.Dict),
    }


def _bounds(box: Any) -> list[Any]:
    """Return `low` and `high` as the constructor got them: an integer Box replaces infinite bounds."""
    pairs = (box.low, box.bounded_below, -np.inf), (box.high, box.bounded_above, np.inf)
    bounds = [limit if finite.all() else np.where(finite, limit, infinite) for limit, finite, infinite in pairs]
    return [bound.flat[0].item() if len(np.unique(bound)) == 1 else bound for bound in bounds]


def _box(low: Any, high: Any, shape: tuple[int, ...], dtype: str) -> Any:
    """Rebuild a Box, whose constructor rejects Boolean scalars as bounds."""
    from gymnasium import spaces

    low, high = (int(bound) if isinstance(bound, bool) else bound for bound in (low, high))
    return spaces.Box(low, high, shape, np.dtype(dtype).type)


def encode(value: Any) -> Any:
    """Convert a value to JSON values.

    Raises:
        TypeError: The value cannot be restored exactly. That includes subclasses of the supported types.
    """
    kind: type[Any] = np.generic if isinstance(value, np.generic) else type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if kind is list:
        return [encode(item) for item in value]
    if kind is dict and all(type(key) is str and key != TYPE for key in value):
        return {key: encode(item) for key, item in value.items()}
    is_array = kind in (np.generic, np.ndarray)
    if kind not in _codecs() or (is_array and (value.dtype.kind not in "biufU" or value.size > ARRAY_ITEMS_MAX)):
        raise TypeError(f"cannot store a {kind.__name__}")
    return {TYPE: kind.__name__, "parts": encode(_codecs()[kind][0](value))}


def decode(value: Any) -> Any:
    """Reverse `encode`."""
    if isinstance(value, list):
        return [decode(item) for item in value]
    if not isinstance(value, dict):
        return value
    if TYPE in value:
        decoders = {kind.__name__: rebuild for kind, (_, rebuild) in _codecs().items()}
        return decoders[value[TYPE]](*decode(value["parts"]))
    return {key: decode(item) for key, item in value.items()}


def encode_or_absent(value: Any) -> Any:
    """Return `encode(value)`, or ABSENT if that fails."""
    try:
        return encode(value)
    except TypeError, RecursionError:
        return _checkpoint.ABSENT


def store_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options in the form in which a checkpoint stores them."""
    return {
        name: _checkpoint.as_json(value) if name == "rl_module_spec" else encode_or_absent(value)
        for name, value in options.items()
        if name != "env"
    }


def load_options(state: dict[str, Any], overrides: dict[str, Any]) -> tuple[dict[str, Any], set[str]]:
    """Return an upgraded checkpoint's options with the overrides, and the names of those that are still missing.

    Raises:
        ConfigError: The policy cannot be built without a missing option.
    """
    stored = {name: value for name, value in state["options"].items() if name not in overrides}
    missing = {name for name, value in stored.items() if value == _checkpoint.ABSENT}
    options = decode({name: value for name, value in stored.items() if name not in missing})
    if stored.get("rl_module_spec") is not None:
        options["rl_module_spec"] = _checkpoint.resolve_module(stored["rl_module_spec"])
    if isinstance(policy_agents := state["seats"], dict):  # {policy: its agents}
        options["policies"] = list(policy_agents)
        missing.discard("policies")
        if "policy_mapping_fn" in missing and len(policy_agents) > 1:
            options["policy_mapping_fn"] = StoredMapping(policy_agents)
        agents = [str(agent) for assigned in policy_agents.values() for agent in assigned]
        if len(set(agents)) == len(agents) and all(policy_agents.values()):  # no agent has ever changed its policy
            missing.discard("policy_mapping_fn")
    require(missing & {"observation_space", "action_space", "fcnet_hiddens", "conv_filters"})
    return options | overrides, missing


def require(missing: set[str]) -> None:
    """Raise ConfigError if there are missing options."""
    if missing:
        arguments = ", ".join(f"{name}=..." for name in sorted(missing))
        raise ConfigError(
            f"the checkpoint could not store {', '.join(sorted(missing))}. Pass the original value: "
            f"Algorithm.from_checkpoint(path, {arguments})"
        )
