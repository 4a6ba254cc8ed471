"""The programs and functions that benchmarks and stress tests run."""
