"""Gives the program its own paths in the results of a host with limits.

Such a host has the shared directories below a directory of its own, so `abspath`, `resolve` and `__file__` give paths
that mean nothing to the program. Removing that prefix from each string gives what a host without limits returns.
"""

import functools
import itertools
import os
import pickle
import struct

from zmesh._base.tracebacks import as_refusal
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values.serialization import Packed

BUFFER_BYTES_MAX = 64 * 1024  # of each array that are searched


def restore(packed: Packed) -> Packed:
    """Return a result whose strings have the program's paths in place of this host's.

    Raises:
        OSError: An array or a table holds such a path. Its layout does not allow a change of length.
    """
    for prefix in _prefixes(tuple(shared.view.moved.items())):
        encoded = prefix.encode(errors="surrogatepass")
        for buffer in packed.buffers:
            start = bytes(buffer[:BUFFER_BYTES_MAX])
            if encoded in start or prefix.encode("utf-32-le", "surrogatepass") in start:
                text = f"An array or table in the result has paths in {prefix}, which only the host has"
                raise as_refusal(OSError(f"{text}. Return relative paths, or a list. {shared.limit}"))
        if any(encoded in chunk for chunk in packed.chunks):
            data = _without_prefix(packed.data, prefix)
            nbytes = len(data) + sum(buffer.nbytes for buffer in packed.buffers)
            packed = Packed([data], packed.buffers, packed.refs, nbytes)
    return packed


@functools.lru_cache(8)
def _prefixes(moved: tuple[tuple[str, str], ...]) -> list[str]:
    """Return the directories that stand for the program's root, longest first. `getcwd` gives the real ones."""
    tops = {here.removesuffix(there) for there, here in moved if here != there and here.endswith(there)}
    with shared.unguarded():
        tops |= {os.path.realpath(top) for top in tops}
    return sorted((f"{top}/" for top in tops), key=len, reverse=True)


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
