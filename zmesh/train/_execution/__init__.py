"""Execution of a training run. `gang.py` makes the decisions, and the other modules perform the I/O."""
