"""Execution of a training run. `worker_group.py` makes the decisions, and the other modules perform the I/O.

`report`, `barrier` and `broadcast_from_rank_zero` go through the controller, so that it can fail at once when ranks
make calls that can never match, and merge their files into one checkpoint. When one rank fails, all restart from the
latest checkpoint, because a process group cannot replace a member. An elastic run grows by restarting right after a
checkpoint, which loses no work.
"""
