"""Pickles a value in order to compare or hash it. The pickle is never loaded."""

import contextlib
import pickle
import types
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Any, NoReturn

from zmesh._base.pickling import DispatchTable
from zmesh._runtime.values.reducers import is_ordinary
from zmesh._runtime.values.state import THREAD

# A long container of built-in values is pickled without a memo, which is several times as fast. An object that it has
# twice is then written twice, so this is given up if the items get much larger than the first ones are with a memo.
TABLE_ITEMS_MIN, SAMPLE_ITEMS = 1_000, 32
GROWTH_MAX, ITEM_BYTES_MAX = 6, 256
REFERENCE_BYTES = 2  # in a pickle, of an object that it already has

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
    if memo is None and (chunks := _chunks_of_table(value)) is not None:
        for chunk in chunks:
            write(memoryview(chunk))
        return
    file = types.SimpleNamespace(write=lambda data: write(pickle.PickleBuffer(data).raw()))
    pickler = _Pickler(file, 5, buffer_callback=lambda buffer: write_buffer(buffer.raw()))
    pickler.dispatch_table = reducers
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
        if reduced is NotImplemented and is_ordinary(type(part)):
            pickled.add(type(part))
        return reduced

    return remembering


def _chunks_of_table(value: Any) -> list[bytes] | None:
    """Return the pickle of a long container of built-in values, or None for any other value."""
    if type(value) not in (dict, list, tuple, set, frozenset) or len(value) < TABLE_ITEMS_MIN:
        return None
    with contextlib.suppress(OverflowError, ValueError, RuntimeError):  # the last two also stand for cycles
        sample = list(islice(value.items() if type(value) is dict else value, 2 * SAMPLE_ITEMS))
        added_bytes = _size_with_memo(sample) - _size_with_memo(sample[:SAMPLE_ITEMS])  # without what all items share
        if added_bytes > REFERENCE_BYTES * SAMPLE_ITEMS:  # otherwise the memo stays small, and costs little
            item_bytes_max = min(ITEM_BYTES_MAX, GROWTH_MAX * added_bytes / SAMPLE_ITEMS)
            return _plain_chunks(value, item_bytes_max * len(value), has_memo=False)
    return None


def _size_with_memo(items: list[Any]) -> int:
    return sum(map(len, _plain_chunks(items, len(items) * ITEM_BYTES_MAX, has_memo=True)))


def _plain_chunks(value: Any, bytes_left: float, *, has_memo: bool) -> list[bytes]:
    """Pickle built-in values. Raise ValueError for any other, and OverflowError for too large a pickle."""
    chunks: list[bytes] = []

    def append(data: bytes) -> None:
        nonlocal bytes_left
        bytes_left -= len(data)
        if bytes_left < 0:
            raise OverflowError
        chunks.append(data)

    pickler = _Pickler(types.SimpleNamespace(write=append), 5, buffer_callback=_refuse)
    pickler.fast = not has_memo
    pickler.reducer_override = _refuse  # type: ignore[method-assign]
    pickler.dump(value)
    return chunks


def _refuse(_: object) -> NoReturn:
    raise ValueError
