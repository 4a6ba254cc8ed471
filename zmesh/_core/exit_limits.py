"""How long the workers of a finished job are given to exit."""

TASKS_END_S = 0.5  # for those that are running a task
END_S = 5.0  # for all others
WRITES_END_S = 300.0  # the longest extension for one that is writing to shared directories
