"""Digests of values that can be compared between a process and its forks, in which objects have the same id()."""

import contextlib
import io
import math
from typing import Any

from zmesh._base import pickling
from zmesh._base.checksums import checksum_of
from zmesh._runtime.values import reducers
from zmesh._runtime.values.scanning import Outline, by_class, scan
from zmesh._runtime.values.shared_arrays import SharedRanges
from zmesh._runtime.values.snapshots import ARROW
from zmesh._runtime.values.snapshots import outline_of as outline_in_process

EXACT_BYTES_MAX = 16 * 1024  # a digest has this many bytes of a pickle, and only a checksum of each later chunk


def digest_of(
    value: Any, size_max: float = math.inf, memory: SharedRanges | None = None
) -> tuple[list[bytes | int], list[Any]]:
    """Return a short form of a value's pickle, and the objects in it that are compared by identity.

    So is a part that cannot be pickled, and a value whose pickle exceeds `size_max` bytes. Of an array in `memory`,
    only the location counts, since all forks see its changes.
    """

    def outline_of(part: Any) -> Any:
        if memory is not None and (location := memory.locate(part)) is not None:
            return tuple, location
        if is_ufunc(part):  # one from `frompyfunc` cannot be pickled
            return tuple, (id(part),)
        # Arrow's values are immutable, but a new one may have the id() of one that was deleted after the fork.
        return NotImplemented if type(part).__module__ == ARROW else outline_in_process(part)

    try:
        return _digest(value, pickling.dispatch_table(), by_class(outline_of), size_max)
    except OverflowError:
        return [id(value)], []
    except Exception:  # try again, more slowly
        table = reducers.table()

    def outline_any(part: Any) -> Any:
        reduced = outline_of(part)
        if reduced is not NotImplemented or part is tuple:
            return reduced
        if not isinstance(part, io.TextIOWrapper):  # cloudpickle would read the file
            with contextlib.suppress(Exception):
                if type(part) not in table:
                    part.__reduce_ex__(5)
                return NotImplemented
        return tuple, (id(part),)

    with contextlib.suppress(Exception):
        return _digest(value, table, outline_any, size_max)
    return [id(value)], []


def is_ufunc(value: Any) -> bool:
    """Return whether a value is a `numpy.ufunc`, without importing NumPy."""
    return type(value).__name__ == "ufunc"


def _digest(
    value: Any, table: pickling.DispatchTable, outline: Outline, size_max: float
) -> tuple[list[bytes | int], list[Any]]:
    chunks: list[bytes | int] = []
    identities: list[Any] = []
    size = 0

    def append(view: memoryview) -> None:
        nonlocal size
        size += len(view)
        if size > size_max:
            raise OverflowError
        chunks.append(bytes(view) if size <= EXACT_BYTES_MAX else checksum_of(view))

    def outline_and_keep(part: Any) -> Any:
        reduced = outline(part)
        if reduced is not NotImplemented:
            identities.append(part)
        return reduced

    scan(value, table, outline_and_keep, append, append)
    return chunks, identities
