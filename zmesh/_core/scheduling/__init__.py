"""Which worker serves which client: resources, fairness, and workers lent to other nodes.

See docs/internals/scheduling.md.
"""
