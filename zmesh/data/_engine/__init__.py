"""The execution engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

See docs/internals/data.md.
"""
