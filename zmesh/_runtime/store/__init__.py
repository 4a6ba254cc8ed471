"""Shared memory segments, and the files of spilled ones. See docs/internals/segments.md."""
