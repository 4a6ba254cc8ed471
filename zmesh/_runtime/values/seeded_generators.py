"""Finds the global random generators that were seeded while this worker imported a module or loaded a model.

Every worker would draw the same numbers from those, so calls that continue their streams must not move.
"""

import pickle
import random
import sys
from typing import Any

DRAWN_BYTES_MAX = 4 << 20  # `random` counts as seeded if its new state is not this close behind the old one
TORCH_SEED_MAX = 1 << 40  # torch's own seeds have 64 random bits
_SETTERS = {"random": "setstate", "numpy.random": "set_state", "torch": "set_rng_state"}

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


def is_any_seeded() -> bool:
    """Return whether this worker has such a generator."""
    return bool(_seeded)


def _states_if_seeded() -> dict[str, Any]:
    return {name: state for name, state in states().items() if name in _seeded} if _seeded else {}


def seeded_states() -> dict[str, bytes]:
    """Return the states of the seeded generators, in a form that can be compared between workers."""
    return {name: _as_bytes(name, state) for name, state in _states_if_seeded().items()}


def restore(saved: dict[str, Any]) -> None:
    """Give the generators earlier `states` again."""
    for name, state in saved.items():
        getattr(sys.modules[name], _SETTERS[name])(state)


class Draws:
    """Tells whether code has continued the stream of such a generator since this was created."""

    def __init__(self) -> None:
        self._states = _states_if_seeded()
        if "numpy.random" in self._states and _seed_of("numpy.random") is None:
            sys.modules["numpy.random"].get_bit_generator().__init__()  # so that the next `seed` leaves a trace
            restore({"numpy.random": self._states["numpy.random"]})
        self._seeds = {name: _seed_of(name) for name in self._states}

    def have_happened(self) -> bool:
        """Return whether a generator has advanced, unless it is known to have been seeded again."""
        return any(
            _seed_of(name) == self._seeds[name] and _as_bytes(name, states()[name]) != _as_bytes(name, state)
            for name, state in self._states.items()
        )


def _seed_of(name: str) -> Any:
    """Return what seeding changes, and drawing does not. NumPy's `seed` sets it to None, and `random` has none."""
    if name == "numpy.random":
        return sys.modules[name].get_bit_generator()._seed_seq
    return sys.modules[name].initial_seed() if name == "torch" else None


def _as_bytes(name: str, state: Any) -> bytes:
    return pickle.dumps(state.tolist() if name == "torch" and state is not None else state)


def _is_seeded(name: str, before: dict[str, Any]) -> bool:
    """Return whether a generator whose state has changed was seeded, and not only drawn from."""
    if name == "torch":
        return bool(_seed_of(name) < TORCH_SEED_MAX)
    if name == "numpy.random":
        return _seed_of(name) is None
    old, new = random.Random(0), random.Random(0)
    old.setstate(before[name])
    new.setstate(random.getstate())
    return new.randbytes(16) not in old.randbytes(DRAWN_BYTES_MAX)
