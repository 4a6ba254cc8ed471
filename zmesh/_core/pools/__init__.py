"""Decides which worker of a `Pool` or `Executor` gets which calls.

A pool's calls are not tasks of `_core/tasks`: they run at most once, in processes that keep the state of the pool's
initializer, and a pool on a machine without a mesh has no node, whose start takes longer than many whole programs.
"""
