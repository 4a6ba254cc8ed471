"""Benchmarks and stress tests. Run them with `python -m` in the root of the clone; see README.md."""
