"""Digests of values that can be compared between a process and its forks, in which objects have the same id()."""

import contextlib
import io
import math
from collections.abc import Callable
from typing import Any, NoReturn

from zmesh._base import pickling
from zmesh._base.checksums import checksum_of
from zmesh._runtime.values import reducers
from zmesh._runtime.values.scanning import scan
from zmesh._runtime.values.snapshots import outline_of as outline_in_process

EXACT_BYTES_MAX = 16 * 1024  # a digest has this many bytes of a pickle, and only a checksum of each later chunk
TABLE_ITEMS_MIN = 1_000  # a plain container of this length is pickled without a memo, which is four times as fast
TABLE_ITEM_BYTES_MAX = 256  # on average. Without a memo, shared parts are repeated, so there must be a limit


def digest_of(value: Any, size_max: float = math.inf) -> tuple[list[bytes | int], list[Any]]:
    """Return a short form of a value's pickle, and the objects in it that are compared by identity.

    So is a part that cannot be pickled, and a value whose pickle exceeds `size_max` bytes.
    """
    if type(value) in (dict, list, tuple, set) and len(value) >= TABLE_ITEMS_MIN:
        with contextlib.suppress(Exception):
            return _digest(value, {}, _refuse, min(size_max, TABLE_ITEM_BYTES_MAX * len(value)), has_memo=False)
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


def _refuse(part: Any) -> NoReturn:
    raise TypeError("it is not a built-in container, a number or a string")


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
