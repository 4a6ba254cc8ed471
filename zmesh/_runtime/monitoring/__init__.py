"""Task run recording, worker profiling and debugging, and monitoring queries."""
