"""How much memory a table takes, and what the allocators of a process keep.

The allocator of Arrow begins with some MB of large pages. So a run of few numbers does without it.
"""

from typing import Any

import pyarrow as pa

from zmesh.data.engine.imports.without_pandas import DTYPES

SMALL_BYTES = 64 << 10  # of a copy that the allocator of the C library makes: larger aligned ones fragment its heap
KEPT_BYTES = 8 << 20  # the C library keeps freed arrays up to this size, and twice as much in all


def size_of(table: Any) -> int:
    """Return the bytes of the rows of a table. `nbytes` takes longer, as it makes arrays of the parts of buffers."""
    size = 0
    for one in table.columns:
        dtype = DTYPES.get(one.type.id)
        size += one.nbytes if dtype is None or one.null_count else len(one) * dtype.itemsize
    return size


def pool_for(size: int) -> Any:
    """Return the allocator for a copy of so many bytes; None: that of Arrow."""
    return pa.system_memory_pool() if size < SMALL_BYTES else None


def begin() -> None:
    """Prepare the allocators for other work: they return what they have kept of the last."""
    # The largest allocation that was freed tells the C library how much to keep. Source: mallopt(3), M_MMAP_THRESHOLD.
    bytes(KEPT_BYTES)
    pa.default_memory_pool().release_unused()
    pa.system_memory_pool().release_unused()
