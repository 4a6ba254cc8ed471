"""The processes that run user code, and the fork server that creates them. See docs/internals/worker.md."""
