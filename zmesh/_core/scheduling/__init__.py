"""Assigns workers to clients: resource accounting, fairness, and work stealing between nodes.

See docs/internals/scheduling.md.
"""
