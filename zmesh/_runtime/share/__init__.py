"""Shared directories: other hosts see directories of the program's machine, live. See docs/internals/share.md."""
