"""File formats: listing, reading and writing files; see docs/internals/data-formats.md."""
