"""Run recording, profiling, debugging and monitoring queries. See docs/internals/monitoring.md."""
