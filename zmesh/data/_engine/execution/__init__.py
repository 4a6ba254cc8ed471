"""Executes an optimized plan from the driver: divides it into tasks, and decides which of them starts next."""
