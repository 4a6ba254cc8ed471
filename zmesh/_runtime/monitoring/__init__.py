"""Task run recording, worker profiling and debugging, and monitoring queries. See docs/internals/monitoring.md."""
