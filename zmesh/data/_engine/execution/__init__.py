"""Executes an optimized plan: divides it into tasks, decides which of them starts next, and runs it in a worker."""
