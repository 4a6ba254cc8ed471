"""The dicts that a dataset gives to user code if their keys differ from those of its other rows.

A program may treat a key that only other rows have as absent or as None, and these classes serve both.
"""

import copy
import functools
import importlib
import operator
import sys
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Self, SupportsIndex

from zmesh._base import pickling
from zmesh._base.pickling import Call

_NO_DEFAULT: Any = object()
_TORCH_PROTOCOL = 2

# Unpickles as `pickling.new_sparse_dict`. In a process without zmesh, the fallback returns a plain dict instead.
_MODULES = Call(getattr, Call(importlib.import_module, "sys"), "modules")
_PICKLING = Call(operator.methodcaller("get", "zmesh._base.pickling"), _MODULES)
_CONSTRUCTOR = Call(getattr, _PICKLING, "new_sparse_dict", operator.itemgetter(0))


class _SparseDict(dict[Any, Any]):
    """A dict in which an optional key that is None is equivalent to one that is absent.

    Attributes:
        optional: Its keys are the optional keys. Many instances share it, so it is replaced and never modified.
    """

    __slots__ = ("optional",)
    optional: Mapping[Any, Any]

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        instance = super().__new__(cls)
        instance.optional = {}
        return instance

    @classmethod
    def of(cls, items: Mapping[Any, Any], optional: Mapping[Any, Any]) -> Self:
        """Return a dict with these items and optional keys."""
        _register()
        instance = cls(items)
        instance.optional = optional
        return instance

    def _forget(self, key: Any) -> None:
        if key in self.optional:
            self.optional = {name: value for name, value in self.optional.items() if name != key}

    def copy(self) -> Self:
        return self.of(self, self.optional)

    __copy__ = copy

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        copied = memo[id(self)] = self.of({}, copy.deepcopy(self.optional, memo))
        dict.update(copied, copy.deepcopy(dict(self), memo))
        return copied

    def __or__(self, other: Any) -> Any:
        if not isinstance(other, dict):
            return NotImplemented
        merged = self.copy()
        merged.update(other)
        return merged

    def pop(self, key: Any, default: Any = _NO_DEFAULT, /) -> Any:
        value = self[key] if default is _NO_DEFAULT else self.get(key, default)
        super().pop(key, None)
        self._forget(key)
        return value

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, dict):
            return NotImplemented
        optional = self.optional, other.optional if isinstance(other, _SparseDict) else {}
        own, others = (
            {
                key: value
                for key, value in dict.items(one)
                if value is not None or not any(key in keys for keys in optional)
            }
            for one in (self, other)
        )
        return own == others

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        """Become a plain dict in the program's own pickles. `torch.load` refuses to call `dict`, unlike OrderedDict."""
        cls = OrderedDict if protocol == _TORCH_PROTOCOL and "torch" in sys.modules else dict
        return cls, (), None, None, iter(self.items())


class Unpadded(_SparseDict):
    """A cell of a column of dicts. It has only its own keys, but reading another key of the column gives None."""

    __slots__ = ()

    def __missing__(self, key: Any) -> None:
        if key not in self.optional:
            raise KeyError(key)

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def __zmesh_key__(self) -> Any:
        """Return what cache keys hash. No plain dict behaves like this one, so none may share a result with it."""
        return "unpadded dict", dict(self), {*self.optional}


class Padded(_SparseDict):
    """A row or batch of a union. It has nulls for the columns of other inputs, but `in` and `get` ignore them.

    The values of `optional` are those nulls. A key stops being hidden once it is assigned or its array is filled.
    """

    __slots__ = ()

    def hides(self, key: Any) -> bool:
        """Return whether a key holds only the nulls of the union."""
        if key not in self.optional or not super().__contains__(key) or (nulls := self[key]) is not self.optional[key]:
            return False
        if nulls is None:
            return True
        return all(cell is None for cell in nulls) if nulls.dtype == object else bool((nulls != nulls).all())

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) and not self.hides(key)

    def __setitem__(self, key: Any, value: Any) -> None:
        if super().__contains__(key):  # otherwise it is being unpickled
            self._forget(key)
        super().__setitem__(key, value)

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(key)
        self._forget(key)

    def update(self, *args: Any, **kwargs: Any) -> None:
        """Assign several keys."""
        for key, value in dict(*args, **kwargs).items():
            self[key] = value

    def __ior__(self, other: Any) -> Any:
        self.update(other)
        return self

    def get(self, key: Any, default: Any = _NO_DEFAULT, /) -> Any:
        """Return the value of a key. A default replaces the nulls of the union."""
        if not self.hides(key):
            return super().get(key, None if default is _NO_DEFAULT else default)
        return self[key] if default is _NO_DEFAULT else default

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        """Set a key unless it has a value of its own, and return its value."""
        self[key] = value = self.get(key, default)
        return value

    def __zmesh_key__(self) -> Any:
        """Return what cache keys hash. No plain dict behaves like this one, so none may share a result with it."""
        return "padded dict", dict(self), [*filter(self.hides, self.optional)]


def _reduce(value: _SparseDict) -> tuple[Any, ...]:
    state: Any = {}, isinstance(value, Padded), value.optional
    return operator.call, (_CONSTRUCTOR, state), None, None, iter(dict.items(value))


@functools.cache
def _register() -> None:
    """Have zmesh's pickles keep these classes, and PyYAML, which looks up exact types, treat them as dicts."""
    for cls in (Padded, Unpadded):
        pickling.register(cls, _reduce)
    try:
        representers = [importlib.import_module("yaml.representer").BaseRepresenter]
    except ImportError:
        return
    for representer in representers:
        representers += representer.__subclasses__()
        if dict in (table := representer.yaml_representers):
            table.update(dict.fromkeys((Padded, Unpadded), table[dict]))
