"""Imported once on each host, by the process that forks dataset workers; see `zmesh/_runtime/program/preload.py`.

That process can only fork while it has no other threads, so the background threads of the allocators of Arrow and
polars are disabled here.
"""

import os

os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")
# Use huge pages, because mapping small ones takes half the time of a sort. Use one arena per reserved CPU rather than
# per polars thread, so that threads reuse each other's freed memory. That saves a join 10% of its memory and time.
os.environ.setdefault(
    "_RJEM_MALLOC_CONF",
    f"background_thread:false,thp:always,muzzy_decay_ms:0,narenas:{os.environ.get('OMP_NUM_THREADS') or 1}",
)

from zmesh.data import dataset, sources

__all__ = ["dataset", "sources"]
