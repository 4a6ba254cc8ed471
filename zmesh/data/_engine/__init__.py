"""The engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

The folders are its stages: `plan`, `optimizer` and `execution`, with `formats` for the files at both ends. The modules
beside them are the operations on tables. A pickled plan names those, and workers of earlier releases must find them, so
they cannot move. See docs/internals/data.md.
"""
