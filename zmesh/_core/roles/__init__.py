"""Assembles the core of a driver, a worker or a node from the other packages.

See docs/internals/roles.md.
"""
