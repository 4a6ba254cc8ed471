"""Tasks: from `.remote()` to exactly one outcome, with stealing, retries, streams and lineage.

See docs/internals/tasks.md.
"""
