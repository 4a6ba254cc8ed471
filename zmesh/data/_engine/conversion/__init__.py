"""Converts columns between Arrow and what user code and polars work with, without changing their values."""
