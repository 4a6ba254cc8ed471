"""Executes an optimized plan: the driver's scheduler and pipeline, and the chains of steps that workers run."""
