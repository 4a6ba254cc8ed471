"""Shell commands that start and stop hosts, or detect their preemption. See docs/internals/autoscaling.md."""
