"""Serialization of values, functions and errors. See docs/internals/values.md."""
