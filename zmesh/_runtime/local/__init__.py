"""Local mode, `init(local=True)`: runs tasks and actors in the driver's process. See docs/internals/local.md."""
