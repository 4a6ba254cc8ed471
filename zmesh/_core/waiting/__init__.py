"""Explains why a result is not ready, and decides when to tell the user.

Nothing is reported while an awaited task, or one that it depends on, is running, because the program is then merely
slow. A deadlock is found by forwarding the query with the path so far: a call to an actor on that path closes a cycle.
"""
