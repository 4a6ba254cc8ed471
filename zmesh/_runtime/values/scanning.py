"""Pickles a value in order to compare or hash it. The pickle is never loaded."""

import pickle
import types
from collections import deque
from collections.abc import Callable
from operator import length_hint
from typing import Any

from zmesh._base.pickling import DispatchTable
from zmesh._runtime.values.reducers import is_ordinary
from zmesh._runtime.values.shared_arrays import is_array_class
from zmesh._runtime.values.state import THREAD

TABLE_ITEMS_MIN = 1_000  # a table of this many strings is pickled without a memo, which is three times as fast
TABLE_ITEM_LENGTH_MAX = 128  # on average. Without a memo, a shared string is repeated, so there must be a limit
_SCALARS = frozenset((bool, int, float, str, type(None)))

type Outline = Callable[[Any], Any]


class _Pickler(pickle.Pickler):
    """Unlike its base class, it accepts `reducer_override` as an attribute."""


def scan(
    value: Any,
    reducers: DispatchTable,
    outline: Outline,
    write: Callable[[memoryview], None],
    write_buffer: Callable[[memoryview], bool | None],
    memo: dict[int, tuple[int, Any]] | None = None,
) -> None:
    """Pass the pickle of a value to `write`, chunk by chunk. Runs user code.

    Args:
        outline: Returns a reduce tuple that stands for an object, or NotImplemented to pickle it. The tuple need not
            be a valid call.
        write_buffer: Gets the data of each array, without a copy. If it returns True, the data goes to `write` too.
        memo: Receives the objects that were pickled, by their id(), even if pickling fails.
    """
    file = types.SimpleNamespace(write=lambda data: write(pickle.PickleBuffer(data).raw()))
    pickler = _Pickler(file, 5, buffer_callback=lambda buffer: write_buffer(buffer.raw()))
    pickler.dispatch_table, pickler.fast = reducers, memo is None and _is_table_of_strings(value)
    pickler.reducer_override = outline  # type: ignore[method-assign]
    THREAD.ref_lists.append(deque(maxlen=0))  # not a list, since this pickle is not sent
    try:
        pickler.dump(value)
    finally:
        THREAD.ref_lists.pop()
        if memo is not None:
            memo.update(pickler.memo.copy())


def by_class(outline: Outline) -> Outline:
    """Return a faster form of an outline that treats all instances of an ordinary class alike, for one scan."""
    pickled: set[type[Any]] = set()

    def remembering(part: Any) -> Any:
        if type(part) in pickled:
            return NotImplemented
        reduced = outline(part)
        if reduced is NotImplemented and is_ordinary(type(part)) and not is_array_class(type(part)):
            pickled.add(type(part))
        return reduced

    return remembering


def _is_table_of_strings(value: Any) -> bool:
    """Return whether a value is a long container of scalars that begins with a string. Numbers never use the memo."""
    if type(value) not in (dict, list, tuple, set, frozenset) or len(value) < TABLE_ITEMS_MIN:
        return False
    columns = (value, value.values()) if type(value) is dict else (value,)
    if not any(type(next(iter(column))) is str for column in columns):
        return False
    if not all(_SCALARS.issuperset(map(type, column)) for column in columns):
        return False
    return type(value) in (set, frozenset) or sum(map(length_hint, columns[-1])) <= TABLE_ITEM_LENGTH_MAX * len(value)
