"""Finds the mutable objects that variables have in common. Sending only one of the variables would split them."""

from collections import deque
from collections.abc import Callable
from typing import Any

from zmesh._runtime.values.shared_arrays import is_array_class
from zmesh._runtime.values.snapshots import is_constant

_CONTAINERS = (list, dict, set, bytearray, deque)
_MUTABLE_HASHES: tuple[Any, ...] = (None, object.__hash__)  # a class that hashes its contents is immutable


class Parts:
    """The mutable objects in the pickle of one value. They are kept, so that their id() is not reused.

    Args:
        pickled: All objects in that pickle.
        is_own: Returns whether a class is the program's.
    """

    def __init__(self, value: Any, pickled: list[Any], is_own: Callable[[type[Any]], bool]) -> None:
        samples = {type(part): part for part in pickled}
        kinds = {cls for cls, part in samples.items() if cls not in (tuple, frozenset) and not is_constant(part)}
        plain = {cls for cls in kinds if issubclass(cls, _CONTAINERS) or is_own(cls)}
        mutable = plain | {cls for cls in kinds if cls.__hash__ in _MUTABLE_HASHES or is_array_class(cls)}
        self._value = id(value)
        self._all = {id(part): part for part in pickled if type(part) in mutable}
        # Libraries share their objects and class attributes among unrelated values, as pandas does with an index and
        # with `_metadata`. So those count only as the value of a variable.
        self._plain = {key for key, part in self._all.items() if type(part) in plain}
        self._plain -= {id(item) for cls in kinds for base in cls.__mro__ for item in vars(base).values()}

    def overlap(self, other: "Parts") -> bool:
        """Return whether two values share a mutable object."""
        if not self._all or not other._all:
            return False
        return self._value in other._all or other._value in self._all or not self._plain.isdisjoint(other._plain)
