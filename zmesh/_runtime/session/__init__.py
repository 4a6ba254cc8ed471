"""What `zmesh.get`, `put`, `wait` and `.remote()` call. See docs/internals/session.md."""
