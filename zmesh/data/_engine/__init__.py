"""The engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

Its stages are `plan`, `optimizer` and `execution`. A plan consists of `operators`, with `formats` for the files at both
ends. `conversion` and `computation` hold what tasks do with `tables`, and all folders share `base`.
See docs/internals/data.md.
"""
