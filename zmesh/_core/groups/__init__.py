"""Placement groups: resources on several nodes that are reserved atomically.

docs/internals/scheduling.md shows the two phases. Commit and ReleaseBundles are idempotent, and a participant that
receives neither asks for the outcome. An incomplete group gives up its unused bundles if another group needs such
resources. Otherwise two groups that had each lost a bundle would block each other.

The resource names of bundles are never gossiped, and are not part of a node's total. Only the coordinator therefore
decides whether a group is feasible, and it notifies each client that has tasks for the group.
"""
