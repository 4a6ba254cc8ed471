"""The dicts that a dataset gives to user code if their keys differ from those of its other rows.

Programs written for release 0.2.0 and for 0.3.0 expect different keys in them, and these classes serve both.
"""

import importlib
import operator
from collections.abc import Callable, Mapping
from typing import Any, Self

from zmesh._base.pickling import Call

_NO_DEFAULT: Any = object()

# Unpickles as `pickling.new_sparse_dict`. In a process that lacks it, because it has an earlier release or no zmesh at
# all, the fallback returns a plain dict instead.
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
        instance = cls(items)
        instance.optional = optional
        return instance

    def _forget(self, key: Any) -> None:
        if key in self.optional:
            self.optional = {name: value for name, value in self.optional.items() if name != key}

    def copy(self) -> Self:
        return self.of(self, self.optional)

    __copy__ = copy

    def __or__(self, other: Any) -> Any:
        return self.of({**self, **other}, self.optional) if isinstance(other, dict) else NotImplemented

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

    def __reduce__(self) -> tuple[Any, ...]:
        state: Any = {}, isinstance(self, Padded), self.optional
        return operator.call, (_CONSTRUCTOR, state), None, None, iter(dict.items(self))


class Unpadded(_SparseDict):
    """A cell of a column of dicts. It has only its own keys, but reading another key of the column gives None."""

    __slots__ = ()

    def __missing__(self, key: Any) -> None:
        if key not in self.optional:
            raise KeyError(key)

    def pop(self, key: Any, default: Any = _NO_DEFAULT, /) -> Any:
        """Remove a key and return its value."""
        value = self[key] if default is _NO_DEFAULT else self.get(key, default)
        super().pop(key, None)
        self._forget(key)
        return value

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def __zmesh_key__(self, release: str | None, cache: dict[Any, Any]) -> dict[Any, Any]:
        """Return the dict that a release has hashed in place of this one."""
        return {**dict.fromkeys(self.optional), **self} if release == "0.2.0" else dict(self)


class Padded(_SparseDict):
    """A row or batch of a union. It has nulls for the columns of other inputs, but `in` and `get` ignore them.

    The values of `optional` are those nulls, so that a key counts as soon as it has been given another value.

    Attributes:
        on_listing: Called by `keys`, `values` and `items`, which include the nulls.
    """

    __slots__ = ("on_listing",)
    on_listing: Callable[[], None]

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) and not (key in self.optional and self[key] is self.optional[key])

    def get(self, key: Any, default: Any = _NO_DEFAULT, /) -> Any:
        """Return the value of a key. A default replaces the nulls of the union."""
        return super().get(key) if default is _NO_DEFAULT or key in self else default

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        """Set a key unless it has a value of its own, and return its value."""
        if key not in self:
            self[key] = default
            self._forget(key)
        return self[key]

    def pop(self, key: Any, default: Any = _NO_DEFAULT, /) -> Any:
        """Remove a key and return its value. A default replaces the nulls of the union."""
        value = self[key] if default is _NO_DEFAULT else self.get(key, default)
        super().pop(key, None)
        return value

    def _listed(self, view: Any) -> Any:
        if hasattr(self, "on_listing"):
            self.on_listing()
        return view

    def keys(self) -> Any:
        """Return all keys."""
        return self._listed(super().keys())

    def values(self) -> Any:
        """Return all values."""
        return self._listed(super().values())

    def items(self) -> Any:
        """Return all items."""
        return self._listed(super().items())

    def __zmesh_key__(self, release: str | None, cache: dict[Any, Any]) -> dict[Any, Any]:
        """Return the dict that a release has hashed in place of this one."""
        return {key: value for key, value in dict.items(self) if release != "0.2.0" or key in self}
