"""Measures the size of tables, and controls how much freed memory the allocators of a process retain.

Arrow's allocator reserves several MB of huge pages on first use, so small copies use the system allocator instead.
"""

import os
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.conversion.arrow_numpy import DTYPES

SMALL_BYTES = 64 << 10  # smaller copies use the system allocator; larger aligned allocations would fragment its heap
KEPT_BYTES = 8 << 20  # the system allocator retains freed arrays up to this size, and twice this in total
MODEL_KEPT_BYTES = 31 << 20  # the same for a model's activations; the allocator would ignore more than 32 MiB
LIBRARIES_VARIABLE = "_DATASET_LIBRARIES"  # set in the workers of operators that need heavy packages


def size_of(table: Table) -> int:
    """Return the size of a table's rows in bytes. This is faster than `nbytes`, which allocates arrays."""
    size = 0
    for column in table.columns:
        dtype = DTYPES.get(column.type.id)
        size += column.nbytes if dtype is None or column.null_count else len(column) * dtype.itemsize
    return size


def pool_for(size: int) -> Any:
    """Return the memory pool for a copy of this many bytes; None means Arrow's default."""
    return pa.system_memory_pool() if size < SMALL_BYTES else None


def polars_variables(threads: int) -> dict[str, str]:
    """Return environment variables that make the allocator of polars reuse memory instead of faulting in new pages.

    They select one arena per CPU rather than per thread, and disable the separate arena for large arrays, which
    returns freed memory to the system immediately. Source: jemalloc(3).
    """
    return {"_RJEM_MALLOC_CONF": f"narenas:{threads},oversize_threshold:0"}


def reset() -> None:
    """Prepare the allocators for a new kind of work by releasing the memory that they have retained."""
    # Freeing a large allocation raises how much the C library retains. Source: mallopt(3), M_MMAP_THRESHOLD.
    bytes(MODEL_KEPT_BYTES if LIBRARIES_VARIABLE in os.environ else KEPT_BYTES)
    pa.default_memory_pool().release_unused()
    pa.system_memory_pool().release_unused()
