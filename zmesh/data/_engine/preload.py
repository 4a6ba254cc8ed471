"""Imported once on each host, by the process that forks dataset workers; see `zmesh/_runtime/program/preload.py`.

That process can only fork while it has no other threads, so the background threads of the allocators of Arrow and
polars are disabled here.
"""

import os

os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")
# Else Arrow's allocator keeps what was freed for a second: two more blocks in each worker.
os.environ.setdefault("MIMALLOC_PURGE_DELAY", "0")
# Large pages: half of the time of a sort went into mapping small ones. An arena for each CPU that a task has booked,
# not for each thread of polars: what one has freed serves the others, and a join takes a tenth less memory and time.
os.environ.setdefault(
    "_RJEM_MALLOC_CONF",
    f"background_thread:false,thp:always,muzzy_decay_ms:0,narenas:{os.environ.get('OMP_NUM_THREADS') or 1}",
)

from zmesh.data import dataset, sources

__all__ = ["dataset", "sources"]
