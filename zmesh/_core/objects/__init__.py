"""Distributed reference counting: which processes hold an object, and when it can be freed.

See docs/internals/objects.md.
"""
