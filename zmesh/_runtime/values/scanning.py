"""Pickles a value in order to compare or hash it. The pickle is never loaded."""

import pickle
import types
from collections import deque
from collections.abc import Callable
from typing import Any

from zmesh._base.pickling import DispatchTable
from zmesh._runtime.values.state import THREAD


class _Pickler(pickle.Pickler):
    """Unlike its base class, it accepts `reducer_override` as an attribute."""


def scan(
    value: Any,
    reducers: DispatchTable,
    outline: Callable[[Any], Any],
    write: Callable[[memoryview], None],
    write_buffer: Callable[[memoryview], bool | None],
    memo: dict[int, tuple[int, Any]] | None = None,
    *,
    has_memo: bool = True,
) -> None:
    """Pass the pickle of a value to `write`, chunk by chunk. Runs user code.

    Args:
        outline: Returns a reduce tuple that stands for an object, or NotImplemented to pickle it. The tuple need not
            be a valid call.
        write_buffer: Gets the data of each array, without a copy. If it returns True, the data goes to `write` too.
        memo: Receives the objects that were pickled, by their id(), even if pickling fails.
        has_memo: If False, an object is pickled again wherever it occurs, and a cycle raises an exception.
    """
    file = types.SimpleNamespace(write=lambda data: write(pickle.PickleBuffer(data).raw()))
    pickler = _Pickler(file, 5, buffer_callback=lambda buffer: write_buffer(buffer.raw()))
    pickler.dispatch_table, pickler.fast = reducers, not has_memo
    pickler.reducer_override = outline  # type: ignore[method-assign]
    THREAD.ref_lists.append(deque(maxlen=0))  # not a list, since this pickle is not sent
    try:
        pickler.dump(value)
    finally:
        THREAD.ref_lists.pop()
        if memo is not None:
            memo.update(pickler.memo.copy())
