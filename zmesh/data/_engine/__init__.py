"""The engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

Its stages are `plan`, `optimizer` and `execution`. A plan consists of `operators`, with `formats` for the files at both
ends. `conversion` and `computation` hold what tasks do with `tables`, and all folders share `base`.

docs/internals/libraries.md shows the data flow. A pickled plan refers to the engine's functions and classes by name,
and may be in a `Store` or a cached result. Moving or renaming one therefore needs a row in zmesh/_moved.py, and its
fields must stay. Add each new limit to TINY_LIMITS in tests/data/test_random_plans.py, which compares plans with
DuckDB.
"""
