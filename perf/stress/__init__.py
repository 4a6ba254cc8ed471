"""Stress tests, which inject faults and check for wrong results and leaks."""
