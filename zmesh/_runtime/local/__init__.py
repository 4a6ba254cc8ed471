"""`init(local=True)`: tasks and actors inline in this process. See docs/internals/local.md."""
