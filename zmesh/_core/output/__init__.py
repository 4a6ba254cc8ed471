"""Forwards task output to the user in whole lines, with back-pressure. See docs/internals/output.md."""
