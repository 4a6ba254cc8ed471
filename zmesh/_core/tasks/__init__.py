"""Takes each task from `.remote()` to exactly one outcome. Covers work stealing, retries, streams and lineage.

See docs/internals/tasks.md.
"""
