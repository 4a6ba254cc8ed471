"""Placement groups: resources on several nodes that are reserved atomically.

See docs/internals/groups.md.
"""
