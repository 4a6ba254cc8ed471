"""Paths, URLs and filesystems, as datasets, runs and caches all use them."""
