"""What a worker shows of itself: its record, its stacks over time, its debugger. See docs/internals/monitoring.md."""
