"""Keeps detached actors and placement groups alive when their node is gone. See docs/internals/detached.md."""
