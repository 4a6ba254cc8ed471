"""Blocks and their schemas, and the pieces in which they reach a task."""
