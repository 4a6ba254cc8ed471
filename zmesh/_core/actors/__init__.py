"""Creating, finding, calling and restarting actors: the logic of owners, callers and the actor itself.

See docs/internals/actors.md.
"""
