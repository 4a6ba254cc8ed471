"""Shell commands that start and stop hosts, or detect their preemption."""
