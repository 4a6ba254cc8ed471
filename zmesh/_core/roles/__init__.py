"""Assembles the state machine (core) of a driver, a worker or a node from the other packages' components.

See docs/internals/roles.md.
"""
