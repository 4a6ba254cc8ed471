"""Digests of values that can be compared between a process and its forks, in which objects have the same id()."""

import contextlib
import io
import math
from collections.abc import Callable
from typing import Any

from zmesh._base import pickling
from zmesh._base.checksums import checksum_of
from zmesh._runtime.values import reducers
from zmesh._runtime.values.scanning import scan
from zmesh._runtime.values.snapshots import outline_of as outline_in_process

EXACT_BYTES_MAX = 16 * 1024  # a digest has this many bytes of a pickle, and only a checksum of each later chunk
TABLE_ITEMS_MIN = 1_000  # a table of this many strings is pickled without a memo, which is three times as fast
TABLE_ITEM_BYTES_MAX = 128  # on average. Without a memo, a shared string is repeated, so there must be a limit
_SCALARS = frozenset((bool, int, float, str, bytes, type(None)))


def digest_of(value: Any, size_max: float = math.inf) -> tuple[list[bytes | int], list[Any]]:
    """Return a short form of a value's pickle, and the objects in it that are compared by identity.

    So is a part that cannot be pickled, and a value whose pickle exceeds `size_max` bytes.
    """
    with contextlib.suppress(OverflowError, RuntimeError):  # it is too large, or another thread is changing it
        if _is_table_of_strings(value):
            return _digest(value, {}, outline_of, min(size_max, TABLE_ITEM_BYTES_MAX * len(value)), has_memo=False)
    try:
        return _digest(value, pickling.dispatch_table(), outline_of, size_max)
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


def outline_of(value: Any) -> Any:
    """Arrow's values are immutable, but a new one may have the id() of one that was deleted after the fork."""
    return NotImplemented if type(value).__module__ == "pyarrow.lib" else outline_in_process(value)


def _is_table_of_strings(value: Any) -> bool:
    """Return whether a value is a long container of scalars that begins with a string. Numbers never use the memo."""
    if type(value) not in (dict, list, tuple, set) or len(value) < TABLE_ITEMS_MIN:
        return False
    columns = (value, value.values()) if type(value) is dict else (value,)
    has_strings = any(type(next(iter(column))) is str for column in columns)
    return has_strings and all(_SCALARS.issuperset(map(type, column)) for column in columns)


def _digest(
    value: Any, table: pickling.DispatchTable, outline: Callable[[Any], Any], size_max: float, *, has_memo: bool = True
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

    scan(value, table, outline_and_keep, append, append, has_memo=has_memo)
    return chunks, identities
