"""Measures the size of tables, and controls how much freed memory the allocators of a process retain.

Arrow's allocator reserves several MB of huge pages on first use, so small copies use the system allocator instead.
"""

from typing import Any

import pyarrow as pa

from zmesh.data._engine.aliases import Table
from zmesh.data._engine.arrow_numpy import DTYPES

SMALL_BYTES = 64 << 10  # of a copy that the allocator of the C library makes: larger aligned ones fragment its heap
KEPT_BYTES = 8 << 20  # the C library keeps freed arrays up to this size, and twice as much in all


def size_of(table: Table) -> int:
    """Return the size of a table's rows in bytes. This is faster than `nbytes`, which allocates arrays."""
    size = 0
    for one in table.columns:
        dtype = DTYPES.get(one.type.id)
        size += one.nbytes if dtype is None or one.null_count else len(one) * dtype.itemsize
    return size


def pool_for(size: int) -> Any:
    """Return the memory pool for a copy of this many bytes; None means Arrow's default."""
    return pa.system_memory_pool() if size < SMALL_BYTES else None


def polars_variables(threads: int) -> dict[str, str]:
    """Return the environment with which the allocator of polars reuses memory instead of faulting in new pages.

    It gets one arena for each CPU rather than for each of its many threads, and none apart for large arrays, which
    would be returned to the system at once. Source: jemalloc(3).
    """
    return {"_RJEM_MALLOC_CONF": f"narenas:{threads},oversize_threshold:0"}


def reset() -> None:
    """Prepare the allocators for a new kind of work by releasing the memory that they have retained."""
    # The largest allocation that was freed tells the C library how much to keep. Source: mallopt(3), M_MMAP_THRESHOLD.
    bytes(KEPT_BYTES)
    pa.default_memory_pool().release_unused()
    pa.system_memory_pool().release_unused()
