"""Benchmarks. Each module is a command that prints its measurements."""
