"""Captures callables for actors, which get the script's functions and classes by value; see callables.py."""

from collections.abc import Callable
from pickle import PickleBuffer
from typing import Any, NamedTuple

from zmesh._api import functions as api
from zmesh._base.checksums import checksum_of
from zmesh._parallel import memmaps
from zmesh._parallel.actors.worker import SentCode
from zmesh._parallel.callables import CODES_MAX, Captured, Capturer, Pickled, name_of
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import by_value, serialization
from zmesh._runtime.values.change_detection import CapturedGlobals, changes
from zmesh._runtime.values.change_detection import edited_modules as edited_modules
from zmesh._runtime.values.snapshots import is_constant

STORED_BYTES_MIN = 1 << 20  # of a larger array, the workers of a host share one copy

type _Stored = dict[tuple[bool, int, int], ObjectRef[Any]]  # by (whether it is read-only, size, checksum)


class _Code(NamedTuple):
    parts: list[Any]
    captured_globals: CapturedGlobals
    alone: Captured  # of a callable that is the only part
    stored: _Stored

    @property
    def is_lost(self) -> bool:
        """Whether zmesh has been shut down since its arrays were stored."""
        return bool(self.stored) and any(ref._session.closed for ref in self.stored.values())


class ActorCapturer(Capturer):
    """Captures the callables of one executor, and caches their code. Thread-safe."""

    def __init__(self, pool: by_value.Pool) -> None:
        super().__init__()
        self._pool = pool
        self._codes: dict[tuple[int, ...], _Code] = {}  # {id() of each part: code}
        self._named: tuple[Any, Captured] | None = None  # the last callable that is pickled as a name, and its capture
        self._edits = changes()  # expires when a module may have been edited since then

    def capture(self, function: Callable[..., Any]) -> Captured:
        """See `Capturer`."""
        code = self._codes.get((id(function),))
        if code is not None and not (code.is_lost or code.captured_globals.is_stale()):
            return code.alone
        named = self._named
        if named is not None and function is named[0] and self._edits is changes():
            return named[1]
        session = get_current()
        if session is not None and session.information.get("local"):
            return Captured(None, function)
        try:
            return self._capture(function)
        except (Exception, SystemExit) as error:  # pickling runs user code
            return Captured(None, None, error)

    def split(self, value: Any, name: str) -> tuple[Pickled, list[Any], list[Any]]:
        """See `Capturer`."""
        packed, parts, instances = serialization.pack_split(value, name)
        return Pickled(serialization.to_inline(packed), packed.refs), parts, instances

    def clear(self) -> None:
        """See `Capturer`."""
        super().clear()
        self._codes.clear()
        self._named = None

    def _capture(self, function: Callable[..., Any]) -> Captured:
        name = name_of(function)
        self._edits, self._named = changes(), None
        rest, parts, instances = self.split(function, name)
        if not parts and not edited_modules():
            captured = self._with_rest(function, None, None, rest, instances)
            self._named = (function, captured) if is_constant(function) else None
            return captured
        code = self._code_of(parts, name)
        if parts and parts[0] is function:
            return code.alone
        return self._with_rest(function, code.alone.code, code.captured_globals, rest, instances)

    def _code_of(self, parts: list[Any], name: str) -> _Code:
        key = tuple(map(id, parts)) or (0, *edited_modules().values())
        before = self._codes.get(key)
        if before is not None and not (before.is_lost or before.captured_globals.outdated()):
            return before
        captured_globals = CapturedGlobals(before and before.captured_globals)
        buffers: list[PickleBuffer] = []
        with by_value.for_pool(self._pool), memmaps.inheriting():
            data, refs = serialization.dumps_function(tuple(parts), name, captured_globals, buffers)
        stored: _Stored = {}
        pickled = SentCode(data, refs, [self._copy(buffer.raw(), stored) for buffer in buffers])
        for other, code in list(self._codes.items()):
            if len(self._codes) >= CODES_MAX or any(map(_is_local, code.parts)):
                self._codes.pop(other, None)
        code = self._codes[key] = _Code(parts, captured_globals, Captured(pickled, None), stored)
        code.alone.variables, code.alone.name = captured_globals, name_of(parts[0]) if parts else name
        return code

    def _copy(self, data: memoryview, stored: _Stored) -> "bytearray | ObjectRef[Any]":
        """Copy the data of an array. A large one is stored, unless other code has it already, and added to `stored`."""
        if len(data) < STORED_BYTES_MIN:
            return bytearray(data)
        key = data.readonly, len(data), checksum_of(data)
        tables = [stored, *(code.stored for code in list(self._codes.values()) if not code.is_lost)]
        known = [table[key] for table in tables if key in table]
        stored[key] = known[0] if known else api.put(PickleBuffer(data))
        return stored[key]


def _is_local(part: Any) -> bool:
    """Return whether a function or class is typically created per call. Caching it would keep its closure alive."""
    return "<" in part.__qualname__
