"""Finds the global random generators that were seeded while this worker imported a module or loaded a model.

Every worker would draw the same numbers from those, so they count as variables of a function; see function_state.py.
"""

import functools
import pickle
import random
import sys
from collections.abc import Callable
from typing import Any

DRAWN_BYTES_MAX = 4 << 20  # `random` counts as seeded if its new state is not this close behind the old one
TORCH_SEED_MAX = 1 << 40  # torch's own seeds have 64 random bits

_seeded: set[str] = set()  # names of modules


def states() -> dict[str, Any]:
    """Return the states of the global generators, by the name of their module."""
    found: dict[str, Any] = {"random": random.getstate()}
    if get_state := getattr(sys.modules.get("numpy.random"), "get_state", None):  # it may be half imported
        found["numpy.random"] = get_state(legacy=False)
    if get_state := getattr(sys.modules.get("torch"), "get_rng_state", None):
        found["torch"] = get_state()
    return found


def note_seeding(before: dict[str, Any]) -> None:
    """Remember the generators that have been seeded since they had these `states`."""
    for name, state in states().items():
        if _as_bytes(name, state) != _as_bytes(name, before.get(name)) and _is_seeded(name, before):
            _seeded.add(name)


def seeded_states() -> dict[str, bytes]:
    """Return the states of the generators that `note_seeding` has found, in a form that can be compared."""
    return {name: _as_bytes(name, state) for name, state in states().items() if name in _seeded} if _seeded else {}


def setters() -> list[Callable[[], object]]:
    """Return functions that give those generators their present states again."""
    methods = {"random": "setstate", "numpy.random": "set_state", "torch": "set_rng_state"}
    return [functools.partial(getattr(sys.modules[name], methods[name]), states()[name]) for name in _seeded]


def _as_bytes(name: str, state: Any) -> bytes:
    return pickle.dumps(state.tolist() if name == "torch" and state is not None else state)


def _is_seeded(name: str, before: dict[str, Any]) -> bool:
    """Return whether a generator whose state has changed was seeded, and not only drawn from."""
    if name == "torch":
        return bool(sys.modules[name].initial_seed() < TORCH_SEED_MAX)
    if name == "numpy.random":
        return sys.modules[name].get_bit_generator()._seed_seq is None  # `seed` discards it
    old, new = random.Random(0), random.Random(0)
    old.setstate(before[name])
    new.setstate(random.getstate())
    return new.randbytes(16) not in old.randbytes(DRAWN_BYTES_MAX)
