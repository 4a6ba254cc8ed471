"""Cuts the large parts of an exception, such as the document in a JSONDecodeError, so that it fits into a message."""

import pickle
from collections.abc import Callable
from typing import Any

from zmesh._base.pickling import LimitedFile

PART_BYTES_MAX = 32 * 1024
SMALL_BYTES = 64  # a part of this size is never cut
ITEMS_MAX = 8  # the items that remain of a large container. Together they get PART_BYTES_MAX.
NOTE = "zmesh: this exception was larger than 1 MiB, so its large arguments and attributes have been cut"


def shortener(wrap_error: Callable[[BaseException, int], Any]) -> Callable[[Any, int], Any]:
    """Return a function that shortens a value to about a size. It passes large exceptions to `wrap_error`."""

    def shorten(value: Any, size: int) -> Any:
        if type(value) in (str, bytes, bytearray):
            gap = "\n... cut ...\n" if type(value) is str else b"\n... cut ...\n"
            return value if len(value) <= size else value[: size // 2] + gap + value[len(value) - size // 2 :]
        if _fits(value, max(size, SMALL_BYTES)):
            return value
        if isinstance(value, BaseException):
            return wrap_error(value, size)
        is_group = type(value) in (list, tuple) and isinstance(value[0], BaseException)  # it must hold only exceptions
        if is_group or (type(value) in (list, tuple) and size > 1024):
            kept = [shorten(item, size // min(len(value), ITEMS_MAX)) for item in value[:ITEMS_MAX]]
            if len(value) > ITEMS_MAX and not is_group:
                kept.append(f"<{len(value) - ITEMS_MAX:,} more items>")
            return type(value)(kept)
        if type(value) is dict and size > 1024:
            items = list(value.items())[:ITEMS_MAX]
            return {key: shorten(item, size // len(items)) for key, item in items}
        return f"<{type(value).__qualname__}, too large to send>"

    return shorten


def _fits(value: Any, size: int) -> bool:
    from zmesh._base.cloud_pickler import CloudPickler

    try:
        CloudPickler(LimitedFile(size), pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:
        return False
    return True
