"""Handles monitoring queries about a process's tasks, actors and metrics.

Workers send no events. An event for each task would cost a message, and would need a store that can fill up. Each
worker records its runs in memory that its node reads on demand (_runtime/monitoring/recorder.py), and the owners of
tasks report those that are pending. zmesh's own work is marked by `own_work` in its spec, so that every view omits it.
"""
