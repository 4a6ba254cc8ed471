"""Processes that run user code, and the forkserver that they come from. See docs/internals/worker.md."""
