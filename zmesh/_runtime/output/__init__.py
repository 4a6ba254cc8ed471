"""Forwards task output from a worker's pipes to the terminal. See docs/internals/output.md."""
