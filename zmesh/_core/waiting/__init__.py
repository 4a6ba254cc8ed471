"""Explains why a result is not ready, and decides when to tell the user. See docs/internals/waiting.md."""
