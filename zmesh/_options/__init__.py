"""The options that users can set for tasks, actors and `init`, and their validation."""
