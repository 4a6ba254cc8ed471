"""Identifies datasets in the cache keys of `memo=`, independently of how the engine represents them.

A key hashes a dataset's recipe instead of its plan, so the engine can change without losing results. Decorate each new
source or transformation with `recipes.recorded`; otherwise its plan is hashed.
"""
