"""Replicated records of work that outlives any one host: jobs, detached actors and detached placement groups."""
