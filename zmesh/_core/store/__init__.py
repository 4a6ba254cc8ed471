"""Decides where object data is stored (in memory, on disk or on another host), and how it is transferred.

See docs/internals/store.md.
"""
