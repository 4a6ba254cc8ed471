"""Recognizes the random generators of Python, NumPy and torch, without importing those."""

import sys
from typing import Any

# The (module, name) of each class of generator, and the (module, attribute) of its library's global instance.
GLOBAL_GENERATORS = {
    ("random", "Random"): ("random", "_inst"),
    ("numpy.random.mtrand", "RandomState"): ("numpy.random.mtrand", "_rand"),
    ("torch._C", "Generator"): ("torch", "default_generator"),
}
_CLASSES = frozenset((*GLOBAL_GENERATORS, ("numpy.random._generator", "Generator")))


def is_global_generator(value: Any) -> bool:
    """Return whether this is the generator behind `random.random`, `numpy.random.rand` or `torch.rand`."""
    cls = type(value)
    location = GLOBAL_GENERATORS.get((cls.__module__, cls.__name__))
    return location is not None and getattr(sys.modules.get(location[0]), location[1], None) is value


def is_private_generator(value: Any) -> bool:
    """Return whether a value is a random generator other than the global one of its library."""
    cls = type(value)
    return (cls.__module__, cls.__name__) in _CLASSES and not is_global_generator(value)
