"""The engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

The folders are its stages: `plan`, `optimizer` and `execution`, with `formats` for the files at both ends. The modules
beside them are what tasks do with tables. Pickled plans and results name those, and processes of earlier releases must
find them, so they cannot move. See docs/internals/data.md.
"""
