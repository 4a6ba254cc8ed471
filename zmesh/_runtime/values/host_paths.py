"""Gives a driver its own paths in the values of hosts with limits.

Such a host has the shared directories below a directory of its own, so `abspath`, `resolve` and `__file__` give paths
that mean nothing to the program. Removing that prefix from each string gives what a host without limits returns.
A value that only passes between tasks keeps the prefix, because they cannot use the program's paths.
"""

import itertools
import pickle
import re
import struct
from collections.abc import Mapping, Sequence
from typing import Any

from zmesh.exceptions import SerializationError

PIECE_BYTES = 1 << 20  # of an array that are searched at a time
_TEXT_ARRAY = rb"pyarrow|polars|\x8c.[US]\d+\x94"  # the last is a dtype of NumPy
_TEXT_FILE = b"\x8c\x08StringIO"  # its position would no longer fit its text

# In a driver: the prefixes that its workers have reported, each with the host's limit and the remedy.
reported: dict[str, str] = {}


def restore(stream: Any, buffers: Sequence[Any], limits: Mapping[str, str]) -> bytes:
    """Return a pickle whose strings lack these prefixes.

    Raises:
        SerializationError: An array, a table or a StringIO holds such a path. Its layout forbids a change of length.
    """
    data = bytes(stream)
    for prefix in sorted(limits, key=len, reverse=True):  # a real path may end with that of a link
        narrow, wide = (prefix.encode(encoding, "surrogatepass") for encoding in ("utf-8", "utf-32-le"))
        if narrow in data:
            if _TEXT_FILE in data:
                text = f"a value with a StringIO has paths in {prefix}, which only another host has"
                raise SerializationError(f"{text}: return its getvalue(). {limits[prefix]}", "result")
            data = _without_prefix(data, prefix)
        if re.search(_TEXT_ARRAY, data) and any(_holds(part, narrow, wide) for part in (data, *buffers)):
            text = f"an array or a table has paths in {prefix}, which only another host has"
            raise SerializationError(f"{text}: return relative paths, or a list. {limits[prefix]}", "result")
    return data


def _holds(buffer: Any, narrow: bytes, wide: bytes) -> bool:
    for start in range(0, len(buffer), PIECE_BYTES):
        piece = bytes(buffer[start : start + PIECE_BYTES + len(wide)])
        if narrow in piece or wide in piece:
            return True
    return False


def _without_prefix(data: bytes, prefix: str) -> bytes:
    """Rewrite a pickle. Frames are optional, and their lengths would no longer hold."""
    import pickletools

    pieces = []
    operations = itertools.chain(pickletools.genops(data), [(None, None, len(data))])
    for (operation, argument, start), (_, _, end) in itertools.pairwise(operations):
        if type(argument) is str and prefix in argument:
            text = argument.replace(prefix, "/").encode(errors="surrogatepass")
            pieces += [pickle.BINUNICODE8, struct.pack("<Q", len(text)), text]
        elif operation is not None and operation.name != "FRAME":
            pieces.append(data[start:end])
    return b"".join(pieces)
