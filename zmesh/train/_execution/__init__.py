"""Execution of a training run. `worker_group.py` makes the decisions, and the other modules perform the I/O."""
