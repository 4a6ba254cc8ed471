"""Distributed reference counting: which processes hold an object, and when it can be freed.

docs/internals/objects.md gives an overview. Counts are reconciled instead of versioned, because most are changed by
another process than their holder, so there is no single order to number. A dead process's references could simply be
left to that reconciliation, but a killed program would then keep its GPUs for several of its intervals.
"""
