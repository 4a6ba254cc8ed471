"""Identifies datasets in the cache keys of `memo=`, independently of how the engine represents them."""
