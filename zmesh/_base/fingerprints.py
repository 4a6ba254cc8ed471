"""Fingerprints by which two processes can compare arbitrary values without exchanging them.

Unlike a pickle, a fingerprint does not depend on the order of sets, on which equal parts are shared, or on addresses,
and every value has one. It covers what `__reduce_ex__` returns. Of an object that cannot be reduced, such as a lock, it
covers only the type. Of a class or a function it covers the name, but not the code, except for a lambda.
"""

import contextlib
import pickle
import types
from typing import Any

from zmesh._base import pickling
from zmesh._base.digest import blake2b
from zmesh._base.functions import closure_of

_ATOMS = frozenset((str, int, float, complex, bool, type(None), type(...)))


def qualified_name(value: Any) -> str:
    """Return the module and name of a class or function, or else of the value's type."""
    named = value if isinstance(value, type | types.FunctionType | types.BuiltinFunctionType) else type(value)
    return f"{named.__module__}.{named.__qualname__}"


class Fingerprinter:
    """Computes fingerprints. This runs user code.

    Args:
        ignored: Classes whose instances count only by their type.

    Attributes:
        visited: {id: object} of the objects inside the values so far, other than numbers and strings.
    """

    def __init__(self, ignored: tuple[type, ...] = ()) -> None:
        self.visited: dict[int, Any] = {}
        self._ignored = ignored
        self._known: dict[int, str] = {}
        self._reducers = pickling.dispatch_table()

    def __call__(self, value: Any) -> str:
        """Return the fingerprint of a value, as hexadecimal digits."""
        return _hash(self._text(value).encode(errors="backslashreplace"))

    def _text(self, value: Any) -> str:
        if type(value) in _ATOMS:
            return hex(value) if type(value) is int else repr(value)
        if id(value) not in self.visited:
            self.visited[id(value)] = value
            self._known[id(value)] = qualified_name(value)  # this stands for it inside itself
            with contextlib.suppress(Exception):
                text = ",".join([qualified_name(value), *self._contents(value)])
                self._known[id(value)] = _hash(text.encode(errors="backslashreplace"))
        return self._known[id(value)]

    def _contents(self, value: Any) -> list[str]:
        kind = type(value)
        if kind in (bytes, bytearray, pickle.PickleBuffer):
            return [_hash(value.raw() if kind is pickle.PickleBuffer else value)]
        if kind in (list, tuple):
            return [*map(self._text, value)]
        if issubclass(kind, set | frozenset):
            return sorted(map(self._text, value))
        if kind is dict:
            return sorted(f"{self._text(key)}:{self._text(item)}" for key, item in value.items())
        if issubclass(kind, (type, *self._ignored)):
            return []
        return [*map(self._text, self._parts(value))]

    def _parts(self, value: Any) -> list[Any]:
        kind = type(value)
        if kind is types.ModuleType:
            return [value.__name__]
        if kind is types.CodeType:
            return [value.co_code, value.co_consts, value.co_names]
        if kind is types.FunctionType:
            parts = [value.__defaults__, value.__kwdefaults__, value.__name__ == "<lambda>" and value.__code__]
            return [*parts, *closure_of(value).values()]
        if hasattr(kind, "untyped_storage"):  # the pickle of a torch tensor holds its address
            return [value.detach().cpu().numpy()]
        reduced = self._reducers[kind](value) if kind in self._reducers else value.__reduce_ex__(5)
        if isinstance(reduced, str):
            return [reduced]
        return [*reduced[:3], *(list(items or ()) for items in reduced[3:5])]


def _hash(data: Any) -> str:
    return blake2b(data, digest_size=16).hexdigest()
