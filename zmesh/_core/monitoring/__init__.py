"""What a process tells of what it runs and has, to those that watch: docs/internals/monitoring.md."""
