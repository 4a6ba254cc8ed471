"""Handles monitoring queries about a process's tasks, actors and metrics. See docs/internals/monitoring.md."""
