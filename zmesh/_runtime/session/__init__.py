"""The implementation behind `zmesh.get`, `put`, `wait` and `.remote()`. See docs/internals/session.md."""
