"""A host's cached packages, and the files that tasks write in copies of them. See docs/internals/files.md."""
