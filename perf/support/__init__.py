"""Code that benchmarks share: starting libraries, measuring processes and printing tables."""
